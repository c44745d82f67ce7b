//! What a process spends while nothing happens, with default settings: wake-ups, processor time and memory.
//!
//! `BENCH_OTHER_ELECT=PATH` names another build of `elect`, which is measured at the same time.

use std::{env, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use bench::environment::{Environment, Setting, settings};
use bench::suite::{Figure, Goal, Idle, Pace, Suite, run};
use testkit::{
    Backend, READY_WITHIN,
    process::{LineProcess, Usage},
    until,
};
use tokio::time::sleep;

const DRIVER: &str = env!("CARGO_BIN_EXE_driver");
const MEMBER: &str = "member under elect run";

fn main() {
    run("idle", DRIVER, idle);
}

fn idle(suite: &mut Suite) {
    // The time for the start's work to end, and the seconds of each sample. Five hold a renewal on every backend but S3.
    let (settle, samples) = match suite.pace() {
        Pace::Smoke => (0, vec![1]),
        Pace::Quick => (3, vec![5; 2]),
        Pace::Full => (5, vec![5; 3]),
    };
    // More servers change nothing for a client.
    let servers = Vec::from_iter(suite.servers().pop());
    for setting in settings(&servers) {
        let is_skipped = match suite.pace() {
            Pace::Smoke => ![Backend::Etcd, Backend::Raft].contains(&setting.backend),
            Pace::Quick | Pace::Full => setting.backend == Backend::Memory,
        };
        if !is_skipped {
            let factor = if setting.backend == Backend::S3 { 2 } else { 1 };
            let samples: Vec<u64> = samples.iter().map(|seconds| seconds * factor).collect();
            suite.measure_idle(setting, measure(setting, Duration::from_secs(settle), &samples));
        }
    }
}

/// Runs all cases at once: they hardly use the processors.
async fn measure(setting: Setting, settle: Duration, samples: &[u64]) -> Result<Vec<(Figure, Vec<Idle>)>> {
    let environment = Environment::start(setting, DRIVER.as_ref()).await?;
    let mut ours = under_elect(&environment, env!("CARGO_BIN_EXE_bench-elect"), "ours").await?;
    let other_group;
    let mut others = Vec::new();
    if let Ok(elect) = env::var("BENCH_OTHER_ELECT") {
        let mut environment = &environment;
        if setting.is_embedded() {
            other_group = Environment::start(setting, DRIVER.as_ref()).await?;
            environment = &other_group;
        }
        others = under_elect(environment, &elect, "other").await?;
    }
    if !setting.is_embedded() {
        ours.extend(with_library(&environment).await?);
    }
    sleep(settle).await;
    for seconds in samples {
        let mut all: Vec<&mut Subject> = ours.iter_mut().chain(&mut others).collect();
        let before: Vec<Usage> =
            all.iter().map(|subject| Usage::of(subject.process.id())).collect::<Result<_>>()?;
        sleep(Duration::from_secs(*seconds)).await;
        for (subject, before) in all.iter_mut().zip(before) {
            let now = Usage::of(subject.process.id())?;
            subject.idle.add(*seconds, now.since(&before), now.resident);
        }
    }
    let mut cases: Vec<&str> = ours.iter().map(|subject| subject.case).collect();
    cases.dedup();
    let figure = |case| {
        let builds = [&ours, &others].into_iter().filter_map(|subjects| busiest(subjects, case));
        (Figure::new(setting, case, goal(setting.backend, case)), builds.collect())
    };
    Ok(cases.into_iter().map(figure).collect())
}

/// For an embedded group, a fifth of what it took at commit 9a74d97: 6 %, 2.4 % and 3 % of a core.
fn goal(backend: Backend, case: &str) -> Goal {
    match (backend, case) {
        (Backend::Raft, MEMBER) => Goal::Within(Duration::from_millis(12)),
        (Backend::Paxos, MEMBER) => Goal::Within(Duration::from_micros(4800)),
        (Backend::Raft | Backend::Paxos, _) => Goal::Within(Duration::from_millis(6)),
        _ => Goal::Wakeups(5.0),
    }
}

/// Of the members of a group, the one with the most processor time counts.
fn busiest(subjects: &[Subject], case: &str) -> Option<Idle> {
    let all = subjects.iter().filter(|subject| subject.case == case).map(|subject| &subject.idle);
    all.max_by_key(|idle| idle.processor()).cloned()
}

/// A process that is measured.
struct Subject {
    case: &'static str,
    process: LineProcess,
    idle: Idle,
}

impl Subject {
    fn start(case: &'static str, program: &str, arguments: &[&str]) -> Result<Self> {
        let process = LineProcess::start(Command::new(program).args(arguments))?;
        Ok(Self { case, process, idle: Idle::default() })
    }
}

/// A leader and a standby. In an embedded group: its members, which share an election, and a client that leads another.
async fn under_elect(environment: &Environment, elect: &str, election: &str) -> Result<Vec<Subject>> {
    let start = |case, member: Option<usize>, election: &str| {
        let url = member.and_then(|i| environment.member_url(i)).map_or_else(|| environment.url(), Ok)?;
        let command = ["run", "--url", &url, election, "--", "sh", "-c", "echo leads; exec sleep 1d"];
        Subject::start(case, elect, &command)
    };
    let setting = environment.setting();
    let mut subjects = Vec::new();
    if setting.is_embedded() {
        subjects = (0..setting.servers).map(|i| start(MEMBER, Some(i), "members")).collect::<Result<_>>()?;
        environment.raft_leader().await?;
        queued(environment, "members", setting.servers).await?;
    }
    let mut leader = start("leads under elect run", None, election)?;
    ensure!(leader.process.read(READY_WITHIN).await? == "leads", "{elect} has not run the command");
    subjects.push(leader);
    if !setting.is_embedded() {
        subjects.push(start("waits under elect run", None, election)?);
        queued(environment, election, 2).await?;
    }
    Ok(subjects)
}

/// A leader and a standby that use the library.
async fn with_library(environment: &Environment) -> Result<Vec<Subject>> {
    let (url, backend) = (environment.url()?, environment.setting().backend.name());
    let mut subjects = Vec::new();
    for case in ["leads", "waits"] {
        let arguments = [backend, "candidate", "--election", "library", "--id", case, "--url", &url];
        let mut subject = Subject::start(case, DRIVER, &arguments)?;
        subject.process.write("campaign idle")?;
        subjects.push(subject);
        queued(environment, "library", subjects.len()).await?;
    }
    Ok(subjects)
}

/// Waits until the election has `count` candidates. Its session is closed, so that it adds nothing to a member's work.
async fn queued(environment: &Environment, election: &str, count: usize) -> Result<()> {
    let coordinator = election::connect(&environment.url()?).await?;
    let all = || async { Ok((coordinator.candidates(election).await?.len() == count).then_some(())) };
    until(format!("{count} candidates in {election}"), READY_WITHIN, all).await?;
    coordinator.close().await.context("closing the session that looked")
}

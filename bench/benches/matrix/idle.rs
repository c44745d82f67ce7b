//! The idle cost of a process with default settings: wake-ups, CPU time and memory.

use std::{process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use bench::environment::{Environment, Setting, settings};
use bench::suite::{Figure, Idle, Suite};
use testkit::{
    Backend, READY_WITHIN,
    process::{LineProcess, Usage},
};
use tokio::time::sleep;

const DRIVER: &str = env!("CARGO_BIN_EXE_driver");
const MEMBER: &str = "member under elect run";

pub(crate) fn idle(suite: &mut Suite) {
    // `settle` is the wait for start-up work to finish, and `samples` has the length of each sample, both in
    // seconds. Five seconds include a renewal on every backend except S3, whose samples are doubled below.
    let (settle, samples) = if suite.is_smoke() { (0, vec![1]) } else { (5, vec![5; 3]) };
    // Measure only one cluster size, because a client's idle cost does not depend on the number of servers.
    let servers = Vec::from_iter(suite.servers().pop());
    for setting in settings(&servers) {
        let is_skipped = setting.backend == Backend::Memory
            || suite.is_smoke() && ![Backend::Etcd, Backend::Raft].contains(&setting.backend);
        if !is_skipped {
            let factor = if setting.backend == Backend::S3 { 2 } else { 1 };
            let samples: Vec<u64> = samples.iter().map(|seconds| seconds * factor).collect();
            suite.measure_idle(setting, measure(setting, Duration::from_secs(settle), &samples));
        }
    }
}

/// Measures all cases concurrently. Idle processes use too little CPU time to disturb each other.
async fn measure(setting: Setting, settle: Duration, samples: &[u64]) -> Result<Vec<(Figure, Idle)>> {
    let environment = Environment::start(setting, DRIVER.as_ref()).await?;
    let mut subjects = under_elect(&environment, env!("CARGO_BIN_EXE_bench-elect"), "idle").await?;
    if !setting.is_embedded() {
        subjects.extend(with_library(&environment).await?);
    }
    sleep(settle).await;
    for seconds in samples {
        let before: Vec<Usage> =
            subjects.iter().map(|subject| Usage::of(subject.process.id())).collect::<Result<_>>()?;
        sleep(Duration::from_secs(*seconds)).await;
        for (subject, before) in subjects.iter_mut().zip(before) {
            let now = Usage::of(subject.process.id())?;
            subject.idle.add(*seconds, now.since(&before), now.resident);
        }
    }
    let mut cases: Vec<&str> = subjects.iter().map(|subject| subject.case).collect();
    cases.dedup();
    let figure = |case| Some((Figure::new(setting, case), busiest(&subjects, case)?));
    Ok(cases.into_iter().filter_map(figure).collect())
}

/// Returns the measurement of the process that used the most CPU time in `case`, such as a group's busiest
/// member.
fn busiest(subjects: &[Subject], case: &str) -> Option<Idle> {
    let all = subjects.iter().filter(|subject| subject.case == case).map(|subject| &subject.idle);
    all.max_by_key(|idle| idle.cpu_time()).cloned()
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

/// Starts a leader and a standby under `elect run`. For an embedded group, starts the members, which campaign
/// in one election, and a client that leads another election.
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
        environment.consensus_leader().await?;
        queued(environment, "members", setting.servers).await?;
    }
    let mut leader = start("leads under elect run", None, election)?;
    ensure!(leader.process.read(READY_WITHIN).await? == "leads", "{elect} did not run its command");
    subjects.push(leader);
    if !setting.is_embedded() {
        subjects.push(start("waits under elect run", None, election)?);
        queued(environment, election, 2).await?;
    }
    Ok(subjects)
}

/// Starts a leader and a standby that use the library directly, without `elect`.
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

/// Waits until the election has `count` candidates. The polling client is then closed, so that it adds no
/// load to the members that are being measured.
async fn queued(environment: &Environment, election: &str, count: usize) -> Result<()> {
    let coordinator = election::connect(&environment.url()?).await?;
    bench::handover::wait_for_queue(&coordinator, election, count).await?;
    coordinator.close().await.context("cannot close the client that listed the candidates")
}

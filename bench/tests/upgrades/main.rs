//! Two builds of this library in one election: the present one, and that of an earlier commit.

mod earlier_build;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bench::clock;
use bench::driver_process::Driver;
use bench::environment::{Environment, Setting, is_available};
use election_core::{Candidate, Coordinator, Kind};
use serde_json::Value;
use testkit::{Backend, until};

/// Long enough to join the queue, and for a wrongly elected candidate to report it.
const A_WHILE: Duration = Duration::from_millis(500);

/// The TTL of every session, long enough for a busy machine.
const TTL: Duration = Duration::from_secs(4);

const PRESENT: &str = env!("CARGO_BIN_EXE_driver");

/// Servers, and the drivers of both builds; `None` where something is missing: see [`testkit::need`].
async fn start(backend: Backend, servers: usize) -> Result<Option<(Environment, [&'static Path; 2])>> {
    if !is_available(backend) {
        return Ok(None);
    }
    let Some(earlier) = earlier_build::driver() else { return Ok(None) };
    let environment = Environment::start(Setting::new(backend, servers), PRESENT.as_ref()).await?;
    Ok(Some((environment, [earlier, PRESENT.as_ref()])))
}

fn number(event: &Value, field: &str) -> u64 {
    event[field].as_u64().unwrap_or_else(|| panic!("no {field} in {event}"))
}

/// A candidate of one build, and an observer of the same.
struct Build {
    value: &'static str,
    candidate: Driver,
    observer: Driver,
}

impl Build {
    async fn start(environment: &Environment, driver: &Path, value: &'static str) -> Result<Self> {
        let mut args = environment.candidate(0, "e");
        let ttl = args.iter().position(|arg| arg == "--ttl-ms").context("no TTL")?;
        args[ttl + 1] = TTL.as_millis().to_string();
        // Run as a client of the Raft group, not as a member.
        if let Some(at) = args.iter().position(|arg| arg == "--data-dir") {
            args.drain(at..at + 2);
        }
        let candidate = Driver::start(driver, &args)?;
        args.extend(["--observers", "1"].map(str::to_owned));
        let mut build = Self { value, candidate, observer: Driver::start(driver, &args)? };
        build.candidate.event("ready").await?;
        build.observer.event("ready").await?;
        Ok(build)
    }

    async fn campaign(&mut self) -> Result<()> {
        self.candidate.send(&format!("campaign {}", self.value))?;
        tokio::time::sleep(A_WHILE).await;
        Ok(())
    }

    /// Waits until this build leads and both observers see it. Checks that it started after the other's leadership
    /// `ended`, with a token above `last`.
    async fn leads(&mut self, other: &mut Self, ended: u64, last: &mut u64) -> Result<()> {
        let leader = self.candidate.event("leader").await?;
        ensure!(number(&leader, "t") > ended, "SAFETY BROKEN: two leaders");
        let token = number(&leader, "token");
        ensure!(token > *last, "SAFETY BROKEN: the token {token} comes after {last}");
        *last = token;
        for observer in [&mut self.observer, &mut other.observer] {
            while observer.event("notice").await?["val"] != self.value {}
        }
        Ok(())
    }

    /// Resigns in favour of the waiting `other`.
    async fn resign_to(&mut self, other: &mut Self, last: &mut u64) -> Result<()> {
        self.candidate.send("check")?;
        ensure!(self.candidate.event("check").await?["ok"] == true, "{} has lost its leadership", self.value);
        self.candidate.send("resign")?;
        let resigned = number(&self.candidate.event("resigned").await?, "t0");
        other.leads(self, resigned, last).await
    }
}

/// Each build in turn leads while the other waits, then resigns, and is killed.
async fn contend(environment: &Environment, drivers: [&Path; 2]) -> Result<()> {
    let mut last = 0;
    for [a, b] in [drivers, [drivers[1], drivers[0]]] {
        let mut a = Build::start(environment, a, "a").await?;
        let mut b = Build::start(environment, b, "b").await?;
        a.campaign().await?;
        a.leads(&mut b, 0, &mut last).await?;
        b.campaign().await?;
        a.resign_to(&mut b, &mut last).await?;
        a.campaign().await?;
        let killed = clock::now_ns();
        b.candidate.kill()?;
        a.leads(&mut b, killed, &mut last).await?;
        a.candidate.end().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_builds_contend_on_etcd() -> Result<()> {
    let Some((environment, drivers)) = start(Backend::Etcd, 1).await? else { return Ok(()) };
    contend(&environment, drivers).await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_builds_contend_on_zookeeper() -> Result<()> {
    let Some((environment, drivers)) = start(Backend::Zk, 1).await? else { return Ok(()) };
    contend(&environment, drivers).await
}

/// Saves a checkpoint, and returns the error if that fails for good.
async fn save(client: &dyn Coordinator) -> Result<Option<String>> {
    let attempt = async || {
        let leadership = client.elector("saving")?.campaign(Candidate::new("c")?.with_priority(1)).await?;
        leadership.save_checkpoint("saved").await
    };
    until("a save or its refusal", TTL * 10, || async {
        Ok(match attempt().await {
            Err(error) if error.is_retryable() || error.kind() == Kind::NotLeader => None,
            saved => Some(saved.err().map(|error| error.to_string())),
        })
    })
    .await
}

/// Upgrades member by member, while clients of both builds pass the leadership back and forth. Checkpoints work only
/// after the last member.
#[tokio::test(flavor = "multi_thread")]
async fn a_raft_group_is_upgraded_while_elections_go_on() -> Result<()> {
    let Some((environment, [earlier, present])) = start(Backend::Raft, 3).await? else { return Ok(()) };
    let member = |driver: &Path, i| Driver::start(driver, &environment.candidate(i, "members"));
    let mut members = (0..3).map(|i| member(earlier, i)).collect::<Result<Vec<_>>>()?;
    for member in &mut members {
        member.event("ready").await?;
    }
    contend(&environment, [earlier, present]).await?;

    let mut last = 0;
    let mut leader = Build::start(&environment, earlier, "earlier").await?;
    let mut next = Build::start(&environment, present, "present").await?;
    leader.campaign().await?;
    leader.leads(&mut next, 0, &mut last).await?;
    let client = environment.remote().await?;
    for i in 0..members.len() {
        let refusal =
            save(&*client).await?.context("an earlier member has got an entry that it cannot read")?;
        ensure!(refusal.contains("upgrade all members"), "{refusal}");
        next.campaign().await?;
        members.remove(i).end().await?;
        members.insert(i, member(present, i)?);
        members[i].event("ready").await?;
        leader.resign_to(&mut next, &mut last).await?;
        std::mem::swap(&mut leader, &mut next);
    }
    until("the upgrade", TTL * 10, || async { Ok(save(&*client).await?.is_none().then_some(())) }).await?;
    leader.candidate.end().await?;
    drop(next);
    contend(&environment, [earlier, present]).await
}

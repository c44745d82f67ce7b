//! Runs two builds of this library in the same election: the current build, and one of an earlier revision.

mod earlier_build;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bench::clock;
use bench::driver_process::Driver;
use bench::environment::{Environment, Setting};
use election_conformance::assert_safe;
use election_core::backend::url::without;
use election_core::{Candidate, Coordinator, ErrorKind};
use futures::FutureExt;
use serde_json::Value;
use testkit::{Backend, until, within};
use tokio::time::sleep;

/// A delay long enough for a candidate to join the queue, and to report a leadership that it wrongly acquired.
const A_WHILE: Duration = Duration::from_millis(500);

/// The TTL of every session, long enough for a busy machine.
const TTL: Duration = Duration::from_secs(5);

const PRESENT: &str = env!("CARGO_BIN_EXE_driver");

/// The name of the election that has a checkpoint, and the checkpoint's value.
const SAVING: &str = "saving";
const SAVED: &str = "saved";

/// Starts the servers, and returns them with the earlier and the current driver.
async fn start(backend: Backend, servers: usize) -> Result<(Environment, [&'static Path; 2])> {
    let earlier = earlier_build::driver()?;
    let setting = Setting { fixed_ttl: Some(TTL), ..Setting::new(backend, servers) };
    let environment = Environment::start(setting, PRESENT.as_ref()).await?;
    Ok((environment, [earlier, PRESENT.as_ref()]))
}

/// Returns the driver arguments for a candidate. An embedded group gets the default timings, because the
/// benchmarks' timings fail on a busy machine. A driver does not need `accept_data_loss`, which the earlier build may
/// not know: it saves no checkpoint, and ZooKeeper is a single server.
fn arguments(environment: &Environment, url: &str, election: &str) -> Vec<String> {
    let url = ["profile", "heartbeat", "accept_data_loss"]
        .iter()
        .fold(url.to_owned(), |url, name| without(&url, name));
    [environment.setting().backend.name(), "candidate", "--election", election, "--url", &url]
        .map(str::to_owned)
        .into()
}

fn number(event: &Value, field: &str) -> u64 {
    event[field].as_u64().unwrap_or_else(|| panic!("no {field} in {event}"))
}

/// A candidate process and an observer process of the same build.
struct Build {
    value: &'static str,
    candidate: Driver,
    observer: Driver,
}

impl Build {
    async fn start(
        environment: &Environment,
        driver: &Path,
        election: &str,
        value: &'static str,
    ) -> Result<Self> {
        let mut args = arguments(environment, &environment.url()?, election);
        let candidate = Driver::start(driver, &args)?;
        args.extend(["--observers", "1"].map(str::to_owned));
        let mut build = Self { value, candidate, observer: Driver::start(driver, &args)? };
        build.candidate.event("ready").await?;
        build.observer.event("ready").await?;
        Ok(build)
    }

    async fn campaign(&mut self) -> Result<()> {
        self.candidate.send(&format!("campaign {}", self.value))?;
        sleep(A_WHILE).await;
        Ok(())
    }

    /// Waits until this build leads and both observers see it. Checks that the leadership started after the
    /// time `ended`, when the other build stopped leading, and that its token is above `last`.
    async fn leads(&mut self, other: &mut Self, ended: u64, last: &mut u64) -> Result<()> {
        let leader = self.candidate.event("leader").await?;
        assert_safe!(number(&leader, "t") > ended, "two leaders");
        let token = number(&leader, "token");
        assert_safe!(token > *last, "the token {token} comes after {last}");
        *last = token;
        for observer in [&mut self.observer, &mut other.observer] {
            while observer.event("notice").await?["val"] != self.value {}
        }
        Ok(())
    }

    /// Checks that this build still leads. A loss is reported as a timing failure, because a stall can end a
    /// leadership early. If the builds were incompatible, the retries of the test would fail too.
    async fn still_leads(&mut self) -> Result<()> {
        self.candidate.send("check")?;
        let leads = self.candidate.event("check").await?["ok"] == true;
        ensure!(leads, "TIMING: {} has lost its leadership", self.value);
        Ok(())
    }

    /// Resigns in favour of the waiting `other`.
    async fn resign_to(&mut self, other: &mut Self, last: &mut u64) -> Result<()> {
        self.still_leads().await?;
        self.candidate.send("resign")?;
        let resigned = number(&self.candidate.event("resigned").await?, "t0");
        other.leads(self, resigned, last).await
    }
}

/// Tests two handovers: `a` resigns while `b` waits, and then `b` is killed while `a` waits.
async fn take_turns(environment: &Environment, election: &str, a: &Path, b: &Path) -> Result<()> {
    let mut last = 0;
    let mut a = Build::start(environment, a, election, "a").await?;
    let mut b = Build::start(environment, b, election, "b").await?;
    a.campaign().await?;
    a.leads(&mut b, 0, &mut last).await?;
    b.campaign().await?;
    a.resign_to(&mut b, &mut last).await?;
    a.campaign().await?;
    let killed = clock::now_ns();
    b.still_leads().await?;
    b.candidate.kill()?;
    a.leads(&mut b, killed, &mut last).await?;
    a.candidate.end().await
}

/// Runs [`take_turns`] with the builds in both orders, using a separate election for each order.
async fn contend(environment: &Environment, [earlier, present]: [&Path; 2]) -> Result<()> {
    tokio::try_join!(
        take_turns(environment, "earlier-first", earlier, present),
        take_turns(environment, "present-first", present, earlier),
    )
    .map(drop)
}

/// Connects a client of the current build that may use checkpoints, also on Paxos.
async fn connect(environment: &Environment) -> Result<Coordinator> {
    let is_paxos = environment.setting().backend == Backend::Paxos;
    Ok(election::connect(&format!("{}&accept_data_loss={is_paxos}", environment.url()?)).await?)
}

/// Saves a checkpoint with the current build.
async fn save(client: &Coordinator) -> Result<()> {
    let attempt = async || {
        let leadership = client.elector(SAVING)?.campaign(Candidate::new("c")?.with_priority(1)).await?;
        leadership.save_checkpoint(SAVED).await
    };
    until("a save", TTL * 10, || async {
        match attempt().await {
            Ok(()) => Ok(Some(())),
            Err(error) if error.is_retryable() || error.kind() == ErrorKind::NotLeader => Ok(None),
            Err(error) => Err(anyhow::Error::from(error)),
        }
    })
    .await
}

/// Checks that a checkpoint saved by the current build survives leaders of the earlier build: first one that
/// resigns, and then one that is killed.
async fn keep_a_checkpoint(environment: &Environment, earlier: &Path) -> Result<()> {
    let client = connect(environment).await?;
    save(&client).await?;
    for is_killed in [false, true] {
        let mut between = Build::start(environment, earlier, SAVING, "between").await?;
        between.campaign().await?;
        let token = number(&between.candidate.event("leader").await?, "token");
        if is_killed {
            between.candidate.kill()?;
        } else {
            between.candidate.quit().await?;
        }
        let elector = client.elector(SAVING)?;
        let leadership = within("a leader", TTL * 10, elector.campaign(Candidate::new("c")?)).await??;
        assert_safe!(leadership.token().get() > token, "the token has not grown from {token}");
        let checkpoint = leadership.load_checkpoint().await?;
        assert_safe!(checkpoint.value == SAVED, "lost: {checkpoint:?}");
        leadership.resign().await?;
    }
    Ok(())
}

/// Checks that the two builds can share elections and a checkpoint.
async fn work_together(environment: &Environment, [earlier, present]: [&Path; 2]) -> Result<()> {
    tokio::try_join!(contend(environment, [earlier, present]), keep_a_checkpoint(environment, earlier))
        .map(drop)
}

/// Checks that a leader of the earlier build keeps leading when the current build first uses the service, and that the
/// leader can then resign in favour of the current build.
async fn upgrade_the_clients_of(backend: Backend) -> Result<()> {
    let (environment, [earlier, present]) = start(backend, 1).await?;
    let mut leader = Build::start(&environment, earlier, "e", "earlier").await?;
    leader.campaign().await?;
    let mut last = number(&leader.candidate.event("leader").await?, "token");
    let mut next = Build::start(&environment, present, "e", "present").await?;
    next.campaign().await?;
    // After a full TTL, the leader is still valid only if it has kept renewing its session while the current
    // build was using the service.
    tokio::try_join!(work_together(&environment, [earlier, present]), sleep(TTL).map(Ok))?;
    leader.resign_to(&mut next, &mut last).await
}

/// Upgrades the group one member at a time, while clients of both builds pass the leadership back and forth.
/// A checkpoint must survive the upgrade.
async fn upgrade_a_group_of(backend: Backend) -> Result<()> {
    let (environment, [earlier, present]) = start(backend, 3).await?;
    let member = |driver: &Path, i| {
        let url = environment.member_url(i).context("it has no members")?;
        Driver::start(driver, &arguments(&environment, &url, "members"))
    };
    let mut members = (0..3).map(|i| member(earlier, i)).collect::<Result<Vec<_>>>()?;
    for member in &mut members {
        member.event("ready").await?;
    }
    contend(&environment, [earlier, present]).await?;

    let mut last = 0;
    let mut leader = Build::start(&environment, earlier, "e", "earlier").await?;
    let mut next = Build::start(&environment, present, "e", "present").await?;
    leader.campaign().await?;
    leader.leads(&mut next, 0, &mut last).await?;
    let client = connect(&environment).await?;
    save(&client).await?;
    for i in 0..members.len() {
        next.campaign().await?;
        members.remove(i).end().await?;
        members.insert(i, member(present, i)?);
        members[i].event("ready").await?;
        // On Paxos this waits until the member votes again.
        environment.consensus_leader().await?;
        leader.resign_to(&mut next, &mut last).await?;
        std::mem::swap(&mut leader, &mut next);
    }
    let kept = until("a read", TTL * 10, || async { Ok(client.checkpoint(SAVING).await.ok()) }).await?;
    ensure!(kept.value == SAVED, "lost: {kept:?}");
    work_together(&environment, [earlier, present]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_builds_contend_on_etcd() -> Result<()> {
    upgrade_the_clients_of(Backend::Etcd).await
}

/// Below etcd's shortest lease, the current build's keys name its heartbeat.
#[tokio::test(flavor = "multi_thread")]
async fn two_builds_contend_on_etcd_with_a_short_ttl() -> Result<()> {
    let builds = [earlier_build::driver()?, PRESENT.as_ref()];
    let setting = Setting { fixed_ttl: Some(Duration::from_millis(1900)), ..Setting::new(Backend::Etcd, 1) };
    contend(&Environment::start(setting, PRESENT.as_ref()).await?, builds).await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_builds_contend_on_zookeeper() -> Result<()> {
    upgrade_the_clients_of(Backend::Zk).await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_builds_contend_on_kubernetes() -> Result<()> {
    upgrade_the_clients_of(Backend::Kubernetes).await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_builds_contend_on_postgres() -> Result<()> {
    upgrade_the_clients_of(Backend::Postgres).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_raft_group_is_upgraded_while_elections_go_on() -> Result<()> {
    upgrade_a_group_of(Backend::Raft).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paxos_group_is_upgraded_while_elections_go_on() -> Result<()> {
    upgrade_a_group_of(Backend::Paxos).await
}

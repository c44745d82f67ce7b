//! Tests the guide's pages on migrating from another library. Each page's program (the new release) runs
//! alongside an old release that uses the other library.
//!
//! The programs are modules of this test binary, so they share the workspace's build and need
//! no separate linking. The old releases are in `verification/peers`.
//! `cargo xtask test coming-from` runs all of these tests.

mod advisory_lock;
mod kube_leader_election;
mod kube_lease_manager;
mod set_nx;

use std::collections::BTreeSet;
use std::env;
use std::fs::{self, File};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::Signal;
use tempfile::NamedTempFile;
use testkit::kubernetes::Kubernetes;
use testkit::peers::RustPeer;
use testkit::postgres::Postgres;
use testkit::redis::{Redis, RedisOptions};
use testkit::{READY_WITHIN, until};
use tokio::process::{Child, Command};
use tokio::time::sleep;

use crate::{end, send};

/// The name of the election, the Lease, the lock and the key in the pages.
const NAME: &str = "report";
const OLD_TTL: Duration = Duration::from_secs(6);
/// The longest TTL of the pages' programs.
const NEW_TTL: Duration = Duration::from_secs(15);

/// The process that [`Releases::start_new`] starts.
#[test]
#[ignore = "the entry point of a child process"]
fn new_release() -> Result<()> {
    match env::var("COMING_FROM")?.as_str() {
        "kube-lease-manager" => kube_lease_manager::main(),
        "kube-leader-election" => kube_leader_election::main(),
        "advisory-lock" => advisory_lock::main(),
        "set-nx" => set_nx::main(),
        other => bail!("no page is about {other}"),
    }
}

/// Starts processes of both releases. They all print to one file, so the lines are in chronological order.
struct Releases {
    peer: RustPeer,
    /// The path of a kubeconfig, or the URL of a server.
    address: String,
    output: NamedTempFile,
}

impl Releases {
    fn new(peer: RustPeer, address: &str) -> Result<Self> {
        Ok(Self { peer, address: address.into(), output: NamedTempFile::new()? })
    }

    fn start(&self, command: &mut Command) -> Result<Child> {
        let output = File::options().append(true).open(self.output.path())?;
        Ok(command.env("NO_PROXY", "*").stdout(output).kill_on_drop(true).spawn()?)
    }

    fn start_old(&self) -> Result<Child> {
        let mut command = Command::new(RustPeer::program()?);
        command.args([self.peer.name(), "--act", "--ttl-ms"]).arg(OLD_TTL.as_millis().to_string());
        self.start(command.arg(&self.address).args([NAME, "old"]))
    }

    fn start_new(&self) -> Result<Child> {
        let variable = match self.peer {
            RustPeer::KubeLeaseManager | RustPeer::KubeLeaderElection => "KUBECONFIG",
            RustPeer::AdvisoryLock => "DATABASE_URL",
            RustPeer::SetNx => "REDIS_URL",
        };
        let mut command = Command::new(env::current_exe()?);
        command.args(["--exact", "coming_from::new_release", "--ignored", "--nocapture", "--quiet"]);
        self.start(command.env("COMING_FROM", self.peer.name()).env(variable, &self.address))
    }

    /// Waits until the complete lines of the output are as expected, and returns them.
    async fn printed(&self, what: &str, is_expected: impl Fn(&str) -> bool) -> Result<String> {
        until(what, READY_WITHIN, || async {
            let mut output = fs::read_to_string(self.output.path())?;
            output.truncate(output.rfind('\n').unwrap_or(0));
            Ok(is_expected(&output).then_some(output))
        })
        .await
    }

    /// Waits until the releases have taken as many turns as `expected` lists, and checks that
    /// the turns match.
    async fn have_acted(&self, expected: &[&str]) -> Result<()> {
        let what = format!("the turns {expected:?}");
        let output = self.printed(&what, |output| turns(output).len() >= expected.len()).await?;
        assert_eq!(turns(&output), expected, "a release has acted out of turn");
        Ok(())
    }

    /// Hands over to the new release and back, first by stopping the leader gracefully and then by killing
    /// it. `url` is the URL of the new release's election.
    async fn take_turns(&self, url: &str) -> Result<()> {
        let mut old = self.start_old()?;
        let mut expected = vec!["old"];
        self.have_acted(&expected).await?;
        let observer = election::connect(url).await?;
        for is_killed in [false, true] {
            let mut new = self.start_new()?;
            let pid = format!("-{}-", new.id().context("it has ended")?);
            until("the new release's candidate", READY_WITHIN, || async {
                let candidates = observer.candidates(NAME).await.unwrap_or_default();
                Ok(candidates.iter().any(|candidate| candidate.id.contains(&pid)).then_some(()))
            })
            .await?;
            // A standby that ignored the leader's renewals would take over in this time.
            sleep(OLD_TTL.mul_f64(1.5)).await;
            self.have_acted(&expected).await?;
            stop(&mut old, is_killed).await;
            expected.push("new");
            self.have_acted(&expected).await?;

            old = self.start_old()?;
            sleep(NEW_TTL + OLD_TTL).await;
            self.have_acted(&expected).await?;
            stop(&mut new, is_killed).await;
            expected.push("old");
            self.have_acted(&expected).await?;
        }
        Ok(())
    }

    /// Checks that the new release ends its leadership after `loss`, and then resumes with a new token.
    async fn notices(&self, loss: impl Future<Output = Result<()>>) -> Result<()> {
        let _new = self.start_new()?;
        self.have_acted(&["new"]).await?;
        loss.await?;
        let has_two = |output: &str| output.lines().filter_map(token).collect::<BTreeSet<_>>().len() > 1;
        self.printed("a second leadership", has_two).await.map(drop)
    }
}

/// Returns the token from a line that the new release printed.
fn token(line: &str) -> Option<&str> {
    line.strip_prefix("reporting with token ")
}

/// Returns the releases in the order in which they acted. The old release prints a timestamp for each action.
fn turns(output: &str) -> Vec<&'static str> {
    let release =
        |line: &str| if line.parse::<u64>().is_ok() { Some("old") } else { token(line).map(|_| "new") };
    let mut turns: Vec<_> = output.lines().filter_map(release).collect();
    turns.dedup();
    turns
}

async fn stop(process: &mut Child, is_killed: bool) {
    if is_killed {
        send(process, Signal::KILL);
    } else {
        end(process, Signal::INT).await;
    }
}

async fn in_one_lease(peer: RustPeer) -> Result<()> {
    let admin = Kubernetes::shared().await?.namespace().await?;
    Releases::new(peer, &admin.kubeconfig()?.to_string_lossy())?.take_turns(&admin.url()?).await
}

/// Starts a Redis server on which the first leader does not have to wait, and returns it with its URL.
async fn start_redis() -> Result<(Redis, String)> {
    let server = Redis::start(RedisOptions::new()).await?;
    let config = election::redis::Config::default();
    server.open(&config.root, config.max_ttl).await?;
    let url = format!("redis://{}", server.authority());
    Ok((server, url))
}

#[tokio::test]
#[ignore = "needs the registry"]
async fn a_new_release_takes_turns_with_kube_lease_manager() -> Result<()> {
    in_one_lease(RustPeer::KubeLeaseManager).await
}

#[tokio::test]
#[ignore = "needs the registry"]
async fn a_new_release_takes_turns_with_kube_leader_election() -> Result<()> {
    in_one_lease(RustPeer::KubeLeaderElection).await
}

#[tokio::test]
#[ignore = "needs the registry"]
async fn a_new_release_takes_turns_with_an_advisory_lock() -> Result<()> {
    let postgres = Postgres::start().await?;
    let url = postgres.url();
    Releases::new(RustPeer::AdvisoryLock, &url)?.take_turns(&format!("{url}?create=yes")).await
}

#[tokio::test]
#[ignore = "needs the registry"]
async fn a_new_release_takes_turns_with_set_nx() -> Result<()> {
    let (_server, url) = start_redis().await?;
    Releases::new(RustPeer::SetNx, &url)?.take_turns(&url).await
}

#[tokio::test]
async fn a_release_that_loses_the_advisory_lock_campaigns_again() -> Result<()> {
    let postgres = Postgres::start().await?;
    let key = sqlx::postgres::PgAdvisoryLock::new(NAME).key().as_bigint().context("no key")?;
    let terminate = format!(
        "SELECT pg_terminate_backend(pid) FROM pg_locks
         WHERE locktype = 'advisory' AND ((classid::bigint << 32) | objid::bigint) = {key}"
    );
    let loss = async { postgres.sql(0, &terminate).await.map(drop) };
    Releases::new(RustPeer::AdvisoryLock, &postgres.url())?.notices(loss).await
}

#[tokio::test]
async fn a_release_that_loses_the_old_key_campaigns_again() -> Result<()> {
    let (server, url) = start_redis().await?;
    let steal = format!("SET {NAME} another PX {}", OLD_TTL.as_millis());
    Releases::new(RustPeer::SetNx, &url)?.notices(server.run(&steal)).await
}

//! Helpers for all tests.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use election_conformance::{assert_not_expired, assert_safe};
use election_core::{Candidate, Coordinator, LeaderEvent, LeaderEvents, Leadership};
use election_kubernetes::Config;
use futures::TryStreamExt;
use k8s_openapi::api::coordination::v1::Lease;
use kube::Api;
use kube::api::{ListParams, Patch, PatchParams};
use serde_json::Value;
use testkit::kubernetes::{Access, Kubernetes, Rule};
use testkit::proxy::Proxy;
use testkit::service::slowed;
use testkit::until;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// A timeout that is exceeded only if something hangs.
pub(crate) const HANG: Duration = Duration::from_secs(90);

/// URL parameters with a TTL so long that, during a test, the session never renews and never checks whether
/// its watch is stuck.
pub(crate) const LONG: &str = "ttl=30m&timeout=30s";

/// The minimal RBAC rule that a candidate needs.
pub(crate) const LEASES: Rule =
    ("coordination.k8s.io", "leases", &["list", "watch", "create", "update", "delete"]);

/// The name of the election, and of its Lease.
pub(crate) const ELECTION: &str = "billing";

/// Returns the TTL that tests use by default.
pub(crate) fn ttl() -> Duration {
    slowed(Duration::from_secs(3))
}

/// Creates a namespace on the shared API server, and returns the administrator's access to it.
pub(crate) async fn namespace() -> Result<Access> {
    Kubernetes::shared().await?.namespace().await
}

/// Starts a proxy to the shared API server, with which a test can inject network faults.
pub(crate) async fn link() -> Result<Proxy> {
    Proxy::to(&Kubernetes::shared().await?.endpoints()[0]).await
}

/// Returns the configuration for `access`. The URL parameters in `parameters` override the defaults.
pub(crate) fn config(access: &Access, parameters: &str) -> Result<Config> {
    let ttl = ttl().as_millis();
    Ok(format!("{}&ttl={ttl}ms&timeout={ttl}ms&{parameters}", access.url()?).parse()?)
}

pub(crate) async fn connect(access: &Access, parameters: &str) -> Result<Coordinator> {
    Ok(Coordinator::connect(config(access, parameters)?).await?)
}

/// Returns a proxy and two coordinators. The first uses `parameters` and connects through the proxy. The
/// second uses the defaults and connects directly.
pub(crate) async fn rivals(access: &Access, parameters: &str) -> Result<(Proxy, Coordinator, Coordinator)> {
    let link = link().await?;
    let first = connect(&access.at(&link.endpoint()), parameters).await?;
    Ok((link, first, connect(access, "").await?))
}

pub(crate) async fn connect_url(url: &str) -> election_core::Result<Coordinator> {
    Coordinator::connect(url.parse::<Config>()?).await
}

/// Returns a command that runs `test` in a child process, which can have its own environment variables. The
/// test must begin by calling [`list_if_child`].
pub(crate) fn child(test: &str, url: &str) -> Result<Command> {
    let mut itself = run_again(test)?;
    itself.env("URL_TO_LIST", url);
    Ok(itself)
}

/// Returns a command that runs only `test` of this test binary, even if the test is ignored.
pub(crate) fn run_again(test: &str) -> Result<Command> {
    let mut itself = Command::new(std::env::current_exe()?);
    itself.args(["--include-ignored", "--exact", "--nocapture", test]);
    Ok(itself)
}

/// In a [`child`] process, lists the election's candidates and returns the result. Otherwise returns `None`.
pub(crate) async fn list_if_child() -> Option<Result<()>> {
    let url = std::env::var("URL_TO_LIST").ok()?;
    Some(async { Ok(connect_url(&url).await?.candidates(ELECTION).await.map(drop)?) }.await)
}

/// Runs a command. Returns its standard error if it fails.
pub(crate) async fn failure(command: Command) -> Result<Option<String>> {
    let output = timeout(HANG, tokio::process::Command::from(command).kill_on_drop(true).output()).await??;
    Ok((!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned()))
}

pub(crate) fn leases(access: &Access) -> Result<Api<Lease>> {
    Ok(Api::default_namespaced(access.client()?))
}

/// Changes the election's Lease, as `kubectl patch` does.
pub(crate) async fn patch(admin: &Access, change: Value) -> Result<()> {
    Ok(leases(admin)?.patch(ELECTION, &PatchParams::default(), &Patch::Merge(change)).await.map(drop)?)
}

/// Waits until exactly `count` Leases belong to sessions, and returns them.
pub(crate) async fn session_leases(admin: &Access, count: usize) -> Result<Vec<Lease>> {
    let leases = leases(admin)?;
    let of_sessions = ListParams::default().labels("election/session");
    until(format!("{count} Leases of sessions"), HANG, || async {
        sleep(Duration::from_millis(50)).await;
        Ok(Some(leases.list(&of_sessions).await?.items).filter(|found| found.len() == count))
    })
    .await
}

/// Waits until the election has exactly `count` candidates.
pub(crate) async fn candidates(coordinator: &Coordinator, count: usize) -> Result<()> {
    candidates_in(coordinator, ELECTION, count).await
}

pub(crate) async fn candidates_in(coordinator: &Coordinator, election: &str, count: usize) -> Result<()> {
    until(format!("{count} candidates"), HANG, || async {
        sleep(Duration::from_millis(20)).await;
        Ok(coordinator.candidates(election).await.is_ok_and(|all| all.len() == count).then_some(()))
    })
    .await
}

/// A campaign that runs in its own task and retries after retryable errors.
pub(crate) struct Campaign(JoinHandle<election_core::Result<Leadership>>);

impl Campaign {
    pub(crate) fn start(coordinator: &Coordinator) -> Self {
        Self::with_value(coordinator, Vec::new())
    }

    pub(crate) fn with_value(coordinator: &Coordinator, value: Vec<u8>) -> Self {
        Self::in_election(coordinator, ELECTION, value)
    }

    pub(crate) fn in_election(coordinator: &Coordinator, election: &str, value: Vec<u8>) -> Self {
        let elector = coordinator.elector(election).expect("a valid name");
        Self(tokio::spawn(async move {
            loop {
                match elector.campaign(Candidate::new("candidate")?.with_value(value.clone())?).await {
                    Err(error) if error.is_retryable() => sleep(Duration::from_millis(20)).await,
                    result => return result,
                }
            }
        }))
    }

    /// Starts a campaign, and waits until it is at position `place` in the queue. The leader is at position
    /// 1.
    pub(crate) async fn queued(coordinator: &Coordinator, place: usize) -> Result<Self> {
        let campaign = Self::start(coordinator);
        candidates(coordinator, place).await?;
        Ok(campaign)
    }

    pub(crate) async fn result(mut self) -> Result<election_core::Result<Leadership>> {
        Ok(timeout(HANG, &mut self.0).await.context("the campaign did not end")??)
    }

    pub(crate) async fn wins(self) -> Result<Leadership> {
        Ok(self.result().await??)
    }

    /// Waits for the campaign to win, and checks that `former` has already stopped and has a lower token.
    pub(crate) async fn succeeds(self, former: &Leadership) -> Result<Leadership> {
        let successor = self.wins().await?;
        assert_safe!(former.check().is_err(), "{former:?} and {successor:?} both lead");
        assert_safe!(successor.token() > former.token(), "{successor:?} after {former:?}");
        Ok(successor)
    }

    pub(crate) fn waits_behind(&self, leader: &Leadership) -> Result<()> {
        self.check_waiting().inspect_err(|_| assert_not_expired(leader))
    }

    /// Checks that the campaign is still waiting. Use this if the campaign is blocked by something that
    /// cannot expire while the machine stalls, such as a write that is held back. Otherwise use
    /// `waits_behind`.
    pub(crate) fn check_waiting(&self) -> Result<()> {
        // Return an error instead of panicking, so that `waits_behind` can first report a stall.
        ensure!(!self.0.is_finished(), "SAFETY BROKEN: a campaign that must wait has ended");
        Ok(())
    }
}

impl Drop for Campaign {
    fn drop(&mut self) {
        self.0.abort();
    }
}

pub(crate) async fn lead(coordinator: &Coordinator) -> Result<Leadership> {
    Campaign::start(coordinator).wins().await
}

/// Elects `first`, and queues `second` behind it.
pub(crate) async fn lead_and_queue(
    first: &Coordinator,
    second: &Coordinator,
) -> Result<(Leadership, Campaign)> {
    Ok((lead(first).await?, Campaign::queued(second, 2).await?))
}

/// Waits until the deadline has been extended `times` times. The first extension may come from a renewal that
/// was already in flight, but the second comes from a renewal sent after this call.
pub(crate) async fn renewed(leader: &Leadership, times: usize) -> Result<()> {
    for _ in 0..times {
        let before = leader.valid_until()?;
        until("a renewal", HANG, || async { Ok((leader.valid_until()? > before).then_some(())) }).await?;
    }
    Ok(())
}

pub(crate) fn observe(coordinator: &Coordinator) -> Result<LeaderEvents> {
    Ok(coordinator.elector(ELECTION)?.observe())
}

/// Waits for the first event that matches, and returns it.
pub(crate) async fn sees(
    events: &mut LeaderEvents,
    matches: impl Fn(&LeaderEvent) -> bool,
) -> Result<LeaderEvent> {
    let seen = async {
        loop {
            let event = events.try_next().await?.context("the observation has ended")?;
            if matches(&event) {
                return Ok(event);
            }
        }
    };
    timeout(HANG, seen).await.context("the observer did not see it")?
}

pub(crate) async fn sees_leader(events: &mut LeaderEvents, leader: &Leadership) -> Result<()> {
    sees(events, |event| event.leader().is_some_and(|seen| seen.token == leader.token())).await.map(drop)
}

//! Helpers shared by these tests.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use election_core::{Candidate, Coordinator, Elector, Error, LeaderEvent, LeaderEvents, Leadership, Loss};
use election_etcd::EtcdCoordinator;
use futures::StreamExt;
use testkit::etcd::Etcd;
use testkit::need::{self, Tool};

/// The timeout for anything that a test waits for. It is far above the expected duration.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// URL parameters with which a session survives a disk stall of several seconds.
pub(crate) const LONG_TIMEOUTS: &str = "ttl=60s&timeout=15s";

/// Sends logs to the test harness's captured output.
pub(crate) fn log() {
    let filter = std::env::var("RUST_LOG").unwrap_or_else(|_| "election_etcd=debug".to_owned());
    let _ = tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().try_init();
}

/// Starts one server. Returns `None` if etcd is not installed, which is a failure in CI.
pub(crate) async fn single() -> Result<Option<Etcd>> {
    if !need::has(Tool::Etcd) {
        return Ok(None);
    }
    Ok(Some(Etcd::single().await?))
}

/// Like [`single`], with three servers.
pub(crate) async fn three() -> Result<Option<Etcd>> {
    if !need::has(Tool::Etcd) {
        return Ok(None);
    }
    Ok(Some(Etcd::three().await?))
}

/// The URL of all servers.
pub(crate) fn url(etcd: &Etcd, parameters: &str) -> String {
    format!("etcd://{}?{parameters}", etcd.endpoints().join(","))
}

pub(crate) async fn connect(etcd: &Etcd, parameters: &str) -> Result<Arc<EtcdCoordinator>> {
    log();
    Ok(connect_to(&url(etcd, parameters)).await?)
}

pub(crate) async fn connect_to(url: &str) -> election_core::Result<Arc<EtcdCoordinator>> {
    EtcdCoordinator::connect(url.parse()?).await
}

pub(crate) fn candidate(id: &str) -> Candidate {
    Candidate::new(id).unwrap().with_value(format!("value of {id}")).unwrap()
}

/// Campaigns, with a timeout.
pub(crate) async fn win(coordinator: &EtcdCoordinator, election: &str, id: &str) -> Result<Leadership> {
    let elector = coordinator.elector(election)?;
    Ok(within(elector.campaign(candidate(id))).await??)
}

/// Campaigns and resigns, and returns whether both were confirmed. A lost session is not an error: a busy machine may
/// lose one with a TTL of one second.
pub(crate) async fn cycle(elector: &Arc<dyn Elector>) -> election_core::Result<bool> {
    let cycle = async { elector.campaign(candidate("w-1")).await?.resign().await };
    let ended = |error: &Error| match error.downcast_ref() {
        Some(loss) => matches!(loss, Loss::Unproven | Loss::SessionExpired),
        None => error.is_retryable(),
    };
    match cycle.await {
        Err(error) if ended(&error) => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

/// Campaigns in the background.
pub(crate) fn spawn_campaign(
    elector: &Arc<dyn Elector>,
    id: &str,
) -> tokio::task::JoinHandle<election_core::Result<Leadership>> {
    let elector = elector.clone();
    let candidate = candidate(id);
    tokio::spawn(async move { elector.campaign(candidate).await })
}

pub(crate) async fn within<F: Future>(future: F) -> Result<F::Output> {
    testkit::within("a future", TIMEOUT, future).await
}

/// Waits until there are exactly `count` records under a prefix.
pub(crate) async fn records(etcd: &Etcd, prefix: &str, count: usize) -> Result<Vec<testkit::Record>> {
    testkit::until(&format!("{count} records under {prefix}"), TIMEOUT, || async {
        // Retry if the server stalls briefly.
        let records = async { etcd.admin().await?.records(prefix).await }.await;
        Ok(records.ok().filter(|records| records.len() == count))
    })
    .await
}

/// The number of messages that the server has received: unary requests, and messages on streams.
pub(crate) async fn requests(etcd: &Etcd) -> Result<f64> {
    etcd.metric(0, "grpc_server_msg_received_total").await
}

/// The number of RPCs that the server has started. Messages on open streams do not count.
pub(crate) async fn calls(etcd: &Etcd) -> Result<f64> {
    etcd.metric(0, "grpc_server_started_total").await
}

/// The number of calls of a method that the server has started.
pub(crate) async fn started(etcd: &Etcd, method: &str) -> Result<f64> {
    let metrics = etcd.metrics(0).await?;
    let method = format!("grpc_method={method:?}");
    let counts = |line: &&str| line.starts_with("grpc_server_started_total") && line.contains(&method);
    let count = metrics.lines().find(counts).and_then(|line| line.split(' ').next_back());
    Ok(count.context("no call at all")?.parse()?)
}

/// Waits until the server has exactly `count` watches. Each candidate watches its own record after 10 ms, and a
/// waiting one also watches its predecessor. A session that has had a candidate watches its mailbox.
pub(crate) async fn watches(etcd: &Etcd, count: f64) -> Result<()> {
    testkit::until(&format!("{count} watches"), TIMEOUT, || async {
        let watches = etcd.metric(0, "etcd_debugging_mvcc_watcher_total").await;
        Ok(watches.is_ok_and(|watches| watches == count).then_some(()))
    })
    .await
}

/// Waits until there are at most two leases: the current one, and one that is being revoked.
pub(crate) async fn two_leases(etcd: &Etcd) -> Result<()> {
    testkit::until("two leases at most", TIMEOUT, || async {
        Ok((etcd.admin().await?.leases().await?.len() <= 2).then_some(()))
    })
    .await
}

/// Waits until a leadership is lost, and returns the reason.
pub(crate) async fn loss(leadership: &Leadership) -> Result<Loss> {
    within(leadership.lost()).await
}

/// Waits until a renewal that started after this call is proven. That is the second one, because one may be in
/// flight.
pub(crate) async fn renewed(leadership: &Leadership) -> Result<()> {
    for _ in 0..2 {
        let before = leadership.valid_until()?;
        testkit::until("a renewal", TIMEOUT, || async {
            Ok((leadership.valid_until()? > before).then_some(()))
        })
        .await?;
    }
    Ok(())
}

/// The next event of an observation.
pub(crate) async fn event(events: &mut LeaderEvents) -> Result<LeaderEvent> {
    Ok(within(events.next()).await?.context("the observation ended")??)
}

/// The error that ends an observation. Only `Disconnected` events may precede it.
pub(crate) async fn end(events: &mut LeaderEvents) -> Result<Error> {
    loop {
        match within(events.next()).await?.context("no error")? {
            Ok(event) => assert!(matches!(event, LeaderEvent::Disconnected { .. }), "{event:?}"),
            Err(error) => return Ok(error),
        }
    }
}

/// Waits for an event that satisfies a condition, and skips the others.
pub(crate) async fn event_where(
    events: &mut LeaderEvents,
    condition: impl Fn(&LeaderEvent) -> bool,
) -> Result<LeaderEvent> {
    loop {
        let event = event(events).await?;
        if condition(&event) {
            return Ok(event);
        }
    }
}

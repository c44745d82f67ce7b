//! Helpers shared by these tests.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use election_core::{Candidate, Coordinator, Elector, Error, LeaderEvent, LeaderEvents, Leadership, Loss};
use election_etcd::Config;
use futures::StreamExt;
use testkit::etcd::{Etcd, EtcdOptions};
use testkit::proxy::Proxy;

/// The timeout for anything that a test waits for. It is far above the expected duration.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// URL parameters with which a session survives a disk stall of several seconds.
pub(crate) const LONG_TIMEOUTS: &str = "ttl=60s&timeout=15s";

/// Sends logs to the test harness's captured output.
pub(crate) fn log() {
    let filter = std::env::var("RUST_LOG").unwrap_or_else(|_| "election_etcd=debug".to_owned());
    let _ = tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().try_init();
}

/// Starts etcd servers and enables [`log`] output.
pub(crate) async fn start_with(options: EtcdOptions) -> Result<Etcd> {
    log();
    Etcd::start(options).await
}

/// Like [`start_with`], for one server with default settings.
pub(crate) async fn single() -> Result<Etcd> {
    start_with(EtcdOptions::new()).await
}

/// Like [`single`], with three servers.
pub(crate) async fn three() -> Result<Etcd> {
    start_with(EtcdOptions::new().nodes(3)).await
}

/// Returns a URL that lists all servers.
pub(crate) fn url(etcd: &Etcd, parameters: &str) -> String {
    format!("etcd://{}?{parameters}", etcd.endpoints().join(","))
}

pub(crate) async fn connect(etcd: &Etcd, parameters: &str) -> Result<Coordinator> {
    Ok(connect_to(&url(etcd, parameters)).await?)
}

/// Connects to the first server through a new proxy.
pub(crate) async fn proxied(etcd: &Etcd, parameters: &str) -> Result<(Proxy, Coordinator)> {
    let proxy = Proxy::to(&etcd.endpoints()[0]).await?;
    let coordinator = connect_to(&format!("etcd://{}?{parameters}", proxy.endpoint())).await?;
    Ok((proxy, coordinator))
}

pub(crate) async fn connect_to(url: &str) -> election_core::Result<Coordinator> {
    Coordinator::connect(url.parse::<Config>()?).await
}

pub(crate) fn candidate(id: &str) -> Candidate {
    Candidate::new(id).unwrap().with_value(format!("value of {id}")).unwrap()
}

/// Campaigns, with a timeout.
pub(crate) async fn win(coordinator: &Coordinator, election: &str, id: &str) -> Result<Leadership> {
    let elector = coordinator.elector(election)?;
    Ok(within(elector.campaign(candidate(id))).await??)
}

/// Wins the elections `e-0`, `e-1` and so on.
pub(crate) async fn win_many(coordinator: &Coordinator, count: usize) -> Result<Vec<Leadership>> {
    let mut held = Vec::new();
    for election in 0..count {
        held.push(win(coordinator, &format!("e-{election}"), "w-1").await?);
    }
    Ok(held)
}

/// Campaigns and resigns, and returns whether both were confirmed. A lost session is not an error, because a
/// session with a TTL of one second may expire on a busy machine.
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

/// Polls `condition` until it holds.
pub(crate) async fn eventually(what: &str, condition: impl AsyncFn() -> Result<bool>) -> Result<()> {
    testkit::until(what, TIMEOUT, || async { Ok(condition().await?.then_some(())) }).await
}

/// Waits until the election `billing` has a leader and one waiting candidate.
pub(crate) async fn one_waits(coordinator: &Coordinator) -> Result<()> {
    eventually("the waiter's record", async || Ok(coordinator.candidates("billing").await?.len() == 2)).await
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

/// Returns the number of messages that the server has received: unary requests, and messages on streams.
pub(crate) async fn requests(etcd: &Etcd) -> Result<f64> {
    etcd.metric(0, "grpc_server_msg_received_total").await
}

/// Returns the number of RPCs that the server has started. Messages on open streams do not count.
pub(crate) async fn calls(etcd: &Etcd) -> Result<f64> {
    etcd.metric(0, "grpc_server_started_total").await
}

/// Returns the number of calls to `method` that the server has started.
pub(crate) async fn started(etcd: &Etcd, method: &str) -> Result<f64> {
    let metrics = etcd.metrics(0).await?;
    let method = format!("grpc_method={method:?}");
    let counts = |line: &&str| line.starts_with("grpc_server_started_total") && line.contains(&method);
    let count = metrics.lines().find(counts).and_then(|line| line.split(' ').next_back());
    Ok(count.context("no call at all")?.parse()?)
}

/// Waits until the server has exactly `count` watches. Each candidate watches its own record once the record
/// is 10 ms old, and a waiting candidate also watches its predecessor. A session that has had a candidate
/// watches its mailbox.
pub(crate) async fn watches(etcd: &Etcd, count: f64) -> Result<()> {
    testkit::until(&format!("{count} watches"), TIMEOUT, || async {
        let watches = etcd.metric(0, "etcd_debugging_mvcc_watcher_total").await;
        Ok(watches.is_ok_and(|watches| watches == count).then_some(()))
    })
    .await
}

/// Waits until there are at most two leases: the current lease, and a previous lease that is being revoked.
pub(crate) async fn two_leases(etcd: &Etcd) -> Result<()> {
    eventually("two leases at most", async || Ok(etcd.admin().await?.leases().await?.len() <= 2)).await
}

/// Waits until a leadership is lost, and returns the reason.
pub(crate) async fn loss(leadership: &Leadership) -> Result<Loss> {
    within(leadership.ended()).await
}

/// Waits until a renewal that started after this call has extended the deadline. This takes two extensions,
/// because the first may come from a renewal that was already in flight.
pub(crate) async fn renewed(leadership: &Leadership) -> Result<()> {
    for _ in 0..2 {
        let before = leadership.valid_until()?;
        eventually("a renewal", async || Ok(leadership.valid_until()? > before)).await?;
    }
    Ok(())
}

/// Waits for the next event of an observation.
pub(crate) async fn event(events: &mut LeaderEvents) -> Result<LeaderEvent> {
    Ok(within(events.next()).await?.context("the observation ended")??)
}

/// Waits for the error that ends an observation. Only `Disconnected` events may precede the error.
pub(crate) async fn end(events: &mut LeaderEvents) -> Result<Error> {
    loop {
        match within(events.next()).await?.context("no error")? {
            Ok(event) => assert!(matches!(event, LeaderEvent::Disconnected { .. }), "{event:?}"),
            Err(error) => return Ok(error),
        }
    }
}

/// Waits for the event that names this leader, and skips the others.
pub(crate) async fn sees_leader(events: &mut LeaderEvents, leader: &Leadership) -> Result<()> {
    let token = leader.token();
    event_where(events, |event| event.leader().is_some_and(|seen| seen.token == token)).await.map(drop)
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

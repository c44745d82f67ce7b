//! Helpers shared by these tests.
#![allow(dead_code, unreachable_pub, reason = "each test binary uses a part of it")]

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use election_core::{
    Candidate, Coordinator, Elector, Error, ErrorKind, LeaderEvent, LeaderEvents, Leadership, Result,
};
use election_zk::Config;
use futures::StreamExt;
use testkit::proxy::Proxy;
use testkit::zk::{Zk, ZkAdmin, ZkOptions};
use tokio::task::JoinHandle;

/// The timeout for anything that a test waits for. It allows for a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The root znode of the tests' elections.
pub const ROOT: &str = "/election";

pub async fn within<F: Future>(what: &str, future: F) -> F::Output {
    testkit::within(what, TIMEOUT, future).await.unwrap()
}

pub async fn connect(hosts: &str, timeout_ms: u64) -> Coordinator {
    open(&format!("zk://{hosts}?ttl={timeout_ms}ms")).await
}

pub async fn try_open(url: &str) -> Result<Coordinator> {
    Coordinator::connect(url.parse::<Config>()?).await
}

/// Connects to `url`. Retries, because connecting may time out on a busy machine.
pub async fn open(url: &str) -> Coordinator {
    within("connecting", async {
        loop {
            match try_open(url).await {
                Err(error) if error.is_retryable() => println!("again: {error}"),
                outcome => return outcome.unwrap(),
            }
        }
    })
    .await
}

pub fn candidate(id: &str) -> Candidate {
    Candidate::new(id).unwrap().with_value(format!("value of {id}").into_bytes()).unwrap()
}

/// Campaigns until elected. Retries, because the session may expire on a busy machine.
pub async fn campaign(elector: &Arc<dyn Elector>, id: &str) -> Leadership {
    within("campaigning", async {
        loop {
            match elector.campaign(candidate(id)).await {
                Err(error) if error.is_retryable() => println!("again: {error}"),
                outcome => return outcome.unwrap(),
            }
        }
    })
    .await
}

/// Runs [`campaign`] in the background.
pub fn successor(elector: &Arc<dyn Elector>, id: &'static str) -> JoinHandle<Leadership> {
    let elector = elector.clone();
    tokio::spawn(async move { campaign(&elector, id).await })
}

/// Campaigns once, in the background.
pub fn spawn_campaign(elector: &Arc<dyn Elector>, id: &'static str) -> JoinHandle<Result<Leadership>> {
    let elector = elector.clone();
    tokio::spawn(async move { elector.campaign(candidate(id)).await })
}

pub fn elector(coordinator: &Coordinator, election: &str) -> Arc<dyn Elector> {
    coordinator.elector(election).unwrap()
}

pub async fn next(events: &mut LeaderEvents) -> LeaderEvent {
    within("an event", events.next()).await.expect("the stream goes on").unwrap()
}

/// Waits for the next event that names a leader.
pub async fn next_leader(events: &mut LeaderEvents) -> election_core::Leader {
    loop {
        if let LeaderEvent::Elected(leader) = next(events).await {
            return leader;
        }
    }
}

/// Waits until the election has exactly `count` records.
pub async fn records(admin: &ZkAdmin, election: &str, count: usize) -> Vec<testkit::Record> {
    let path = format!("{ROOT}/{election}");
    within(&format!("{count} records in {election}"), async {
        loop {
            match admin.records(&path).await {
                Ok(records) if records.len() == count => return records,
                Ok(_) => {}
                // A stalled server also drops the admin's connection.
                Err(error) => println!("again: {error:#}"),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
}

/// Starts servers.
pub async fn start_with(options: ZkOptions) -> Zk {
    Zk::start(options).await.unwrap()
}

/// Like [`start_with`], for one server with default settings.
pub async fn single() -> Zk {
    start_with(ZkOptions::new()).await
}

/// Connects to the first server through a new proxy.
pub async fn proxied(zk: &Zk, timeout_ms: u64) -> (Proxy, Coordinator) {
    let proxy = Proxy::to(&zk.endpoints()[0]).await.unwrap();
    let coordinator = connect(&proxy.endpoint(), timeout_ms).await;
    (proxy, coordinator)
}

/// Polls `condition` until it holds.
pub async fn eventually(what: &str, condition: impl AsyncFn() -> bool) {
    let polling = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    within(what, polling).await;
}

#[track_caller]
pub fn assert_error(error: &Error, kind: ErrorKind, says: &str) {
    assert_eq!(error.kind(), kind, "{error}");
    assert!(error.to_string().contains(says), "{error}");
}

/// Forces a session to expire. The admin client connects with the session's id and closes the session. The
/// session's owner may reconnect first, so this retries until the servers report that the session is gone.
pub async fn expire(admin: &ZkAdmin, session: i64) {
    within("expiring a session", async {
        loop {
            match admin.expire(session).await {
                Err(error) if error.to_string().contains("ended already") => return,
                Ok(()) | Err(_) => {}
            }
        }
    })
    .await;
}

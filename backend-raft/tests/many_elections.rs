//! One process campaigns in ten thousand elections at once. It wins all of them, loses none, and wins them
//! again after an outage.
#![cfg(target_os = "linux")]

mod common;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use common::admin::admin;
use common::{Cluster, WithTtl, candidate, elapsed, soon};
use election_core::clock::Instant;
use election_core::{Coordinator, Elector, ElectorExt, LeaderEvent};
use election_raft::Config;
use futures::StreamExt;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

const ELECTIONS: usize = 10_000;
const TTL: Duration = Duration::from_secs(10);

/// Serializes the tests, because each test saturates the machine.
static ALONE: Mutex<()> = Mutex::const_new(());

#[derive(Default)]
struct Counts {
    leading: AtomicUsize,
    lost: AtomicUsize,
}

impl Counts {
    /// Waits until the process leads exactly `wanted` elections, and returns how long that took.
    async fn leading(&self, wanted: usize) -> Duration {
        let start = Instant::now();
        let reached = async {
            while self.leading.load(Ordering::SeqCst) != wanted {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        if tokio::time::timeout(common::PATIENCE, reached).await.is_err() {
            let [leading, lost] = [&self.leading, &self.lost].map(|count| count.load(Ordering::SeqCst));
            panic!("timed out: {leading} elections are led instead of {wanted}, and {lost} were lost");
        }
        elapsed(start)
    }
}

/// Leads, and campaigns again after each loss, until `stop` is set.
async fn lead(elector: Arc<dyn Elector>, counts: Arc<Counts>, stop: watch::Receiver<bool>) {
    struct Leading(Arc<Counts>);
    impl Drop for Leading {
        fn drop(&mut self) {
            self.0.leading.fetch_sub(1, Ordering::SeqCst);
        }
    }
    loop {
        let (counted, mut stopped) = (counts.clone(), stop.clone());
        let work = |_| async move {
            counted.leading.fetch_add(1, Ordering::SeqCst);
            let _leading = Leading(counted);
            stopped.wait_for(|stopped| *stopped).await.unwrap();
        };
        match elector.lead(candidate("c"), work).await {
            Ok(()) => return,
            Err(error) => {
                assert!(error.is_retryable(), "{error}");
                counts.lost.fetch_add(1, Ordering::SeqCst);
            }
        }
    }
}

async fn lead_many(cluster: &mut Cluster, process: Coordinator) {
    let electors: Vec<_> = (0..ELECTIONS).map(|i| process.elector(&format!("burst-{i}")).unwrap()).collect();
    let (counts, (stop, stopped)) = (Arc::new(Counts::default()), watch::channel(false));
    let mut all = JoinSet::new();
    for elector in &electors {
        all.spawn(lead(elector.clone(), counts.clone(), stopped.clone()));
    }
    println!("{ELECTIONS} elections are led after {:?}", counts.leading(ELECTIONS).await);
    let mut seen: JoinSet<_> = electors
        .iter()
        .map(|elector| {
            let mut events = elector.observe();
            async move { events.next().await.unwrap().unwrap() }
        })
        .collect();
    let start = Instant::now();
    soon("the leaders to be seen", async {
        while let Some(event) = seen.join_next().await {
            assert!(matches!(event, Ok(LeaderEvent::Elected(_))), "{event:?}");
        }
    })
    .await;
    println!("they are seen after {:?}", elapsed(start));
    assert_eq!(counts.lost.load(Ordering::SeqCst), 0);

    cluster.running().into_iter().for_each(|id| cluster.pause(id));
    counts.leading(0).await;
    cluster.running().into_iter().for_each(|id| cluster.resume(id));
    println!("after an outage they are led again after {:?}", counts.leading(ELECTIONS).await);
    assert_eq!(counts.lost.load(Ordering::SeqCst), ELECTIONS, "some were lost a second time");

    let start = Instant::now();
    stop.send(true).unwrap();
    soon("to resign", async { while all.join_next().await.is_some() {} }).await;
    println!("they are given back after {:?}", elapsed(start));
    assert_eq!(soon("the status", admin(cluster).await.status()).await.elections, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_leads_ten_thousand_elections_at_once() {
    let _alone = ALONE.lock().await;
    let mut cluster = Cluster::start("profile=wan");
    let client = cluster.client(TTL).await;
    lead_many(&mut cluster, client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_leads_ten_thousand_elections_at_once() {
    let _alone = ALONE.lock().await;
    let mut cluster = Cluster::prepare("profile=wan");
    (2..=3).for_each(|id| cluster.start_node(id));
    let config = cluster.url(1, &cluster.data(1)).parse::<Config>().unwrap().with_ttl(TTL);
    let member = soon("a member", Coordinator::connect(config)).await.unwrap();
    lead_many(&mut cluster, member).await;
}

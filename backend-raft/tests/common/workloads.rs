//! Background workloads that check how a test's actions affect elections.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use election_conformance::assert_safe;
use election_core::{Coordinator, Leadership};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::{Cluster, TTL, candidate, eventually, soon};

/// A leadership that is checked every few milliseconds, and must never be lost.
pub(crate) struct MonitoredLeadership {
    leadership: Leadership,
    /// Keeps the leadership's session open.
    _client: Coordinator,
    checks: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    /// Returns the longest time between two checks.
    checking: JoinHandle<Duration>,
    terms: usize,
}

/// The number of terms that had a Raft leader. A leader that briefly lost its quorum logs the same term
/// again.
pub(crate) fn raft_leader_terms(cluster: &Cluster) -> usize {
    let logs: Vec<String> =
        (1..=9).map(|id| std::fs::read_to_string(cluster.log_path(id)).unwrap_or_default()).collect();
    let lines = logs.iter().flat_map(|log| log.lines());
    // The rest of the line contains the node id and the term.
    let terms = lines.filter_map(|line| Some(line.split_once("this node is the Raft leader")?.1));
    terms.collect::<BTreeSet<_>>().len()
}

impl MonitoredLeadership {
    pub(crate) async fn lead(cluster: &Cluster, client: Coordinator) -> Self {
        let elector = client.elector("monitored").unwrap();
        let leadership = soon("to lead", elector.campaign(candidate("monitored"))).await.unwrap();
        let (checks, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let handle = leadership.handle();
        let (counting, stopping) = (checks.clone(), stop.clone());
        let checking = tokio::spawn(async move {
            let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
            while !stopping.load(Ordering::SeqCst) {
                handle.check().expect("the leadership was lost");
                counting.fetch_add(1, Ordering::SeqCst);
                tokio::time::sleep(Duration::from_millis(2)).await;
                longest = longest.max(last.elapsed());
                last = Instant::now();
            }
            longest
        });
        Self { leadership, _client: client, checks, stop, checking, terms: raft_leader_terms(cluster) }
    }

    /// Asserts that the leadership was valid throughout, and that the group kept its Raft leader.
    pub(crate) async fn assert_held(self, cluster: &Cluster) {
        self.stop.store(true, Ordering::SeqCst);
        let longest = self.checking.await.unwrap();
        assert!(self.checks.load(Ordering::SeqCst) > 0);
        self.leadership.check().unwrap();
        // A stall of the machine may legitimately cause a Raft election.
        if longest < Duration::from_millis(500) {
            assert_eq!(raft_leader_terms(cluster), self.terms, "the group has changed its Raft leader");
        }
        soon("to resign", self.leadership.resign()).await.unwrap();
    }
}

/// Four clients that win and resign one election in a loop, asserting mutual exclusion and increasing tokens.
pub(crate) struct Contenders {
    stop: Arc<AtomicBool>,
    won: Arc<AtomicU64>,
    workers: Vec<JoinHandle<()>>,
}

impl Contenders {
    pub(crate) async fn begin(cluster: &Cluster) -> Self {
        let (stop, won, held) =
            (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let last = Arc::new(AtomicU64::new(0));
        let mut workers = Vec::new();
        for i in 0..4 {
            let client = cluster.client(TTL).await;
            let (stop, won, held, last) = (stop.clone(), won.clone(), held.clone(), last.clone());
            workers.push(tokio::spawn(async move {
                let elector = client.elector("contest").unwrap();
                while !stop.load(Ordering::SeqCst) {
                    let leadership = match elector.campaign(candidate(&format!("w{i}"))).await {
                        Ok(leadership) => leadership,
                        Err(error) if error.is_retryable() => continue,
                        Err(error) => panic!("{error}"),
                    };
                    if leadership.check().is_ok() {
                        assert_safe!(!held.swap(true, Ordering::SeqCst), "two lead at once");
                        let token = leadership.token().get();
                        assert_safe!(
                            last.swap(token, Ordering::SeqCst) < token,
                            "a token is not larger than the last"
                        );
                        tokio::time::sleep(Duration::from_millis(1)).await;
                        held.store(false, Ordering::SeqCst);
                        won.fetch_add(1, Ordering::SeqCst);
                    }
                    leadership.resign().await.ok();
                }
            }));
        }
        Self { stop, won, workers }
    }

    /// Waits for 20 more wins.
    pub(crate) async fn wait_for_progress(&self) {
        let from = self.won.load(Ordering::SeqCst);
        eventually("20 more wins", async || (self.won.load(Ordering::SeqCst) >= from + 20).then_some(()))
            .await;
    }

    /// Checks for progress once more, and then stops the clients.
    pub(crate) async fn end(self) {
        self.wait_for_progress().await;
        self.stop.store(true, Ordering::SeqCst);
        for worker in self.workers {
            soon("a worker to end", worker).await.unwrap();
        }
    }
}

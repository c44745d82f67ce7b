//! A leadership that must not be lost, whatever else happens.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use election_core::{Candidate, Coordinator, Leadership};
use election_raft::RaftCoordinator;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::{Cluster, TTL, candidate, soon};

/// Held while bad things happen; checked all the time.
pub(crate) struct MonitoredLeadership {
    leadership: Leadership,
    /// It owns the session.
    _client: RaftCoordinator,
    checks: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    /// Ends with the longest time between two checks.
    checking: JoinHandle<Duration>,
    offices: usize,
}

/// How many leaderships of Raft there have been. Who was out of touch for a moment takes up the same office again.
pub(crate) fn raft_leader_terms(cluster: &Cluster) -> usize {
    let log =
        |id| std::fs::read_to_string(cluster.dir.path().join(format!("node-{id}.log"))).unwrap_or_default();
    let logs: Vec<String> = (1..=9).map(log).collect();
    let lines = logs.iter().flat_map(|log| log.lines());
    // The rest of the line names node and term.
    let offices = lines.filter_map(|line| Some(line.split_once("this node is the Raft leader")?.1));
    offices.collect::<BTreeSet<_>>().len()
}

impl MonitoredLeadership {
    /// Leads the election `steady` through `client`.
    pub(crate) async fn lead(cluster: &Cluster, client: RaftCoordinator) -> Self {
        let elector = client.elector("steady").unwrap();
        let leadership = soon("to lead", elector.campaign(Candidate::new("steady").unwrap())).await.unwrap();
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
        Self { leadership, _client: client, checks, stop, checking, offices: raft_leader_terms(cluster) }
    }

    /// Makes sure that it was valid all the time, and that the group kept its Raft leader.
    pub(crate) async fn assert_held(self, cluster: &Cluster) {
        self.stop.store(true, Ordering::SeqCst);
        let longest = self.checking.await.unwrap();
        assert!(self.checks.load(Ordering::SeqCst) > 0);
        self.leadership.check().unwrap();
        // After a moment in which this machine stood still the members may rightly elect another one.
        if longest < Duration::from_millis(500) {
            assert_eq!(raft_leader_terms(cluster), self.offices, "the group has changed its Raft leader");
        }
        soon("to resign", self.leadership.resign()).await.unwrap();
    }
}

/// Two processes' worth of workers that contend for one election: each wins, checks, and resigns, again and again. No
/// two of them ever hold it at once.
pub(crate) struct Contenders {
    stop: Arc<AtomicBool>,
    won: Arc<AtomicU64>,
    workers: Vec<JoinHandle<()>>,
}

impl Contenders {
    /// See [`Contenders`].
    pub(crate) async fn begin(cluster: &Cluster) -> Self {
        let (stop, won, held) =
            (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let last = Arc::new(AtomicU64::new(0));
        let mut workers = Vec::new();
        for place in 0..4 {
            let client = cluster.client(TTL).await;
            let (stop, won, held, last) = (stop.clone(), won.clone(), held.clone(), last.clone());
            workers.push(tokio::spawn(async move {
                let elector = client.elector("contest").unwrap();
                while !stop.load(Ordering::SeqCst) {
                    let leadership = match elector.campaign(candidate(&format!("w{place}"))).await {
                        Ok(leadership) => leadership,
                        Err(error) if error.is_retryable() => continue,
                        Err(error) => panic!("{error}"),
                    };
                    if leadership.check().is_ok() {
                        assert!(!held.swap(true, Ordering::SeqCst), "two lead at once");
                        let token = leadership.token().get();
                        assert!(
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

    /// Waits until it was won some more times.
    pub(crate) async fn goes_on(&self) {
        let from = self.won.load(Ordering::SeqCst);
        soon("the contest to go on", async {
            while self.won.load(Ordering::SeqCst) < from + 20 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await;
    }

    /// Ends it.
    pub(crate) async fn end(self) {
        self.goes_on().await;
        self.stop.store(true, Ordering::SeqCst);
        for worker in self.workers {
            soon("a worker to end", worker).await.unwrap();
        }
    }
}

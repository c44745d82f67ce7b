//! Tests the recipe in `docs/choosing.md` for spreading many elections over several processes.
#![allow(missing_docs)]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use election_core::clock::TokioClock;
use election_core::memory::{MemoryCoordinator, Service};
use election_core::{Candidate, Coordinator, ElectorExt};
use tokio::time::sleep;

const SHARDS: usize = 200;
const PROCESSES: usize = 10;
/// The number of candidates per shard.
const CANDIDATES: usize = 3;
const MINUTE: Duration = Duration::from_secs(60);

/// `splitmix64`, which unlike the hashers of `std` is stable across builds.
fn hash(number: u64) -> u64 {
    let number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// The processes that campaign for a shard, in order of preference (rendezvous hashing).
fn candidates(shard: usize) -> Vec<usize> {
    let mut processes: Vec<_> = (0..PROCESSES).collect();
    processes.sort_by_key(|process| hash((shard << 32 | process) as u64));
    processes.truncate(CANDIDATES);
    processes
}

struct Process {
    coordinator: Arc<MemoryCoordinator>,
    leads: Arc<AtomicUsize>,
}

/// Counts one shard as led until dropped.
struct Leading(Arc<AtomicUsize>);

impl Leading {
    fn new(leads: &Arc<AtomicUsize>) -> Self {
        leads.fetch_add(1, Ordering::Relaxed);
        Self(leads.clone())
    }
}

impl Drop for Leading {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Process {
    fn start(service: &Service, own: usize) -> Self {
        let (coordinator, leads) = (service.connect(), Arc::new(AtomicUsize::new(0)));
        for shard in 0..SHARDS {
            let Some(place) = candidates(shard).iter().position(|process| *process == own) else { continue };
            let (elector, leads) = (coordinator.elector(&format!("shard-{shard}")).unwrap(), leads.clone());
            tokio::spawn(async move {
                loop {
                    // The preferred process campaigns immediately, the others later.
                    sleep(MINUTE * place as u32).await;
                    let work = |_| async {
                        let _leading = Leading::new(&leads);
                        match place {
                            0 => std::future::pending().await,
                            // A standby resigns periodically, so that the preferred process can take over again.
                            _ => sleep(MINUTE * 10).await,
                        }
                    };
                    if let Err(error) = elector.lead(Candidate::new("worker").unwrap(), work).await
                        && !error.is_retryable()
                    {
                        return;
                    }
                }
            });
        }
        Self { coordinator, leads }
    }

    fn leads(&self) -> usize {
        self.leads.load(Ordering::Relaxed)
    }
}

#[tokio::test(start_paused = true)]
async fn each_shard_has_a_leader_and_goes_back_to_its_first_choice() {
    let service = Service::builder().ttl(MINUTE * 10).clock(TokioClock::default()).build().unwrap();
    let mut processes: Vec<_> = (0..PROCESSES).map(|own| Process::start(&service, own)).collect();
    let led = |processes: &[Process]| processes.iter().map(Process::leads).sum::<usize>();
    sleep(MINUTE / 2).await;
    let share: Vec<_> = processes.iter().map(Process::leads).collect();
    assert_eq!(share.iter().sum::<usize>(), SHARDS);
    let fair = SHARDS / PROCESSES;
    assert!(share.iter().all(|leads| (fair / 2..fair * 2).contains(leads)), "{share:?}");

    // The shards of a stopped process are spread over the others.
    sleep(MINUTE * 5).await;
    processes.remove(0).coordinator.close().await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(led(&processes), SHARDS);
    assert!(processes.iter().all(|process| process.leads() < fair * 2 + fair / 2));

    processes.insert(0, Process::start(&service, 0));
    sleep(MINUTE * 10 * CANDIDATES as u32).await;
    assert_eq!(processes.iter().map(Process::leads).collect::<Vec<_>>(), share);
}

//! Tests safety under continuous faults, while the store loses data and processes start and stop.

use std::sync::Arc;
use std::time::Duration;

use election_conformance::assert_safe;
use election_core::backend::Mutex;
use election_core::{Candidate, Coordinator, Leadership, LeadershipHandle, Result};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::world::{Cells, Fault, Link, Process, TTL, World, paused, random_faults, seeds};

#[derive(Default)]
struct History {
    leaders: Vec<LeadershipHandle>,
    saves: u64,
    /// The number of the last save that was confirmed.
    confirmed: u64,
}

#[test]
fn leaders_never_overlap_and_no_save_is_lost_silently() {
    let leaderships: usize = seeds().map(|seed| paused(run(seed))).sum();
    assert!(leaderships > 2 * seeds().count(), "only {leaderships} leaderships");
}

async fn run(seed: u64) -> usize {
    let mut random = SmallRng::seed_from_u64(seed);
    let (world, history) = (World::of_seed(seed), Arc::<Mutex<History>>::default());
    let links: Vec<_> = (0..4).map(|_| world.link()).collect();
    let mut hosts = JoinSet::new();
    for link in &links {
        link.set_faults(random_faults(random.random(), TTL / 4, Duration::ZERO));
        hosts.spawn(host(link.clone(), SmallRng::from_rng(&mut random), history.clone()));
    }
    let mut snapshot = Cells::new();
    for _ in 0..60 {
        sleep(TTL.mul_f64(random.random())).await;
        let mut state = world.0.lock();
        match random.random_range(0..12) {
            0 => snapshot = state.cells.clone(),
            1 if state.generation.is_some() => state.forget(snapshot.clone()),
            _ => {
                links[random.random_range(0..links.len())].is_up.send_replace(random.random_ratio(3, 4));
            }
        }
    }
    for link in &links {
        link.set_faults(|_| Fault::None);
        link.is_up.send_replace(true);
    }
    let under_faults = history.lock().leaders.len();
    sleep(TTL * 15).await;
    assert!(hosts.try_join_next().is_none(), "a host has failed");
    assert!(history.lock().leaders.len() > under_faults, "no leader after the faults have ended");

    hosts.shutdown().await;
    let last = world.process().await;
    sleep(TTL * 2).await;
    assert_eq!(last.coordinator.candidates("e").await.unwrap(), []);
    last.coordinator.close().await.unwrap();
    assert_eq!(Vec::from_iter(world.0.lock().cells.keys()), ["election.e", "meta"]);
    under_faults
}

/// Simulates a host that runs one process after another, each for a random lifetime.
async fn host(link: Arc<Link>, mut random: SmallRng, history: Arc<Mutex<History>>) {
    loop {
        let lifetime = TTL.mul_f64(20.0 * random.random::<f64>().powi(2));
        let process = Process::start(link.config(), link.clone()).await;
        let _ = timeout(lifetime, campaigns(&process.coordinator, &mut random, &history)).await;
    }
}

async fn campaigns(coordinator: &Coordinator, random: &mut SmallRng, history: &Mutex<History>) {
    let elector = coordinator.elector("e").unwrap();
    loop {
        let mut time = || TTL.mul_f64(4.0 * random.random::<f64>().powi(3));
        match timeout(time(), elector.campaign(Candidate::new("c").unwrap())).await {
            Ok(Ok(leadership)) => drop(timeout(time(), lead(leadership, history)).await),
            Ok(Err(error)) => assert!(error.is_retryable(), "{error}"),
            Err(_) => {}
        }
        sleep(TTL / 100).await;
    }
}

async fn lead(leadership: Leadership, history: &Mutex<History>) -> Result<()> {
    let token = leadership.check()?;
    if let Some(last) = history.lock().leaders.last() {
        assert_safe!(last.check().is_err(), "{leadership:?} beside {last:?}");
        assert_safe!(last.token() < token, "{leadership:?} after {last:?}");
    }
    history.lock().leaders.push(leadership.handle());
    loop {
        let confirmed = history.lock().confirmed;
        let loaded = leadership.load_checkpoint().await?;
        let number = str::from_utf8(&loaded.value).unwrap().parse().unwrap_or(0);
        assert_safe!(number >= confirmed || loaded.may_be_stale, "{loaded:?} after save {confirmed}");
        history.lock().saves += 1;
        let number = history.lock().saves;
        leadership.save_checkpoint(number.to_string()).await?;
        history.lock().confirmed = number;
        sleep(TTL / 10).await;
    }
}

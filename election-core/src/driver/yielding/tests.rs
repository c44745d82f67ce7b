//! Transfers, priorities and health on the memory backend, in paused time.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::{JoinHandle, yield_now};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::candidate::CandidateExt;
use crate::clock::TokioClock;
use crate::error::ErrorExt;
use crate::memory::Service;
use crate::util::mutex::Mutex;
use crate::{
    Candidate, CandidateStatus, Coordinator, ErrorKind, Health, LeadershipHandle, Operation, memory,
};

const TTL: Duration = Duration::from_secs(10);
const SECOND: Duration = Duration::from_secs(1);

fn candidate(id: &str, priority: u64) -> Candidate {
    Candidate::new(id).unwrap().with_priority(priority)
}

/// A memory service, and the simulated processes that run a worker on it, by candidate id.
struct World {
    service: Service,
    operator: Coordinator,
    workers: BTreeMap<String, (Coordinator, JoinHandle<()>)>,
    /// Every leadership so far, with its start time.
    leaders: Arc<Mutex<Vec<(Instant, LeadershipHandle)>>>,
    overlaps: Arc<Mutex<usize>>,
}

impl World {
    fn new() -> Self {
        let service = Service::builder().ttl(TTL).clock(TokioClock::new()).build().unwrap();
        let operator = service.connect();
        Self {
            service,
            operator,
            workers: BTreeMap::new(),
            leaders: Arc::default(),
            overlaps: Arc::default(),
        }
    }

    async fn start(&mut self, candidate: Candidate) {
        let process = self.service.connect();
        let leaders = self.leaders.clone();
        let overlaps = self.overlaps.clone();
        let work = move |leadership: LeadershipHandle| {
            *overlaps.lock() +=
                leaders.lock().iter().filter(|(_, old)| old.ignoring_stop().check().is_ok()).count();
            leaders.lock().push((Instant::now(), leadership.clone()));
            async move { Err::<(), _>(leadership.cancelled().await) }
        };
        let id = candidate.id().to_string();
        let worker = process.worker("e").candidate(candidate).run(work);
        let worker = tokio::spawn(async move { worker.await.unwrap() });
        assert!(self.workers.insert(id, (process, worker)).is_none());
        sleep(SECOND / 100).await;
    }

    fn stop(&mut self, id: &str) {
        self.workers.remove(id).unwrap().1.abort();
    }

    fn crash(&mut self, id: &str) {
        memory::crash(&self.workers[id].0);
        self.stop(id);
    }

    async fn queue(&self) -> Vec<CandidateStatus> {
        self.operator.candidates("e").await.unwrap()
    }

    fn led(&self) -> Vec<String> {
        self.leaders.lock().iter().map(|(_, leader)| leader.candidate().id().to_string()).collect()
    }

    /// Returns how long after `since` the latest leadership began.
    fn latest_after(&self, since: Instant) -> Duration {
        self.leaders.lock().last().unwrap().0.checked_duration_since(since).expect("a new leader")
    }
}

async fn random_run(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut world = World::new();
    let health: Vec<Health> = (0..rng.random_range(2..7)).map(|_| Health::new(TTL / 2)).collect();
    let draw = |rng: &mut StdRng, n: usize| {
        let candidate = candidate(&n.to_string(), rng.random_range(0..4)).with_health(health[n].clone());
        if rng.random_bool(0.25) {
            candidate.with_preemption(SECOND * rng.random_range(0..15))
        } else {
            candidate
        }
    };
    for n in 0..health.len() {
        world.start(draw(&mut rng, n)).await;
    }
    for _ in 0..12 {
        let n = rng.random_range(0..health.len());
        let id = n.to_string();
        match rng.random_range(0..8) {
            0 => world.crash(&id),
            1 => world.stop(&id),
            2 => memory::sever(&world.workers[&id].0),
            3 => world.workers.values().for_each(|(process, _)| memory::heal(process)),
            4 => health[n].set_unfit("sick"),
            5 => health.iter().for_each(Health::set_fit),
            _ => {
                let requester = world.service.connect();
                let dies_after = SECOND * rng.random_range(0..30);
                let to = rng.random_bool(0.7).then(|| id.clone());
                tokio::spawn(async move {
                    tokio::select! {
                        biased;
                        _ = requester.transfer("e", to.as_deref(), TTL * 2) => {}
                        () = sleep(dies_after) => memory::crash(&requester),
                    }
                });
            }
        }
        if !world.workers.contains_key(&id) {
            world.start(draw(&mut rng, n)).await;
        }
        sleep(SECOND / 10 * [0, 1, 20, 120][rng.random_range(0..4)]).await;
    }
    world.workers.values().for_each(|(process, _)| memory::heal(process));
    health.iter().for_each(Health::set_fit);
    sleep(TTL * 12).await;

    let queue = world.queue().await;
    assert_eq!(queue.len(), health.len(), "seed {seed}: {queue:?}");
    assert!(queue[1..].is_sorted_by(|a, b| a.priority >= b.priority), "seed {seed}: {queue:?}");
    assert!(!queue[1].preempts || queue[1].priority <= queue[0].priority, "seed {seed}: {queue:?}");
    sleep(TTL * 3).await;
    assert_eq!(world.queue().await, queue, "seed {seed}: the queue is not at rest");

    // Without faults a transfer succeeds, and no other candidate leads in between.
    let target = &queue[rng.random_range(1..queue.len())];
    let before = world.led().len();
    match world.operator.transfer("e", Some(&target.id), TTL).await {
        Ok(leader) => {
            sleep(TTL * 3).await;
            assert_eq!(leader.id, target.id, "seed {seed}");
            assert_eq!(world.led()[before..], [leader.id], "seed {seed}");
        }
        Err(error) => assert!(error.to_string().contains("would preempt"), "seed {seed}: {error}"),
    }
    assert_eq!(*world.overlaps.lock(), 0, "SAFETY BROKEN: seed {seed}: two leaders");
}

/// `YIELDING_SEEDS` sets the number of seeds.
#[test]
fn under_random_faults_the_queue_comes_to_rest_sorted() {
    for seed in 0..std::env::var("YIELDING_SEEDS").map_or(100, |seeds| seeds.parse().expect("a number")) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(random_run(seed));
    }
}

#[tokio::test(start_paused = true)]
async fn with_a_build_number_as_priority_a_deployment_changes_the_leader_at_most_twice() {
    for (priority, starts_first, changes) in [(0, false, 5), (2, false, 2), (2, true, 1)] {
        let mut world = World::new();
        for n in 0..5 {
            world.start(candidate(&format!("old-{n}"), priority / 2)).await;
        }
        for n in 0..5 {
            let old = format!("old-{n}");
            if !starts_first {
                world.stop(&old);
            }
            world.start(candidate(&format!("new-{n}"), priority)).await;
            sleep(TTL + SECOND).await;
            if starts_first {
                world.stop(&old);
            }
        }
        assert_eq!(world.led().len() - 1, changes, "{:?}", world.led());
    }
}

#[tokio::test(start_paused = true)]
async fn overtaking_by_priority_takes_a_few_requests_for_each_candidate() {
    for count in [5, 50] {
        let mut world = World::new();
        world.start(candidate("leader", 1)).await;
        for n in 0..count * 2 {
            world.start(candidate(&n.to_string(), u64::from(n >= count))).await;
        }
        let requests = Arc::new(AtomicUsize::new(0));
        for (process, _) in world.workers.values() {
            let requests = requests.clone();
            // Requests take time, so all candidates with a priority see the others ahead.
            memory::delay_requests(process, |_| SECOND / 2);
            memory::fail_requests(process, move |operation| {
                requests.fetch_add(usize::from(operation != Operation::Renew), SeqCst);
                None
            });
        }
        sleep(TTL * 5).await;
        assert!(world.queue().await.is_sorted_by(|a, b| a.priority >= b.priority));
        assert!(requests.load(SeqCst) < count * 12, "{requests:?} requests for {count} candidates");
    }
}

#[tokio::test(start_paused = true)]
async fn a_candidate_overtakes_although_its_peer_ahead_hangs() {
    let mut world = World::new();
    world.start(candidate("leader", 1)).await;
    world.start(candidate("low", 0)).await;
    let elector = world.operator.elector("e").unwrap();
    // The campaign is not polled after this.
    let mut hung = elector.campaign(candidate("hangs", 1));
    timeout(SECOND, &mut hung).await.unwrap_err();
    world.start(candidate("high", 1)).await;
    sleep(TTL * 3).await;
    assert!(world.queue().await.iter().map(|it| &it.id).eq(["leader", "hangs", "high", "low"]));
}

#[tokio::test(start_paused = true)]
async fn a_request_to_requeue_needs_a_higher_priority() {
    let mut world = World::new();
    world.start(candidate("leader", 5)).await;
    world.start(candidate("asked", 1)).await;
    world.start(candidate("high", 2)).await;
    let (operator, election) = (world.operator.driver.clone(), crate::ElectionName::new("e").unwrap());
    let shared = (operator as Arc<dyn std::any::Any + Send + Sync>).downcast().unwrap();
    let queue = world.queue().await;
    let key = queue[2].key.as_deref().unwrap();
    // A request without a priority is checked against the queue.
    for (key, priority, second) in [(key, Some(1), "asked"), ("gone", None, "asked"), (key, None, "high")] {
        let request = super::Request::Requeue(key, priority);
        super::send::<memory::Memory>(&shared, &election, &queue[1], request).await.unwrap();
        sleep(SECOND).await;
        assert_eq!(world.queue().await[1].id, second);
    }
}

/// Guards against kubernetes#138066, where no leader was elected because the preferred candidate had
/// vanished.
#[tokio::test(start_paused = true)]
async fn a_preferred_candidate_that_is_dead_or_cut_off_moves_no_other() {
    for is_dead in [true, false] {
        let mut world = World::new();
        world.start(candidate("a", 0)).await;
        world.start(candidate("b", 0)).await;
        world.start(candidate("preferred", 9).with_preemption(SECOND)).await;
        if is_dead {
            world.crash("preferred")
        } else {
            memory::sever(&world.workers["preferred"].0)
        }
        let error = world.operator.transfer("e", Some("preferred"), TTL / 2).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Timeout && error.to_string().contains("\"preferred\""), "{error}");
        let stopped = Instant::now();
        world.stop("a");
        sleep(TTL * 2).await;
        assert_eq!(
            (world.led(), world.latest_after(stopped)),
            (vec!["a".into(), "b".into()], Duration::ZERO)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_preferred_candidate_in_a_crash_loop_moves_no_other() {
    for others in [&["a"][..], &["a", "b"]] {
        let mut world = World::new();
        for id in others {
            world.start(candidate(id, 0)).await;
        }
        let queue = world.queue().await;
        for _ in 0..20 {
            world.start(candidate("preferred", 9).with_preemption(Duration::ZERO)).await;
            sleep(TTL - SECOND).await;
            world.crash("preferred");
            assert_eq!(world.queue().await[..others.len()], queue);
            sleep(TTL).await;
        }
    }
}

/// Guards against arcadedb#4809, where a transfer reported success whenever the leader had lost its
/// leadership.
#[tokio::test(start_paused = true)]
async fn a_transfer_without_a_name_does_not_make_way_for_a_dead_candidate() {
    let mut world = World::new();
    world.start(candidate("a", 0)).await;
    world.start(candidate("dead", 0)).await;
    world.crash("dead");
    let error = world.operator.transfer("e", None, TTL * 2).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Refused && error.to_string().contains("\"dead\""), "{error}");
    assert_eq!(world.led(), ["a"]);
}

#[tokio::test(start_paused = true)]
async fn a_target_that_dies_or_hangs_while_the_leader_stops_fails_a_transfer_only_if_it_was_named() {
    for (to, dies) in [(Some("b"), true), (None, true), (Some("b"), false), (None, false)] {
        let mut world = World::new();
        let old = world.operator.elector("e").unwrap().campaign(candidate("a", 0)).await.unwrap();
        let target = world.service.connect();
        let elector = target.elector("e").unwrap();
        let mut campaign = elector.campaign(candidate("b", 0));
        timeout(SECOND, &mut campaign).await.unwrap_err();
        world.start(candidate("c", 0)).await;
        let step_down = async {
            // The campaign is not polled after this.
            tokio::select! {
                won = &mut campaign => panic!("{won:?}"),
                _ = old.step_down_requested() => {}
            }
            if dies {
                memory::crash(&target);
            }
            old.resign().await.unwrap();
        };
        let (outcome, ()) = tokio::join!(world.operator.transfer("e", to, TTL * 3), step_down);
        if to.is_none() {
            assert_eq!(outcome.unwrap().id, "c");
            continue;
        }
        let error = outcome.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Refused, "{error}");
        assert!(error.reason().contains("\"b\" did not take over"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_to_a_dead_leader_fails() {
    for (limit, kind) in [(TTL / 2, ErrorKind::Timeout), (TTL * 2, ErrorKind::Refused)] {
        let mut world = World::new();
        world.start(candidate("a", 0)).await;
        world.crash("a");
        let error = world.operator.transfer("e", Some("a"), limit).await.unwrap_err();
        assert!(error.kind() == kind && error.reason().contains("\"a\""), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_back_to_a_leader_that_is_stepping_down_does_not_succeed() {
    let mut world = World::new();
    let old = world.operator.elector("e").unwrap().campaign(candidate("a", 0)).await.unwrap();
    world.start(candidate("b", 0)).await;
    tokio::join!(world.operator.transfer("e", Some("b"), SECOND), old.step_down_requested()).0.unwrap_err();
    let error = world.operator.transfer("e", Some("a"), SECOND).await.unwrap_err();
    assert!(error.reason().contains("is stopping"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_healthy_transfer_waits_for_no_renewal_and_keeps_the_value() {
    let mut world = World::new();
    for id in ["a", "b"] {
        world.start(candidate(id, 0).with_value(id).unwrap()).await;
    }
    for (to, id) in [(Some("b"), "b"), (Some("b"), "b"), (None, "a")] {
        assert_eq!(world.operator.transfer("e", to, TTL / 100).await.unwrap().value, id);
        assert_eq!(world.queue().await[0].value, id);
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_accepts_the_record_of_a_leader_that_takes_no_requests() {
    let mut world = World::new();
    world.start(candidate("a", 0)).await;
    world.start(candidate("foreign", 0).unyielding()).await;
    for to in [None, Some("foreign")] {
        assert_eq!(world.operator.transfer("e", to, TTL).await.unwrap().id, "foreign");
    }
}

/// A candidate that yields to a higher priority leaves the queue and joins again. The transfer may just have chosen it.
#[tokio::test(start_paused = true)]
async fn a_transfer_outlasts_a_target_that_goes_to_the_back_at_that_moment() {
    for to in [None, Some("low")] {
        for steps in 0..40 {
            let mut world = World::new();
            world.start(candidate("a", 1)).await;
            world.start(candidate("low", 0)).await;
            let passes = Instant::now() + TTL;
            world.start(candidate("high", 1)).await;
            sleep_until(passes).await;
            for _ in 0..steps {
                yield_now().await;
            }
            let leader = world.operator.transfer("e", to, TTL).await.unwrap();
            assert_eq!(world.led(), ["a", &leader.id]);
            assert!(to.is_none_or(|to| leader.id == to));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_waits_a_third_of_the_ttl_for_its_target_to_join_again() {
    for (away, led) in [(TTL / 5, &["a", "c"][..]), (TTL / 2, &["a"])] {
        let mut world = World::new();
        for id in ["a", "b", "c"] {
            world.start(candidate(id, 0)).await;
        }
        memory::sever(&world.workers["c"].0);
        let operator = world.operator.clone();
        let restart = async {
            sleep(SECOND).await;
            memory::expire(&world.workers["c"].0);
            world.stop("c");
            sleep(away).await;
            world.start(candidate("c", 0)).await;
        };
        let (outcome, ()) = tokio::join!(operator.transfer("e", Some("c"), TTL), restart);
        assert_eq!(outcome.err().map(|error| error.kind()), (led == ["a"]).then_some(ErrorKind::Refused));
        assert_eq!(world.led(), led);
    }
}

/// Guards against hashicorp/raft#696, where "transfer in progress" never cleared if the leader changed during
/// a transfer.
#[tokio::test(start_paused = true)]
async fn a_transfer_expires_with_its_requester() {
    let mut world = World::new();
    for id in ["a", "b", "c"] {
        world.start(candidate(id, 0)).await;
    }
    world.crash("a");
    let requester = world.service.connect();
    tokio::select! {
        _ = requester.transfer("e", Some("b"), TTL) => panic!("a dead leader has stepped down"),
        () = async { sleep(SECOND).await; memory::crash(&requester) } => {}
    }
    let error = world.operator.transfer("e", Some("c"), TTL).await.unwrap_err();
    assert!(error.to_string().contains("another transfer"), "{error}");
    sleep(TTL).await;
    assert_eq!(world.operator.transfer("e", Some("c"), TTL).await.unwrap().id, "c");
}

/// Guards against patroni#3496 and tikv/pd#4474, where a candidate with a lower priority was elected after
/// the leader restarted or resigned.
#[tokio::test(start_paused = true)]
async fn the_highest_priority_follows_a_restart_and_a_transfer_without_a_name() {
    let mut world = World::new();
    for priority in [200, 10, 150] {
        world.start(candidate(&priority.to_string(), priority)).await;
    }
    sleep(TTL * 2).await;
    world.stop("200");
    world.start(candidate("200", 200)).await;
    sleep(TTL * 2).await;
    world.operator.transfer("e", None, TTL).await.unwrap();
    assert_eq!(world.led(), ["200", "150", "200"]);
}

/// Guards against vault#3276, where a leader that hung while stepping down kept the standby from taking over.
#[tokio::test(start_paused = true)]
async fn work_that_does_not_stop_is_named_and_ended_by_its_watchdog() {
    let mut world = World::new();
    let worker = world.service.connect().worker("e");
    let hang = |leadership: LeadershipHandle| async move {
        leadership.restart_watchdog(TTL * 2);
        pending::<crate::Result<()>>().await
    };
    tokio::spawn(worker.candidate(candidate("hangs", 0)).run(hang));
    sleep(SECOND).await;
    world.start(candidate("standby", 0)).await;
    let error = world.operator.transfer("e", None, TTL).await.unwrap_err();
    assert!(error.to_string().contains("\"hangs\" has not stepped down"), "{error}");
    sleep(TTL * 2).await;
    assert_eq!(world.led(), ["standby"]);
}

/// Guards against keepalived#80, where the preemption delay also applied when there was no leader.
#[tokio::test(start_paused = true)]
async fn the_delay_of_preemption_applies_only_to_a_living_leader() {
    for (leader_stops, expected) in [(true, TTL), (false, TTL * 6)] {
        let mut world = World::new();
        world.start(candidate("low", 0)).await;
        let joined = Instant::now();
        world.start(candidate("high", 1).with_preemption(TTL * 6)).await;
        sleep(TTL).await;
        if leader_stops {
            world.stop("low");
        }
        sleep(TTL * 6).await;
        assert_eq!(world.led(), ["low", "high"]);
        assert_eq!(world.latest_after(joined).as_secs(), expected.as_secs());
    }
}

/// Guards against istio#47848, where two candidates kept taking the lock from each other, and tikv/pd#4402,
/// which caused bursts of elections.
#[tokio::test(start_paused = true)]
async fn candidates_that_all_preempt_elect_the_highest_once() {
    let mut world = World::new();
    for (id, priority) in [("a", 0), ("b", 1), ("c", 2), ("d", 3), ("e", 3)] {
        world.start(candidate(id, priority).with_preemption(TTL * 2)).await;
    }
    sleep(TTL * 100).await;
    assert_eq!(world.led(), ["a", "d"]);
}

#[tokio::test(start_paused = true)]
async fn flapping_health_does_not_make_the_leadership_flap() {
    let mut world = World::new();
    let health = Health::new(TTL);
    world.start(candidate("flapping", 1).with_preemption(TTL).with_health(health.clone())).await;
    world.start(candidate("steady", 0)).await;
    for _ in 0..20 {
        health.set_unfit("sick");
        // The candidate recovers immediately, before the campaign can see that it was unfit.
        health.set_fit();
        sleep(TTL - SECOND).await;
    }
    assert_eq!(world.led(), ["flapping", "steady"]);
    // Guards against keepalived#296, where the preemption delay was skipped after a fault.
    sleep(TTL).await;
    assert_eq!(world.led(), ["flapping", "steady"]);
    sleep(SECOND * 2).await;
    assert_eq!(world.led(), ["flapping", "steady", "flapping"]);
}

#[tokio::test(start_paused = true)]
async fn metrics_say_why_a_leadership_ended() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let mut world = World::new();
    let health = Health::new(TTL);
    world.start(candidate("a", 0)).await;
    world.start(candidate("b", 0)).await;
    world.operator.transfer("e", Some("b"), TTL).await.unwrap();
    world.start(candidate("c", 1).with_preemption(SECOND).with_health(health.clone())).await;
    sleep(TTL * 2).await;
    health.set_unfit("sick");
    sleep(SECOND).await;
    let metrics = recorder.handle().render();
    for why in ["transferred", "preempted", "unfit"] {
        assert!(metrics.contains(&format!("election_ended_total{{why=\"{why}\"}} 1")), "{metrics}");
    }
}

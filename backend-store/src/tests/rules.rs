//! For each rule in `PROTOCOL.md`, a scenario that would go wrong without the rule.

use std::sync::mpsc;
use std::time::Duration;

use election_conformance::assert_safe;
use election_core::{Candidate, Coordinator, ErrorKind, Leadership, MAX_VALUE_BYTES, Result};
use futures::StreamExt;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::world::{Cells, Fault, Paused, Process, TTL, World};
use crate::Config;
use crate::cells::ElectionCell;

const MOMENT: Duration = Duration::from_millis(1);

/// Starts two processes on a new durable store without hints.
async fn two_processes() -> (Process, Process) {
    let world = World::default();
    (world.process().await, world.process().await)
}

async fn wins(campaign: JoinHandle<Result<Leadership>>) -> Leadership {
    timeout(TTL * 4, campaign).await.expect("never elected").unwrap().unwrap()
}

#[track_caller]
fn assert_follows(next: &Leadership, old: &Leadership) {
    assert_safe!(old.check().is_err() && next.token() > old.token(), "{next:?} beside {old:?}");
}

/// Partitions a leader from the store right after a renewal, when its deadline is furthest away.
async fn cut_after_a_renewal(process: &Process, leader: &Leadership) {
    let until = leader.valid_until();
    while leader.valid_until() == until {
        sleep(MOMENT).await;
    }
    process.link.is_up.send_replace(false);
}

/// Injects `faults`, one by one, into the requests that begin with `name`. The last fault applies to all
/// later ones.
fn inject<const N: usize>(process: &Process, name: &'static str, faults: [Fault; N]) {
    let mut next = faults.into_iter();
    process.link.set_faults(move |request| {
        if request.starts_with(name) { next.next().unwrap_or(faults[N - 1]) } else { Fault::None }
    });
}

#[tokio::test(start_paused = true)]
async fn a_session_is_timed_from_the_arrival_of_the_answer() {
    for phase in 0..20 {
        let world = World::default();
        let first = world.process().await;
        let old = wins(first.campaign("e")).await;
        sleep(TTL * phase / 50).await;
        let link = world.link();
        let mut config = link.config();
        config.session.timeout = TTL / 2;
        let second = Process::start(config, link).await;
        // The delay must exceed the allowances for slewing and drift, which would hide a timer that starts too early.
        inject(&second, "list", [Fault::Slow(TTL / 5, Duration::ZERO)]);
        let waiting = second.campaign("e");
        cut_after_a_renewal(&first, &old).await;
        assert_follows(&wins(waiting).await, &old);
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_that_was_renewed_unseen_is_not_ended() {
    let (first, second) = two_processes().await;
    let leader = wins(first.campaign("e")).await;
    let waiting = second.campaign("e");
    inject(&second, "list", [Fault::Refused]);
    // The waiting candidate's own session eventually ends, because without listings it could not learn of its
    // turn.
    let lost = timeout(TTL * 4, waiting).await.unwrap().unwrap();
    assert_eq!(lost.expect_err("SAFETY BROKEN: a live leader was replaced").kind(), ErrorKind::SessionLost);
    leader.check().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_session_that_the_last_listing_lacks_has_not_ended() {
    let (early, late) = two_processes().await;
    let leader = wins(late.campaign("e")).await;
    let won = timeout(TTL, early.campaign("e")).await;
    assert_safe!(won.is_err(), "{won:?} beside {leader:?}");
}

#[tokio::test(start_paused = true)]
async fn a_candidate_leads_only_when_its_swap_is_confirmed() {
    let (first, second) = two_processes().await;
    let old = wins(first.campaign("e")).await;
    let waiting = second.campaign("e");
    sleep(MOMENT).await;
    inject(&second, "swap election", [Fault::Refused, Fault::Refused, Fault::None]);
    old.resign().await.unwrap();
    let next = wins(waiting).await;
    let listed = first.coordinator.candidates("e").await.unwrap();
    assert_eq!(
        listed[0].token,
        Some(next.token()),
        "SAFETY BROKEN: the store does not have the leader's token"
    );
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_is_only_found_proves_nothing() {
    let (first, second) = two_processes().await;
    let old = wins(first.campaign("e")).await;
    let waiting = second.campaign("e");
    inject(&first, "swap session", [Fault::Unanswered, Fault::Lost, Fault::Lost, Fault::None, Fault::Lost]);
    assert_follows(&wins(waiting).await, &old);
}

#[tokio::test(start_paused = true)]
async fn a_withdrawal_makes_a_late_join_fail() {
    let (first, second) = two_processes().await;
    wins(first.campaign("e")).await.resign().await.unwrap();
    inject(&first, "swap election", [Fault::Late(TTL), Fault::None]);
    let dropped = first.campaign("e");
    sleep(MOMENT).await;
    dropped.abort();
    sleep(TTL * 2).await;
    assert_eq!(second.coordinator.candidates("e").await.unwrap(), [], "LEFT BEHIND");
}

#[tokio::test(start_paused = true)]
async fn withdrawals_at_one_time_share_their_writes() {
    let (first, second) = two_processes().await;
    let _leader = wins(first.campaign("e")).await;
    let campaigns: Vec<_> = (0..40).map(|_| second.campaign("e")).collect();
    sleep(MOMENT).await;
    assert_eq!(first.coordinator.candidates("e").await.unwrap().len(), 41);
    inject(&second, "swap election", [Fault::Slow(MOMENT, MOMENT)]);
    *second.link.requests.lock() = 0;
    campaigns.iter().for_each(JoinHandle::abort);
    sleep(MOMENT * 200).await;
    assert_eq!(first.coordinator.candidates("e").await.unwrap().len(), 1);
    let requests = *second.link.requests.lock();
    assert!(requests <= 8, "{requests} requests");
}

#[tokio::test(start_paused = true)]
async fn an_election_is_read_only_while_it_is_observed() {
    let (candidate, observer) = two_processes().await;
    let mut events = observer.coordinator.elector("e").unwrap().observe();
    events.next().await.unwrap().unwrap();
    let (reads, read) = mpsc::channel();
    observer.link.set_faults(move |request| {
        let _ = reads.send(request == "get election.e");
        Fault::None
    });
    let leader = wins(candidate.campaign("e")).await;
    sleep(TTL).await;
    drop(events);
    sleep(TTL).await;
    assert_eq!(read.try_iter().filter(|is_read| *is_read).count(), 1);
    leader.resign().await.unwrap();
    sleep(TTL).await;
    assert!(!read.try_iter().any(|is_read| is_read), "LEFT BEHIND");
}

#[tokio::test(start_paused = true)]
async fn a_repeated_removal_spares_a_later_checkpoint() {
    let (process, administrator) = two_processes().await;
    let save = async |value: &'static str| {
        sleep(MOMENT).await;
        let leader = wins(process.campaign("e")).await;
        leader.save_checkpoint(value).await.unwrap();
        leader.resign().await.unwrap();
    };
    save("old").await;
    inject(&administrator, "swap election", [Fault::Unanswered, Fault::None]);
    let (removed, ()) = tokio::join!(administrator.coordinator.remove_checkpoint("e"), save("new"));
    assert_eq!(process.coordinator.checkpoint("e").await.unwrap().value, "new");
    assert_eq!(removed.unwrap_err().kind(), ErrorKind::Refused);
}

#[tokio::test(start_paused = true)]
async fn tokens_rise_past_a_clock_that_was_ahead_also_after_a_loss() {
    let world = World::new(true, false);
    let mut cell = ElectionCell::default();
    cell.last_token = 1 << 60;
    world.0.lock().put("election.e", cell.encode());
    let process = world.process().await;
    let old = wins(process.campaign("e")).await;
    assert!(old.token().get() > cell.last_token);
    world.0.lock().forget(Cells::new());
    assert_follows(&wins(process.campaign("e")).await, &old);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_saves_all_the_time_lets_a_slower_process_join() {
    let (first, second) = two_processes().await;
    let leader = wins(first.campaign("e")).await;
    inject(&first, "", [Fault::Slow(MOMENT, Duration::ZERO)]);
    inject(&second, "", [Fault::Slow(MOMENT * 2, MOMENT * 2)]);
    let began = Instant::now();
    let waiting = second.campaign("e");
    while began.elapsed() < TTL {
        leader.save_checkpoint("again").await.unwrap();
    }
    leader.resign().await.unwrap();
    wins(waiting).await.check().unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_idle_process_sends_13_requests_in_a_ttl_however_many_elections_it_has() {
    for elections in [1, 100] {
        let world = World::default();
        let processes = [world.process().await, world.process().await, world.process().await];
        let campaigns =
            |process: &Process| Vec::from_iter((0..elections).map(|n| process.campaign(&format!("e{n}"))));
        let _campaigns = processes.each_ref().map(campaigns);
        sleep(TTL).await;
        processes.iter().for_each(|process| *process.link.requests.lock() = 0);
        sleep(TTL * 10).await;
        let requests = processes.each_ref().map(|process| *process.link.requests.lock());
        assert!(requests.iter().all(|count| (125..=135).contains(count)), "{requests:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn with_hints_a_campaign_is_two_requests_and_so_is_a_handover() {
    let world = World::new(false, true);
    let (first, second) = (world.process().await, world.process().await);
    let requests = || [&first, &second].map(|process| std::mem::take(&mut *process.link.requests.lock()));
    requests();
    let leader = wins(first.campaign("e")).await;
    assert_eq!(requests(), [2, 0]);
    let waiting = second.campaign("e");
    sleep(MOMENT).await;
    requests();
    leader.resign().await.unwrap();
    let _next = wins(waiting).await;
    assert_eq!(requests(), [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_generation_opens_only_when_its_predecessors_leader_has_stopped() {
    for has_snapshot in [false, true] {
        let world = World::new(true, false);
        let first = world.process().await;
        let old = wins(first.campaign("e")).await;
        old.save_checkpoint("old").await.unwrap();
        let snapshot = if has_snapshot { world.0.lock().cells.clone() } else { Cells::new() };
        old.save_checkpoint("lost").await.unwrap();
        cut_after_a_renewal(&first, &old).await;
        world.0.lock().forget(snapshot);

        // The new process has a shorter TTL than the old leader, so waiting for its own TTL would not be
        // enough.
        let link = world.link();
        let mut config = link.config();
        config.session.ttl = TTL / 4;
        let second = Process::start(config, link).await;
        let next = if has_snapshot {
            let elector = second.coordinator.elector("e").unwrap();
            elector.try_campaign(Candidate::new("once").unwrap()).await.unwrap().unwrap()
        } else {
            wins(second.campaign("e")).await
        };
        assert_follows(&next, &old);
        let loaded = next.load_checkpoint().await.unwrap();
        assert!(loaded.may_be_stale && loaded.value == if has_snapshot { "old" } else { "" }, "{loaded:?}");
        next.save_checkpoint("new").await.unwrap();
        assert!(!next.load_checkpoint().await.unwrap().may_be_stale);
    }
}

#[tokio::test(start_paused = true)]
async fn a_generation_that_returns_stops_the_process() {
    let world = World::new(true, false);
    let process = world.process().await;
    world.0.lock().forget(Cells::new());
    let leader = wins(process.campaign("e")).await;
    world.0.lock().generation = Some(0);
    timeout(TTL / 4, leader.ended()).await.unwrap();
    let error = process.campaign("e").await.unwrap().unwrap_err();
    assert!(!error.is_retryable() && error.to_string().contains("only one primary"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_durable_store_that_is_restored_ends_the_session() {
    let world = World::default();
    let process = world.process().await;
    let leader = wins(process.campaign("e")).await;
    let backup = world.0.lock().cells.clone();
    sleep(TTL).await;
    world.0.lock().cells = backup;
    timeout(TTL / 2, leader.ended()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn another_max_ttl_is_refused_until_the_cell_is_deleted() {
    let world = World::new(true, false);
    let config = |max_ttl| Config { max_ttl, ..world.link().config() };
    let error = Coordinator::connect(Paused(config(TTL / 2))).await.unwrap_err();
    assert!(error.to_string().contains("ttl is 4s, which exceeds max_ttl of 2s"), "{error}");

    // An observer neither stores its `max_ttl` nor shortens the wait.
    let began = Instant::now();
    let observer = world.process().await;
    observer.coordinator.candidates("e").await.unwrap();
    let candidate = Process::start(config(TTL * 2), world.link()).await;
    wins(candidate.campaign("e")).await.resign().await.unwrap();
    assert!(began.elapsed() > TTL * 2);

    let error = observer.campaign("e").await.unwrap().unwrap_err();
    assert!(error.to_string().contains("4s, but the store is in use with 8s"), "{error}");
    world.0.lock().remove("meta");
    wins(world.process().await.campaign("e")).await.check().unwrap();
}

#[tokio::test(start_paused = true)]
async fn short_lived_processes_get_past_a_dead_leader_and_open_a_generation() {
    for (forgets, crashes) in [(false, false), (false, true), (true, false), (true, true)] {
        let world = World::new(forgets, false);
        let first = world.process().await;
        let old = wins(first.campaign("e")).await;
        cut_after_a_renewal(&first, &old).await;
        if forgets {
            world.0.lock().forget(Cells::new());
        }
        for run in 0.. {
            assert!(run < 30, "the wait starts anew with each process");
            let process = world.process().await;
            sleep(if crashes { TTL / 8 } else { TTL / 20 }).await;
            if timeout(MOMENT, process.coordinator.candidates("e"))
                .await
                .is_ok_and(|queue| queue.unwrap().is_empty())
            {
                assert_follows(&wins(process.campaign("e")).await, &old);
                break;
            }
            if crashes {
                process.link.is_up.send_replace(false);
            } else {
                process.coordinator.close().await.unwrap();
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_election_refuses_a_candidate_and_still_saves() {
    let process = World::default().process().await;
    let leader = wins(process.campaign("e")).await;
    let elector = process.coordinator.elector("e").unwrap();
    let large = Candidate::new("c").unwrap().with_value(vec![0; MAX_VALUE_BYTES]).unwrap();
    let (refused, _, _waiting) =
        futures::future::select_all((0..63).map(|_| elector.campaign(large.clone()))).await;
    assert!(refused.unwrap_err().to_string().contains("64 candidates would take 4194304 bytes"));
    leader.save_checkpoint(vec![0; 4096]).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_election_harms_no_other_and_is_not_overwritten() {
    let world = World::default();
    let process = world.process().await;
    let _leader = wins(process.campaign("e")).await;
    for (value, why) in [("<html>", "cannot be read"), (r#"{"format":2}"#, "has format 2")] {
        world.0.lock().put("election.odd", value.into());
        let error = process.campaign("odd").await.unwrap().unwrap_err();
        assert!(error.to_string().contains(why), "{error}");
        assert_eq!(process.coordinator.leaders("").await.unwrap().len(), 1);
        assert_eq!(world.0.lock().cells["election.odd"].value, value.as_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn a_process_that_can_only_renew_does_not_block_the_queue() {
    for failing in ["get election", "swap election"] {
        let (first, second) = two_processes().await;
        let old = wins(first.campaign("e")).await;
        let _stuck = second.campaign("e");
        sleep(MOMENT).await;
        inject(&second, failing, [Fault::Refused]);
        old.resign().await.unwrap();
        let next = first.campaign("e");
        // Each change makes the stuck process read, which must not count as progress.
        for _ in 0..8 {
            drop(first.campaign("e"));
            sleep(TTL / 2).await;
        }
        assert!(next.is_finished(), "it still blocks the queue, with every {failing} refused");
        wins(next).await.check().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_has_closed_is_not_listed() {
    let world = World::default();
    let (first, second, third) = (world.process().await, world.process().await, world.process().await);
    let _leader = wins(first.campaign("e")).await;
    first.coordinator.close().await.unwrap();
    assert!(second.coordinator.leaders("").await.unwrap().is_empty());
    assert_eq!(third.coordinator.candidates("e").await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn an_observer_waits_for_the_candidates_max_ttl() {
    let world = World::new(true, false);
    let start = |max_ttl| Process::start(Config { max_ttl, ..world.link().config() }, world.link());
    let began = Instant::now();
    let (shorter, candidate) = (start(TTL).await, start(TTL * 2).await);
    let waiting = candidate.campaign("e");
    sleep(TTL / 2).await;
    shorter.coordinator.candidates("e").await.unwrap();
    assert_safe!(began.elapsed() > TTL * 2, "opened after {:?}", began.elapsed());
    let _leader = wins(waiting).await;
    let longer = start(TTL * 3).await;
    timeout(MOMENT, longer.coordinator.candidates("e")).await.unwrap().unwrap();
}

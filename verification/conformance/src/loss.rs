//! Loss of a leadership: how it is reported, and that it is final.

use std::future::pending;
use std::time::Duration;

use election_core::backend::depose;
use election_core::{ErrorKind, LeadershipHandle, Loss};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::fixture::Fixture;
use super::helpers::{
    Campaign, HANG_TIMEOUT, LastClaim, candidate, elector, expires, lead, lead_retrying, records, renewed,
    setup, within,
};
use crate::{assert_lost, assert_safe};

/// `ended()` completes when the session expires, returns immediately when called later, and the loss is final.
pub async fn an_expired_session_ends_its_leaderships_permanently(fixture: &dyn Fixture) {
    let (process, election, other) =
        (fixture.process().await, fixture.election("e"), fixture.election("other"));
    let (leader, second) = (lead(&*process, &election).await, lead(&*process, &other).await);
    let waiting = tokio::spawn({
        let handle = leader.handle();
        async move { handle.ended().await }
    });
    process.expire().await;
    let bound = fixture.failover_bound();
    let loss = within(bound, "ended() after an expiry", waiting).await.expect("no panic");
    assert!(matches!(loss, Loss::SessionExpired | Loss::Deposed | Loss::Unproven), "{loss:?}");
    within(bound, "ended() of the session's other leadership", second.ended()).await;
    let late = within(HANG_TIMEOUT, "ended() called after the loss", leader.ended()).await;
    assert_lost(leader.check(), loss);
    assert_eq!(late, loss, "the first reason is kept");
    // A new session and a new leadership of the same process do not revive the old one.
    let again = lead_retrying(&*process, &election).await;
    assert_safe!(again.token() > leader.token(), "tokens out of order");
    assert_eq!(leader.check(), Err(loss), "SAFETY BROKEN: the check of an ended leadership succeeds");
    assert_lost(leader.valid_until(), loss);
}

/// A partitioned leader stops within the TTL by its own clock, because the service confirms no more renewals.
pub async fn a_partitioned_leader_stops_at_its_deadline(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    let leader = lead(&*process, &election).await;
    renewed(&leader).await;
    let claim = LastClaim::watch(leader.handle());
    process.sever();
    // Every confirmed renewal was sent before this instant.
    let severed = Instant::now();
    let loss = expires(fixture.ttl() * 2, &leader).await;
    assert_lost(leader.check(), loss);
    let lasted = claim.at(HANG_TIMEOUT).await.saturating_duration_since(severed);
    assert_safe!(lasted < fixture.ttl(), "it claimed for {lasted:?} after the partition began");
    process.heal().await;
    let again = lead_retrying(&*process, &election).await;
    assert_safe!(again.token() > leader.token(), "tokens out of order");
    assert_eq!(leader.check(), Err(loss), "SAFETY BROKEN: the check of an ended leadership succeeds");
}

/// Deleting a leader's record deposes it within a watch round trip, and the next candidate leads.
pub async fn a_deleted_record_deposes_its_leader(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let (leader, elsewhere) =
        (lead(&*first, &election).await, lead(&*first, &fixture.election("other")).await);
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    fixture.delete_record(&election, leader.token()).await;
    let loss = within(fixture.prompt(), "ended() after the record was deleted", leader.ended()).await;
    assert_eq!(loss, Loss::Deposed);
    assert_lost(leader.check(), Loss::Deposed);
    let successor = waiting.wins(fixture.prompt()).await;
    assert_safe!(successor.token() > leader.token(), "tokens out of order");
    // The session and its other leaderships are unaffected.
    elsewhere.check().expect("it leads");
    drop(leader);
    let next = Campaign::queued(fixture, &*first, &election, 2).await;
    successor.check().expect("it leads");
    successor.resign().await.expect("confirmed");
    let next = next.wins(fixture.prompt()).await;
    fixture.delete_record(&election, next.token()).await;
    assert_eq!(within(fixture.prompt(), "the second deposition", next.ended()).await, Loss::Deposed);
    records(fixture, &election, 0, fixture.prompt()).await;
}

/// A leader whose record is deleted during a partition stops at its deadline.
pub async fn a_deposed_leader_in_a_partition_stops_at_its_deadline(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    let leader = lead(&*process, &election).await;
    let claim = LastClaim::watch(leader.handle());
    process.sever();
    let severed = Instant::now();
    fixture.delete_record(&election, leader.token()).await;
    let lasted = claim.at(fixture.ttl() * 2).await.saturating_duration_since(severed);
    assert_safe!(lasted < fixture.ttl(), "it claimed for {lasted:?} after the partition began");
    process.heal().await;
    assert_safe!(lead_retrying(&*process, &election).await.token() > leader.token(), "tokens out of order");
}

/// When the watchdog fires, the leadership ends and the next candidate leads, although the session is alive and nothing
/// was dropped: the work may be blocked in a call that never returns.
pub async fn a_leader_whose_work_hangs_is_replaced(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let (leader, elsewhere) =
        (lead(&*first, &election).await, lead(&*first, &fixture.election("other")).await);
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    let timeout = fixture.prompt() / 2;
    leader.restart_watchdog(fixture.ttl() * 100);
    leader.restart_watchdog(timeout);
    assert!(leader.valid_until().expect("valid") <= leader.now() + timeout);
    let claim = LastClaim::watch(leader.handle());
    let successor = waiting.wins(timeout + fixture.prompt()).await;
    let claimed = Instant::now();
    assert_safe!(claim.at(HANG_TIMEOUT).await < claimed, "its claim overlapped with its successor's");
    assert_lost(leader.check(), Loss::Stalled);
    assert_safe!(successor.token() > leader.token(), "tokens out of order");
    // The session and its other leaderships are unaffected.
    elsewhere.check().expect("it leads");
    leader.restart_watchdog(timeout);
    assert_eq!(leader.check(), Err(Loss::Stalled), "SAFETY BROKEN: a late restart has revived it");
    drop(leader);
    successor.check().expect("it leads");
}

/// When the library gives up a leadership without a resignation, no successor is elected within the safety
/// margin of the last successful `check`. An action that followed the check therefore has time to finish.
pub async fn the_margin_holds_when_the_library_gives_up_a_leadership(fixture: &dyn Fixture) {
    let ([first, second], _) = setup(fixture).await;
    for how in ["stalled", "deposed", "closed"] {
        let election = fixture.election(how);
        let leader = lead(&*first, &election).await;
        let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
        let margin = leader.timing().margin;
        // Read the clock before the check, so that a slow machine can only widen the measured gap.
        let checked = Instant::now();
        leader.check().expect("it leads");
        let give_up = async {
            match how {
                "stalled" => leader.restart_watchdog(Duration::ZERO),
                // Simulate a backend that no longer trusts its record, although the record still exists.
                "deposed" => depose(&leader),
                _ => within(HANG_TIMEOUT, "close", first.coordinator().close()).await.expect("confirmed"),
            }
            drop(leader);
        };
        let successor = async {
            let _successor = waiting.wins(HANG_TIMEOUT).await;
            Instant::now().saturating_duration_since(checked)
        };
        let ((), gap) = tokio::join!(give_up, successor);
        assert_safe!(gap >= margin, "{how}, and replaced {gap:?} after a check, with a margin of {margin:?}");
    }
}

/// Deleting the leader's record also ends the leadership during a graceful shutdown. Work that has not
/// stopped yet is then dropped.
pub async fn a_deleted_record_ends_a_graceful_shutdown(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    let shutdown = std::sync::Arc::new(Notify::new());
    let (stopping, mut is_stopping) = tokio::sync::mpsc::unbounded_channel();
    let work = async |leadership: LeadershipHandle| {
        shutdown.notify_one();
        leadership.cancelled().await;
        stopping.send(leadership).expect("the law is running");
        pending::<Result<(), !>>().await
    };
    let mut worker = Box::pin(
        process
            .coordinator()
            .worker(election.as_str())
            .candidate(candidate("stopping"))
            .stop_on(shutdown.clone().notified_owned())
            .run(&work),
    );
    let leadership = tokio::select! {
        end = &mut worker => panic!("{end:?} before the work has stopped"),
        leadership = is_stopping.recv() => leadership.expect("the work keeps its sender"),
    };
    // On ZooKeeper, changing the value fires the one-time watch on the record, so the backend must set it
    // again.
    leadership.set_value("draining").await.expect("confirmed");
    fixture.delete_record(&election, leadership.token()).await;
    let error = within(fixture.prompt(), "the end of a shutdown whose record was deleted", worker)
        .await
        .expect_err("the work has not shut down");
    assert_eq!(error.kind(), ErrorKind::SessionLost, "{error}");
    assert_lost(leadership.check(), Loss::Deposed);
}

/// A process whose runtime hangs keeps its session, so its waiting campaign can still win. The process must
/// then lose the leadership, so that the next candidate can lead.
pub async fn a_candidate_that_hangs_while_it_waits_loses_its_turn(fixture: &dyn Fixture) {
    let ([first, second, third], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let elector = elector(&*second, &election);
    let mut hung = elector.campaign(candidate("hung"));
    tokio::select! {
        ended = &mut hung => drop(ended.expect("a campaign behind a leader keeps waiting")),
        () = records(fixture, &election, 2, HANG_TIMEOUT) => {}
    }
    let next = Campaign::queued(fixture, &*third, &election, 3).await;
    leader.resign().await.expect("confirmed");
    let next = next.wins(fixture.ttl() * 2 + fixture.prompt()).await;
    let late = hung.await.map(|won| won.check());
    assert_safe!(!matches!(late, Ok(Ok(_))), "elected while another leads: {next:?}");
    assert_eq!(late.map_err(|error| error.kind()), Err(ErrorKind::SessionLost));
    records(fixture, &election, 1, fixture.prompt()).await;
}

//! The guarantees of the [`Checkpoint`]:
//!
//! - C1 (durability): every later leader loads an acknowledged save, unless a later save has replaced it.
//! - C2 (fencing): once a leader has loaded the checkpoint, no save of an earlier leader takes effect.
//! - C3 (ordering): the saves of one leadership take effect in the order of the calls.
//!
//! C4 (a load reports `may_be_stale` if the backend detects that a save may have been lost) is left to each
//! backend's own tests, because only those tests can make the service lose data.

use election_core::{Checkpoint, ElectionName, ErrorKind, LeadershipHandle, MAX_CHECKPOINT_BYTES};
use futures::future::join_all;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::fixture::{Fixture, Process};
use super::helpers::{
    Campaign, HANG_TIMEOUT, MAX_POLLS, PollOutcome, candidate, drop_at_poll, lead, lead_retrying, records,
    renewed, retrying, setup, within,
};

pub(super) async fn read(process: &dyn Process, election: &ElectionName) -> Checkpoint {
    retrying("the checkpoint", || process.coordinator().checkpoint(election.as_str())).await.expect("read")
}

async fn load(leader: &LeadershipHandle) -> Checkpoint {
    within(HANG_TIMEOUT, "a load", leader.load_checkpoint()).await.expect("loaded")
}

pub(super) async fn save(leader: &LeadershipHandle, value: &[u8]) -> Checkpoint {
    within(HANG_TIMEOUT, "a save", leader.save_checkpoint(value.to_vec())).await.expect("saved");
    Checkpoint::new(value.to_vec(), leader.token())
}

/// Durability (C1): two processes take turns as the leader, and each loads the other's last save.
pub async fn a_successor_loads_the_last_save(fixture: &dyn Fixture) {
    let ([first, second, watching], election) = setup(fixture).await;
    let other = lead(&*first, &fixture.election("e.e")).await;
    let others = save(&other, b"of another election").await;
    let mut saved = read(&*watching, &election).await;
    assert_eq!((&*saved.value, saved.token), (&b""[..], None));
    let every_byte: Vec<u8> = (0..=255).collect();
    // Saving an unchanged value still updates the token, and saving an empty value clears the checkpoint.
    let values = [b"1", b"1", &every_byte[..], b"", &[0xff; MAX_CHECKPOINT_BYTES], b"\0"];
    for (value, process) in values.into_iter().zip([&first, &second].into_iter().cycle()) {
        let leader = lead(&**process, &election).await;
        // Ignore `epoch_age`, the time since the service began to allow elections after a possible loss of
        // data. If the checkpoint is marked as possibly stale, this age grows from one read to the next.
        assert_eq!(
            load(&leader).await.with_epoch_age(saved.epoch_age),
            saved,
            "SAFETY BROKEN: an acknowledged save was lost"
        );
        saved = save(&leader, value).await;
        assert_eq!(read(&*watching, &election).await, saved, "SAFETY BROKEN: an acknowledged save was lost");
        assert_eq!(load(&leader).await, saved, "SAFETY BROKEN: an acknowledged save was lost");
        leader.resign().await.expect("confirmed");
    }
    // A leader need not load before it saves.
    let leader = lead(&*first, &election).await;
    assert_eq!(
        save(&leader, b"unread").await,
        read(&*watching, &election).await,
        "SAFETY BROKEN: an acknowledged save was lost"
    );
    assert_eq!(load(&other).await, others, "SAFETY BROKEN: an acknowledged save was lost");
}

/// Durability (C1): the checkpoint is not tied to a session, so it survives the leader's crash.
pub async fn a_save_outlives_a_crash(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    let saved = save(&leader, b"before the crash").await;
    first.crash();
    let next = waiting.wins(fixture.failover_bound()).await;
    assert_eq!(load(&next).await, saved, "SAFETY BROKEN: an acknowledged save was lost");
}

/// Durability (C1): a leader can still save during a graceful shutdown, after `check` has begun to fail.
pub async fn a_leader_saves_during_a_graceful_shutdown(fixture: &dyn Fixture) {
    let ([process, watching], election) = setup(fixture).await;
    let (shut_down, shutdown) = oneshot::channel();
    let mut shut_down = Some(shut_down);
    let work = |leader: LeadershipHandle| {
        shut_down.take().map(|shut_down| shut_down.send(()));
        async move {
            leader.cancelled().await;
            leader.load_checkpoint().await?;
            leader.save_checkpoint("last").await
        }
    };
    within(
        HANG_TIMEOUT,
        "the worker",
        process.coordinator().worker(election.as_str()).candidate(candidate("c")).stop_on(shutdown).run(work),
    )
    .await
    .expect("done");
    assert_eq!(read(&*watching, &election).await.value, "last");
}

/// Fencing (C2): the service refuses a save from a leader that has not yet learned that it was deposed.
pub async fn a_deposed_leader_saves_nothing(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let old = lead(&*first, &election).await;
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    let saved = save(&old, b"in time").await;
    renewed(&old).await;
    first.sever();
    let handle = old.handle();
    let late = tokio::spawn(async move { handle.save_checkpoint("late").await });
    fixture.delete_record(&election, old.token()).await;
    let next = waiting.wins(fixture.failover_bound()).await;
    assert_eq!(load(&next).await, saved, "SAFETY BROKEN: an acknowledged save was lost");
    first.heal().await;
    within(HANG_TIMEOUT, "the late save", late)
        .await
        .expect("no panic")
        .expect_err("SAFETY BROKEN: a past leader's write was accepted");
    // The delayed request may arrive now.
    renewed(&next).await;
    assert_eq!(
        load(&next).await,
        saved,
        "SAFETY BROKEN: a save of the old leader took effect after its successor's load"
    );
    assert_eq!(
        old.save_checkpoint("later")
            .await
            .expect_err("SAFETY BROKEN: a past leader's write was accepted")
            .kind(),
        ErrorKind::NotLeader
    );
    assert_eq!(old.load_checkpoint().await.expect_err("deposed").kind(), ErrorKind::NotLeader);
}

/// Ordering (C3): a save that is dropped, at any await point or during a partition, never overwrites a later
/// save.
pub async fn a_dropped_save_never_undoes_a_later_one(fixture: &dyn Fixture) {
    let ([process, watching], election) = setup(fixture).await;
    let leader = lead(&*process, &election).await;
    load(&leader).await;
    for polls in 0..MAX_POLLS {
        let outcome = drop_at_poll(leader.save_checkpoint("dropped"), polls, HANG_TIMEOUT).await;
        assert_eq!(
            save(&leader, polls.to_string().as_bytes()).await,
            read(&*watching, &election).await,
            "SAFETY BROKEN: an acknowledged save was lost"
        );
        if let PollOutcome::Done(saved) = outcome {
            saved.expect("saved");
            break;
        }
        assert!(polls + 1 < MAX_POLLS, "the save never ended");
    }
    process.sever();
    let severed = timeout(fixture.prompt() / 8, leader.save_checkpoint("held back")).await;
    assert!(severed.is_err(), "it returned during the partition: {severed:?}");
    process.heal().await;
    let saved = save(&leader, b"last").await;
    // The delayed request may arrive now.
    renewed(&leader).await;
    assert_eq!(read(&*watching, &election).await, saved, "SAFETY BROKEN: an acknowledged save was lost");
}

/// Ordering (C3): concurrent saves take effect in the order of the calls. Continuous saves block neither
/// session renewals nor a joining candidate.
pub async fn saves_keep_their_order_and_hold_up_nothing(fixture: &dyn Fixture) {
    let ([process, other], election) = setup(fixture).await;
    let leader = lead(&*process, &election).await;
    let saves = join_all((0..20).map(|n| leader.save_checkpoint(n.to_string())));
    assert!(within(HANG_TIMEOUT, "concurrent saves", saves).await.iter().all(Result::is_ok));
    assert_eq!(load(&leader).await.value, "19", "SAFETY BROKEN: saves out of order");
    let saving = async {
        loop {
            save(&leader, b"again").await;
            // Sleep so that paused time can advance.
            tokio::time::sleep(fixture.ttl() / 1000).await;
        }
    };
    let meanwhile = async {
        let _waiting = Campaign::queued(fixture, &*other, &election, 2).await;
        renewed(&leader).await;
        renewed(&leader).await;
    };
    tokio::select! {
        () = saving => {}
        () = meanwhile => {}
    }
}

/// An oversized value is refused with an error that states its size and the limit. The previous save is kept.
pub async fn an_oversized_checkpoint_is_refused(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    let leader = lead(&*process, &election).await;
    let saved = save(&leader, b"small").await;
    let error = leader.save_checkpoint(vec![7; MAX_CHECKPOINT_BYTES + 1]).await.expect_err("too large");
    assert_eq!(error.kind(), ErrorKind::InvalidConfig);
    assert!(error.to_string().contains("4097 bytes, the limit is 4096"), "{error}");
    assert_eq!(load(&leader).await, saved, "SAFETY BROKEN: an acknowledged save was lost");
}

/// A checkpoint can be removed only while its election has no candidates, and the election can be used afterwards.
pub async fn only_a_retired_election_loses_its_checkpoint(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    let administrator = fixture.administrator().await;
    let remove =
        || retrying("the removal", || administrator.coordinator().remove_checkpoint(election.as_str()));
    remove().await.expect("there is nothing to remove");
    let leader = lead(&*process, &election).await;
    let saved = save(&leader, b"kept").await;
    assert_eq!(remove().await.expect_err("it has a candidate").kind(), ErrorKind::Refused);
    assert_eq!(load(&leader).await, saved, "SAFETY BROKEN: an acknowledged save was lost");
    leader.resign().await.expect("confirmed");
    records(fixture, &election, 0, fixture.prompt()).await;
    remove().await.expect("removed");
    let leader = lead_retrying(&*process, &election).await;
    assert_eq!(load(&leader).await.token, None);
    assert_eq!(
        save(&leader, b"anew").await,
        read(&*administrator, &election).await,
        "SAFETY BROKEN: an acknowledged save was lost"
    );
}

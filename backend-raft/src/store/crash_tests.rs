//! The store under power loss at every step, a full disk from every step on, and corruption of single bytes.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use election_embedded::data_dir::Directory;
use election_embedded::state_machine::{CandidacyId, Command};
use election_embedded::testing::disk::{Faults, SimulatedDisk};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, RaftLogReader};

use super::{Store, StoreError};
use crate::types::{CommittedLeaderId, Entry, LogId, SnapshotMeta, TypeConfig, Vote};

/// An operation on the store.
#[derive(Debug, Clone)]
enum Operation {
    Vote(u64),
    /// Entries of a term, by index.
    Append(u64, std::ops::RangeInclusive<u64>),
    TruncateAfter(LogId),
    Snapshot(u64),
    Purge(u64),
    CheckIncarnation(u64, u128),
}

/// The state that a store must preserve.
#[derive(Debug, Clone, Default, PartialEq)]
struct Contents {
    vote: Option<Vote>,
    entries: Vec<Entry>,
    purged: Option<LogId>,
    snapshot: Option<(SnapshotMeta, Bytes)>,
}

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term, 1), index)
}

fn entry(term: u64, index: u64) -> Entry {
    let command = Command::Withdraw {
        candidacy: CandidacyId { session: term, number: index },
        floor: 0,
        election: "election".repeat(usize::try_from(index % 4 + 1).unwrap()),
    };
    Entry::new(log_id(term, index), EntryPayload::Normal(command.into()))
}

/// Four terms, two snapshots, truncation and purging, and more than one rewrite of the log file.
fn script() -> Vec<Operation> {
    vec![
        Operation::CheckIncarnation(2, 22),
        Operation::Vote(1),
        Operation::Append(1, 0..=4),
        Operation::Append(1, 5..=5),
        Operation::Vote(2),
        Operation::TruncateAfter(log_id(1, 3)),
        Operation::Append(2, 4..=9),
        Operation::Snapshot(4),
        Operation::Purge(4),
        Operation::Append(2, 10..=12),
        Operation::Vote(3),
        Operation::Snapshot(8),
        Operation::Purge(7),
        Operation::Append(3, 13..=20),
        Operation::TruncateAfter(log_id(3, 16)),
        Operation::Vote(4),
        Operation::Append(4, 17..=19),
    ]
}

impl Contents {
    /// The state after `operation`.
    fn after(&self, operation: &Operation) -> Self {
        let mut known = self.clone();
        let place = |known: &Self, index| known.entries.iter().position(|entry| entry.index() > index);
        match operation {
            Operation::Vote(term) => known.vote = Some(Vote::new(*term, 1)),
            Operation::Append(term, range) => {
                known.entries.extend(range.clone().map(|index| entry(*term, index)))
            }
            Operation::TruncateAfter(id) => {
                let place = place(&known, id.index).unwrap_or(known.entries.len());
                known.entries.truncate(place);
            }
            Operation::Purge(index) => {
                let place = place(&known, *index).unwrap_or(known.entries.len());
                known.purged = known.entries[..place].last().map(RaftEntry::log_id);
                known.entries.drain(..place);
            }
            Operation::Snapshot(index) => known.snapshot = Some(snapshot(*index)),
            Operation::CheckIncarnation(..) => {}
        }
        known
    }
}

fn snapshot(index: u64) -> (SnapshotMeta, Bytes) {
    let meta = SnapshotMeta { last_log_id: Some(log_id(2, index)), ..Default::default() };
    (meta, Bytes::from(vec![7; 100 + usize::try_from(index).unwrap()]))
}

async fn perform(store: &mut Store, operation: &Operation, known: &Contents) -> io::Result<()> {
    match operation {
        Operation::Vote(term) => store.log.save_vote(&Vote::new(*term, 1)).await,
        Operation::Append(term, range) => {
            let (flushed, result) = TypeConfig::oneshot();
            let entries: Vec<_> = range.clone().map(|index| entry(*term, index)).collect();
            store.log.append(entries, IOFlushed::signal(flushed)).await?;
            result.await.map_err(io::Error::other)?
        }
        Operation::TruncateAfter(id) => store.log.truncate_after(Some(*id)).await,
        Operation::Purge(index) => {
            let found = known.entries.iter().find(|entry| entry.index() == *index);
            store.log.purge(found.map(RaftEntry::log_id).expect("it is in the log")).await
        }
        Operation::Snapshot(index) => {
            let (meta, bytes) = snapshot(*index);
            store.snapshot.save(&meta, &bytes)
        }
        Operation::CheckIncarnation(peer, incarnation) => {
            store.log.check_incarnation(*peer, *incarnation).await.map(|known| assert!(known))
        }
    }
}

fn open(disk: &SimulatedDisk) -> Result<Store, StoreError> {
    Store::on(Arc::new(disk.clone()), "test", 1)
}

async fn read(store: &mut Store) -> Contents {
    let state = store.log.get_log_state().await.unwrap();
    let known = Contents {
        vote: store.log.read_vote().await.unwrap(),
        entries: store.log.try_get_log_entries(..).await.unwrap(),
        purged: state.last_purged_log_id,
        snapshot: store.snapshot.load().unwrap(),
    };
    let last = known.entries.last().map(RaftEntry::log_id).or(known.purged);
    assert_eq!(state.last_log_id, last);
    known
}

/// The outcome of running the script until the disk fails: the acknowledged state, and the state if the failed
/// operation took effect.
struct Played {
    done: Contents,
    perhaps: Contents,
    peer_recorded: bool,
}

async fn play(disk: &SimulatedDisk) -> Played {
    let mut played = Played { done: Contents::default(), perhaps: Contents::default(), peer_recorded: false };
    let Ok(mut store) = open(disk) else { return played };
    for operation in script() {
        played.perhaps = played.done.after(&operation);
        if perform(&mut store, &operation, &played.done).await.is_err() {
            return played;
        }
        played.peer_recorded |= matches!(operation, Operation::CheckIncarnation(..));
        played.done = played.perhaps.clone();
    }
    played
}

/// Checks that the store recovers what was acknowledged, and accepts new writes.
async fn check_recovery(disk: &SimulatedDisk, played: &Played) -> Result<(), String> {
    let mut store = open(disk).map_err(|error| error.to_string())?;
    let found = read(&mut store).await;
    if found != played.done && found != played.perhaps {
        return Err(format!("found {found:?}\nacknowledged {:?}", played.done));
    }
    if played.peer_recorded && store.log.check_incarnation(2, 23).await.map_err(|error| error.to_string())? {
        return Err("a second incarnation of node 2 was taken for the first".into());
    }
    perform(&mut store, &Operation::Vote(9), &found).await.map_err(|error| error.to_string())?;
    drop(store);
    let mut store = open(&disk.killed()).map_err(|error| error.to_string())?;
    match store.log.read_vote().await {
        Ok(Some(vote)) if vote == Vote::new(9, 1) => Ok(()),
        other => Err(format!("a new vote was lost: {other:?}")),
    }
}

/// Loses power at every step of the script, and returns the violations.
async fn lose_power_everywhere(faults: Faults) -> Vec<String> {
    let mut wrong = Vec::new();
    let disk = SimulatedDisk::default();
    play(&disk).await;
    let steps = disk.steps();
    assert!(steps > 50, "{steps} steps");
    for step in 1..=steps {
        for seed in 0..3 {
            let disk = SimulatedDisk::default();
            disk.with(Faults { power_loss_at: Some(step), ..faults.clone() });
            let played = play(&disk).await;
            let mut disk = disk.after_power_loss(step * 100 + seed);
            // Lose power again during recovery.
            if seed > 0 {
                disk.with(Faults { power_loss_at: Some(step % 10 + seed), ..faults.clone() });
                drop(open(&disk));
                disk = disk.after_power_loss(step * 100 + seed);
            }
            if let Err(error) = check_recovery(&disk, &played).await {
                wrong.push(format!("power loss at step {step}, seed {seed}: {error}"));
            }
        }
    }
    wrong
}

#[tokio::test]
async fn a_power_loss_at_any_step_loses_nothing_acknowledged() {
    let wrong = lose_power_everywhere(Faults::default()).await;
    assert!(wrong.is_empty(), "{} failures, the first: {}", wrong.len(), wrong[0]);
}

#[tokio::test]
async fn the_power_loss_test_detects_missing_syncs() {
    let names = lose_power_everywhere(Faults { forgets_names: true, ..Faults::default() }).await;
    assert!(!names.is_empty(), "a rename that was never synced was never missed");
    let bytes = lose_power_everywhere(Faults { forgets_bytes: true, ..Faults::default() }).await;
    assert!(!bytes.is_empty(), "a commit that was never synced was never missed");
}

#[tokio::test]
async fn a_disk_that_is_full_from_any_step_on_loses_nothing_acknowledged() {
    let disk = SimulatedDisk::default();
    play(&disk).await;
    for step in 1..=disk.steps() {
        let disk = SimulatedDisk::default();
        disk.with(Faults { full_at: Some(step), ..Faults::default() });
        let played = play(&disk).await;
        // Restart with free space.
        if let Err(error) = check_recovery(&disk.killed(), &played).await {
            panic!("full at step {step}: {error}");
        }
    }
}

/// Runs the script, and returns the disk as it would be after three endings: a kill, a power loss (which also
/// loses the commit marker), and a clean stop.
async fn endings() -> [(SimulatedDisk, &'static str); 3] {
    let killed = SimulatedDisk::default();
    let mut store = open(&killed).unwrap();
    let mut known = Contents::default();
    for operation in script() {
        perform(&mut store, &operation, &known).await.unwrap();
        known = known.after(&operation);
    }
    let image = killed.killed();
    drop(store);
    let without_marker = image.killed();
    without_marker.delete(super::wal::MARKER);
    [(image, "killed"), (without_marker, POWER_LOST), (killed.killed(), "ended")]
}

/// The ending in which the commit marker is lost. Without it, a corrupt last WAL commit looks like a torn one.
const POWER_LOST: &str = "lost power";

#[tokio::test]
async fn a_missing_file_is_reported() {
    for (disk, how) in endings().await.into_iter().filter(|(_, how)| *how != POWER_LOST) {
        for name in [super::wal::LOG, super::snapshot::SNAPSHOT] {
            let damaged = disk.killed();
            damaged.delete(name);
            let error =
                open(&damaged).err().unwrap_or_else(|| panic!("{how}: nobody misses {name}")).to_string();
            assert!(error.contains(name) && error.contains("under a new id"), "{error}");
        }
    }
}

/// Corrupts each of the first 512 bytes, and every 211th byte of the other pages in use. `ELECTION_ROT_EVERY=1`
/// corrupts all of them (a minute with `--release`).
#[tokio::test]
async fn no_byte_rots_unseen() {
    let every: usize = std::env::var("ELECTION_ROT_EVERY").ok().and_then(|n| n.parse().ok()).unwrap_or(211);
    let script = script();
    let after = |operations: &[Operation]| {
        operations.iter().fold(Contents::default(), |known, operation| known.after(operation))
    };
    let known = after(&script);
    let before = after(&script[..script.len() - 1]);
    for (disk, how) in endings().await {
        let mut harmless = 0;
        let mut refused = 0;
        for (name, bytes) in disk.files() {
            let used = bytes.chunks(4096).enumerate().filter(|(_, page)| page.iter().any(|byte| *byte != 0));
            for at in used.flat_map(|(page, bytes)| page * 4096..page * 4096 + bytes.len()) {
                if at > 512 && at % every != 0 {
                    continue;
                }
                for change in [1 << (at % 8), 0xff] {
                    let rotten = disk.killed();
                    // Only bytes that have reached the disk can rot.
                    rotten.open(&name).unwrap().sync().unwrap();
                    rotten.corrupt(&name, at, change);
                    match open(&rotten) {
                        Ok(mut store) => {
                            let found = read(&mut store).await;
                            let expected =
                                if how == POWER_LOST && found == before { &before } else { &known };
                            assert_eq!(found, *expected, "{how}: byte {at} of {name} ^ {change:#x}");
                            harmless += 1;
                        }
                        Err(error) => {
                            let text = error.to_string();
                            assert!(text.contains("/simulated") || text.contains("data directory"), "{text}");
                            refused += 1;
                        }
                    }
                }
            }
        }
        eprintln!("{how}: {refused} refused, {harmless} without effect");
        assert!(refused > 100 && harmless > 0);
    }
}

/// Raft acknowledges the entries that a restarted member finds, so they must be durable by then.
#[tokio::test]
async fn what_is_found_after_a_kill_survives_a_power_loss() {
    let disk = SimulatedDisk::default();
    play(&disk).await;
    for step in 1..=disk.steps() {
        let disk = SimulatedDisk::default();
        // Stops the script at this step. `killed` then keeps everything that it wrote.
        disk.with(Faults { power_loss_at: Some(step), ..Faults::default() });
        play(&disk).await;
        let disk = disk.killed();
        let found = read(&mut open(&disk).unwrap()).await;
        for seed in 0..3 {
            let kept = read(&mut open(&disk.after_power_loss(step * 100 + seed)).unwrap()).await;
            assert_eq!(kept, found, "killed at step {step}");
        }
    }
}

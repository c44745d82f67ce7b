//! The store: openraft's own suite, restarts, and disks that fail.

pub(crate) mod faulty_disk;

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use election_embedded::state_machine::{Command, Replica, State};
use openraft::StorageError;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt;
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, RaftLogReader};
use tempfile::TempDir;

use self::faulty_disk::Disk;
use super::{Change, LogStore, Store, StoreError};
use crate::raft_adapter::StateMachineAdapter;
use crate::types::{CommittedLeaderId, Entry, LogId, SnapshotMeta, TypeConfig, Vote};

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, StateMachineAdapter, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachineAdapter), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), "test", 1).unwrap();
        Ok((dir, store.log, StateMachineAdapter::new(Replica::default(), store.snapshot)))
    }
}

/// The thread that answers heartbeats calls `newest` once a second.
#[test]
fn a_slow_snapshot_write_does_not_block_readers() {
    let dir = tempfile::tempdir().unwrap();
    let (store, disk) = Disk::open(dir.path());
    let file = store.snapshot;
    let meta = SnapshotMeta { last_log_id: Some(log_id(7)), ..SnapshotMeta::default() };
    std::thread::scope(|scope| {
        let hangs = disk.hangs.lock().unwrap();
        let writing = scope.spawn(|| file.save(&meta, &Bytes::from_static(b"state")));
        while disk.writes.load(Ordering::SeqCst) == 0 {
            std::thread::yield_now();
        }
        let (tell, told) = std::sync::mpsc::channel();
        let asked = &file;
        scope.spawn(move || tell.send(asked.newest()));
        let newest = told.recv_timeout(Duration::from_secs(10));
        drop(hangs);
        assert_eq!(newest, Ok(None));
        writing.join().unwrap().unwrap();
    });
    assert_eq!(file.newest(), meta.last_log_id);
}

#[tokio::test(flavor = "multi_thread")]
async fn it_passes_openrafts_suite_for_stores() {
    Suite::test_all(Builder).await.unwrap();
}

fn log_id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(1, 1), index)
}

fn entry(index: u64, bytes: usize) -> Entry {
    entry_of(index, vec![7; bytes])
}

fn entry_of(index: u64, value: Vec<u8>) -> Entry {
    let command = Command::Campaign {
        candidacy: election_embedded::state_machine::CandidacyId { session: 1, number: index },
        floor: 0,
        election: "e".into(),
        id: "c".into(),
        value: value.into(),
        attributes: String::new(),
    };
    Entry::new(log_id(index), EntryPayload::Normal(command.into()))
}

/// Appends and waits until it is on disk.
async fn append(log: &mut LogStore, entries: Vec<Entry>) -> io::Result<()> {
    let (flushed, result) = TypeConfig::oneshot();
    log.append(entries, IOFlushed::signal(flushed)).await?;
    result.await.map_err(io::Error::other)?
}

#[tokio::test]
async fn temporary_files_of_an_interrupted_creation_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("log.new"), vec![0; 5000]).unwrap();
    std::fs::write(dir.path().join("snapshot.new"), b"half").unwrap();
    let store = Store::open(dir.path(), "test", 1).unwrap();
    assert!(store.pristine);
    assert!(!dir.path().join("log.new").exists() && !dir.path().join("snapshot.new").exists());
}

/// Opens the store once the previous writer thread has released the lock.
async fn reopen(dir: &Path) -> Store {
    for _ in 0..10_000 {
        match Store::open(dir, "test", 1) {
            Err(StoreError::InUse { .. }) => tokio::time::sleep(std::time::Duration::from_millis(2)).await,
            other => return other.unwrap(),
        }
    }
    panic!("the directory is still locked");
}

#[tokio::test]
async fn vote_log_snapshot_and_peers_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let incarnation = {
        let mut store = Store::open(dir.path(), "test", 1).unwrap();
        assert!(store.pristine);
        store.log.save_vote(&Vote::new(3, 1)).await.unwrap();
        append(&mut store.log, (1..=20).map(|index| entry(index, 10)).collect()).await.unwrap();
        store.log.truncate_after(Some(log_id(18))).await.unwrap();
        store.log.purge(log_id(5)).await.unwrap();
        assert!(store.log.check_incarnation(2, 77).await.unwrap());
        let mut machine = StateMachineAdapter::new(Replica::default(), store.snapshot.clone());
        let meta = crate::types::SnapshotMeta { last_log_id: Some(log_id(5)), ..Default::default() };
        let state = State::default().encode().unwrap();
        machine.install_snapshot(&meta, state.into()).await.unwrap();
        store.identity.incarnation
    };
    let mut store = reopen(dir.path()).await;
    assert!(!store.pristine);
    assert_eq!(store.identity.incarnation, incarnation);
    assert_eq!(store.log.read_vote().await.unwrap(), Some(Vote::new(3, 1)));
    let state = store.log.get_log_state().await.unwrap();
    assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(log_id(5)), Some(log_id(18))));
    let entries = store.log.try_get_log_entries(0..100).await.unwrap();
    assert_eq!(entries, (6..=18).map(|index| entry(index, 10)).collect::<Vec<_>>());
    assert!(store.log.check_incarnation(2, 77).await.unwrap());
    assert!(!store.log.check_incarnation(2, 78).await.unwrap(), "a second incarnation of a peer");
    let (meta, _) = store.snapshot.load().unwrap().unwrap();
    assert_eq!(meta.last_log_id, Some(log_id(5)));
}

#[tokio::test]
async fn an_acknowledged_write_is_already_in_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let crashed = tempfile::tempdir().unwrap();
    let mut store = Store::open(dir.path(), "test", 1).unwrap();
    store.log.save_vote(&Vote::new(3, 1)).await.unwrap();
    append(&mut store.log, vec![entry(1, 10)]).await.unwrap();
    // Copy the files while the store is open, as a crash would leave them.
    for file in ["log", "acknowledged"] {
        std::fs::copy(dir.path().join(file), crashed.path().join(file)).unwrap();
    }
    let mut recovered = Store::open(crashed.path(), "test", 1).unwrap();
    assert_eq!(recovered.log.read_vote().await.unwrap(), Some(Vote::new(3, 1)));
    assert_eq!(recovered.log.get_log_state().await.unwrap().last_log_id, Some(log_id(1)));
}

/// A client could forge a WAL commit inside a candidate's value if it knew the prefix of commits. Clients learn the
/// incarnation in the handshake, so the incarnation cannot serve as that prefix.
#[tokio::test]
async fn a_value_that_looks_like_a_commit_is_none() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(dir.path(), "test", 1).unwrap();
    let commit =
        super::checksum::encode(&(store.identity.incarnation, u64::MAX, Vec::<Change>::new())).unwrap();
    let value = [&u32::try_from(commit.len()).unwrap().to_be_bytes(), &commit[..]].concat().repeat(1000);
    append(&mut store.log, vec![entry_of(1, value.clone())]).await.unwrap();
    let [log, marker] = ["log", "acknowledged"].map(|name| dir.path().join(name));
    let written = std::fs::read(&log).unwrap();
    let marked = std::fs::read(&marker).unwrap();
    append(&mut store.log, vec![entry_of(2, value)]).await.unwrap();
    drop(store);
    // A crash before the second commit was acknowledged, with its first sector not written.
    let mut torn = std::fs::read(&log).unwrap();
    let begin = written.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    torn[begin..begin + 64].fill(0);
    std::fs::write(&log, torn).unwrap();
    std::fs::write(&marker, marked).unwrap();
    let state = reopen(dir.path()).await.log.get_log_state().await.unwrap();
    assert_eq!(state.last_log_id, Some(log_id(1)));
}

#[tokio::test]
async fn a_long_log_is_read_in_batches_of_bounded_size() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(dir.path(), "test", 1).unwrap();
    append(&mut store.log, (1..257).map(|index| entry(index, 65_000)).collect()).await.unwrap();
    let all = store.log.try_get_log_entries(1..257).await.unwrap();
    assert!(all.iter().map(|entry| entry.index()).eq(1..=256));
    for start in [1, 120, 250, 256] {
        let some = store.log.limited_get_log_entries(start, 257).await.unwrap();
        assert!((1..=5).contains(&some.len()), "{} entries of 64 KiB", some.len());
        assert!(some.iter().map(|entry| entry.index()).eq(start..start + some.len() as u64));
    }
}

/// Otherwise the file would grow forever.
#[tokio::test]
async fn a_purged_log_is_rewritten() {
    let dir = tempfile::tempdir().unwrap();
    {
        let mut store = Store::open(dir.path(), "test", 1).unwrap();
        store.log.save_vote(&Vote::new(3, 1)).await.unwrap();
        let mut longest = 0;
        for index in 1..=500 {
            append(&mut store.log, vec![entry(index, 60_000)]).await.unwrap();
            let meta = SnapshotMeta { last_log_id: Some(log_id(index)), ..SnapshotMeta::default() };
            store.snapshot.save(&meta, &Bytes::from_static(b"state")).unwrap();
            store.log.purge(log_id(index.saturating_sub(2))).await.unwrap();
            longest = longest.max(store.log.bytes_on_disk().unwrap());
        }
        assert!(longest < 8 * 1024 * 1024, "{longest} bytes for two entries");
    }
    let mut store = reopen(dir.path()).await;
    assert_eq!(store.log.read_vote().await.unwrap(), Some(Vote::new(3, 1)));
    assert_eq!(
        store.log.try_get_log_entries(0..900).await.unwrap(),
        [entry(499, 60_000), entry(500, 60_000)]
    );
}

#[tokio::test]
async fn a_directory_of_another_cluster_node_or_process_is_refused_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), "test", 1).unwrap();
    let says = |result: Result<Store, StoreError>| result.map(|_| ()).unwrap_err().to_string();
    assert!(says(Store::open(dir.path(), "test", 1)).contains("in use by another process"));
    drop(store);
    drop(reopen(dir.path()).await);
    let patient = |cluster: &'static str, node| loop {
        match Store::open(dir.path(), cluster, node) {
            Err(StoreError::InUse { .. }) => std::thread::yield_now(),
            other => return says(other),
        }
    };
    let other_cluster = patient("other", 1);
    assert!(other_cluster.contains("belongs to cluster \"test\", not \"other\""), "{other_cluster}");
    let other_node = patient("test", 2);
    assert!(other_node.contains("belongs to node 1, not 2"), "{other_node}");
}

#[test]
fn a_directory_of_another_format_is_refused_and_left_unchanged() {
    // Only the magic and the format number are stable across versions.
    for (format, bytes) in [(2, b"ELRL\0\0\0\x02and so on"), (4, b"ELRL\0\0\0\x04and so on")] {
        let dir = tempfile::tempdir().unwrap();
        let files = ["log", "log.new", "acknowledged", "snapshot"].map(|name| dir.path().join(name));
        for file in &files {
            std::fs::write(file, bytes).unwrap();
        }
        let error = Store::open(dir.path(), "test", 1).map(|_| ()).unwrap_err().to_string();
        assert!(error.contains(&format!("format {format}, but this version reads format 3: run")), "{error}");
        for file in &files {
            assert_eq!(std::fs::read(file).unwrap(), bytes);
        }
    }
}

#[tokio::test]
async fn a_damaged_snapshot_is_an_error_and_not_another_state() {
    let dir = tempfile::tempdir().unwrap();
    drop(Store::open(dir.path(), "test", 1).unwrap());
    std::fs::write(dir.path().join("snapshot"), b"not a snapshot").unwrap();
    let error = loop {
        match Store::open(dir.path(), "test", 1) {
            Err(StoreError::InUse { .. }) => std::thread::yield_now(),
            other => break other.map(|_| ()).unwrap_err().to_string(),
        }
    };
    assert!(error.contains("a damaged record"), "{error}");
}

#[tokio::test]
async fn a_full_disk_stops_all_writes_and_loses_nothing_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, disk) = Disk::open(dir.path());
    append(&mut store.log, vec![entry(1, 10)]).await.unwrap();
    disk.full.store(true, Ordering::SeqCst);
    let error = append(&mut store.log, vec![entry(2, 10)]).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull, "{error}");
    assert!(store.log.save_vote(&Vote::new(9, 1)).await.is_err());
    disk.full.store(false, Ordering::SeqCst);
    assert!(append(&mut store.log, vec![entry(3, 10)]).await.is_err(), "what follows a loss is lost too");
    assert!(store.log.failure().is_some());
    drop(store);
    let mut store = reopen(dir.path()).await;
    assert_eq!(store.log.try_get_log_entries(0..9).await.unwrap(), [entry(1, 10)]);
    assert_eq!(store.log.read_vote().await.unwrap(), None);
    append(&mut store.log, vec![entry(2, 10)]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_appends_share_an_fsync() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, disk) = Disk::open(dir.path());
    append(&mut store.log, vec![entry(1, 10)]).await.unwrap();
    let before = disk.syncs.load(Ordering::SeqCst);
    let mut waiting = Vec::new();
    for index in 2..=501 {
        let (flushed, result) = TypeConfig::oneshot();
        store.log.append(vec![entry(index, 10)], IOFlushed::signal(flushed)).await.unwrap();
        waiting.push(result);
    }
    for result in waiting {
        result.await.unwrap().unwrap();
    }
    let used = disk.syncs.load(Ordering::SeqCst) - before;
    assert!(used < 250, "TIMING: {used} fsyncs for 500 appends");
}

#[tokio::test]
async fn an_unreadable_snapshot_from_a_peer_replaces_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), "test", 1).unwrap();
    let mut machine = StateMachineAdapter::new(Replica::default(), store.snapshot.clone());
    let meta = crate::types::SnapshotMeta { last_log_id: Some(log_id(5)), ..Default::default() };
    assert!(machine.install_snapshot(&meta, Bytes::from_static(&[255; 40])).await.is_err());
    assert!(store.snapshot.load().unwrap().is_none());
    assert_eq!(machine.applied_state().await.unwrap().0, None);
}

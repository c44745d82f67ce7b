use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::os::unix::net::UnixListener;
use std::process::Command;
use std::time::SystemTime;

use election_conformance::assert_safe;
use fork::{Fork, fork, waitpid};
use tempfile::TempDir;
use tokio::time::Instant;

use super::directory::MAX_KEPT;
use super::*;

const WAIT: Duration = Duration::from_secs(3);

/// A simulated host, represented by its lock directory.
struct Host(TempDir);

impl Host {
    fn new() -> Self {
        Self(tempfile::tempdir_in("/dev/shm").unwrap())
    }

    fn process(&self, handle: &str) -> LockFile {
        let directory = Directory::new(private_directory(self.0.path()).unwrap());
        let file = LockFile::create_in(directory, "test").unwrap();
        file.record(WAIT, &[handle.into()]);
        file
    }

    /// Creates the lock file of a dead process. Unlocks the file explicitly, because closing the descriptor
    /// is not enough if the child process of a concurrent test has inherited it.
    fn dead_process(&self, handle: &str) -> PathBuf {
        let file = self.process(handle);
        file.lock.lock().take().map(ManuallyDrop::into_inner).unwrap().unlock().unwrap();
        file.path
    }

    /// Starts a successor, and returns the sessions that it tries to end. All sessions exist except
    /// `foreign`.
    async fn restart(&self) -> Vec<String> {
        let (successor, revoked) = (self.process("successor"), Mutex::new(Vec::new()));
        let started = Instant::now();
        let revoke = |handle: String| {
            assert_safe!(started.elapsed() >= WAIT, "the successor has not waited");
            revoked.lock().push(handle.clone());
            async move { handle != "foreign" }
        };
        successor.end_dead_sessions(revoke).await;
        successor.delete();
        revoked.lock().clone()
    }

    fn files(&self) -> usize {
        fs::read_dir(private_directory(self.0.path()).unwrap()).unwrap().count()
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_successors_end_only_the_dead_session_after_its_wait() {
    let host = Host::new();
    // Dropping a `LockFile` simulates a session task that has panicked, whose leaderships are still valid.
    let (_alive, _, _) = (host.process("alive"), host.process("dropped"), host.dead_process("dead"));
    let (first, second) = tokio::join!(host.restart(), host.restart());
    assert_eq!([first, second], [["dead"]; 2], "SAFETY BROKEN");
    assert_eq!(host.files(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_copied_damaged_or_planted_file_proves_nothing() {
    let host = Host::new();
    let alive = host.process("alive");
    let copy = alive.path.with_file_name("copy.lock");
    fs::copy(&alive.path, &copy).unwrap();
    assert_eq!(host.restart().await, [""; 0], "SAFETY BROKEN: a copy was trusted");
    fs::rename(copy, &alive.path).unwrap();
    alive.record(WAIT, &["alive".into()]);
    assert_eq!(host.restart().await, [""; 0], "SAFETY BROKEN: a replaced file was trusted");

    let dead = host.dead_process("12345");
    let intact = fs::read_to_string(&dead).unwrap();
    let truncated = (0..intact.len()).map(|length| intact[..length].to_owned());
    for damaged in truncated.chain([intact.replace("\t12345", "\t12945")]) {
        fs::write(&dead, &damaged).unwrap();
        assert_eq!(host.restart().await, [""; 0], "SAFETY BROKEN: {damaged:?} was trusted");
    }
    fs::write(&dead, intact).unwrap();
    assert_eq!(host.restart().await, ["12345"]);
}

#[tokio::test(start_paused = true)]
#[ignore = "needs root"]
async fn the_file_of_another_user_proves_nothing() {
    let host = Host::new();
    let dead = host.dead_process("12345");
    let has_new_owner = geteuid().is_root() && chown(&dead, Some(65534), None).is_ok();
    assert!(
        has_new_owner,
        "missing prerequisite: the right to change a file's owner (run the tests as root)"
    );
    assert_eq!(host.restart().await, [""; 0], "SAFETY BROKEN: another user's file was trusted");
    chown(&dead, Some(0), None).unwrap();
    assert_eq!(host.restart().await, ["12345"]);
}

#[tokio::test(start_paused = true)]
async fn a_child_keeps_the_lock_and_a_fork_does_not_release_it() {
    let host = Host::new();
    let parent = host.process("parent");
    let Fork::Parent(forked) = fork().unwrap() else {
        drop(parent);
        std::process::exit(0);
    };
    waitpid(forked).unwrap();
    assert_eq!(host.restart().await, [""; 0], "SAFETY BROKEN: a fork has released the lock");

    let mut orphan = Command::new("sleep").arg("60").spawn().unwrap();
    parent.release();
    let revoked = host.restart().await;
    orphan.kill().and_then(|()| orphan.wait()).unwrap();
    assert_eq!(revoked, [""; 0], "SAFETY BROKEN: the orphan was still running");
    // Wait for the children of concurrent tests too.
    File::open(&parent.path).unwrap().lock_shared().unwrap();
    assert_eq!(host.restart().await, ["parent"]);
}

#[tokio::test(start_paused = true)]
async fn a_shared_lock_is_held_until_the_listener_is_closed() {
    let host = Host::new();
    let service = host.process("service");
    let socket = host.0.path().join("socket");
    service.share_with(&socket).unwrap_err();
    let listener = UnixListener::bind(&socket).unwrap();
    service.share_with(&socket).unwrap();
    service.release();
    assert_eq!(host.restart().await, [""; 0], "SAFETY BROKEN: the listener was still open");
    drop(listener);
    // Wait for the children of concurrent tests too.
    File::open(&service.path).unwrap().lock_shared().unwrap();
    assert_eq!(host.restart().await, ["service"]);
}

#[tokio::test(start_paused = true)]
async fn files_of_other_clusters_are_kept_but_do_not_accumulate() {
    let host = Host::new();
    let (alive, old, recent) =
        (host.process("alive"), host.dead_process("foreign"), host.dead_process("foreign"));
    for path in [&alive.path, &old] {
        File::open(path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    }
    assert_eq!(host.restart().await, ["foreign"; 2]);
    assert_eq!([&alive.path, &old, &recent].map(|path| path.exists()), [true, false, true]);
    (0..MAX_KEPT * 2).for_each(|_| drop(host.dead_process("foreign")));
    host.restart().await;
    assert_eq!(host.files(), MAX_KEPT + 1);
}

#[tokio::test(start_paused = true)]
async fn many_coordinators_share_one_search_and_do_not_repeat_it_after_an_outage() {
    const OTHERS: usize = 3;
    let host = Host::new();
    let _others: Vec<_> = (0..OTHERS).map(|_| host.process("alive")).collect();
    host.dead_process("dead");
    let coordinators: Vec<_> = (0..50).map(|_| LockFile::create(host.0.path(), "test").unwrap()).collect();
    let revoked = Mutex::new(Vec::new());
    let revoke = |handle: String| {
        revoked.lock().push(handle);
        async { true }
    };
    // Each round is a new session of every coordinator.
    for _ in 0..2 {
        join_all(coordinators.iter().map(|coordinator| coordinator.end_dead_sessions(revoke))).await;
        let probes = coordinators[0].directory.probes.load(Ordering::SeqCst);
        assert_eq!(probes, OTHERS * SEARCH_AFTER_MS.len() + 1);
        assert_eq!(*revoked.lock(), ["dead"]);
    }
    coordinators.iter().for_each(LockFile::delete);
}

#[tokio::test(start_paused = true)]
async fn a_coordinator_whose_service_is_unreachable_does_not_block_the_others() {
    let host = Host::new();
    let dead = host.dead_process("dead");
    let [cut_off, connected] = [(); 2].map(|()| LockFile::create(host.0.path(), "test").unwrap());
    let later = async {
        sleep(WAIT * 2).await;
        tokio::time::timeout(WAIT, connected.end_dead_sessions(|_| async { true })).await.unwrap();
    };
    tokio::select! {
        () = cut_off.end_dead_sessions(|_| std::future::pending()) => unreachable!(),
        () = later => assert!(!dead.exists()),
    }
}

#[tokio::test(start_paused = true)]
async fn the_next_session_completes_an_interrupted_search() {
    let host = Host::new();
    let dead = host.dead_process("dead");
    let successor = host.process("successor");
    let during_outage = successor.end_dead_sessions(|_| std::future::pending());
    tokio::time::timeout(WAIT * 2, during_outage).await.unwrap_err();
    successor.end_dead_sessions(|_| async { true }).await;
    assert!(!dead.exists());
}

#[test]
fn only_a_private_directory_on_a_tmpfs_is_used() {
    let (host, other) = (Host::new(), Host::new());
    let refusal = |lock_dir: &Path| LockFile::create(lock_dir, "test").err().unwrap().to_string();
    assert!(refusal("/proc".as_ref()).contains("not on a tmpfs"));
    let directory = private_directory(host.0.path()).unwrap();
    symlink(&directory, other.0.path().join(directory.file_name().unwrap())).unwrap();
    assert!(refusal(other.0.path()).contains("mode 0700"));
    fs::set_permissions(directory, fs::Permissions::from_mode(0o770)).unwrap();
    assert!(refusal(host.0.path()).contains("mode 0700"));
}

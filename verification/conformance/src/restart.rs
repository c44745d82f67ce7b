//! Lock files: a restarted process ends the sessions of its dead predecessor, and no others.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use futures::future::join;

use super::fixture::Fixture;
use super::helpers::{Campaign, HANG_TIMEOUT, eventually, lead, renewed};
use crate::assert_safe;

/// Returns the lock files in `lock_dir`.
fn files(lock_dir: &Path) -> Vec<PathBuf> {
    let entries = |directory: &Path| fs::read_dir(directory).expect("a directory").flatten();
    entries(lock_dir).flat_map(|user| entries(&user.path())).map(|file| file.path()).collect()
}

/// Releases the lock on `file`, as the death of its owner would. A simulated process cannot die, but a child inherits the
/// locked descriptor and can unlock it.
fn unlock(file: &Path) {
    let script = r#"for fd in /proc/$$/fd/*; do [ "$fd" -ef "$0" ] && exec flock -u "${fd##*/}"; done"#;
    let unlocked = Command::new("sh").args(["-c", script]).arg(file).status();
    assert!(unlocked.expect("a shell").success(), "the child has not inherited the lock");
    // The simulated processes share one real process, which skips the names of its own files.
    fs::rename(file, file.with_file_name("crashed.lock")).expect("a lock file");
}

/// Processes that start after a crash end the crashed leader's session long before its TTL. They leave the session of a live
/// process alone, and no lock file remains.
pub async fn a_restart_ends_only_the_dead_session(fixture: &dyn Fixture) {
    with_a_bystander_in(fixture, fixture).await;
}

/// Tests that a restart ends only the dead session, while the live process is connected to the service `other`.
/// If `other` is a different cluster, its session ids may collide with those of `fixture`.
pub async fn with_a_bystander_in(fixture: &dyn Fixture, other: &dyn Fixture) {
    let host = tempfile::tempdir_in("/dev/shm").expect("a directory");
    let election = fixture.election("e");
    let start = async |fixture: &dyn Fixture| fixture.process_with_lock_dir(host.path()).await;
    let crashed = start(fixture).await;
    let lock_file = files(host.path()).pop().expect("a lock file");
    let leader = lead(&*crashed, &election).await;
    let bystander = start(other).await;
    let unrelated = lead(&*bystander, &other.election("f")).await;
    // Wait for a renewal, because a renewal may change the session handle that the lock file stores.
    renewed(&leader).await;
    crashed.crash();
    unlock(&lock_file);
    let (stranger, restarted) = join(start(other), start(fixture)).await;
    let successor = Campaign::start(&*restarted, &election).wins(fixture.prompt()).await;
    assert_safe!(successor.token() > leader.token(), "tokens out of order");
    join(renewed(&successor), renewed(&unrelated)).await;
    for process in [bystander, stranger, restarted] {
        process.coordinator().close().await.expect("confirmed");
    }
    // The crashed process's lock file is deleted promptly only if another process has ended its session. So
    // this also checks that the session did not simply expire.
    eventually(HANG_TIMEOUT, "the removal of all files", || async { files(host.path()).is_empty() }).await;
}

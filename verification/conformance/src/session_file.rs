//! Session files: another process can end the session that a crashed process stored in a file.

use std::path::PathBuf;
use std::{env, fs};

use election_core::backend::random;
use election_core::session_file::Contents;

use super::fixture::{Fixture, Process};
use super::helpers::{Campaign, HANG_TIMEOUT, eventually, lead, records, renewed, setup};
use crate::assert_safe;

/// The path of a temporary session file. The file is removed on drop.
struct Temporary(PathBuf);

impl Temporary {
    /// Starts a process with this session file.
    async fn with_process(fixture: &dyn Fixture) -> (Self, Box<dyn Process>) {
        let file = Self(env::temp_dir().join(format!("session-{:016x}", random())));
        let process = fixture.process_with_session_file(&file.0).await;
        (file, process)
    }

    async fn read(&self) -> Contents {
        eventually(HANG_TIMEOUT, "the session file", || async { self.0.exists() }).await;
        Contents::read(&self.0).expect("a session file")
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Ending the stored session of a crashed leader elects its successor long before the TTL. Ending the
/// session, even twice, does not affect any other session.
pub async fn ending_a_stored_session_elects_the_successor_at_once(fixture: &dyn Fixture) {
    let ([second], election) = setup(fixture).await;
    // Test with a newly opened session, and then after a renewal, which may change the stored session handle.
    for renew in [false, true] {
        let (file, first) = Temporary::with_process(fixture).await;
        let revoker = fixture.revoker().await;
        let leader = lead(&*first, &election).await;
        let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
        if renew {
            renewed(&leader).await;
        }
        first.crash();
        let stored = file.read().await;
        assert!(
            revoker.exists(&stored.session).await.expect("an answer"),
            "TIMING: the session is not found"
        );
        revoker.end(&stored.session).await.expect("confirmed");
        let successor = waiting.wins(fixture.prompt()).await;
        assert_safe!(successor.token() > leader.token(), "tokens out of order");
        revoker.end(&stored.session).await.expect("confirmed");
        renewed(&successor).await;
        successor.resign().await.expect("confirmed");
    }
}

/// Ending a stored session removes all its records, whether they lead or wait.
pub async fn ending_a_stored_session_removes_all_its_records(fixture: &dyn Fixture) {
    let ([other], election) = setup(fixture).await;
    let (file, crashed) = Temporary::with_process(fixture).await;
    let leader = lead(&*other, &election).await;
    let _waiting = Campaign::queued(fixture, &*crashed, &election, 2).await;
    let second_election = fixture.election("f");
    let leading = lead(&*crashed, &second_election).await;
    renewed(&leading).await;
    crashed.crash();
    fixture.revoker().await.end(&file.read().await.session).await.expect("confirmed");
    records(fixture, &second_election, 0, fixture.prompt()).await;
    records(fixture, &election, 1, fixture.prompt()).await;
    leader.check().expect("it leads");
}

/// Closing the coordinator removes the session file, so that a supervisor has no session to end. The session
/// that the file named no longer exists.
pub async fn close_removes_the_file(fixture: &dyn Fixture) {
    let (file, process) = Temporary::with_process(fixture).await;
    let _leader = lead(&*process, &fixture.election("e")).await;
    let stored = file.read().await;
    process.coordinator().close().await.expect("confirmed");
    eventually(HANG_TIMEOUT, "the removal of the file", || async { !file.0.exists() }).await;
    let revoker = fixture.revoker().await;
    let is_gone = || async { !revoker.exists(&stored.session).await.expect("an answer") };
    eventually(HANG_TIMEOUT, "the end of the session", is_gone).await;
}

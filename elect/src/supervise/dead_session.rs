//! Ends the session in a session file, given a [`Proof`] that its owner is dead.

use std::{
    env,
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use election_core::session_file::{Contents, Owner, ProcessId};
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
    process::geteuid,
};

use super::cgroup;

/// What shows that the owner of a session, and all that it started, are dead.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Proof<'a> {
    /// Its cgroup is empty. That remains to be checked.
    EmptyCgroup,
    /// This process is a subreaper with no child left but these bystanders. That counts if the owner was its descendant,
    /// and not theirs.
    NoChildren(&'a [u32]),
    /// Like `NoChildren`, in the watchdog of the given `elect run`, which has died. Valid only if that process was the
    /// owner.
    WatchdogOf(ProcessId),
}

impl Proof<'_> {
    /// Returns why the proof does not cover `owner`.
    fn check(self, owner: &Owner, own: &Owner) -> Result<()> {
        ensure!(owner.boot == own.boot, "the file is from an earlier boot or from another machine");
        ensure!(owner.shares_pids_with(own), "the file was written in another pid namespace");
        let pid = owner.process.pid;
        match self {
            Self::EmptyCgroup => {
                // Not a proof, but it catches a process that has changed its cgroup.
                let exists = ProcessId::with_parent(pid).is_ok_and(|(now, _)| now == owner.process);
                ensure!(!exists, "process {pid} still exists");
                cgroup::check_empty(owner, own)?;
            }
            Self::NoChildren(bystanders) => {
                let mut line = owner.ancestors.iter().chain([&owner.process]);
                ensure!(
                    owner.ancestors.contains(&own.process)
                        && !line.any(|process| bystanders.contains(&process.pid)),
                    "process {pid} was not started by this command"
                );
            }
            Self::WatchdogOf(run) => ensure!(owner.process == run, "process {pid} has replaced the file"),
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) enum Outcome {
    Ended,
    /// There is no file: its process closed the session, or never opened one.
    NoFile,
    /// There is no proof, for this reason. The session expires with its TTL.
    Refused(anyhow::Error),
}

/// Checks the proof, waits for `linger`, ends the session and removes the file.
pub(crate) async fn end(path: &Path, proof: Proof<'_>, linger: Duration) -> Result<Outcome> {
    let path = std::path::absolute(path)?;
    let unreadable = || format!("cannot read the session file {}", path.display());
    // A named pipe must not block us.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = match rustix::fs::open(&path, flags, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(Outcome::NoFile),
        opened => File::from(opened.with_context(unreadable)?),
    };
    // Read it once, before the proof: a new process may replace it at any time.
    let metadata = file.metadata()?;
    let contents = Contents::read_from(&file).with_context(unreadable)?;
    // Its writer chooses the session, the process to prove dead, and the key files that we would use.
    if metadata.uid() != geteuid().as_raw() || metadata.mode() & 0o022 != 0 {
        return Ok(Outcome::Refused(anyhow!("another user can write the file: run as the service's user")));
    }
    if let Err(why) = proof.check(&contents.owner, &Owner::current()?) {
        return Ok(Outcome::Refused(why));
    }
    // If the directory has gone, only relative paths in the URL fail, with an error that names them.
    let _ = env::set_current_dir(&contents.directory);
    if !linger.is_zero() {
        tokio::time::sleep(linger).await;
    }
    election::end_session(&contents.url, &contents.session).await?;
    if fs::symlink_metadata(&path).is_ok_and(|now| now.ino() == metadata.ino()) {
        let _ = fs::remove_file(&path);
    }
    Ok(Outcome::Ended)
}

/// Like [`end`], for a supervisor whose exit code is its command's: the outcome is only logged.
pub(crate) async fn end_and_log(path: &Path, proof: Proof<'_>, linger: Duration) {
    match end(path, proof, linger).await {
        Ok(Outcome::Ended) => tracing::info!(event = "revoked", "ended the session of the dead process"),
        Ok(Outcome::NoFile) => {}
        Ok(Outcome::Refused(why)) | Err(why) => tracing::warn!("the session is left to expire: {why:#}"),
    }
}

//! Ends the sessions in session files, given a [`Proof`] that their owners are dead.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    env,
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use election::revoke::Revoker;
use election_core::session_file::{self, Contents, Owner, ProcessId};
use futures::future::join_all;
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
    process::geteuid,
};
use tokio::time::{Instant, sleep};

use super::cgroup;

/// How long a service may take to open its first session before a warning is logged.
const APPEARS_WITHIN: Duration = Duration::from_secs(10);

/// How long a session may be missing or unreachable before a warning is logged.
const FOUND_WITHIN: Duration = Duration::from_secs(2);

/// Replaces `FOUND_WITHIN` on Kubernetes, which stores nothing for a session without candidates. The library
/// ends such a session, and removes its file, after two thirds of the TTL.
const FOUND_ON_KUBERNETES_WITHIN: Duration = Duration::from_secs(12);

/// How often each connection is used, so that firewalls do not drop it as idle.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// The message for [`Outcome::NotFound`].
pub(crate) const NOT_FOUND: &str =
    "no session found: it has already ended, or the URL points to a different database or cluster";

/// Evidence that a session's owner and all its descendants are dead.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Proof<'a> {
    /// The owner's cgroup is empty. `check` verifies this.
    EmptyCgroup,
    /// This process is a subreaper, and its only remaining children are the listed pids, which are unrelated to
    /// the command. Every descendant outside their subtrees is therefore dead. That includes the session's
    /// owner, if the owner was a descendant of this process but not of a listed pid.
    NoChildren(&'a [u32]),
    /// Like `NoChildren`, but this process is the watchdog of the given `elect run` process, which has died.
    /// Valid only if that `elect run` owned the session.
    WatchdogOf(ProcessId),
}

impl Proof<'_> {
    /// Fails with the reason if this proof does not apply to `owner`.
    fn check(self, owner: &Owner, own: &Owner) -> Result<()> {
        ensure!(owner.boot == own.boot, "the session file is from an earlier boot or from another machine");
        ensure!(owner.shares_pids_with(own), "the session file was written in another pid namespace");
        let pid = owner.process.pid;
        match self {
            Self::EmptyCgroup => {
                // The owner may have moved to another cgroup, so also check that its pid is gone. That check
                // alone would not be enough, because the owner's descendants may still run.
                ensure!(!owner.process.exists(), "the session's process {pid} still exists");
                cgroup::check_empty(owner, own)?;
            }
            Self::NoChildren(bystanders) => {
                let mut line = owner.ancestors.iter().chain([&owner.process]);
                ensure!(
                    owner.ancestors.contains(&own.process)
                        && !line.any(|process| bystanders.contains(&process.pid)),
                    "the session's process {pid} was not started by this command, so it may be alive"
                );
            }
            Self::WatchdogOf(run) => {
                ensure!(owner.process == run, "the session file belongs to another process, with pid {pid}")
            }
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) enum Outcome {
    Ended,
    /// The service at the file's own URL does not have the session. Most likely it has expired.
    NotFound,
    /// Either the owner may still be alive, or no URL reaches the session. The session expires after its TTL.
    Refused(anyhow::Error),
}

/// The session files that share one path, and the connections to their coordination services.
pub(crate) struct SessionFiles {
    path: PathBuf,
    /// Fallback URL, for a file that has no URL or whose URL does not reach its session.
    url: Option<String>,
    /// Describes this process, for comparison with a session's owner. It is read in advance, so that reading
    /// it does not delay a failover.
    own: Owner,
    /// Open connections, by URL.
    revokers: RefCell<HashMap<String, Revoker>>,
    /// Maps the id of each coordinator that has written a session file to the URL at which the last check
    /// found that coordinator's session.
    verified: RefCell<HashMap<u64, String>>,
    /// True until a session appears or the "no session" warning is logged.
    is_waiting: Cell<bool>,
}

/// The state that [`SessionFiles::watch`] keeps for each writer of a session file.
struct Watched {
    next_check: Instant,
    failing_since: Option<Instant>,
    has_warned: bool,
}

impl SessionFiles {
    /// Creates a handle for the session files at `path`, which must be absolute.
    pub(crate) fn new(path: PathBuf, url: Option<String>) -> Result<Self> {
        Ok(Self {
            path,
            url,
            own: Owner::current()?,
            revokers: RefCell::default(),
            verified: RefCell::default(),
            is_waiting: true.into(),
        })
    }

    /// Monitors the session files while the service runs. If `proof` applies to a session's owner, keeps a
    /// connection open, so that the session can be ended quickly after a crash. Logs a warning if ending a
    /// session would not be possible. Cancel safe.
    pub(crate) async fn watch(&self, proof: Proof<'_>) -> ! {
        let began = Instant::now();
        let mut warn_at = Some(began + APPEARS_WITHIN);
        let mut watched = HashMap::<u64, Watched>::new();
        // The keys are the live processes that have had a session. A value is true once the message "found the
        // session" has been logged for that process.
        let mut processes = HashMap::<ProcessId, bool>::new();
        loop {
            let (mut covered, mut refusal) = (Vec::new(), None);
            for file in self.read() {
                match file.and_then(|file| file.check(proof, &self.own).map(|()| file)) {
                    Ok(file) => covered.push(file.contents),
                    Err(why) => refusal = Some(why),
                }
            }
            let has_file = |writer: &u64| covered.iter().any(|contents| contents.writer == *writer);
            processes.retain(|process, _| {
                process.exists() || covered.iter().any(|it| it.owner.process == *process)
            });
            watched.retain(|writer, _| has_file(writer));
            self.verified.borrow_mut().retain(|writer, _| has_file(writer));
            for contents in &covered {
                self.is_waiting.set(false);
                let new = Watched { next_check: began, failing_since: None, has_warned: false };
                let watched = watched.entry(contents.writer).or_insert(new);
                let is_logged = processes.entry(contents.owner.process).or_default();
                if Instant::now() >= watched.next_check {
                    self.check_and_log(contents, watched, is_logged).await;
                }
            }
            if warn_at.take_if(|at| Instant::now() >= *at).is_some() && processes.is_empty() {
                self.warn_of_no_session(refusal);
            }
            sleep((began.elapsed() / 4).clamp(Duration::from_millis(10), Duration::from_secs(1))).await;
        }
    }

    /// Warns if no session has appeared. Needed when the service crashes so early that [`watch`](Self::watch)
    /// has not logged this warning yet.
    pub(crate) fn warn_if_none_has_appeared(&self) {
        if self.is_waiting.get() && self.read().next().is_none() {
            self.warn_of_no_session(None);
        }
    }

    fn warn_of_no_session(&self, refusal: Option<anyhow::Error>) {
        self.is_waiting.set(false);
        tracing::warn!(
            event = "no_session",
            file = ?self.path,
            ignored = refusal.map(|why| format!("{why:#}")),
            "no usable session file has appeared, so failover after a crash will wait for the TTL: check that COMMAND uses the `election` \
             crate, runs as this user, receives the variable `{}`, and sets no other `session_file` in its URL. For \
             programs that do not use the crate, use `elect run`",
            session_file::VARIABLE
        );
    }

    async fn check_and_log(&self, contents: &Contents, watched: &mut Watched, is_logged: &mut bool) {
        let (began, Owner { process, ancestors, .. }) = (Instant::now(), &contents.owner);
        let Err(why) = self.check(contents).await else {
            if !*is_logged || watched.has_warned {
                let when = if ancestors.first() == Some(&self.own.process) {
                    "after a crash"
                } else {
                    "only when COMMAND exits; if COMMAND outlives the service, put `elect revoke --` directly before the service"
                };
                tracing::info!(
                    event = "ready",
                    pid = process.pid,
                    "found the session, and will end it {when}"
                );
            }
            *is_logged = true;
            *watched = Watched { next_check: began + KEEP_ALIVE, failing_since: None, has_warned: false };
            return;
        };
        // Measure from the end of the first failed check, because that check may have raced with a clean
        // exit.
        let failed_for = watched.failing_since.get_or_insert_with(Instant::now).elapsed();
        watched.next_check = Instant::now() + KEEP_ALIVE.min(failed_for / 2);
        let is_kubernetes = self.urls(contents).any(|url| url.starts_with("kubernetes://"));
        let limit = if is_kubernetes { FOUND_ON_KUBERNETES_WITHIN } else { FOUND_WITHIN };
        if failed_for >= limit && !watched.has_warned {
            watched.has_warned = true;
            tracing::warn!(
                event = "not_ready",
                pid = process.pid,
                "failover after a crash would wait for the TTL: {why:#}"
            );
        }
    }

    /// Fails unless the session currently exists in its coordination service.
    async fn check(&self, contents: &Contents) -> Result<()> {
        if let Some(url) = self.verified_url(contents)
            && !matches!(self.exists_at(&url, contents).await, Ok(true))
        {
            self.verified.borrow_mut().remove(&contents.writer);
        }
        match self.find(contents).await? {
            Some(_) => Ok(()),
            None if contents.owner.process.exists() => Err(self.not_found(contents)),
            None => bail!(
                "the service has exited, but its wrapper (COMMAND) is still running: put `elect revoke --` directly before the service"
            ),
        }
    }

    /// For each file: verifies that its owner is dead, waits for `linger` or else the owner's own linger, ends the
    /// session and removes the file.
    pub(crate) async fn end(&self, proof: Proof<'_>, linger: Option<Duration>) -> Vec<Result<Outcome>> {
        join_all(self.read().map(async |file| self.end_one(file?, proof, linger).await)).await
    }

    async fn end_one(&self, file: Stored, proof: Proof<'_>, linger: Option<Duration>) -> Result<Outcome> {
        if let Err(why) = file.check(proof, &self.own) {
            return Ok(Outcome::Refused(why));
        }
        let linger = linger.unwrap_or(file.contents.linger);
        if !linger.is_zero() {
            sleep(linger).await;
        }
        let contents = &file.contents;
        let outcome = match self.find(contents).await? {
            Some(url) => {
                self.revoker(&url, contents).await?.end(&contents.session).await?;
                Outcome::Ended
            }
            None if contents.url.is_empty() => return Ok(Outcome::Refused(self.not_found(contents))),
            None => Outcome::NotFound,
        };
        if fs::symlink_metadata(&file.path).is_ok_and(|now| now.ino() == file.metadata.ino()) {
            let _ = fs::remove_file(&file.path);
        }
        Ok(outcome)
    }

    /// Like [`end`](Self::end), but only logs the outcomes, for a supervisor that exits with its command's
    /// code.
    pub(crate) async fn end_and_log(&self, proof: Proof<'_>, linger: Option<Duration>) {
        for outcome in self.end(proof, linger).await {
            match outcome {
                Ok(Outcome::Ended) => {
                    tracing::info!(event = "revoked", "ended the session of the dead process")
                }
                Ok(Outcome::NotFound) => tracing::info!("{NOT_FOUND}"),
                Ok(Outcome::Refused(why)) | Err(why) => {
                    tracing::warn!("the session is left to expire after its TTL: {why:#}")
                }
            }
        }
    }

    fn read(&self) -> impl Iterator<Item = Result<Stored>> {
        session_file::paths(&self.path).filter_map(|path| {
            Stored::read(&path)
                .with_context(|| format!("cannot read the session file {}", path.display()))
                .transpose()
        })
    }

    fn urls<'a>(&'a self, contents: &'a Contents) -> impl Iterator<Item = &'a String> {
        let given = self.url.iter().filter(|url| **url != contents.url);
        [&contents.url].into_iter().chain(given).filter(|url| !url.is_empty())
    }

    fn verified_url(&self, contents: &Contents) -> Option<String> {
        self.verified.borrow().get(&contents.writer).cloned()
    }

    /// Returns the URL at which the session exists. Even the URL in the file may be wrong: the service may
    /// have changed its settings after parsing the URL, or may have different environment variables.
    async fn find(&self, contents: &Contents) -> Result<Option<String>> {
        if let Some(url) = self.verified_url(contents) {
            return Ok(Some(url));
        }
        let mut missing = Ok(None);
        for url in self.urls(contents) {
            match self.exists_at(url, contents).await {
                Ok(true) => {
                    self.verified.borrow_mut().insert(contents.writer, url.clone());
                    return Ok(Some(url.clone()));
                }
                Ok(false) => {}
                Err(error) => missing = missing.and(Err(error)),
            }
        }
        missing
    }

    async fn exists_at(&self, url: &str, contents: &Contents) -> Result<bool> {
        let exists = async { self.revoker(url, contents).await?.exists(&contents.session).await }.await;
        if exists.as_ref().is_err_and(|error| !error.is_retryable()) {
            // Drop the connection, which may have failed permanently, for example because the cluster was
            // replaced.
            self.revokers.borrow_mut().remove(url);
        }
        exists.context(if url == contents.url {
            "cannot look up the session at the service's URL"
        } else {
            "cannot look up the session at `ELECT_URL`"
        })
    }

    async fn revoker(&self, url: &str, contents: &Contents) -> election::Result<Revoker> {
        if let Some(revoker) = self.revokers.borrow().get(url) {
            return Ok(revoker.clone());
        }
        // Ignore errors. If the directory is gone, only relative paths in the URL fail, with an error that
        // names them.
        let _ = env::set_current_dir(&contents.directory);
        let revoker = election::revoker(url).await?;
        Ok(self.revokers.borrow_mut().entry(url.to_owned()).or_insert(revoker).clone())
    }

    fn not_found(&self, contents: &Contents) -> anyhow::Error {
        const UNLESS: &str = "this is expected if the session has ended or has no candidates; otherwise ";
        let (why, unless) = match (&self.url, contents.url.is_empty()) {
            (None, true) => {
                ("the service has connected without a URL, for example through its own client", "")
            }
            (None, false) => ("the session was not found at the service's URL", UNLESS),
            (Some(_), _) => ("the session was not found at `ELECT_URL`", UNLESS),
        };
        anyhow!(
            "{why}: {unless}set `ELECT_URL` to the service's database or cluster, such as postgres://app@db/app or \
             kubernetes://, with the same schema, namespace or root"
        )
    }
}

/// A snapshot of a session file. It is taken before verifying that the owner is dead, because a new process
/// may replace the file at any time.
struct Stored {
    path: PathBuf,
    metadata: fs::Metadata,
    contents: Contents,
}

impl Stored {
    /// Reads the file. Returns `None` if it does not exist: its process has closed the session, or never
    /// opened one.
    fn read(path: &Path) -> Result<Option<Self>> {
        // `NONBLOCK` prevents a named pipe at this path from blocking the open.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = match rustix::fs::open(path, flags, Mode::empty()) {
            Err(Errno::NOENT) => return Ok(None),
            opened => File::from(opened?),
        };
        Ok(Some(Self {
            path: path.into(),
            metadata: file.metadata()?,
            contents: Contents::read_from(&file)?,
        }))
    }

    fn check(&self, proof: Proof<'_>, own: &Owner) -> Result<()> {
        // Trust only our own user: the file names the session to end, the process to prove dead, and the key
        // files that we would use.
        ensure!(
            self.metadata.uid() == geteuid().as_raw() && self.metadata.mode() & 0o022 == 0,
            "another user can write the session file: run `elect revoke` as the service's user"
        );
        proof.check(&self.contents.owner, own)
    }
}

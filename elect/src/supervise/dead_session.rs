//! Ends the sessions in session files, given a [`Proof`] that their owners are dead.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    convert::Infallible,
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

/// How long a service may take to open its first session, before that is logged.
const APPEARS_WITHIN: Duration = Duration::from_secs(10);

/// How long a session may be missing or unreachable, before that is logged.
const FOUND_WITHIN: Duration = Duration::from_secs(2);

/// The same on Kubernetes, which has no trace of a session without candidates. The library ends such a session, and removes
/// its file, after two thirds of the TTL.
const FOUND_ON_KUBERNETES_WITHIN: Duration = Duration::from_secs(12);

/// How often a connection is used, so that no firewall drops it as idle.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// Describes [`Outcome::NotFound`].
pub(crate) const NOT_FOUND: &str =
    "no session: it has already ended, or the URL leads to another database or cluster";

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
                ensure!(!owner.process.exists(), "process {pid} still exists");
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
            Self::WatchdogOf(run) => ensure!(owner.process == run, "the file is that of process {pid}"),
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) enum Outcome {
    Ended,
    /// The service at the file's own URL does not have the session. Most likely it has expired.
    NotFound,
    /// There is no proof, or no URL that leads to the session. It expires with its TTL.
    Refused(anyhow::Error),
}

/// The session files that share one path, and the connections to their coordination services.
pub(crate) struct SessionFiles {
    path: PathBuf,
    /// For a file whose own URL is missing, or does not lead to its session.
    url: Option<String>,
    /// This process. It is read beforehand, so that a takeover does not wait for that.
    own: Owner,
    /// By URL.
    revokers: RefCell<HashMap<String, Revoker>>,
    /// For each writer of a file, the URL at which its session was found at the last check.
    verified: RefCell<HashMap<u64, String>>,
    /// Whether no session has appeared yet, and the log has not said so.
    is_waiting: Cell<bool>,
}

/// What [`SessionFiles::watch`] knows of one writer.
struct Watched {
    next_check: Instant,
    failing_since: Option<Instant>,
    has_warned: bool,
}

impl SessionFiles {
    /// `path` must be absolute.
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

    /// Runs beside the service. Keeps a connection ready for each session that `proof` will cover, and logs why a crash
    /// would cost the TTL. Cancel safe.
    pub(crate) async fn watch(&self, proof: Proof<'_>) -> Infallible {
        let began = Instant::now();
        let mut warn_at = Some(began + APPEARS_WITHIN);
        let mut watched = HashMap::<u64, Watched>::new();
        // The living processes that have had a session, and whether the log says that it was found.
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

    /// For a service that has crashed before [`watch`](Self::watch) would have warned.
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
            "no session has appeared, and without one a crash costs the TTL: check that COMMAND connects with the crate \
             `election`, runs as this user, gets the variable {}, and has no other session_file in its URL. For any other \
             program, use `elect run`",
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
                    "when COMMAND ends. If COMMAND outlives this process, put `elect revoke --` directly before its program"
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
        // From the end of the first failure, which may have raced with a clean exit.
        let failed_for = watched.failing_since.get_or_insert_with(Instant::now).elapsed();
        watched.next_check = Instant::now() + KEEP_ALIVE.min(failed_for / 2);
        let is_kubernetes = self.urls(contents).any(|url| url.starts_with("kubernetes://"));
        let limit = if is_kubernetes { FOUND_ON_KUBERNETES_WITHIN } else { FOUND_WITHIN };
        if failed_for >= limit && !watched.has_warned {
            watched.has_warned = true;
            tracing::warn!(event = "not_ready", pid = process.pid, "a crash would cost the TTL: {why:#}");
        }
    }

    /// Fails unless the session is found now.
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
                "the process has ended, but COMMAND has not: put `elect revoke --` directly before its program"
            ),
        }
    }

    /// For each file: checks the proof, waits for `linger`, ends the session and removes the file.
    pub(crate) async fn end(&self, proof: Proof<'_>, linger: Duration) -> Vec<Result<Outcome>> {
        join_all(self.read().map(async |file| self.end_one(file?, proof, linger).await)).await
    }

    async fn end_one(&self, file: Stored, proof: Proof<'_>, linger: Duration) -> Result<Outcome> {
        if let Err(why) = file.check(proof, &self.own) {
            return Ok(Outcome::Refused(why));
        }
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

    /// Like [`end`](Self::end), for a supervisor whose exit code is its command's: the outcomes are only logged.
    pub(crate) async fn end_and_log(&self, proof: Proof<'_>, linger: Duration) {
        for outcome in self.end(proof, linger).await {
            match outcome {
                Ok(Outcome::Ended) => {
                    tracing::info!(event = "revoked", "ended the session of the dead process")
                }
                Ok(Outcome::NotFound) => tracing::info!("{NOT_FOUND}"),
                Ok(Outcome::Refused(why)) | Err(why) => {
                    tracing::warn!("the session is left to expire: {why:#}")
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

    /// Returns the URL that leads to the session. Even the file's own may not: the service can have changed its settings
    /// after it has parsed them, or have other variables than we do.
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
            // It may have failed for good, as after its cluster was replaced.
            self.revokers.borrow_mut().remove(url);
        }
        exists.context(if url == contents.url { "with the service's URL" } else { "with ELECT_URL" })
    }

    async fn revoker(&self, url: &str, contents: &Contents) -> election::Result<Revoker> {
        if let Some(revoker) = self.revokers.borrow().get(url) {
            return Ok(revoker.clone());
        }
        // If the directory has gone, only relative paths in the URL fail, with an error that names them.
        let _ = env::set_current_dir(&contents.directory);
        let revoker = election::revoker(url).await?;
        Ok(self.revokers.borrow_mut().entry(url.to_owned()).or_insert(revoker).clone())
    }

    fn not_found(&self, contents: &Contents) -> anyhow::Error {
        const UNLESS: &str = "unless it has ended or has no candidate, ";
        let (why, unless) = match (&self.url, contents.url.is_empty()) {
            (None, true) => ("the service has connected without a URL, as through a client of its own", ""),
            (None, false) => ("the session is not found at the service's URL", UNLESS),
            (Some(_), _) => ("the session is not found at ELECT_URL", UNLESS),
        };
        anyhow!(
            "{why}: {unless}set ELECT_URL to the service's database or cluster, as in postgres://app@db/app or kubernetes://, \
             with the same schema, namespace or root"
        )
    }
}

/// A session file as it was before the proof. A new process may replace it at any time.
struct Stored {
    path: PathBuf,
    metadata: fs::Metadata,
    contents: Contents,
}

impl Stored {
    /// `None` if there is no file: its process has closed the session, or never opened one.
    fn read(path: &Path) -> Result<Option<Self>> {
        // A named pipe must not block us.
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
        // Its writer chooses the session, the process to prove dead, and the key files that we would use.
        ensure!(
            self.metadata.uid() == geteuid().as_raw() && self.metadata.mode() & 0o022 == 0,
            "another user can write the file: run as the service's user"
        );
        proof.check(&self.contents.owner, own)
    }
}

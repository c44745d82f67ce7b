//! Ends the sessions in session files, given a [`Proof`] that their owners are dead.

use std::{
    cell::RefCell,
    collections::HashMap,
    convert::Infallible,
    env,
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use election::Revoker;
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

/// How long a session may be missing, before that is logged. On Kubernetes it exists only from its first campaign on.
const FOUND_WITHIN: Duration = Duration::from_secs(2);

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
    /// By URL.
    revokers: RefCell<HashMap<String, Revoker>>,
    /// For each writer of a file, the URL at which a session of it was found.
    verified: RefCell<HashMap<u64, String>>,
}

/// What [`SessionFiles::watch`] knows of one writer.
struct Watched {
    since: Instant,
    next_check: Instant,
    /// What was logged last.
    is_ready: Option<bool>,
}

impl SessionFiles {
    /// `path` must be absolute.
    pub(crate) fn new(path: PathBuf, url: Option<String>) -> Self {
        Self { path, url, revokers: RefCell::default(), verified: RefCell::default() }
    }

    /// Runs beside the service. Keeps a connection ready for each session that `proof` will cover, and logs why a crash
    /// would cost the TTL. Cancel safe.
    pub(crate) async fn watch(&self, proof: Proof<'_>) -> Infallible {
        let began = Instant::now();
        let mut warn_at = Some(began + APPEARS_WITHIN);
        let mut watched = HashMap::<u64, Watched>::new();
        loop {
            let (mut covered, mut refusal) = (Vec::new(), None);
            for file in self.read() {
                match file.and_then(|file| file.check(proof).map(|()| file)) {
                    Ok(file) => covered.push(file.contents),
                    Err(why) => refusal = Some(why),
                }
            }
            let has_file = |writer: &u64| covered.iter().any(|contents| contents.writer == *writer);
            watched.retain(|writer, _| has_file(writer));
            self.verified.borrow_mut().retain(|writer, _| has_file(writer));
            for contents in &covered {
                warn_at = None;
                let now = Instant::now();
                let new = Watched { since: now, next_check: now, is_ready: None };
                let watched = watched.entry(contents.writer).or_insert(new);
                if now >= watched.next_check {
                    self.prepare(contents, watched).await;
                }
            }
            if warn_at.take_if(|at| Instant::now() >= *at).is_some() {
                tracing::warn!(
                    event = "no_session",
                    file = ?self.path,
                    ignored = refusal.map(|why| format!("{why:#}")),
                    "no session has appeared in {APPEARS_WITHIN:?}. Until one does, a crash costs the TTL: check that \
                     COMMAND connects with the crate `election`, runs as this user, gets the variable {}, and has no other \
                     session_file in its URL. For any other program, use `elect run`",
                    session_file::VARIABLE
                );
            }
            sleep((began.elapsed() / 4).clamp(Duration::from_millis(10), Duration::from_secs(1))).await;
        }
    }

    async fn prepare(&self, contents: &Contents, watched: &mut Watched) {
        let ready = match self.verified_url(contents) {
            // This session may have ended. The next one will be in the same place.
            Some(url) => self.exists_at(&url, contents).await.map(drop),
            None => self
                .find(contents)
                .await
                .and_then(|url| url.map(drop).ok_or_else(|| self.not_found(contents))),
        };
        let age = watched.since.elapsed();
        watched.next_check =
            Instant::now() + if ready.is_ok() { KEEP_ALIVE } else { KEEP_ALIVE.min(age / 2) };
        if (ready.is_err() && age < FOUND_WITHIN)
            || watched.is_ready.replace(ready.is_ok()) == Some(ready.is_ok())
        {
            return;
        }
        let pid = contents.owner.process.pid;
        match ready {
            Ok(()) => {
                tracing::info!(event = "ready", pid, "found the session, and will end it after a crash")
            }
            Err(why) => tracing::warn!(event = "not_ready", pid, "a crash would cost the TTL: {why:#}"),
        }
    }

    /// For each file: checks the proof, waits for `linger`, ends the session and removes the file.
    pub(crate) async fn end(&self, proof: Proof<'_>, linger: Duration) -> Vec<Result<Outcome>> {
        join_all(self.read().map(async |file| self.end_one(file?, proof, linger).await)).await
    }

    async fn end_one(&self, file: Stored, proof: Proof<'_>, linger: Duration) -> Result<Outcome> {
        if let Err(why) = file.check(proof) {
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

    fn verified_url(&self, contents: &Contents) -> Option<String> {
        self.verified.borrow().get(&contents.writer).cloned()
    }

    /// Returns the URL that leads to the session. Even the file's own may not: the service can have changed its settings
    /// after it has parsed them, or have other variables than we do.
    async fn find(&self, contents: &Contents) -> Result<Option<String>> {
        if let Some(url) = self.verified_url(contents) {
            return Ok(Some(url));
        }
        let given = self.url.iter().filter(|url| **url != contents.url);
        let mut missing = Ok(None);
        for url in [&contents.url].into_iter().chain(given).filter(|url| !url.is_empty()) {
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
        let why = match (&self.url, contents.url.is_empty()) {
            (None, true) => "the service has connected without a URL, as through a client of its own",
            (None, false) => "the session is not found at the service's URL",
            (Some(_), _) => "the session is not found at ELECT_URL",
        };
        anyhow!(
            "{why}: set ELECT_URL to the service's database or cluster, as in postgres://app@db/app or kubernetes://, \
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

    fn check(&self, proof: Proof<'_>) -> Result<()> {
        // Its writer chooses the session, the process to prove dead, and the key files that we would use.
        ensure!(
            self.metadata.uid() == geteuid().as_raw() && self.metadata.mode() & 0o022 == 0,
            "another user can write the file: run as the service's user"
        );
        proof.check(&self.contents.owner, &Owner::current()?)
    }
}

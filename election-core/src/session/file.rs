//! Session files. With a session file, a supervisor can end the session of a dead process instead of waiting
//! for the session's TTL.
//!
//! A coordinator writes its current session, as [`Contents`], to the file that the environment variable
//! [`VARIABLE`] or the URL parameter `session_file=PATH` names. `elect revoke -- SERVICE` sets that variable.
//! Once the process and all its descendants are dead, `elect` ends the session, and the next candidate leads.
//! Coordinators that are configured with the same path use [separate files](paths).
//!
//! The file only speeds up failover. If the file is missing, stale or cannot be written, the session expires
//! with its TTL. The file is replaced atomically, so its session and its [`Owner`] always belong together.

mod owner;
#[cfg(all(test, target_os = "linux"))]
mod tests;

use std::fmt::{self, Write as _};
use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

use crate::error::{Error, ErrorExt, Result};
use crate::session::options::DEFAULT_LOCK_LINGER;
use crate::session::timing::Timing;
use crate::util::log_throttle::should_log;
use crate::util::query;
use crate::util::random::random;
pub use owner::{Owner, ProcessId};

/// The environment variable with the path of the session file.
pub const VARIABLE: &str = "ELECT_SESSION_FILE";

/// How many coordinators can share one path.
const MAX_FILES: usize = 32;

/// The first line of a file, without the format number. Later versions may add lines, which are ignored.
const HEADER: &str = "election session file, format ";
const FORMAT: &str = "2";

/// The maximum number of bytes that are read from a file.
const MAX_BYTES: u64 = 64 * 1024;

const NOT_A_FILE: &str = "the path exists and is not a regular file: use another path";

/// Returns the paths of the files of all coordinators that share `path`: `path` itself, then `path+2` to
/// `path+32`. Each coordinator takes the first file that no live process owns, and skips any file that is not
/// a session file.
pub fn paths(path: &Path) -> impl Iterator<Item = PathBuf> {
    let others = (2..=MAX_FILES).map(|number| with_suffix(path, &format!("+{number}")));
    [path.to_owned()].into_iter().chain(others)
}

fn is_special(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| !found.is_file())
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.to_owned();
    path.as_mut_os_string().push(suffix);
    path
}

/// The `session_file` setting: the file to which a coordinator writes its session. Create a separate value
/// for each coordinator, because clones write to the same file.
#[derive(Clone)]
pub struct SessionFile {
    path: PathBuf,
    url: String,
    /// The working directory against which relative paths in `url` are resolved.
    directory: PathBuf,
    writer: u64,
    /// Held during a write, so that writes keep their order and a hung disk blocks only one thread.
    writing: Arc<Mutex<()>>,
}

impl SessionFile {
    /// Creates the setting.
    ///
    /// `url` is the URL that the supervisor connects to, or an empty string if there is none. The URL is
    /// stored in the file, including any password. Only the user that runs this process can read the file.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the directory of `path` does not exist, if `path` exists and is
    /// not a regular file, or if the system has no Linux `/proc`.
    pub fn new(path: impl AsRef<Path>, url: &str) -> Result<Self> {
        let given = path.as_ref();
        let invalid = |why: &str| Error::invalid_config(format!("session_file is {given:?}: {why}"));
        let path = std::path::absolute(given).map_err(|_| invalid("expected the path of a file"))?;
        if !path.parent().is_some_and(Path::is_dir) {
            return Err(invalid(
                "its directory does not exist: create the directory, for example with systemd's `RuntimeDirectory=`",
            ));
        }
        if is_special(&path) {
            return Err(invalid(NOT_A_FILE));
        }
        Owner::current()
            .map_err(|error| invalid("this setting needs Linux, with /proc mounted").with_source(error))?;
        Ok(Self::unchecked(path, url))
    }

    /// Creates the setting from [`VARIABLE`], if set. An unusable path is not an error here: its directory
    /// may be created later, and failed writes are logged.
    pub(crate) fn from_environment(url: &str) -> Option<Self> {
        let path = std::path::absolute(std::env::var_os(VARIABLE)?).ok()?;
        Some(Self::unchecked(path, url))
    }

    fn unchecked(path: PathBuf, url: &str) -> Self {
        let directory = std::env::current_dir().unwrap_or_else(|_| "/".into());
        let url = query::without(url, "session_file");
        Self { path, url, directory, writer: random(), writing: Arc::default() }
    }

    /// Returns the absolute path of the [first file](paths).
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Stores `session`, unless the file already has it. See [`HandleStore::store`](crate::backend::HandleStore::store).
    pub(crate) async fn store(&self, session: String, timing: &Timing) {
        let linger = timing.linger;
        self.access(timing, move |file| file.write(session, linger)).await;
    }

    /// Like [`store`](Self::store), but writes in the background. Does nothing if an earlier write is in
    /// progress.
    pub(crate) fn refresh(&self, session: String, linger: Duration) {
        if let Ok(writing) = self.writing.clone().try_lock_owned() {
            drop(self.begin(writing, move |file| file.write(session, linger)));
        }
    }

    /// Removes the file, unless another process has replaced it.
    pub(crate) async fn remove(&self, timing: &Timing) {
        self.access(timing, |file| {
            file.find_own(&Owner::current()?).map_or(Ok(()), |(path, _)| fs::remove_file(path))
        })
        .await;
    }

    fn find_own(&self, own: &Owner) -> Option<(PathBuf, Contents)> {
        paths(&self.path).filter(|path| path.is_file()).find_map(|path| {
            let found = Contents::read(&path).ok()?;
            (found.writer == self.writer && found.owner.is_same_process(own)).then_some((path, found))
        })
    }

    /// Moves the temporary file `written` to the first of the [`paths`] that no live process owns.
    fn claim(&self, written: &Path, own: &Owner) -> io::Result<()> {
        for path in paths(&self.path) {
            // Unlike a rename, a hard link fails if another coordinator has created the file first.
            if fs::hard_link(written, &path).is_ok() {
                return fs::remove_file(written);
            }
            if is_special(&path) {
                return Err(io::Error::other(NOT_A_FILE));
            }
            let is_alive = |other: Owner| other.shares_pids_with(own) && other.process.exists();
            let is_free = match Contents::read(&path) {
                Ok(found) => !is_alive(found.owner),
                // Never overwrite an unrelated file, in case the path is misconfigured. Skip the file rather
                // than fail, because a power loss can also leave garbage in a session file.
                Err(_) => !fs::metadata(&path).is_ok_and(|found| found.len() > 0),
            };
            if is_free {
                // If two coordinators race here, the one that is overwritten claims another file at its next
                // renewal.
                return fs::rename(written, path);
            }
        }
        Err(io::Error::other(format!(
            "all {MAX_FILES} session files for this path are in use: share a coordinator between elections, or use another path"
        )))
    }

    async fn access(&self, timing: &Timing, work: impl FnOnce(&Self) -> io::Result<()> + Send + 'static) {
        let done = async {
            let writing = self.writing.clone().lock_owned().await;
            drop(self.begin(writing, work).await);
        };
        if timeout(timing.attempt_timeout / 8, done).await.is_err() {
            tracing::debug!(path = ?self.path, "writing the session file is slow: continuing without waiting for the write");
        }
    }

    fn begin(
        &self,
        writing: OwnedMutexGuard<()>,
        work: impl FnOnce(&Self) -> io::Result<()> + Send + 'static,
    ) -> JoinHandle<()> {
        let file = self.clone();
        spawn_blocking(move || {
            let _writing = writing;
            if let Err(error) = work(&file)
                && should_log("the session file cannot be written")
            {
                tracing::warn!(
                    path = ?file.path,
                    %error,
                    "cannot write the session file, so failover after a crash will wait for the TTL: check the file's \
                     directory, and that this process runs as the same user as its supervisor"
                );
            }
        })
    }

    /// Atomically writes the file, unless it is up to date. Skips `fsync`, because the file is useless after
    /// a reboot.
    fn write(&self, session: String, linger: Duration) -> io::Result<()> {
        let url = self.url.clone();
        let directory = self.directory.clone();
        let contents =
            Contents { url, directory, session, linger, writer: self.writer, owner: Owner::current()? };
        let last = self.find_own(&contents.owner);
        if last.as_ref().is_some_and(|(_, found)| *found == contents) {
            return Ok(());
        }
        // Use a unique temporary name, so that two processes cannot interleave their writes.
        let temporary = with_suffix(&self.path, &format!(".{:016x}", random()));
        let mut options = OpenOptions::new();
        // Other systems need no equivalent of this mode: `Owner::current` fails everywhere but on Linux, so
        // they never write the file.
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let mut file = options.write(true).create_new(true).open(&temporary)?;
        let written = file.write_all(contents.encode().as_bytes());
        written
            .and_then(|()| match last {
                Some((path, _)) => fs::rename(&temporary, path),
                None => self.claim(&temporary, &contents.owner),
            })
            .inspect_err(|_| drop(fs::remove_file(&temporary)))
    }
}

impl PartialEq for SessionFile {
    fn eq(&self, other: &Self) -> bool {
        self.path == other.path && self.url == other.url
    }
}

impl Eq for SessionFile {}

/// Omits the URL, which may contain a password.
impl fmt::Debug for SessionFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SessionFile").field(&self.path).finish()
    }
}

/// The contents of a session file.
#[derive(Clone, PartialEq, Eq)]
pub struct Contents {
    /// The URL of the service. Empty if the process connected without a URL, for example through an existing
    /// client.
    pub url: String,
    /// The directory against which relative paths in the URL are resolved.
    pub directory: PathBuf,
    /// The session's [handle](crate::backend::SessionService::handle), for a [`Revoker`](crate::backend::Revoker).
    pub session: String,
    /// How long a supervisor waits before it ends the session: see [`Timing::linger`].
    pub linger: Duration,
    /// A random number that identifies the coordinator. It stays the same across the coordinator's sessions.
    pub writer: u64,
    /// The process that holds the session.
    pub owner: Owner,
}

impl Contents {
    /// Reads a session file. This blocks.
    ///
    /// # Errors
    /// Returns any I/O error, or [`io::ErrorKind::InvalidData`] if the file is not a session file.
    pub fn read(path: &Path) -> io::Result<Self> {
        Self::read_from(fs::File::open(path)?)
    }

    /// Reads a session file that is already open. This blocks.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn read_from(file: impl Read) -> io::Result<Self> {
        let mut text = String::new();
        file.take(MAX_BYTES).read_to_string(&mut text)?;
        Self::decode(&text).ok_or_else(|| {
            let why = match text.strip_prefix(HEADER).and_then(|rest| rest.split_once('\n')) {
                Some((found, _)) if found != FORMAT => format!(
                    "the session file has format {found}, and this version reads format {FORMAT}: use the version \
                     that wrote it"
                ),
                _ => "not a session file".to_owned(),
            };
            io::Error::new(io::ErrorKind::InvalidData, why)
        })
    }

    /// Returns the text of the file: the header, then a name and a value on each line.
    #[must_use]
    pub fn encode(&self) -> String {
        let Owner { boot, pid_namespace, process, ancestors, cgroup_namespace, cgroup } = &self.owner;
        let ancestors = ancestors.iter().map(ProcessId::to_string).collect::<Vec<_>>().join(" ");
        let mut text = format!("{HEADER}{FORMAT}\n");
        for (name, value) in [
            ("url", self.url.as_str()),
            ("directory", &self.directory.to_string_lossy()),
            ("session", &self.session),
            ("writer", &self.writer.to_string()),
            ("linger_ms", &self.linger.as_millis().to_string()),
            ("boot", boot),
            ("pid_namespace", pid_namespace),
            ("process", &process.to_string()),
            ("ancestors", &ancestors),
            ("cgroup_namespace", cgroup_namespace),
            ("cgroup", cgroup),
        ] {
            // Writing to a string cannot fail.
            let _ = writeln!(text, "{name} {}", value.replace('%', "%25").replace('\n', "%0A"));
        }
        text
    }

    fn decode(text: &str) -> Option<Self> {
        // Without the last newline the file is truncated.
        let lines =
            text.strip_prefix(HEADER)?.strip_prefix(FORMAT)?.strip_prefix('\n')?.strip_suffix('\n')?;
        let field = |name: &str| {
            let value = lines.split('\n').find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
            query::decode(name, value).ok()
        };
        let owner = Owner {
            boot: field("boot")?,
            pid_namespace: field("pid_namespace")?,
            process: ProcessId::parse(&field("process")?)?,
            ancestors: field("ancestors")?.split_whitespace().map(ProcessId::parse).collect::<Option<_>>()?,
            cgroup_namespace: field("cgroup_namespace")?,
            cgroup: field("cgroup")?,
        };
        Some(Self {
            url: field("url")?,
            directory: field("directory")?.into(),
            session: field("session")?,
            linger: field("linger_ms")
                .map_or(Some(DEFAULT_LOCK_LINGER), |ms| ms.parse().ok().map(Duration::from_millis))?,
            writer: field("writer")?.parse().ok()?,
            owner,
        })
    }
}

/// Omits the URL and the session, which may contain secrets.
impl fmt::Debug for Contents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Contents").field("owner", &self.owner).finish_non_exhaustive()
    }
}

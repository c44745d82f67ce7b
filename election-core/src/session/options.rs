//! [`SessionOptions`]: the settings that every backend has.

use std::path::PathBuf;
use std::time::Duration;
use std::{env, fmt};

use crate::error::{Error, ErrorExt, Result};
use crate::session::file::SessionFile;
use crate::session::timing::{Timing, TimingExt};

/// The default of [`SessionOptions::lock_linger`].
pub const DEFAULT_LOCK_LINGER: Duration = Duration::from_secs(1);

/// The settings that every backend has, in the field `session` of its `Config`.
///
/// | URL | field | default |
/// | --- | --- | --- |
/// | `ttl=5s` | [`ttl`](Self::ttl) | the backend's |
/// | `timeout=4s` | [`timeout`](Self::timeout) | the backend's |
/// | `drift=0.01` | [`drift`](Self::drift) | 0.01 |
/// | `margin=50ms` | [`margin`](Self::margin) | a hundredth of the TTL |
/// | `lock_dir=off` | [`lock_dir`](Self::lock_dir) | `$ELECT_LOCK_DIR`, or `/dev/shm` |
/// | `lock_linger=2s` | [`lock_linger`](Self::lock_linger) | 1 s |
/// | `accept_data_loss=yes` | [`accept_data_loss`](Self::accept_data_loss) | no |
/// | `session_file=/run/app/session` | [`file`](Self::file) | `$ELECT_SESSION_FILE`, or none |
///
/// Durations need a unit: `500ms`, `5s`, `1m`.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct SessionOptions {
    /// How long a session lasts without a renewal: 20 ms to 24 h, unless the backend allows less.
    pub ttl: Duration,
    /// How long one operation may take, with all its attempts, before it fails with
    /// [`Unavailable`](crate::ErrorKind::Unavailable) or [`Timeout`](crate::ErrorKind::Timeout): 1 ms to 1 h. Waiting in an
    /// election's queue, or behind other requests of this process, does not count.
    pub timeout: Duration,
    /// How far the rates of two hosts' clocks may differ, as a fraction: see [`Timing::drift`]. Deadlines allow for at
    /// least 0.09, because of [slewing](Timing::slew).
    pub drift: f64,
    /// A safety margin that is subtracted from every deadline, in addition to the drift: see
    /// [`Timing::margin`].
    pub margin: Option<Duration>,
    /// The directory for lock files. With a lock file, a process that restarts on the same Linux host or in
    /// the same pod ends the sessions of its dead predecessor. `None`, or `off` in a URL, disables lock
    /// files, and failover after a crash then always waits for the TTL.
    ///
    /// The directory must be an absolute path on a tmpfs. The files are created in its subdirectory
    /// `election-UID`. If they cannot be created, or on another operating system, failover waits for the TTL
    /// and no error is returned. The same applies to a process with a [session file](Self::file), unless the
    /// process is PID 1, or runs under an `elect revoke` that is PID 1.
    ///
    /// **Every process that acts for the leader must hold the lock.** Child processes that are started after `connect` inherit
    /// it as a file descriptor. Disable lock files if a process that outlives this one can still be doing the leader's work
    /// without that descriptor: for example, a child that closes inherited descriptors, as `ssh` does, or a sidecar that
    /// trusts your deadline.
    pub lock_dir: Option<PathBuf>,
    /// How long the next leader waits if this process's work may have been cut off, so that requests in flight can
    /// complete. Set this to the longest time that a request can take which no fence protects. The default of 1 s
    /// covers ordinary requests, but only a fence or an idempotency key is a guarantee.
    ///
    /// The wait applies whenever a leadership is ended before its session would expire: by a restarted process or
    /// `elect` after a crash, by a watchdog, by [`close`](crate::Coordinator::close), by dropping a
    /// [`Leadership`](crate::Leadership) or a running worker, and after a worker's work has failed or panicked. There
    /// is no wait after [`resign`](crate::Leadership::resign), or after work that has returned without a failure.
    ///
    /// The wait is at most one TTL, and a session that is not renewed still expires after its TTL. So if a request
    /// can be in flight for nearly a TTL, raise the TTL and the [margin](Self::margin) instead.
    pub lock_linger: Duration,
    /// Whether to use a service that can lose acknowledged writes in ordinary operation. By default:
    ///
    /// - Paxos, and a Redis server that is not known to be durable, refuse to load or save the application's
    ///   [checkpoints](crate::Checkpoint) and cursors, because a loss repeats all work since the first unit.
    /// - Clusters of etcd and ZooKeeper are refused if their version is known to lose writes, because that can
    ///   cause two leaders.
    pub accept_data_loss: bool,
    /// The file to which the session is written, so that a supervisor can end it when this process has died:
    /// see [`session_file`](crate::session_file).
    pub file: Option<SessionFile>,
    pub(crate) url: SourceUrl,
}

/// The URL from which the settings were parsed, or an empty string. Comparisons ignore the URL because it is
/// not a setting itself, and `Debug` hides it because it may contain a password.
#[derive(Clone, Default)]
pub(crate) struct SourceUrl(pub(crate) String);

impl SourceUrl {
    pub(crate) const MEMORY: &str = "memory://";
}

impl PartialEq for SourceUrl {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl fmt::Debug for SourceUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

impl SessionOptions {
    const MIN_TIMEOUT: Duration = Duration::from_millis(1);
    const MAX_TIMEOUT: Duration = Duration::from_hours(1);

    /// Sets [`lock_dir`](Self::lock_dir) from the value of its parameter or environment variable.
    pub(crate) fn set_lock_dir(&mut self, value: PathBuf) {
        self.lock_dir = (value.as_os_str() != "off").then_some(value);
    }

    /// Returns [`file`](Self::file), or else a new session file at the path that the environment names.
    pub(crate) fn session_file(&self) -> Option<SessionFile> {
        // A session file is useless for the memory backend, which no other process can reach.
        let url = Some(&self.url.0).filter(|url| *url != SourceUrl::MEMORY);
        self.file.clone().or_else(|| SessionFile::from_environment(url?))
    }
}

/// Methods with which a backend creates and applies its [`SessionOptions`].
pub trait SessionOptionsExt: Sized {
    /// Creates the options with this TTL and timeout, and the defaults otherwise.
    #[must_use]
    fn new(ttl: Duration, timeout: Duration) -> Self;

    /// Applies these options and the allowance for slewing to the timing that a backend has chosen for the granted TTL,
    /// usually [`TimingExt::for_ttl`]. For `proof_lag`, see [`TimingExt::min_validity`].
    #[must_use]
    fn adjust(&self, timing: Timing, proof_lag: u32) -> Timing;

    /// Checks the TTL, the timeout and the lock directory. [`TimingExt::validate`] checks the rest.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig), naming the setting and its limits.
    fn validate(&self) -> Result<()>;
}

impl SessionOptionsExt for SessionOptions {
    fn new(ttl: Duration, timeout: Duration) -> Self {
        let mut options = Self {
            ttl,
            timeout,
            drift: Timing::for_ttl(ttl).drift,
            margin: None,
            lock_dir: None,
            lock_linger: DEFAULT_LOCK_LINGER,
            accept_data_loss: false,
            file: None,
            url: SourceUrl::default(),
        };
        let lock_dir = env::var_os("ELECT_LOCK_DIR").filter(|value| !value.is_empty());
        options.set_lock_dir(lock_dir.map_or("/dev/shm".into(), Into::into));
        options
    }

    fn adjust(&self, timing: Timing, proof_lag: u32) -> Timing {
        let (margin, linger) = (self.margin.unwrap_or(timing.margin), self.lock_linger.min(timing.ttl));
        Timing { margin, linger, ..timing.with_drift(self.drift) }.with_slew(proof_lag)
    }

    fn validate(&self) -> Result<()> {
        if let Some(path) = self.lock_dir.as_ref().filter(|path| !path.has_root()) {
            let why = format!("`lock_dir` (or `ELECT_LOCK_DIR`) is {path:?}: set an absolute path, or `off`");
            return Err(Error::invalid_config(why));
        }
        check_range("ttl", self.ttl, Timing::MIN_TTL, Timing::MAX_TTL)?;
        check_range("timeout", self.timeout, Self::MIN_TIMEOUT, Self::MAX_TIMEOUT)
    }
}

/// Checks that the setting `name` is between `least` and `most`, inclusive.
///
/// # Errors
/// [`InvalidConfig`](crate::ErrorKind::InvalidConfig), naming the setting and its limits.
pub fn check_range(name: &str, value: Duration, least: Duration, most: Duration) -> Result<()> {
    if (least..=most).contains(&value) {
        return Ok(());
    }
    Err(Error::invalid_config(format!("{name} is {value:?}: expected {least:?} to {most:?}")))
}

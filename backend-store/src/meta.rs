//! The cell `meta`: whether the generation is open, and what is left of the waits that a process has begun.
//!
//! No clock is shared, so each wait is measured by the process that waits. The next process starts from what that has
//! stored. So processes that each live for less than a TTL still get past a dead leader, and open a generation.

use std::time::Duration;

use election_core::backend::Mutex;
use election_core::clock::{Instant, rounded};
use election_core::{Kind, Result};
use futures::FutureExt;
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};

use crate::cells::{META, MetaCell, Opening, decode, encode, millis};
use crate::clock::unix_micros;
use crate::error::{error, log_failure};
use crate::session::Session;
use crate::store::Version;
use crate::timers::{left_ms, outlast};

/// The generation of a session. No candidate is elected until it is open: by then every earlier leader has stopped.
pub(crate) struct Generation {
    pub(crate) name: Option<String>,
    /// When it may be opened.
    opens: Mutex<Instant>,
    /// When it was opened, in microseconds since 1970.
    pub(crate) opened: SetOnce<u64>,
}

impl Generation {
    pub(crate) fn new(name: Option<String>) -> Self {
        let opened = SetOnce::new_with(name.is_none().then_some(0));
        Self { name, opens: Mutex::new(Instant::from_nanos(u64::MAX)), opened }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.opened.initialized()
    }

    pub(crate) fn age(&self) -> Duration {
        Duration::from_micros(self.opened.get().map_or(0, |opened| unix_micros().saturating_sub(*opened)))
    }

    fn left(&self, now: Instant) -> Duration {
        self.opens.lock().saturating_duration_since(now)
    }
}

/// Reads the cell for a new session, and writes it if the generation is new. The wait counts from here, so a swap of the
/// session must have been confirmed.
pub(crate) async fn load(session: &Session) -> Result<()> {
    open_within(session, session.config().max_ttl);
    if let (version, false) = read(session).await? {
        write(session, version).await?;
    }
    if !session.generation.is_open() {
        tracing::warn!(
            wait = ?rounded(session.generation.left(session.now())),
            "the store is new, or may have lost data: no leader is elected until max_ttl has passed"
        );
    }
    Ok(())
}

/// Stores the waits that are under way, if there are any, and opens the generation if that is due.
pub(crate) async fn save(session: &Session) -> Result<()> {
    if session.generation.is_open() && session.timers.lock().store(session.now()).is_empty() {
        return Ok(());
    }
    write(session, read(session).await?.0).await
}

/// Opens the generation in time. Until every session has shown itself alive or has ended, it also stores the timers, less
/// and less often, in case this process is in a crash loop.
pub(crate) async fn maintain(session: &Session) {
    let poll = session.config().poll_interval();
    let began = session.now();
    while !session.generation.is_open() || session.timers.lock().any_in_doubt() {
        let pause = if session.generation.is_open() {
            session.now().saturating_duration_since(began).max(poll)
        } else {
            session.generation.left(session.now()).clamp(poll / 16, poll)
        };
        sleep(pause).await;
        if let Err(error) = save(session).await {
            log_failure("cannot write the cell \"meta\", retrying", &error);
        }
    }
}

/// Waits for the opening, however long `max_ttl` is. A process that runs once would otherwise fail on a new store.
pub(crate) async fn until_open(session: &Session) -> Result<()> {
    let generation = &session.generation;
    let opened =
        timeout(generation.left(session.now()) + session.config().session.timeout, generation.opened.wait());
    session.state.campaign(opened.map(|_| check_open(session))).await
}

/// Until the opening, a leader of the previous generation may be valid, although its record is lost.
pub(crate) fn check_open(session: &Session) -> Result<()> {
    if session.generation.is_open() {
        return Ok(());
    }
    let max_ttl = session.config().max_ttl;
    let why =
        format!("the store may have lost data: the leader is unknown for max_ttl, which is {max_ttl:?}");
    Err(error(Kind::Unavailable, why))
}

fn open_within(session: &Session, wait: Duration) {
    let mut opens = session.generation.opens.lock();
    *opens = opens.min(session.now() + outlast(wait, session.config().session.drift));
}

/// Takes over what other processes have stored. Returns the cell's version, and whether it is of this generation.
async fn read(session: &Session) -> Result<(Option<Version>, bool)> {
    let Some(cell) = session.get(META).await? else { return Ok((None, false)) };
    let meta: MetaCell = decode(META, &cell.value)?;
    let max_ttl = session.config().max_ttl;
    if session.generation.name.is_some() && meta.max_ttl_ms != millis(max_ttl) {
        let why = format!(
            "max_ttl is {max_ttl:?}, but the store is in use with {:?}: give the same. To change it, stop all \
             processes, and delete the cell {META:?} (on Redis: `HDEL election {META}`, with your root for `election`)",
            Duration::from_millis(meta.max_ttl_ms.into())
        );
        return Err(error(Kind::InvalidConfig, why));
    }
    // An old snapshot brings back the cell of an earlier generation.
    let is_current = meta.generation == session.generation.name;
    if is_current {
        match meta.opening {
            Opening::Open { unix_micros } => drop(session.generation.opened.set(unix_micros)),
            Opening::Closed { left_ms } => open_within(session, Duration::from_millis(left_ms.into())),
        }
        session.timers.lock().resume(&meta.timers, session.now());
        session.timers_changed.notify_waiters();
    }
    Ok((Some(cell.version), is_current))
}

/// A conflict is no error: another process has stored much the same.
async fn write(session: &Session, expected: Option<Version>) -> Result<()> {
    let (generation, config, now) = (&session.generation, session.config(), session.now());
    let left_ms = left_ms(*generation.opens.lock(), now, config.session.drift);
    let opened = generation.opened.get().copied().or_else(|| (left_ms == 0).then(unix_micros));
    let meta = MetaCell {
        generation: generation.name.clone(),
        max_ttl_ms: millis(config.max_ttl),
        opening: opened.map_or(Opening::Closed { left_ms }, |unix_micros| Opening::Open { unix_micros }),
        timers: session.timers.lock().store(now),
    };
    match (session.swap(META, expected.as_ref(), encode(&meta)).await?, opened) {
        (Some(_), Some(opened)) => drop(generation.opened.set(opened)),
        (Some(_), None) => {}
        // That process may have another `max_ttl`.
        (None, _) => drop(read(session).await?),
    }
    Ok(())
}

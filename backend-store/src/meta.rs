//! The cell `meta`: the candidates' `max_ttl`, and the waits for the generation's opening and for sessions to expire.
//!
//! No clock is shared, so each wait is measured by the process that waits. The next process starts from what that has
//! stored. So processes that each live for less than a TTL still get past a dead leader, and open a generation.

use std::time::Duration;

use election_core::backend::{outlast, time_left};
use election_core::clock::unix_micros;
use election_core::{ErrorKind, Result};
use futures::FutureExt;
use tokio::time::{sleep, timeout};

use crate::cells::{META, MetaCell, decode, encode, millis};
use crate::error::{error, log_failure};
use crate::session::{Session, Wait};
use crate::store::Version;

/// Stores the waits that are under way, if there are any, and opens the generation if that is due.
pub(crate) async fn save(session: &Session) -> Result<()> {
    if session.generation.is_open() && session.timers.lock().store(session.now()).is_empty() {
        return Ok(());
    }
    let (meta, version) = read(session).await?;
    // After a conflict, another process has stored much the same.
    write(session, meta, version).await.map(drop)
}

/// Refuses a candidate whose `max_ttl` differs from the first one's. A process that only observes may have any: it must
/// not lock the candidates out by being first after a restart.
pub(crate) async fn check_max_ttl(session: &Session) -> Result<()> {
    let max_ttl = session.config().max_ttl;
    let attempt = || async {
        let (mut meta, version) = read(session).await?;
        match meta.max_ttl_ms.replace(millis(max_ttl)) {
            Some(stored) if stored == millis(max_ttl) => Ok(()),
            Some(stored) => {
                let why = format!(
                    "max_ttl is {max_ttl:?}, but the store is in use with {:?}: give the same. To change it, stop all \
                     processes, and delete the cell {META:?} (on Redis: `HDEL election {META}`, with your root for \
                     `election`)",
                    Duration::from_millis(stored.into())
                );
                Err(error(ErrorKind::InvalidConfig, why))
            }
            None => write(session, meta, version).await?.then_some(()).ok_or_else(|| {
                error(ErrorKind::Unavailable, "other processes keep changing the cell \"meta\"")
            }),
        }
    };
    session.generation.agreed.get_or_try_init(|| session.run(attempt)).await.copied()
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
    let max_ttl = session.generation.wait.lock().map_or(session.config().max_ttl, |wait| wait.max_ttl);
    let why =
        format!("the store may have lost data: the leader is unknown for max_ttl, which is {max_ttl:?}");
    Err(error(ErrorKind::Unavailable, why))
}

/// Takes over what other processes have stored, and returns the cell as it applies to this generation.
pub(crate) async fn read(session: &Session) -> Result<(MetaCell, Option<Version>)> {
    let (generation, config) = (&session.generation, session.config());
    let (mut meta, version) = match session.get(META).await? {
        Some(cell) => (decode(META, &cell.value)?, Some(cell.version)),
        None => (MetaCell::default(), None),
    };
    // An old snapshot brings back the cell of an earlier generation.
    if meta.generation != generation.name {
        meta = MetaCell {
            generation: generation.name.clone(),
            max_ttl_ms: meta.max_ttl_ms,
            ..MetaCell::default()
        };
    }
    if meta.max_ttl_ms == Some(millis(config.max_ttl)) {
        let _ = generation.agreed.set(());
    }
    // The candidates' value counts, also for an observer that has another.
    let max_ttl = meta.max_ttl_ms.map_or(config.max_ttl, |stored| Duration::from_millis(stored.into()));
    let left = max_ttl.saturating_sub(Duration::from_millis(meta.waited_ms.into()));
    if left.is_zero() {
        let _ = generation.opened.set(meta.waited_until);
    }
    let received = session.now();
    let ends = received + outlast(left, config.session.drift);
    let mut wait = generation.wait.lock();
    let running = wait.filter(|wait| millis(wait.max_ttl) == millis(max_ttl));
    *wait = Some(Wait { max_ttl, ends: running.map_or(ends, |wait| wait.ends.min(ends)) });
    session.timers.lock().resume(&meta.timers, received);
    session.timers_changed.notify_waiters();
    Ok((meta, version))
}

/// Adds this process's waits to the cell. Returns `false` after a conflict.
async fn write(session: &Session, mut meta: MetaCell, expected: Option<Version>) -> Result<bool> {
    let (generation, config, now) = (&session.generation, session.config(), session.now());
    let wait = generation.wait.lock().expect("the cell was read");
    let left_ms = millis(time_left(wait.ends, now, config.session.drift));
    let waited_ms = millis(wait.max_ttl).saturating_sub(left_ms);
    if waited_ms > meta.waited_ms {
        (meta.waited_ms, meta.waited_until) = (waited_ms, unix_micros());
    }
    meta.timers = session.timers.lock().store(now);
    let is_written = session.swap(META, expected.as_ref(), encode(&meta)).await?.is_some();
    if is_written && left_ms == 0 {
        let _ = generation.opened.set(meta.waited_until);
    }
    Ok(is_written)
}

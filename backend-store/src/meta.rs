//! The cell `meta`, which stores the candidates' `max_ttl` and the progress of two kinds of waits. One is the
//! wait for a session to expire. The other begins when the store is new or may have lost data, which starts a
//! new *generation*. After `max_ttl` the generation *opens*, which means that leaders can be elected.
//!
//! Processes share no clock, so each process measures its waits itself and stores its progress here. The next
//! process resumes from the stored progress. So even processes that each live for less than a TTL eventually
//! replace a dead leader, and open a generation.

use std::time::Duration;

use election_core::backend::{ErrorExt, pad_for_drift, time_left};
use election_core::clock::unix_micros;
use election_core::{ErrorKind, Result};
use futures::FutureExt;
use tokio::time::{sleep, timeout};

use crate::cells::{META, MetaCell, decode, encode, millis};
use crate::error::{error, log_failure};
use crate::session::{Session, Wait};
use crate::store::Version;

/// Stores how long this process has waited for other sessions to expire, and for `max_ttl` to pass after a
/// loss of data. Allows elections if `max_ttl` has passed.
pub(crate) async fn save(session: &Session) -> Result<()> {
    if session.generation.is_open() && session.timers.lock().store(session.now()).is_empty() {
        return Ok(());
    }
    let (meta, version) = read(session).await?;
    // Ignore a conflict: another process has then stored nearly the same progress.
    write(session, meta, version).await.map(drop)
}

/// Refuses a candidate whose `max_ttl` differs from the stored value, which the first candidate sets.
///
/// Observers neither check nor set the value. Otherwise an observer that connects first to an empty store
/// could store a different `max_ttl`, and all candidates would be refused.
pub(crate) async fn check_max_ttl(session: &Session) -> Result<()> {
    let max_ttl = session.config().max_ttl;
    let attempt = || async {
        let (mut meta, version) = read(session).await?;
        match meta.max_ttl_ms.replace(millis(max_ttl)) {
            Some(stored) if stored == millis(max_ttl) => Ok(()),
            Some(stored) => {
                let why = format!(
                    "max_ttl is {max_ttl:?}, but the store is in use with {:?}: all candidates must set the same value. To change it, \
                     stop all processes and delete the store's key {META:?} (on Redis: `HDEL election {META}`, replacing \
                     `election` with your `root`)",
                    Duration::from_millis(stored.into())
                );
                Err(error(ErrorKind::InvalidConfig, why).into_final())
            }
            None => write(session, meta, version).await?.then_some(()).ok_or_else(|| {
                error(
                    ErrorKind::Unavailable,
                    "cannot store `max_ttl`: other processes keep changing the key \"meta\"",
                )
            }),
        }
    };
    session.generation.agreed.get_or_try_init(|| session.run(attempt)).await.copied()
}

/// Allows elections once the wait of `max_ttl` after a loss of data is over.
///
/// Also saves the expiry timers of other sessions at growing intervals, so that the next process can resume
/// them if this process crashes. Saving stops once each of those sessions has been seen alive or has ended.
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
            log_failure(
                "cannot save how long this process has waited for `max_ttl` or for sessions to expire, retrying",
                &error,
            );
        }
    }
}

/// Waits until the store allows elections, which takes `max_ttl` if the store is new or may have lost data.
/// The wait may exceed the operation timeout, because a one-shot process would otherwise fail on a new store.
pub(crate) async fn until_open(session: &Session) -> Result<()> {
    let generation = &session.generation;
    let opened =
        timeout(generation.left(session.now()) + session.config().session.timeout, generation.opened.wait());
    session.state.campaign(opened.map(|_| check_open(session))).await
}

/// Fails if `max_ttl` has not yet passed since the store was new or may have lost data. Until then, an
/// earlier leader may still be leading, although the store has lost its record.
pub(crate) fn check_open(session: &Session) -> Result<()> {
    if session.generation.is_open() {
        return Ok(());
    }
    let max_ttl = session.generation.wait.lock().map_or(session.config().max_ttl, |wait| wait.max_ttl);
    let why = format!(
        "the store may have lost data: the leader is unknown until `max_ttl` ({max_ttl:?}) has passed"
    );
    Err(error(ErrorKind::Unavailable, why))
}

/// Reads the cell `meta`, and resumes the waits that other processes have stored there. If the cell dates
/// from before the store's last loss of data, every field of the result except `max_ttl` is reset.
pub(crate) async fn read(session: &Session) -> Result<(MetaCell, Option<Version>)> {
    let (generation, config) = (&session.generation, session.config());
    let (mut meta, version) = match session.get(META).await? {
        Some(cell) => (decode(META, &cell.value)?, Some(cell.version)),
        None => (MetaCell::default(), None),
    };
    // After a restore from a snapshot, the cell may belong to an earlier generation: keep only `max_ttl`.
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
    // The stored `max_ttl` takes precedence, even for an observer that is configured with another value.
    let max_ttl = meta.max_ttl_ms.map_or(config.max_ttl, |stored| Duration::from_millis(stored.into()));
    let left = max_ttl.saturating_sub(Duration::from_millis(meta.waited_ms.into()));
    if left.is_zero() {
        let _ = generation.opened.set(meta.waited_until);
    }
    let received = session.now();
    let ends = received + pad_for_drift(left, config.session.drift);
    let mut wait = generation.wait.lock();
    let running = wait.filter(|wait| millis(wait.max_ttl) == millis(max_ttl));
    *wait = Some(Wait { max_ttl, ends: running.map_or(ends, |wait| wait.ends.min(ends)) });
    session.timers.lock().resume(&meta.timers, received);
    session.timers_changed.notify_waiters();
    Ok((meta, version))
}

/// Writes the progress of this process's waits to the cell `meta`. Returns `false` on a conflict.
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

//! A session's background work besides renewals: polling, handling change notifications, and ending expired
//! sessions.
//!
//! One listing shows which elections have changed, and which sessions have been renewed. So an idle process reads no
//! cell, however many elections and other processes there are.

use std::collections::HashMap;

use election_core::backend::{align_nearest, until_address_moves};
use election_core::{Backoff, ErrorKind, Loss, Result};
use futures::{StreamExt, stream};
use tokio::time::{sleep, timeout};

use crate::cells::{SessionCell, SessionId, encode};
use crate::election::Watcher;
use crate::error::{error, log_failure};
use crate::meta;
use crate::session::{IN_FLIGHT, Session};
use crate::store::Version;

/// Runs until the future is dropped with its session.
pub(crate) async fn run(session: &Watcher) {
    tokio::join!(
        keep_polling(session),
        listen(session),
        end_expired(session),
        meta::maintain(session),
        check_address(session)
    );
}

/// Ends the session when a new connection shows that the store's server or data has been replaced.
async fn check_address(session: &Session) {
    let (connection, config) = (&session.process.connection, session.config());
    if let Some(own) = session.generation.name.as_ref().filter(|_| config.check_address) {
        let probe = || connection.probe(own, session.generation.opened.get());
        until_address_moves(own, config.max_ttl, session.is_first, probe).await;
        session.state.end(Loss::Replaced);
        connection.discard();
    } else if config.checks_own_cell {
        // Once per TTL, because requests cost money.
        until_address_moves(session.id.as_str(), config.session.ttl * 3, session.is_first, || {
            session.probe_own_cell()
        })
        .await;
        // Not `Replaced`, after which `elect` allows a grace time: the new store elects a leader without waiting.
        session.state.end(Loss::SessionExpired);
        connection.discard();
    }
}

async fn keep_polling(session: &Watcher) {
    let interval = session.config().poll_interval();
    let mut backoff = Backoff::new(interval / 16, interval);
    let mut has_failed = false;
    loop {
        sleep(if has_failed { backoff.next_delay() } else { align_nearest(interval) }).await;
        let polled = poll(session).await;
        match &polled {
            Ok(_) => backoff.reset(),
            // Report an outage only after two consecutive failures.
            Err(error) if has_failed => {
                log_failure("polling the store failed, retrying", error);
                session.elections().iter().for_each(|election| election.report_outage(error));
            }
            Err(_) => {}
        }
        has_failed = polled.is_err();
    }
}

/// Lists the store, updates the session timers and the watched elections, and returns the listing.
pub(crate) async fn poll(session: &Watcher) -> Result<HashMap<String, Version>> {
    let listing: HashMap<_, _> = session.list().await?.into_iter().collect();
    let received = session.now();
    let mut sessions: HashMap<_, _> = listing
        .iter()
        .filter_map(|(key, version)| Some((SessionId::of_key(key)?, version.clone())))
        .collect();
    let is_listed = sessions.remove(&session.id).is_some();
    session.timers.lock().listed(sessions, received);
    session.timers_changed.notify_waiters();
    for election in session.elections() {
        election.announce(listing.get(&election.key));
        election.review();
    }
    if is_listed {
        *session.polled.lock() = received;
    } else {
        session.look_up(&session.id).await?;
    }
    Ok(listing)
}

async fn listen(session: &Watcher) {
    let interval = session.config().poll_interval();
    let mut backoff = Backoff::new(interval / 16, interval);
    loop {
        // Ignore a connection error here, because the renewals report it.
        if let Ok(link) = session.link().await {
            while let Some(change) = link.next_change().await {
                backoff.reset();
                if let Some(election) = session.election(&change.key) {
                    election.hint(change);
                } else if let (Some(deleted), None) = (SessionId::of_key(&change.key), change.version) {
                    // Do not trust the notification alone. Mark the session as unknown, so that the elections
                    // in which it has a record look it up in the store.
                    session.timers.lock().forget(&deleted);
                    session.review_elections();
                    if deleted == session.id {
                        let _ = session.look_up(&deleted).await;
                    }
                }
            }
        }
        sleep(backoff.next_delay()).await;
    }
}

async fn end_expired(session: &Watcher) {
    loop {
        let changed = session.timers_changed.notified();
        let now = session.now();
        let expired = session.timers.lock().expired(now);
        if expired.is_empty() {
            let next = session.timers.lock().next_expiry();
            let wait = next.map_or(session.config().session.ttl, |next| next.saturating_duration_since(now));
            let _ = timeout(wait, changed).await;
        }
        let end = |(other, timed)| async move {
            if let Err(error) = session.retry().run(|| end(session, &other, &timed)).await {
                log_failure("cannot end an expired session, retrying", &error);
                sleep(session.config().poll_interval()).await;
            }
        };
        stream::iter(expired).for_each_concurrent(IN_FLIGHT, end).await;
    }
}

/// Ends a session whose cell has kept the version `timed` for a full TTL, unless it turns out to have been
/// renewed.
async fn end(session: &Watcher, other: &SessionId, timed: &Version) -> Result<()> {
    let Some((cell, version)) = session.read_session(other).await? else {
        session.saw_end(other);
        return Ok(());
    };
    if !cell.ended && version != *timed {
        session.timers.lock().saw(other.clone(), version, session.now());
        return Ok(());
    }
    // A delete cannot be conditional, so it could remove a session that was just renewed. Therefore first
    // mark the session as ended with a swap, which fails if the session has been renewed in the meantime.
    let ended = encode(&SessionCell { ended: true, ..cell });
    if !cell.ended && session.swap(&other.key(), Some(&version), ended).await?.is_none() {
        return Err(error(
            ErrorKind::Unavailable,
            "another process keeps writing the key of the session that seemed to have expired",
        ));
    }
    tracing::debug!(session = other.as_str(), "another process's session has expired");
    session.saw_end(other);
    session.process.connection.delete(&other.key()).await
}

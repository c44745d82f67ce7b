//! [`Elections`]: the elections that a coordinator takes part in or observes, and the one watch that serves them all.
//!
//! Every Lease that the watch reports gets an expiry timer. The cached Lease and its timer (the view) are
//! kept for a TTL after their last use. So a candidate that joins or requeues behind a dead holder does not
//! have to restart the timer. An old view is safe: taking over is a compare-and-swap, and a version with a
//! newer renewal restarts the timer.
//!
//! A watch is never resumed. Each watch starts with a list, so it does not matter whether the previous watch ended
//! because of its timeout, a server restart or an expired resource version.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use election_core::backend::{ErrorExt, Mutex, should_log};
use election_core::clock::RawInstant;
use election_core::{Backoff, ElectionName, Error, Result, Timing};
use futures::StreamExt;
use futures::future::join;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::api::{Api, Selector, retry, revision};
use crate::election::Election;
use crate::names::lease_name;
use crate::object::WatchEvent;
use crate::session_leases::NOT_OF_A_SESSION;

/// How long a watch may outlive its last user, so that the next campaign need not open another.
const LINGER: Duration = Duration::from_secs(2);

pub(crate) struct Elections {
    api: Api,
    timing: Timing,
    /// The cached elections, by Lease name.
    known: Mutex<HashMap<String, Known>>,
    /// Counts the callers of `widen`, which need the whole namespace to be watched even if only one election
    /// is in use.
    namespace_users: Users,
    is_watching_namespace: AtomicBool,
    added: Notify,
    reconnected: Notify,
    /// The error that currently prevents watching, if any.
    failure: watch::Sender<Option<Error>>,
}

struct Known {
    election: Arc<Election>,
    users: Users,
    /// Whether the election has been needed since the last sweep.
    is_recent: bool,
    /// Whether this process has ever taken part in the election or observed it.
    was_used: bool,
}

/// A reference count of users. Each user holds a clone.
#[derive(Clone, Default)]
pub(crate) struct Users(Arc<()>);

impl Users {
    fn any(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

/// An election that is watched until this is dropped.
pub(crate) struct Watched {
    election: Arc<Election>,
    _user: Users,
}

impl Deref for Watched {
    type Target = Arc<Election>;

    fn deref(&self) -> &Arc<Election> {
        &self.election
    }
}

impl Elections {
    pub(crate) fn new(api: Api, timing: Timing) -> Self {
        Self {
            api,
            timing,
            known: Mutex::default(),
            namespace_users: Users::default(),
            is_watching_namespace: false.into(),
            added: Notify::new(),
            reconnected: Notify::new(),
            failure: watch::Sender::new(None),
        }
    }

    /// Returns an election, which is watched until its last user drops the returned handle.
    pub(crate) fn get(&self, election: &ElectionName) -> Watched {
        let watched = self.remember(lease_name(election.as_str()), |known| {
            if !known.users.any() {
                known.election.mark_stale();
            }
            known.was_used = true;
            Watched { election: known.election.clone(), _user: known.users.clone() }
        });
        self.added.notify_one();
        watched
    }

    /// Makes the watch cover the namespace, at least until the result is dropped.
    pub(crate) fn widen(&self) -> Users {
        let user = self.namespace_users.clone();
        self.added.notify_one();
        user
    }

    /// Returns an election for a single request, with its timers if it is known. This starts no watch.
    pub(crate) fn peek(&self, election: &ElectionName) -> Arc<Election> {
        let name = lease_name(election.as_str());
        let mut all = self.known.lock();
        let Some(known) = all.get_mut(&name) else {
            return Election::new(name, self.api.clone(), self.timing);
        };
        known.is_recent = true;
        known.election.clone()
    }

    /// Reads all Leases of the namespace in one request, and returns their elections. This starts no watch.
    pub(crate) async fn read_all(&self) -> Result<Vec<Arc<Election>>> {
        self.list(Selector::Labels(NOT_OF_A_SESSION)).await?;
        Ok(self.all())
    }

    pub(crate) fn all(&self) -> Vec<Arc<Election>> {
        self.known.lock().values().map(|known| known.election.clone()).collect()
    }

    /// Adds a Lease's election to the cache if it is missing, and keeps it there for at least a TTL.
    fn remember<T>(&self, lease: String, read: impl FnOnce(&mut Known) -> T) -> T {
        let mut all = self.known.lock();
        let known = all.entry(lease).or_insert_with_key(|name| Known {
            election: Election::new(name.clone(), self.api.clone(), self.timing),
            users: Users::default(),
            is_recent: true,
            was_used: false,
        });
        known.is_recent = true;
        read(known)
    }

    /// Forgets the elections that have not been needed for a TTL.
    async fn sweep(&self) {
        loop {
            sleep(self.timing.ttl).await;
            let is_watching_namespace = self.is_watching_namespace.load(Ordering::Relaxed);
            self.known.lock().retain(|_, known| {
                let view = known.election.view();
                let is_needed = Arc::strong_count(&known.election) > 1
                    || is_watching_namespace && view.lease.holder.is_some()
                    // After a Lease was deleted, new campaigns must wait for its former holder to expire, even if all
                    // campaigns that saw the deletion have ended.
                    || RawInstant::now() < view.not_before
                    // If the Lease is deleted, this is the copy from which the next campaign restores the checkpoint.
                    || known.was_used && view.has_checkpoint();
                std::mem::replace(&mut known.is_recent, is_needed) || is_needed
            });
        }
    }

    /// Moves the watch and all later requests to new connections.
    pub(crate) fn reconnect(&self) {
        self.api.reconnect();
        self.reconnected.notify_waiters();
    }

    pub(crate) fn failures(&self) -> watch::Receiver<Option<Error>> {
        self.failure.subscribe()
    }

    /// Waits until the watch fails with an error that is not retryable.
    pub(crate) async fn refused(&self) -> Error {
        let mut failures = self.failures();
        loop {
            if let Some(error) = failures.borrow_and_update().clone().filter(|error| !error.is_retryable()) {
                return error;
            }
            // Cannot fail: `self` owns the sender.
            let _ = failures.changed().await;
        }
    }

    pub(crate) async fn run(self: Arc<Self>) {
        join(self.watch_used(), self.sweep()).await;
    }

    /// Keeps one watch open while any election is in use. With a single election it watches that Lease, and
    /// otherwise the whole namespace. One watch per election would take one connection each, and the API server
    /// matches every event against every watch.
    async fn watch_used(&self) {
        loop {
            self.is_watching_namespace.store(false, Ordering::Relaxed);
            let used = self.in_use();
            let selector = match used.as_slice() {
                [] => {
                    self.failure.send_replace(None);
                    self.added.notified().await;
                    continue;
                }
                [name] if !self.namespace_users.any() => Selector::Name(name),
                _ => Selector::Labels(NOT_OF_A_SESSION),
            };
            self.is_watching_namespace.store(matches!(selector, Selector::Labels(_)), Ordering::Relaxed);
            tokio::select! {
                () = self.keep_watching(selector) => {}
                () = self.no_longer_fits(selector) => {}
                () = self.reconnected.notified() => {}
            }
        }
    }

    async fn no_longer_fits(&self, selector: Selector<'_>) {
        loop {
            let is_quiet = timeout(LINGER, self.added.notified()).await.is_err();
            let is_too_narrow = matches!(selector, Selector::Name(name)
                if self.namespace_users.any() || self.in_use().iter().any(|used| used != name));
            if is_too_narrow || is_quiet && self.in_use().is_empty() {
                return;
            }
        }
    }

    async fn keep_watching(&self, selector: Selector<'_>) {
        let mut backoff = Backoff::default();
        loop {
            let began = RawInstant::now();
            match self.watch(selector).await {
                Ok(()) if RawInstant::now() > began + Duration::from_secs(1) => backoff.reset(),
                Ok(()) => sleep(backoff.next_delay()).await,
                Err(error) => {
                    if should_log(&error.reason()) {
                        tracing::warn!(%error, "cannot watch the Leases, retrying");
                    }
                    // A server whose cache lags may refuse the list with 429, which keeps the connection.
                    if error.is_retryable() {
                        self.api.reconnect();
                    }
                    self.failure.send_replace(Some(error));
                    sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    /// Follows one watch until it ends or falls behind.
    async fn watch(&self, selector: Selector<'_>) -> Result<()> {
        let open = || async {
            let (_, revision) = self.list(selector).await?;
            Ok((self.api.watch(selector, revision).await?, revision))
        };
        let (mut events, mut delivered) = retry(self.api.timeout).run(open).await?;
        self.failure.send_if_modified(|failure| failure.take().is_some());
        let (mut listed, mut listed_at) = (delivered, RawInstant::now());
        loop {
            // A server that lags keeps sending events, but late. So list the Leases once per TTL, and restart the watch if
            // it has not caught up with the previous list.
            if RawInstant::now() > listed_at + self.timing.ttl {
                if delivered < listed {
                    self.api.reconnect();
                    return Ok(());
                }
                (listed, listed_at) =
                    (self.list(selector).await.map_or(listed, |it| it.0), RawInstant::now());
            }
            // A holder renews more often than this timeout. So if no event arrives, the connection or the server may
            // be stuck: list the Leases, and restart the watch if it has missed a change.
            let (lease, is_deleted) = match timeout(self.timing.ttl / 2, events.next()).await {
                Ok(Some(WatchEvent::Added(lease) | WatchEvent::Modified(lease))) => (lease, false),
                Ok(Some(WatchEvent::Deleted(lease))) => (lease, true),
                Ok(Some(WatchEvent::Bookmark(_))) => continue,
                Ok(Some(WatchEvent::Error(_)) | None) => return Ok(()),
                Err(_) => {
                    (listed, listed_at) = (self.list(selector).await?.0, RawInstant::now());
                    if delivered < listed {
                        self.api.reconnect();
                        return Ok(());
                    }
                    continue;
                }
            };
            delivered = revision(lease.metadata.resource_version.as_deref())?;
            let election = self.remember(lease.metadata.name.clone(), |known| known.election.clone());
            election.learn((!is_deleted).then_some(lease), delivered, None)?;
        }
    }

    /// Updates all views. Returns the highest version among the Leases, and the revision of the list.
    async fn list(&self, selector: Selector<'_>) -> Result<(u64, u64)> {
        let sent = RawInstant::now();
        let (leases, read_at) = self.api.list(selector).await?;
        let versions =
            leases.iter().filter_map(|lease| revision(lease.metadata.resource_version.as_deref()).ok());
        let newest = versions.max().unwrap_or(0);
        let mut leases: HashMap<_, _> =
            leases.into_iter().map(|lease| (lease.metadata.name.clone(), lease)).collect();
        leases.keys().for_each(|name| self.remember(name.clone(), |_| ()));
        for election in self.all() {
            if !matches!(selector, Selector::Name(name) if name != election.name) {
                election.learn(leases.remove(&election.name), read_at, Some(sent))?;
            }
        }
        Ok((newest, read_at))
    }

    /// Returns the names of up to two Leases that have users, which is enough to choose the watch's selector.
    fn in_use(&self) -> Vec<String> {
        let known = self.known.lock();
        known.iter().filter(|(_, known)| known.users.any()).take(2).map(|(name, _)| name.clone()).collect()
    }
}

//! [`Elections`]: the elections that a coordinator takes part in or observes, and the one watch that serves them all.
//!
//! A watch is never resumed. Each one starts with a list, so it does not matter why the last one ended: its timeout, a
//! restart of the server, or an expired resource version.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use election_core::backend::{Mutex, log_due};
use election_core::clock::Instant;
use election_core::{Backoff, Error, Result, Timing};
use futures::StreamExt;
use kube::ResourceExt;
use kube::api::WatchEvent;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::api::{Api, Selector, retry, revision};
use crate::election::Election;
use crate::names::lease_name;
use crate::session_leases::NOT_OF_A_SESSION;

/// How long a watch may outlive its last user, so that the next campaign need not open another.
pub(crate) const LINGER: Duration = Duration::from_secs(2);

pub(crate) struct Elections {
    api: Api,
    timing: Timing,
    /// By the name of the Lease.
    used: Mutex<HashMap<String, Weak<Election>>>,
    added: Notify,
    /// Why there is no watch, if there should be one.
    failure: watch::Sender<Option<Error>>,
}

impl Elections {
    pub(crate) fn new(api: Api, timing: Timing) -> Self {
        Self { api, timing, used: Mutex::default(), added: Notify::new(), failure: watch::Sender::new(None) }
    }

    /// Returns an election, which is watched until its last user drops it.
    pub(crate) fn get(&self, election: &str) -> Arc<Election> {
        let name = lease_name(election);
        let mut used = self.used.lock();
        used.get(&name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let election = Election::new(name.clone(), self.api.clone(), self.timing);
            // Prune only before the map grows, to amortise the cost over thousands of elections.
            if used.len() == used.capacity() {
                used.retain(|_, election| election.strong_count() > 0);
            }
            used.insert(name, Arc::downgrade(&election));
            self.added.notify_one();
            election
        })
    }

    /// Returns an election if it is in use. This starts no watch.
    pub(crate) fn find(&self, lease: &str) -> Option<Arc<Election>> {
        self.used.lock().get(lease).and_then(Weak::upgrade)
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

    /// Keeps a watch open while any election is used: on its Lease if there is only one, otherwise on the namespace.
    /// A watch for each would cost a connection each, and the API server matches every event against every watch.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let used = self.in_use();
            let selector = match used.as_slice() {
                [] => {
                    self.failure.send_replace(None);
                    self.added.notified().await;
                    continue;
                }
                [name] => Selector::Name(name),
                _ => Selector::Labels(NOT_OF_A_SESSION),
            };
            tokio::select! {
                () = self.keep_watching(selector) => {}
                () = self.no_longer_fits(selector) => {}
            }
        }
    }

    async fn no_longer_fits(&self, selector: Selector<'_>) {
        loop {
            let is_quiet = timeout(LINGER, self.added.notified()).await.is_err();
            let is_too_narrow =
                matches!(selector, Selector::Name(name) if self.in_use().iter().any(|used| used != name));
            if is_too_narrow || is_quiet && self.in_use().is_empty() {
                return;
            }
        }
    }

    async fn keep_watching(&self, selector: Selector<'_>) {
        let mut backoff = Backoff::default();
        loop {
            let began = Instant::now();
            match self.watch(selector).await {
                Ok(()) if Instant::now() > began + Duration::from_secs(1) => backoff.reset(),
                Ok(()) => sleep(backoff.next_delay()).await,
                Err(error) => {
                    if log_due(&error.reason()) {
                        tracing::warn!(%error, "cannot watch the Leases, retrying");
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
        loop {
            // A holder's renewals arrive more often than this. Silence may mean that the connection or the server hangs.
            let (lease, is_deleted) = match timeout(self.timing.ttl / 2, events.next()).await {
                Ok(Some(WatchEvent::Added(lease) | WatchEvent::Modified(lease))) => (lease, false),
                Ok(Some(WatchEvent::Deleted(lease))) => (lease, true),
                Ok(Some(WatchEvent::Bookmark(_))) => continue,
                Ok(Some(WatchEvent::Error(_)) | None) => return Ok(()),
                Err(_) if self.list(selector).await?.0 > delivered => return Ok(()),
                Err(_) => continue,
            };
            delivered = revision(lease.metadata.resource_version.as_deref())?;
            if let Some(election) = self.find(&lease.name_any()) {
                election.learn((!is_deleted).then_some(lease), delivered, None)?;
            }
        }
    }

    /// Updates all views. Returns the highest version among the Leases, and the revision of the list.
    async fn list(&self, selector: Selector<'_>) -> Result<(u64, u64)> {
        let sent = Instant::now();
        let (leases, read_at) = self.api.list(selector).await?;
        let versions = leases.iter().filter_map(|lease| revision(lease.resource_version().as_deref()).ok());
        let newest = versions.max().unwrap_or(0);
        let mut leases: HashMap<_, _> = leases.into_iter().map(|lease| (lease.name_any(), lease)).collect();
        let elections: Vec<_> = self.used.lock().values().filter_map(Weak::upgrade).collect();
        for election in elections {
            if !matches!(selector, Selector::Name(name) if name != election.name) {
                election.learn(leases.remove(&election.name), read_at, Some(sent))?;
            }
        }
        Ok((newest, read_at))
    }

    /// Drops unused elections, and returns up to two of the remaining names.
    fn in_use(&self) -> Vec<String> {
        let mut used = self.used.lock();
        used.retain(|_, election| election.strong_count() > 0);
        used.keys().take(2).cloned().collect()
    }
}

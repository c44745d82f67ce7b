//! [`Connection`]: keeps the store open, and reopens it after each failure.

use std::collections::HashSet;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{ErrorExt, Mutex, ProbeResult, Retry};
use election_core::clock::rounded;
use election_core::{ErrorKind, Result};
use futures::future::{BoxFuture, FutureExt, Shared};
use futures::stream::{BoxStream, StreamExt};
use tokio::sync::SetOnce;
use tokio::time::timeout;

use crate::cells::{META, MetaCell, decode};
use crate::config::{Config, validate};
use crate::error::{StoreError, error};
use crate::store::{Cell, Change, Store};

type Attempt = Shared<BoxFuture<'static, Result<Arc<Link>>>>;

pub(crate) struct Connection {
    pub(crate) config: Config,
    /// The latest attempt to open the store. Attempts never overlap, so this process sees the store's
    /// generations (the periods between losses of data) in order.
    attempt: Mutex<Option<Attempt>>,
    generations: Arc<Mutex<Generations>>,
}

impl Connection {
    pub(crate) fn new(config: Config) -> Result<Self> {
        validate(&config.session, config.poll)?;
        Ok(Self { config, attempt: Mutex::default(), generations: Arc::default() })
    }

    /// Returns the store, after opening it if necessary.
    pub(crate) fn link(&self) -> Attempt {
        let mut attempt = self.attempt.lock();
        let limit = match attempt.as_ref().map(|last| (last, last.peek())) {
            Some((running, None)) => return running.clone(),
            Some((open, Some(Ok(link)))) if !link.failed.initialized() => return open.clone(),
            // The store was open but has failed. Use the short timeout, because a renewal may be waiting. If
            // this attempt times out, the next attempt gets the full timeout.
            Some((_, Some(Ok(_)))) => self.config.request_timeout(),
            Some((_, Some(Err(_)))) | None => self.config.session.timeout,
        };
        let (config, generations) = (self.config.clone(), self.generations.clone());
        let open = async move {
            let mut store = within(limit, async { (config.open)().await }).await?;
            let generation = store.generation();
            generations.lock().check(&generation)?;
            // With a witness, the address may alternate between two primaries for a while after a failover.
            if !config.needs_witness {
                generations.lock().enter(&generation);
            }
            let changes = store.changes().fuse().boxed().into();
            Ok(Arc::new(Link {
                store,
                generation,
                changes,
                limit: config.request_timeout(),
                failed: SetOnce::new(),
            }))
        };
        let open = open.boxed().shared();
        // Spawn the attempt, so that it continues even if the request that started it is dropped.
        tokio::spawn(open.clone());
        attempt.insert(open).clone()
    }

    /// Opens an extra connection to the store, and compares the generation that it reports with `own`, the
    /// generation of the session. They differ if the server or its data was replaced. `opened` is the time at
    /// which `own` began to allow elections, or `None` if it has not yet.
    ///
    /// The result is not recorded in [`Generations`]. A stale DNS answer can lead to an old server, and
    /// recording that server's generation would make every later connection fail.
    pub(crate) async fn probe(&self, own: &str, opened: Option<&u64>) -> Result<ProbeResult> {
        let store = within(self.config.session.timeout, async { (self.config.open)().await }).await?;
        let generation = store.generation();
        let Some(name) = generation.clone().filter(|name| name != own) else { return Ok(ProbeResult::Same) };
        // A process that started after a migration has never seen the old server. To recognise an old server,
        // read when the probed server began to allow elections: an old server began before ours did.
        let meta = within(self.config.request_timeout(), store.get(META)).await?;
        let meta: MetaCell = meta.map(|cell| decode(META, &cell.value)).transpose()?.unwrap_or_default();
        let is_open =
            meta.generation == generation && meta.max_ttl_ms.is_some_and(|wait| meta.waited_ms >= wait);
        let is_earlier = is_open && opened.is_none_or(|opened| meta.waited_until < *opened);
        Ok(if is_earlier || self.generations.lock().has_left(&generation) {
            ProbeResult::Earlier(name)
        } else {
            ProbeResult::New(name)
        })
    }

    /// Reads a cell through an extra connection.
    pub(crate) async fn get_anew(&self, key: &str) -> Result<Option<Cell>> {
        within(self.config.session.timeout, async { (self.config.open)().await?.get(key).await }).await
    }

    /// Notes that the address still leads to `generation` after the wait of `max_ttl`. From now on, it must not
    /// lead to an earlier one.
    pub(crate) fn settled_on(&self, generation: &Option<String>) {
        self.generations.lock().enter(generation);
    }

    /// Makes the next request open the store again.
    pub(crate) fn discard(&self) {
        if let Some(Ok(link)) = self.attempt.lock().as_ref().and_then(Shared::peek) {
            let _ = link.failed.set(());
        }
    }

    /// Returns a policy that retries an operation until the configured timeout.
    pub(crate) fn retry(&self) -> Retry {
        Retry::within(self.config.session.timeout)
    }

    /// Deletes a cell, even if the store may have lost data since the cell was written.
    pub(crate) async fn delete(&self, key: &str) -> Result<()> {
        let attempt = || async {
            let link = self.link().await?;
            link.send(link.store.delete(key)).await
        };
        self.retry().run(attempt).await
    }
}

/// A store that has been opened.
pub(crate) struct Link {
    pub(crate) store: Box<dyn Store>,
    pub(crate) generation: Option<String>,
    changes: tokio::sync::Mutex<BoxStream<'static, Change>>,
    limit: Duration,
    failed: SetOnce<()>,
}

impl Link {
    /// Awaits a request to this store with a timeout. On an error, marks the link as failed so that it is
    /// replaced.
    pub(crate) async fn send<T>(&self, request: BoxFuture<'_, Result<T, StoreError>>) -> Result<T> {
        within(self.limit, request).await.inspect_err(|_| {
            let _ = self.failed.set(());
        })
    }

    /// Returns the next change notification, or `None` once this link has failed.
    pub(crate) async fn next_change(&self) -> Option<Change> {
        let change = tokio::select! {
            biased;
            _ = self.failed.wait() => None,
            change = async { self.changes.lock().await.next().await } => change,
        };
        if change.is_none() {
            let _ = self.failed.set(());
        }
        change
    }
}

/// Awaits a call to the store's adapter with a timeout, and converts a panic into an error.
pub(crate) async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, StoreError>>,
) -> Result<T> {
    match timeout(limit, AssertUnwindSafe(call).catch_unwind()).await {
        Ok(Ok(answer)) => answer.map_err(|StoreError(error)| error),
        Ok(Err(_)) => Err(error(ErrorKind::Unexpected, "the store's adapter has panicked")),
        Err(_) => Err(error(
            ErrorKind::Timeout,
            format!(
                "no answer within {:?}: check that the store is reachable; if it is only slow, raise `timeout` and `ttl`",
                rounded(limit)
            ),
        )),
    }
}

/// The store's generations that this process has seen. A new generation begins whenever the store may have
/// lost data.
#[derive(Default)]
struct Generations {
    all: HashSet<Option<String>>,
    latest: Option<String>,
    has_returned: bool,
}

impl Generations {
    /// Makes `generation` the latest, unless this process has already left it.
    fn enter(&mut self, generation: &Option<String>) {
        if self.all.insert(generation.clone()) {
            self.latest.clone_from(generation);
        }
    }

    fn has_left(&self, generation: &Option<String>) -> bool {
        self.all.contains(generation) && self.latest != *generation
    }

    /// Checks the generation that a new connection reports. If the store returns to an earlier generation,
    /// this call and all later calls fail, because an old and a new server may then both be accepting writes.
    fn check(&mut self, generation: &Option<String>) -> Result<()> {
        self.has_returned |= self.has_left(generation);
        if self.has_returned {
            return Err(error(
                ErrorKind::InvalidConfig,
                "the store has switched back to an earlier server or data set, so there may be two leaders: make sure that its \
                 address leads to only one primary, and restart this process",
            ).into_final());
        }
        Ok(())
    }
}

//! [`Lagging`]: a coordinator whose listings and requests are late, and are counted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use crate::elector::{Profile, Sealed};
use crate::mutex::Mutex;
use crate::{
    CandidateLists, CandidateStatus, Checkpoint, Coordinator, ElectionName, Elector, Leader, Result,
};

/// What the processes of one world share.
pub(super) struct Network {
    lags: Mutex<StdRng>,
    requests: AtomicU32,
}

impl Network {
    pub(super) fn new(seed: u64) -> Self {
        Self { lags: Mutex::new(StdRng::seed_from_u64(!seed)), requests: AtomicU32::new(0) }
    }

    pub(super) fn requests(&self) -> u32 {
        self.requests.load(Ordering::Relaxed)
    }

    async fn carry<T>(&self, request: impl Future<Output = T>) -> T {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let [there, back] = [(); 2].map(|()| Duration::from_millis(self.lags.lock().random_range(0..20)));
        sleep(there).await;
        let response = request.await;
        sleep(back).await;
        response
    }
}

#[derive(Clone)]
pub(super) struct Lagging {
    pub(super) inner: Arc<dyn Coordinator>,
    pub(super) network: Arc<Network>,
}

impl std::fmt::Debug for Lagging {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.inner.fmt(f)
    }
}

#[async_trait]
impl Coordinator for Lagging {
    fn backend_name(&self) -> &'static str {
        self.inner.backend_name()
    }

    /// Counted, because each campaign begins with it.
    fn elector(&self, name: &str) -> Result<Arc<dyn Elector>> {
        self.network.requests.fetch_add(1, Ordering::Relaxed);
        self.inner.elector(name)
    }

    async fn candidates(&self, name: &str) -> Result<Vec<CandidateStatus>> {
        self.network.carry(self.inner.candidates(name)).await
    }

    async fn live_candidates(&self, name: &str) -> Result<Vec<CandidateStatus>> {
        self.network.carry(self.inner.live_candidates(name)).await
    }

    fn observe_candidates(&self, name: &str) -> CandidateLists {
        let network = self.network.clone();
        let delay = move |list| {
            let network = network.clone();
            async move { network.carry(async { list }).await }
        };
        self.inner.observe_candidates(name).then(delay).boxed()
    }

    async fn elections(&self) -> Result<Vec<ElectionName>> {
        self.network.carry(self.inner.elections()).await
    }

    async fn leaders(&self, prefix: &str) -> Result<BTreeMap<ElectionName, Leader>> {
        self.network.carry(self.inner.leaders(prefix)).await
    }

    async fn checkpoint(&self, name: &str) -> Result<Checkpoint> {
        self.network.carry(self.inner.checkpoint(name)).await
    }

    async fn remove_checkpoint(&self, name: &str) -> Result<()> {
        self.network.carry(self.inner.remove_checkpoint(name)).await
    }

    async fn service_warning(&self, name: &str) -> Result<Option<String>> {
        self.inner.service_warning(name).await
    }

    async fn transfer(&self, name: &str, to: Option<&str>, timeout: Duration) -> Result<Leader> {
        self.network.carry(self.inner.transfer(name, to, timeout)).await
    }

    async fn close(&self) -> Result<()> {
        self.inner.close().await
    }
}

#[async_trait]
impl Sealed for Lagging {
    fn clone_arc(&self) -> Arc<dyn Coordinator> {
        Arc::new(self.clone())
    }

    async fn request_turn(&self, name: &str) -> Result<()> {
        self.network.carry(self.inner.request_turn(name)).await
    }

    fn profile(&self) -> Result<Profile> {
        self.inner.profile()
    }
}

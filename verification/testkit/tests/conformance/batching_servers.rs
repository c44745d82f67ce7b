//! One server of each backend that batches its writes: etcd, ZooKeeper and PostgreSQL.

use std::time::Duration;

use anyhow::Result;
use election::{Candidate, Coordinator, ElectionName, Leadership};
use election_core::backend::{runtime, url::without};
use futures::future::join_all;
use testkit::{
    READY_WITHIN, Record,
    etcd::Etcd,
    postgres::Postgres,
    proxy::Proxy,
    service::{EtcdService, PostgresService, Service, ZkService},
    until,
    zk::Zk,
};

const ROOT: &str = "election";

pub(crate) struct Server(pub(crate) Box<dyn Service>);

impl Server {
    pub(crate) async fn etcd(ttl: Duration) -> Result<Self> {
        Ok(Self(Box::new(EtcdService::over(Etcd::single().await?, ttl))))
    }

    pub(crate) async fn zk(ttl: Duration) -> Result<Self> {
        Ok(Self(Box::new(ZkService::over(Zk::single().await?, ttl))))
    }

    pub(crate) async fn postgres(ttl: Duration) -> Result<Self> {
        Ok(Self(Box::new(PostgresService::over(Postgres::start().await?, ttl))))
    }

    /// Connects through a proxy of its own.
    pub(crate) async fn connect(&self) -> Result<(Proxy, Coordinator)> {
        let link = Proxy::to(&self.0.endpoints()[0]).await?;
        let url = without(&self.0.url(&link.endpoint(), ROOT), "timeout") + "&timeout=20s&lock_dir=off";
        Ok((link, election::connect(&url).await?))
    }

    /// Reads an election's records with the service's own client.
    pub(crate) async fn records(&self, election: &ElectionName) -> Result<Vec<Record>> {
        self.0.records(ROOT, election).await
    }

    /// Waits until each election has `count` records.
    pub(crate) async fn until_each_has(&self, elections: &[ElectionName], count: usize) -> Result<()> {
        for election in elections {
            let has = || async { Ok((self.records(election).await?.len() == count).then_some(())) };
            until(&format!("{count} records in {election}"), READY_WITHIN, has).await?;
        }
        Ok(())
    }
}

/// Generates the tests `NAME::on_etcd`, `NAME::on_zk` and `NAME::on_postgres` from `async fn NAME(Server)`.
macro_rules! on_batching_servers {
    ($ttl:ident: $($test:ident),+ $(,)?) => {$(
        mod $test {
            $crate::batching_servers::on_batching_servers!(@each $test $ttl on_etcd etcd, on_zk zk, on_postgres postgres);
        }
    )+};
    (@each $test:ident $ttl:ident $($name:ident $start:ident),+) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() -> anyhow::Result<()> {
            super::$test(super::Server::$start(super::$ttl).await?).await
        }
    )+};
}
pub(crate) use on_batching_servers;

pub(crate) fn names(prefix: &str, count: usize) -> Vec<ElectionName> {
    (0..count).map(|i| ElectionName::new(format!("{prefix}-{i}")).expect("a valid name")).collect()
}

/// Returns a campaign that does not borrow its arguments.
pub(crate) fn campaign(
    coordinator: &Coordinator,
    election: &ElectionName,
    id: &str,
) -> impl Future<Output = election::Result<Leadership>> + use<> {
    let (elector, candidate) = (coordinator.elector(election.as_str()), Candidate::new(id));
    async move { elector?.campaign(candidate?).await }
}

/// Starts calls on the library's own thread, where none proceeds until all have begun. So the first is sent alone, and
/// the others in one batch or a few.
pub(crate) fn together<F: Future<Output: Send> + Send + 'static>(
    calls: impl IntoIterator<Item = F>,
) -> tokio::task::JoinHandle<Vec<F::Output>> {
    runtime().spawn(join_all(calls))
}

/// Wins all elections [`together`].
pub(crate) async fn lead_all(
    coordinator: &Coordinator,
    elections: &[ElectionName],
) -> Result<Vec<Leadership>> {
    let won = together(elections.iter().map(|election| campaign(coordinator, election, "leader"))).await?;
    Ok(won.into_iter().collect::<election::Result<_>>()?)
}

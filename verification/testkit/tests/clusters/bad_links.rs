//! Tests a client with default settings on a link that is slow or drops large packets. Raft and Paxos have
//! such tests in their own crates, because the links between their members matter too.

use std::time::Duration;

use anyhow::{Context, Result};
use election_core::{Candidate, Coordinator, Leadership};
use futures::future::{try_join, try_join_all};
use testkit::{
    etcd::Etcd,
    kubernetes::{Kubernetes, KubernetesOptions, KubernetesService},
    postgres::Postgres,
    proxy::{Direction, Proxy},
    service::{EtcdService, PostgresService, Service, ZkService},
    until, within,
    zk::Zk,
};

const PATIENCE: Duration = Duration::from_secs(90);

/// A coordinator that reaches the service through a proxy of its own.
struct Client {
    coordinator: Coordinator,
    link: Proxy,
    election: String,
}

impl Client {
    async fn connect(service: &dyn Service, election: &str, round_trip: Duration) -> Result<Self> {
        let link = Proxy::to(&service.endpoints()[0]).await?;
        link.delay(Direction::ToServer, round_trip / 2);
        link.delay(Direction::ToClient, round_trip / 2);
        let url = service.url(&link.endpoint(), "links");
        let (defaults, _) = url.split_once("&ttl=").context("the timings come last")?;
        let election = service.election("links", election).to_string();
        Ok(Self { coordinator: election::connect(defaults).await?, link, election })
    }

    /// Campaigns with a value that does not fit into one packet, and retries after retryable errors.
    async fn win(&self) -> Result<Leadership> {
        let elector = self.coordinator.elector(&self.election)?;
        until("a leadership", PATIENCE, || async {
            match elector.campaign(Candidate::new("c")?.with_value(vec![b'v'; 2000])?).await {
                Err(error) if error.is_retryable() => Ok(None),
                won => Ok(Some(won?)),
            }
        })
        .await
    }

    async fn until_candidates(&self, count: usize) -> Result<()> {
        until(format!("{count} candidates"), PATIENCE, || async {
            let queue = self.coordinator.candidates(&self.election).await;
            Ok(queue.is_ok_and(|queue| queue.len() >= count).then_some(()))
        })
        .await
    }
}

/// Checks that a leader keeps its leadership for longer than a TTL, and that its successor loads its checkpoint.
async fn leads_and_hands_over(service: &dyn Service, round_trip: Duration) -> Result<()> {
    let election = format!("slow-{}", round_trip.as_millis());
    let connect = || Client::connect(service, &election, round_trip);
    let (first, second) = try_join(connect(), connect()).await?;
    let leadership = first.win().await?;
    let lead = async {
        leadership.save_checkpoint("saved").await?;
        leadership.sleep(leadership.timing().ttl * 5 / 4).await?;
        // The time left before the deadline must be enough for `elect run` to stop its command.
        let left = leadership.valid_until()?.saturating_duration_since(leadership.now());
        anyhow::ensure!(left > leadership.timing().ttl / 10, "TIMING: only {left:?} are left");
        Ok(leadership.resign().await?)
    };
    let ((), successor) = try_join(lead, second.win()).await?;
    anyhow::ensure!(
        successor.load_checkpoint().await?.value == "saved",
        "SAFETY BROKEN: an acknowledged save was lost"
    );
    Ok(())
}

/// Checks that a candidate whose link drops large packets does not block the election. Either that candidate or the
/// candidate behind it must become the leader.
async fn blocks_no_other_candidate(service: &dyn Service, direction: Direction) -> Result<()> {
    let election = format!("mtu-{}", direction as usize);
    let connect = || Client::connect(service, &election, Duration::ZERO);
    let (first, faulty, sound) = (connect().await?, connect().await?, connect().await?);
    let leadership = first.win().await?;
    let third = async {
        first.until_candidates(2).await?;
        let resign = async {
            first.until_candidates(3).await?;
            faulty.link.drop_above(direction, 1400);
            Ok(leadership.resign().await?)
        };
        try_join(resign, sound.win()).await.map(drop)
    };
    tokio::select! {
        won = faulty.win() => won.map(drop),
        won = third => won,
    }
}

async fn check(service: impl Service) -> Result<()> {
    // On PostgreSQL, this first connection creates the schema.
    Client::connect(&service, "first", Duration::ZERO).await?.win().await?.resign().await?;
    let slow = [400, 600].map(Duration::from_millis).map(async |round_trip| {
        let done = within("a handover", PATIENCE, leads_and_hands_over(&service, round_trip)).await;
        done.flatten().with_context(|| format!("with a round trip of {round_trip:?}"))
    });
    let lossy = [Direction::ToServer, Direction::ToClient].map(async |direction| {
        let done = within("a successor", PATIENCE, blocks_no_other_candidate(&service, direction)).await;
        done.flatten().with_context(|| format!("with a wrong MTU {direction:?}"))
    });
    try_join(try_join_all(slow), try_join_all(lossy)).await.map(drop)
}

/// A placeholder that the services' constructors require. `Client::connect` removes this TTL from the URL, so that
/// clients use the default timings.
const TTL: Duration = Duration::from_secs(1);

#[tokio::test(flavor = "multi_thread")]
async fn no_bad_link_leaves_an_election_without_a_leader_on_etcd() -> Result<()> {
    check(EtcdService::over(Etcd::single().await?, TTL)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_bad_link_leaves_an_election_without_a_leader_on_zookeeper() -> Result<()> {
    check(ZkService::over(Zk::single().await?, TTL)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_bad_link_leaves_an_election_without_a_leader_on_postgres() -> Result<()> {
    check(PostgresService::over(Postgres::start().await?, TTL)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_bad_link_leaves_an_election_without_a_leader_on_kubernetes() -> Result<()> {
    check(KubernetesService::over(Kubernetes::start(KubernetesOptions::new()).await?, TTL).await?).await
}

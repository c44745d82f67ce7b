//! Helpers for all tests.

use std::time::Duration;

use anyhow::{Context, Result};
use election_conformance::assert_safe;
use election_core::{Candidate, Coordinator, ErrorKind, Leadership};
use testkit::redis::{Redis, RedisOptions};
use testkit::service::slowed;
use testkit::store::Cells;
use testkit::{until, within};

pub(crate) const ROOT: &str = "election";
pub(crate) const ELECTION: &str = "e";

/// The timeout for anything that must happen.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// A TTL so long that the first poll and the first renewal come after [`PATIENCE`] has elapsed.
pub(crate) const LONG_TTL: Duration = Duration::from_secs(600);

/// Generates the tests `NAME::redis` and `NAME::valkey` from `async fn NAME(RedisOptions) -> Result<()>`.
/// Both are extended tests by default. Pass `in_ci` to run the Redis test in CI.
macro_rules! on_redis_and_valkey {
    ($test:ident) => {
        $crate::support::on_redis_and_valkey!($test, in_ci #[ignore = "extended: exceeds CI's time budget"]);
    };
    ($test:ident, in_ci $(#[$on_redis:meta])?) => {
        mod $test {
            use testkit::redis::RedisOptions;

            #[tokio::test]
            $(#[$on_redis])?
            async fn redis() -> anyhow::Result<()> {
                super::$test(RedisOptions::new()).await
            }

            #[tokio::test]
            #[ignore = "extended: needs Valkey"]
            async fn valkey() -> anyhow::Result<()> {
                super::$test(RedisOptions::new().valkey()).await
            }
        }
    };
}
pub(crate) use on_redis_and_valkey;

/// Returns the TTL for tests that wait for a renewal or an expiry.
pub(crate) fn short_ttl() -> Duration {
    slowed(Duration::from_secs(3))
}

/// Starts a server, and returns it with its URL. The root is opened in advance, so that the first leader does
/// not have to wait for `max_ttl`.
pub(crate) async fn start_redis(options: RedisOptions, ttl: Duration) -> Result<(Redis, String)> {
    let server = Redis::start(options).await?;
    server.open(ROOT, ttl).await?;
    let url = url_of(&server, ttl);
    Ok((server, url))
}

/// Starts a server that replicates `primary` through `address`, and waits for the initial synchronisation.
pub(crate) async fn start_replica(options: RedisOptions, primary: &Redis, address: &str) -> Result<Redis> {
    primary.run("CONFIG SET repl-diskless-sync-delay 0").await?;
    let replica = Redis::start(options).await?;
    replica.run(&format!("REPLICAOF {}", address.replace(':', " "))).await?;
    let is_up = || async { Ok((replica.info("master_link_status").await? == "up").then_some(())) };
    until("the replica's link", PATIENCE, is_up).await?;
    Ok(replica)
}

pub(crate) fn url_of(server: &impl Cells, ttl: Duration) -> String {
    server.url(&server.authority(), ROOT, ttl)
}

pub(crate) async fn connect(url: &str) -> election_core::Result<Coordinator> {
    if url.starts_with("s3:") {
        Coordinator::connect(url.parse::<election_store::s3::Config>()?).await
    } else {
        Coordinator::connect(url.parse::<election_store::redis::Config>()?).await
    }
}

/// Checks that `connect` fails with an error of this `kind` that contains `says`. Returns the error's
/// `Display` and `Debug` output.
pub(crate) async fn refused(url: &str, kind: ErrorKind, says: &str) -> Result<String> {
    let error = connect(url).await.err().with_context(|| format!("{url} is accepted"))?;
    assert!(error.kind() == kind && error.to_string().contains(says), "{url}: {error}");
    Ok(format!("{error} {error:?}"))
}

pub(crate) async fn lead(process: &Coordinator) -> Result<Leadership> {
    let elector = process.elector(ELECTION)?;
    Ok(within("a leadership", PATIENCE, elector.campaign(Candidate::default())).await??)
}

/// Connects, wins the election, resigns, and closes the coordinator.
pub(crate) async fn lead_once(url: &str) -> Result<()> {
    let process = connect(url).await?;
    lead(&process).await?.resign().await?;
    Ok(process.close().await?)
}

pub(crate) async fn renewed(leader: &Leadership) -> Result<()> {
    let deadline = leader.valid_until()?;
    until("a renewal", PATIENCE, || async { Ok((leader.valid_until()? > deadline).then_some(())) }).await
}

pub(crate) async fn queued(process: &Coordinator, election: &str, count: usize) -> Result<()> {
    let has_all = || async { Ok((process.candidates(election).await?.len() == count).then_some(())) };
    until(format!("{count} candidates"), PATIENCE, has_all).await
}

/// Connects two processes, and makes the first resign while the second waits. Returns whether the second
/// becomes the leader within `bound`.
pub(crate) async fn hands_over(url: &str, bound: Duration) -> Result<bool> {
    let (first, second) = (connect(url).await?, connect(url).await?);
    let leader = lead(&first).await?;
    let old = leader.handle();
    let resign = async {
        queued(&first, ELECTION, 2).await?;
        leader.resign().await?;
        tokio::time::sleep(bound).await;
        anyhow::Ok(false)
    };
    let has_led = tokio::select! {
        next = lead(&second) => {
            let next = next?;
            assert_safe!(old.check().is_err() && next.token() > old.token(), "{next:?} beside {old:?}");
            true
        }
        late = resign => late?,
    };
    first.close().await?;
    second.close().await?;
    Ok(has_led)
}

//! Runs the benchmarks against an external cluster, which is specified by URL and shared with an application.

use anyhow::Result;
use bench::environment::{Environment, Setting, settings};
use bench::failover::{Candidates, Fault};
use bench::{handover::Pair, throughput::campaign_and_resign};
use election::Candidate;
use testkit::Backend;

const DRIVER: &str = env!("CARGO_BIN_EXE_driver");

#[tokio::test]
async fn a_run_leaves_no_candidate_and_no_setting_behind() -> Result<()> {
    for setting in settings(&[1]).into_iter().filter(|setting| setting.backend != Backend::Memory) {
        let servers = Environment::start(Setting { dedicated: true, ..setting }, DRIVER.as_ref()).await?;
        // If the benchmark stored this limit, the application's default TTL would be refused below.
        let has_limit = matches!(setting.backend, Backend::Postgres | Backend::Redis);
        let url = servers.url()? + "&ttl=4s" + if has_limit { "&max_ttl=4s" } else { "" };
        let cluster = Environment::external(&url, DRIVER.as_ref()).await?;
        let application = servers.local().await?;
        let billing = application.elector("billing")?.campaign(Candidate::new("application")?).await?;

        let mut candidates = Candidates::start(&cluster, Fault::Crash).await?;
        candidates.failover(&cluster).await?;
        candidates.stop().await?;
        let (mut pair, second_session) = Pair::connect(&cluster).await?;
        pair.settle_and_hand_over(&cluster).await?;
        second_session.close().await?;
        campaign_and_resign(&cluster.local().await?, 2, 1).await?;
        let inspector = cluster.remote().await?;
        cluster.close().await?;

        billing.check()?;
        let left = inspector.elections().await?;
        assert!(left.iter().all(|name| name.as_str() == "billing"), "{setting}: {left:?}");
    }
    Ok(())
}

#[cfg(all(feature = "etcd", feature = "postgres"))]
#[tokio::test]
async fn a_bad_url_is_explained_without_its_password() {
    for (url, reason) in [
        ("me:hunter2@host", "scheme"),
        ("memory://", "scheme"),
        ("raft://127.0.0.1:1?node=1&data=x", "`node` is specific"),
        ("etcd://me:hunter2@127.0.0.1:1?tll=4s", "tll"),
        ("etcd://me:hunter2@127.0.0.1:1?timeout=1s", "refused"),
        ("postgres://127.0.0.1:1/db?password=hunter2&timeout=1s", "refused"),
    ] {
        let error = format!("{:#}", Environment::external(url, DRIVER.as_ref()).await.err().unwrap());
        assert!(error.contains(reason) && !error.contains("hunter2"), "{url}: {error}");
    }
}

//! Runs the benchmarks against an external cluster, which is specified by URL and shared with an application.

use anyhow::Result;
use bench::comparison::Kind;
use bench::environment::{Environment, Setting, settings};
use bench::failover::{Failovers, Fault};
use bench::{handover::Handovers, throughput::Rounds};
use election::Candidate;
use testkit::Backend;

const DRIVER: &str = env!("CARGO_BIN_EXE_driver");

#[tokio::test]
async fn a_run_leaves_no_candidate_and_no_setting_behind() -> Result<()> {
    for setting in settings(1) {
        let servers = Environment::start(Setting { dedicated: true, ..setting }, DRIVER.as_ref()).await?;
        // If the benchmark stored this limit, the application's default TTL would be refused below.
        let has_limit = matches!(setting.backend, Backend::Postgres | Backend::Redis);
        let url = servers.url()? + "&ttl=4s" + if has_limit { "&max_ttl=4s" } else { "" };
        let cluster = Environment::external(&url, DRIVER.as_ref()).await?;
        let application = servers.local().await?;
        let billing = application.elector("billing")?.campaign(Candidate::new("application")?).await?;

        let mut failovers = Failovers::start(&cluster, Kind::Ours, Fault::Crash).await?;
        failovers.next(&cluster).await?;
        failovers.stop().await?;
        let mut handovers = Handovers::start(&cluster, Kind::Ours).await?;
        handovers.run(&cluster, 1).await?;
        handovers.stop().await?;
        Rounds::start(&cluster, Kind::Ours).await?.run(2, 1).await?;
        let inspector = cluster.remote().await?;
        cluster.close().await?;

        billing.check()?;
        let left = inspector.elections().await?;
        assert!(left.iter().all(|name| name.as_str() == "billing"), "{}: {left:?}", setting.backend);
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

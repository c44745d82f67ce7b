//! Tests a group's metrics. This is a separate test binary, because all members in a process share one
//! metrics recorder.
#![cfg(target_os = "linux")]

use std::time::Duration;

use anyhow::Result;
use election_paxos::{Config, Member};
use metrics_exporter_prometheus::PrometheusBuilder;
use testkit::{ports::Port, until};

#[tokio::test(flavor = "multi_thread")]
async fn they_show_a_founding_and_a_member_that_is_down() -> Result<()> {
    let recorder = PrometheusBuilder::new().install_recorder()?;
    let shows = async |wanted: &str| {
        let is_shown = || async { Ok(recorder.render().lines().any(|line| line == wanted).then_some(())) };
        until(wanted, Duration::from_secs(60), is_shown).await
    };
    let ports = [Port::lease()?, Port::lease()?, Port::lease()?];
    let list = ports.iter().map(|port| port.address().to_string()).collect::<Vec<_>>().join(",");
    let start = async |id: u64| {
        Member::start(&format!("paxos://{list}?heartbeat=200ms&node={id}").parse::<Config>()?).await
    };
    let _founders = (start(1).await?, start(2).await?);
    shows("election_paxos_foundings_total 1").await?;
    shows("election_paxos_voters 2").await?;
    let latecomer = start(3).await?;
    shows("election_paxos_voters 3").await?;
    latecomer.shutdown().await;
    shows("election_paxos_voters 2").await
}

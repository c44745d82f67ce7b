//! The hardest case: the service's consensus leader is partitioned from the other servers, and the client
//! knows no other server.
//!
//! The partitioned server cannot learn that it was deposed, and answers keep-alives and pings until it
//! notices that it has lost its quorum. The new consensus leader gives every session a full TTL. If all
//! servers have the same timeouts, this is harmless, because the old server steps down before that TTL
//! starts.
//!
//! However, the old server may have been paused, or may have longer timeouts than the others. A client that
//! trusts the old server's responses then keeps leading after its successor is elected. The mutants
//! (deliberately injected bugs) `etcd-keep-alive-trusted` and `zk-pings-trusted` fail these tests in that
//! way.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use election_conformance::assert_safe;
use election_core::{Candidate, Coordinator, Leadership};
use testkit::{
    Node, READY_WITHIN,
    etcd::{Etcd, EtcdOptions},
    net::{Host, Net, NetworkFault, Packets, Rule},
    service::{EtcdService, Service, ZkService},
    until,
    zk::{Zk, ZkOptions},
};
use tokio::time::{Instant, sleep, timeout};

const ROOT: &str = "hard";

/// The server with longer timeouts than the others. It has the highest id, so ZooKeeper elects it if all logs are
/// equal.
const SLOW_SERVER: usize = 2;

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_of_etcd_that_was_frozen_and_cut_off_proves_nothing() -> Result<()> {
    let (_net, hosts) = hosts()?;
    let etcd = Etcd::start(EtcdOptions::new().on(hosts.clone())).await?;
    let service = EtcdService::over(etcd, Duration::from_secs(3));
    for trial in 0..super::trials()? {
        depose(&service, &hosts, trial, async |server, first| {
            server.pause()?;
            // Wait until the deadline is so near that a renewal sent during the pause would extend it.
            let remains = || first.valid_until().map(|until| until.saturating_duration_since(first.now()));
            while remains().is_ok_and(|remains| remains > Duration::from_millis(200)) {
                sleep(Duration::from_millis(2)).await;
            }
            server.resume()
        })
        .await?;
    }
    Ok(())
}

/// With these timings, a client that trusted the partitioned server would overlap with its successor. The other
/// servers elect a leader within 1 s and extend the session by 6.5 s, so the successor leads within 8 s. The
/// partitioned server responds until it notices that it has lost its quorum, after 4 to 8 s. The client renews every
/// 2 s, and the last response would be valid for almost 6 s: until 8 s at the earliest, and 10 s on average.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_of_etcd_that_was_cut_off_proves_nothing() -> Result<()> {
    let (_net, hosts) = hosts()?;
    let options = EtcdOptions::new().on(hosts.clone());
    let options = options.timing(Duration::from_millis(50), Duration::from_millis(500));
    let etcd = Etcd::start(options.flag_of(SLOW_SERVER, "--election-timeout=4000")).await?;
    // Use the smallest TTL that the slow server grants. With a shorter TTL, that server would still report 6 s, even
    // if the other servers granted less.
    cut_off(&EtcdService::over(etcd, Duration::from_secs(6)), &hosts).await
}

/// The other servers give up on the partitioned server after 1 s and elect a new leader, which extends the session by
/// 2 s. The partitioned server keeps answering pings for 6 s.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_of_zookeeper_that_was_cut_off_proves_nothing() -> Result<()> {
    let (_net, hosts) = hosts()?;
    let options = ZkOptions::new().on(hosts.clone()).tick(Duration::from_millis(100)).limits(100, 10);
    let zk = Zk::start(options.line_of(SLOW_SERVER, "syncLimit=60")).await?;
    cut_off(&ZkService::over(zk, Duration::from_secs(2)), &hosts).await
}

/// Creates a network with three server hosts.
fn hosts() -> Result<(Net, Vec<Arc<Host>>)> {
    let net = Net::new()?;
    let hosts = net.hosts("server", 3)?;
    Ok((net, hosts))
}

async fn cut_off(service: &dyn Service, hosts: &[Arc<Host>]) -> Result<()> {
    for trial in 0..super::trials()? {
        service.promote(SLOW_SERVER).await?;
        depose(service, hosts, trial, async |_, _| Ok(())).await?;
    }
    Ok(())
}

/// Connects a coordinator that knows only the servers with the indices in `at`.
async fn process(service: &dyn Service, at: &[usize]) -> Result<Coordinator> {
    let endpoints: Vec<String> = at.iter().map(|i| service.endpoints()[*i].clone()).collect();
    Ok(election::connect(&service.url(&endpoints.join(","), ROOT)).await?)
}

/// Cuts off the leading server, applies `disturb` to it, and checks that its client stops leading before the successor
/// starts.
async fn depose(
    service: &dyn Service,
    hosts: &[Arc<Host>],
    trial: usize,
    disturb: impl AsyncFnOnce(&Node, &Leadership) -> Result<()>,
) -> Result<()> {
    let old = service.leader().await?;
    let others: Vec<usize> = (0..hosts.len()).filter(|i| *i != old).collect();
    let (ours, theirs) = (process(service, &[old]).await?, process(service, &others).await?);
    let election = service.election(ROOT, &format!("trial-{trial}"));
    let (first, second) = (ours.elector(election.as_str())?, theirs.elector(election.as_str())?);
    let first = first.campaign(Candidate::new("first")?).await?;
    let candidate = Candidate::new("second")?;
    let waiter = tokio::spawn(async move {
        loop {
            // While the servers have no leader the waiter may lose its session, too.
            match second.campaign(candidate.clone()).await {
                Err(error) if error.is_retryable() => println!("again: {error}"),
                outcome => return outcome,
            }
        }
    });
    // Retry after errors, because the admin client's session may have ended when the previous trial partitioned its
    // server.
    let queued = || async {
        let records = service.records(ROOT, &election).await.unwrap_or_default();
        Ok((records.len() == 2).then_some(()))
    };
    until("the second candidate", READY_WITHIN, queued).await?;
    // Hit a different phase of the renewal interval in each trial.
    sleep(service.ttl() / 2 + service.ttl() / 10 * u32::try_from(trial % 5)?).await;
    first.check()?;

    let partition = NetworkFault::begin(Rule::around(&hosts[old], hosts, Packets::Dropped))?;
    let cut = Instant::now();
    disturb(service.node(old), &first).await?;
    let disturbed = cut.elapsed();

    let mut last_valid = cut;
    let successor = timeout(READY_WITHIN, async {
        tokio::pin!(waiter);
        loop {
            tokio::select! {
                won = &mut waiter => return won.context("the waiter")?.context("the successor"),
                () = sleep(Duration::from_micros(500)) => {
                    if first.check().is_ok() {
                        last_valid = Instant::now();
                    }
                }
            }
        }
    });
    let successor = successor.await.context("no successor was elected")??;
    successor.check()?;
    let claimed = cut.elapsed();
    println!(
        "trial {trial}: disturbed for {disturbed:?}, valid until {:?}, the successor after {claimed:?}",
        last_valid - cut
    );
    assert_safe!(first.check().is_err(), "two leaders, {claimed:?} after the cut");
    assert!(partition.end()? > 0, "not exercised: not one packet was lost");
    drop((first, successor));
    ours.close().await.ok();
    theirs.close().await.ok();
    service.ready().await
}

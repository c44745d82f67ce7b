//! URLs whose servers belong to different clusters, each of which would elect its own leader.

use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use election_conformance::assert_safe;
use election_core::{Coordinator, ErrorKind, Leadership, Loss};
use testkit::WorkDir;
use testkit::etcd::{Etcd, EtcdOptions};
use testkit::proxy::{Direction, Proxy};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::support::{
    LONG_TIMEOUTS, TIMEOUT, calls, candidate, connect, connect_to, end, event, loss, proxied, renewed,
    single, start_with, three, win, within,
};

/// Starts two separate single-server clusters.
async fn two() -> Result<[Etcd; 2]> {
    let one = single().await?;
    Ok([one, Etcd::single().await?])
}

/// Returns the error from `connect`. If `connect` succeeds because no server responded in time, returns the
/// error from a campaign instead.
async fn refusal(url: &str) -> Result<election_core::Error> {
    match within(connect_to(url)).await? {
        Err(error) => Ok(error),
        Ok(coordinator) => refused_campaign(&coordinator).await,
    }
}

async fn refused_campaign(coordinator: &Coordinator) -> Result<election_core::Error> {
    let elector = coordinator.elector("billing")?;
    testkit::until("a refusal", TIMEOUT, || async {
        match elector.campaign(candidate("w-1")).await {
            Ok(_) => bail!("SAFETY BROKEN: it leads in one of two clusters"),
            Err(error) => Ok(Some(error).filter(|error| !error.is_retryable())),
        }
    })
    .await
}

/// Connects two coordinators concurrently, with the servers in opposite orders. Both must fail.
async fn both_refuse([one, other]: [&str; 2], parameters: &str) -> Result<()> {
    let urls = [(one, other), (other, one)].map(|(one, other)| format!("etcd://{one},{other}?{parameters}"));
    let errors = tokio::try_join!(refusal(&urls[0]), refusal(&urls[1]))?;
    for error in [errors.0, errors.1] {
        names_both(&error, [one, other]);
    }
    Ok(())
}

fn names_both(error: &election_core::Error, servers: [&str; 2]) {
    println!("{error}");
    assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{error}");
    assert!(servers.iter().all(|server| error.to_string().contains(server)), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn two_clusters_in_one_url_are_refused() -> Result<()> {
    let clusters = two().await?;
    let [one, other] = clusters.each_ref().map(|etcd| etcd.endpoints()[0].clone());
    both_refuse([&one, &other], LONG_TIMEOUTS).await?;
    let slow = Proxy::to(&other).await?;
    slow.delay(Direction::ToServer, Duration::from_secs(1));
    both_refuse([&one, &slow.endpoint()], LONG_TIMEOUTS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_that_come_up_after_connecting_are_refused() -> Result<()> {
    let clusters = two().await?;
    let proxies =
        [Proxy::to(&clusters[0].endpoints()[0]).await?, Proxy::to(&clusters[1].endpoints()[0]).await?];
    for proxy in &proxies {
        proxy.cut().await?;
    }
    let [one, other] = proxies.each_ref().map(Proxy::endpoint);
    let urls =
        [(&one, &other), (&other, &one)].map(|(one, other)| format!("etcd://{one},{other}?timeout=9s"));
    let (first, second) = tokio::try_join!(connect_to(&urls[0]), connect_to(&urls[1]))?;
    // Both clusters must become reachable at the same time: while one cluster refuses connections, a process
    // may be elected in the other. So pause the servers while healing the proxies, because a client waits for
    // a paused server.
    clusters.iter().try_for_each(|etcd| etcd.pause(0))?;
    for proxy in &proxies {
        proxy.heal().await?;
    }
    clusters.iter().try_for_each(|etcd| etcd.resume(0))?;
    let errors = tokio::try_join!(refused_campaign(&first), refused_campaign(&second))?;
    for error in [errors.0, errors.1] {
        names_both(&error, [&one, &other]);
    }
    Ok(())
}

/// Servers that are started with default settings on two hosts get the same cluster id.
#[tokio::test(flavor = "multi_thread")]
async fn two_clusters_with_the_same_id_are_refused() -> Result<()> {
    let options = || {
        EtcdOptions::new()
            .flag("--initial-advertise-peer-urls=http://localhost:2380")
            .flag("--initial-cluster=n0=http://localhost:2380")
            .flag("--initial-cluster-token=etcd-cluster")
    };
    let first = start_with(options()).await?;
    let clusters = [first, Etcd::start(options()).await?];
    let [one, other] = clusters.each_ref().map(|etcd| etcd.endpoints()[0].clone());
    both_refuse([&one, &other], LONG_TIMEOUTS).await?;
    // One server with two addresses is one cluster.
    let twice = format!("etcd://{one},{}", one.replace("127.0.0.1", "localhost"));
    win(&connect_to(&twice).await?, "billing", "w-1").await?.resign().await?;
    Ok(())
}

/// A server started from a copy of a member's data has the same cluster id, and a member id that differs from
/// the other endpoint's.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_another_member_is_refused() -> Result<()> {
    let production = three().await?;
    // Stop the original cluster first. A starting copy connects to its former peers, and if it reaches their
    // leader, it becomes a follower and soon dies.
    for server in 0..3 {
        production.kill(server)?;
    }
    let folder = WorkDir::new("copy-")?;
    let copied =
        Command::new("cp").arg("-r").arg(production.folder().join("n1")).arg(folder.path()).status()?;
    assert!(copied.success());
    let data = format!("--data-dir={}", folder.path().join("n1").display());
    let copy = Etcd::start(EtcdOptions::new().flag(data).flag("--force-new-cluster")).await?;
    tokio::try_join!(production.restart(0), production.restart(2))?;
    both_refuse([&production.endpoints()[0], &copy.endpoints()[0]], LONG_TIMEOUTS).await
}

/// Each coordinator can reach only one of the clusters while it connects, so neither detects the conflict at
/// first.
#[tokio::test(flavor = "multi_thread")]
async fn leaders_in_two_clusters_step_down_once_both_are_reachable() -> Result<()> {
    let clusters = two().await?;
    let [one, other] = clusters.each_ref().map(|etcd| etcd.endpoints()[0].clone());
    let url = format!("etcd://{one},{other}?ttl=60s&timeout=6s");
    clusters[1].pause(0)?;
    let first = connect_to(&url).await?;
    let leads_in_one = win(&first, "billing", "w-1").await?;
    clusters[0].pause(0)?;
    clusters[1].resume(0)?;
    let second = connect_to(&url).await?;
    let leads_in_other = win(&second, "billing", "w-2").await?;
    clusters[0].resume(0)?;
    loss(&leads_in_one).await?;
    loss(&leads_in_other).await?;
    for coordinator in [first, second] {
        names_both(&refused_campaign(&coordinator).await?, [&one, &other]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_endpoint_is_not_probed() -> Result<()> {
    let etcd = single().await?;
    let before = calls(&etcd).await?;
    let _coordinator = connect(&etcd, "ttl=300s&timeout=30s").await?;
    // The only calls are the grant of the session's lease, and the question for the server's version.
    assert_eq!(calls(&etcd).await? - before, 2.0);
    Ok(())
}

/// A TCP proxy whose upstream server can be replaced.
struct SwitchableProxy {
    name: String,
    upstream: Arc<Mutex<(String, JoinSet<()>)>>,
}

impl SwitchableProxy {
    async fn of(server: &str) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let name = listener.local_addr()?.to_string();
        let upstream = Arc::new(Mutex::new((server.to_owned(), JoinSet::new())));
        let accepting = upstream.clone();
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let mut upstream = accepting.lock().unwrap();
                let server = upstream.0.clone();
                upstream.1.spawn(async move {
                    if let Ok(mut server) = TcpStream::connect(server).await {
                        let _ = copy_bidirectional(&mut client, &mut server).await;
                    }
                });
            }
        });
        Ok(Self { name, upstream })
    }

    fn move_to(&self, server: &str) {
        *self.upstream.lock().unwrap() = (server.to_owned(), JoinSet::new());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replacing_the_cluster_behind_an_address_ends_the_session() -> Result<()> {
    let [old, new] = two().await?;
    let address = SwitchableProxy::of(&old.endpoints()[0]).await?;
    let coordinator = connect_to(&format!("etcd://{}?ttl=60s", address.name)).await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    let elector = coordinator.elector("billing")?;
    let mut events = elector.observe();
    assert!(event(&mut events).await?.leader().is_some());
    address.move_to(&new.endpoints()[0]);
    // The loss is detected long before a renewal is due.
    loss(&leadership).await?;
    let error = end(&mut events).await?;
    println!("{error}");
    assert!(error.is_retryable());
    let second = win(&coordinator, "billing", "w-1").await?;
    assert_eq!(event(&mut elector.observe()).await?.leader().unwrap().token, second.token());
    Ok(())
}

/// Copies the data of a running server.
fn copy_data(etcd: &Etcd, to: &Path) -> Result<()> {
    etcd.pause(0)?;
    ensure!(Command::new("cp").arg("-a").arg(etcd.folder().join("n0")).arg(to).status()?.success());
    etcd.resume(0)
}

async fn restore(etcd: &Etcd, backup: &Path) -> Result<()> {
    let data = etcd.folder().join("n0");
    etcd.kill(0)?;
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(backup, &data)?;
    etcd.restart(0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_finds_its_record_restored_from_a_backup_stops() -> Result<()> {
    a_leader_stops_after_losing(async |leadership| leadership.set_value("after the backup").await).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_stops_after_a_restore_that_leaves_its_record_unchanged() -> Result<()> {
    a_leader_stops_after_losing(async |leadership| leadership.save_checkpoint("after the backup").await).await
}

async fn a_leader_stops_after_losing(
    write: impl AsyncFn(&Leadership) -> election_core::Result<()>,
) -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=15s").await?;
    let leadership = win(&coordinator, "billing", "leader").await?;
    let backup = etcd.folder().join("backup");
    copy_data(&etcd, &backup)?;
    write(&leadership).await?;
    restore(&etcd, &backup).await?;
    let loss = loss(&leadership).await?;
    assert_eq!(loss, Loss::Deposed, "TIMING: the server was away until the deadline");
    Ok(())
}

/// The copy has the leader's record and lease, so a new candidate there waits until that lease has expired.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_stops_before_a_copy_at_its_address_elects_another() -> Result<()> {
    let (original, folder) = (single().await?, WorkDir::new("copy-")?);
    let (address, coordinator) = proxied(&original, "ttl=9s").await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    renewed(&leadership).await?;
    let data = folder.path().join("n0");
    copy_data(&original, &data)?;
    let options =
        EtcdOptions::new().flag(format!("--data-dir={}", data.display())).flag("--force-new-cluster");
    let copy = Etcd::start(options).await?;
    address.redirect(&copy.endpoints()[0]).await?;
    let _successor = win(&connect(&copy, LONG_TIMEOUTS).await?, "billing", "w-2").await?;
    assert_safe!(leadership.check().is_err(), "both clusters have a leader");
    Ok(())
}

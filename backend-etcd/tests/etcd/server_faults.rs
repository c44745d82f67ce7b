//! Servers that crash, hang or are unreachable.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use anyhow::{Context, Result};
use election_core::{ElectorExt, ErrorKind, LeaderEvent};
use election_etcd::etcd_client::Client;
use testkit::etcd::{Etcd, EtcdOptions};
use testkit::need::{self, Tool};
use testkit::process::Process;
use testkit::proxy::Proxy;
use tokio::io::{AsyncWriteExt, copy, sink};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::support::{
    TIMEOUT, candidate, connect, connect_to, event, event_where, eventually, log, records, renewed,
    sees_leader, single, spawn_campaign, start_with, three, win, win_many, within,
};

#[tokio::test(flavor = "multi_thread")]
async fn campaigns_fail_in_time_when_no_server_is_reachable() -> Result<()> {
    log();
    // Closed ports, an address that drops all packets, and a name that does not resolve.
    for host in ["127.0.0.1:1,127.0.0.1:2", "192.0.2.1:2379", "etcd.invalid:2379"] {
        let start = Instant::now();
        let coordinator = connect_to(&format!("etcd://{host}?timeout=1s")).await?;
        assert_eq!(coordinator.session_id(), None);
        let error = coordinator.elector("billing")?.campaign(candidate("w-1")).await.unwrap_err();
        println!("{error}");
        assert!(matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout), "{error}");
        for host in host.split(',') {
            assert!(error.to_string().contains(host), "{error}");
        }
        assert!(start.elapsed() < Duration::from_secs(10), "TIMING: {:?}", start.elapsed());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_that_comes_up_later_is_used() -> Result<()> {
    let etcd = single().await?;
    let proxy = Proxy::to(&etcd.endpoints()[0]).await?;
    proxy.cut().await?;
    let coordinator = connect_to(&format!("etcd://{}?timeout=1s", proxy.endpoint())).await?;
    let elector = coordinator.elector("billing")?;
    let mut events = elector.observe();
    assert!(matches!(event(&mut events).await?, LeaderEvent::Disconnected { .. }));
    let leading =
        tokio::spawn(async move { elector.lead(candidate("w-1"), async |it| it.ended().await).await });
    // Let some campaigns fail first.
    tokio::time::sleep(Duration::from_secs(3)).await;
    proxy.heal().await?;
    event_where(&mut events, |event| event.leader().is_some()).await?;
    assert!(coordinator.session_id().is_some() && !leading.is_finished());
    Ok(())
}

/// Simulates an HTTP proxy that cannot reach etcd. Answers every request with the HTTP status `status`, and
/// with `grpc_status` if it is set. Returns the server's address and a counter of the answered requests.
async fn http_server(status: u16, grpc_status: Option<u16>) -> Result<(String, Arc<AtomicUsize>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let answers = Arc::new(AtomicUsize::new(0));
    let counted = answers.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let counted = counted.clone();
            tokio::spawn(async move {
                let mut requests = h2::server::handshake(client).await?;
                while let Some(request) = requests.accept().await {
                    let mut answer = http::Response::builder().status(status);
                    if let Some(code) = grpc_status {
                        answer =
                            answer.header("content-type", "application/grpc").header("grpc-status", code);
                    }
                    request?.1.send_response(answer.body(())?, true)?;
                    counted.fetch_add(1, SeqCst);
                }
                anyhow::Ok(())
            });
        }
    });
    Ok((address, answers))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_http_error_from_one_endpoint_is_not_fatal() -> Result<()> {
    let etcd = single().await?;
    for status in [403, 404, 500] {
        let proxy = Proxy::to(&etcd.endpoints()[0]).await?;
        let (wrong, answers) = http_server(status, None).await?;
        for hosts in [format!("{wrong},{}", proxy.endpoint()), format!("{},{wrong}", proxy.endpoint())] {
            let coordinator = connect_to(&format!("etcd://{hosts}?ttl=3s")).await?;
            let leadership = win(&coordinator, "billing", "leader").await?;
            let elector = coordinator.elector("billing")?;
            let waiter = tokio::spawn(async move { elector.lead(candidate("waiter"), async |_| ()).await });
            records(&etcd, "/election/billing/", 2).await?;
            let before = answers.load(SeqCst);
            proxy.cut().await?;
            let asked = || async { Ok((answers.load(SeqCst) > before).then_some(())) };
            testkit::until("a wrong answer", TIMEOUT, asked).await?;
            proxy.heal().await?;
            renewed(&leadership).await.with_context(|| format!("{status}: {leadership:?}"))?;
            leadership.resign().await?;
            within(waiter).await???;
        }
        let coordinator = connect_to(&format!("etcd://{wrong}?timeout=1s")).await?;
        let error = coordinator.elector("billing")?.campaign(candidate("w-1")).await.unwrap_err();
        println!("{error}");
        assert!(error.is_retryable() && error.to_string().contains("an HTTP proxy"), "{error}");
    }
    Ok(())
}

/// Runs many campaigns concurrently, because all requests of a coordinator share the choice of which server
/// to use.
#[tokio::test(flavor = "multi_thread")]
async fn the_refusal_of_one_endpoint_is_not_fatal_while_the_other_is_away() -> Result<()> {
    const PERMISSION_DENIED: u16 = 7;
    let etcd = single().await?;
    let proxy = Proxy::to(&etcd.endpoints()[0]).await?;
    let (refusing, answers) = http_server(200, Some(PERMISSION_DENIED)).await?;
    let leader = connect(&etcd, "ttl=10s").await?;
    let leadership = win(&leader, "billing", "leader").await?;
    let coordinator =
        connect_to(&format!("etcd://{refusing},{}?ttl=2s&timeout=1s", proxy.endpoint())).await?;
    let mut waiters = JoinSet::new();
    for index in 0..8 {
        let elector = coordinator.elector("billing")?;
        waiters.spawn(async move { elector.lead(candidate(&format!("w-{index}")), async |_| ()).await });
    }
    records(&etcd, "/election/billing/", 9).await?;
    proxy.cut().await?;
    eventually("the end of the session", async || Ok(coordinator.session_id().is_none())).await?;
    let before = answers.load(SeqCst);
    eventually("more refusals", async || Ok(answers.load(SeqCst) > before + 20)).await?;
    proxy.heal().await?;
    leadership.resign().await?;
    within(waiters.join_all()).await?.into_iter().try_for_each(|led| Ok(led?))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_web_server_in_place_of_etcd_is_named_as_such() -> Result<()> {
    log();
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                client.write_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n").await?;
                client.shutdown().await?;
                copy(&mut client, &mut sink()).await
            });
        }
    });
    let coordinator = connect_to(&format!("etcd://{address}?timeout=1s")).await?;
    let error = coordinator.elector("billing")?.campaign(candidate("w-1")).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("does not speak HTTP/2"), "{error:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leadership_survives_the_removal_of_a_member() -> Result<()> {
    let etcd = three().await?;
    let coordinator = connect(&etcd, "ttl=10s").await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    // Remove the server that the client tries first.
    let client = |server: usize| Client::connect([format!("http://{}", etcd.endpoints()[server])], None);
    let status = client(0).await?.maintenance_client().status().await?;
    let member = status.header().context("no header")?.member_id();
    let cluster = client(1).await?.cluster_client();
    // etcd rejects the removal until the members have been connected for a few seconds.
    let removed = || async { Ok(cluster.clone().member_remove(member).await.ok()) };
    testkit::until("the removal of a member", TIMEOUT, removed).await?;
    renewed(&leadership).await?;
    win(&coordinator, "other", "w-1").await?.resign().await?;
    leadership.resign().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_database_is_reported_with_advice() -> Result<()> {
    let options = EtcdOptions::new().flag("--quota-backend-bytes=1");
    let etcd = start_with(options).await?;
    let coordinator = connect(&etcd, "timeout=5s").await?;
    let error = coordinator.elector("billing")?.campaign(candidate("w-1")).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("compact, defragment"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_to_a_hung_server_time_out() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=20s&timeout=3s").await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    etcd.pause(0)?;
    let start = Instant::now();
    let error = leadership.resign().await.unwrap_err();
    assert!(error.is_retryable() && start.elapsed() < Duration::from_secs(10), "TIMING: {error}");
    let start = Instant::now();
    let error = coordinator.elector("other")?.campaign(candidate("w-1")).await.unwrap_err();
    assert!(error.is_retryable() && start.elapsed() < Duration::from_secs(10), "TIMING: {error}");
    etcd.resume(0)?;
    records(&etcd, "/election/", 0).await?;
    win(&coordinator, "billing", "w-1").await?.resign().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leadership_survives_a_server_restart() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=10s").await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    let waiter = spawn_campaign(&coordinator.elector("billing")?, "waiter");
    records(&etcd, "/election/billing/", 2).await?;
    etcd.restart(0).await?;
    renewed(&leadership).await?;
    leadership.check().unwrap();
    leadership.resign().await?;
    within(waiter).await???.resign().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn leaderships_survive_a_crash_of_the_etcd_leader() -> Result<()> {
    let etcd = three().await?;
    // The waiter's first requests may still be in flight when the server dies, and must outlast etcd's
    // election.
    let coordinator = connect(&etcd, "ttl=10s&timeout=9s").await?;
    let mut held = win_many(&coordinator, 10).await?;
    let waiter = spawn_campaign(&coordinator.elector("e-0")?, "waiter");
    records(&etcd, "/election/e-0/", 2).await?;
    etcd.kill(etcd.leader().await?)?;
    // Check for longer than the TTL, so that a leadership that is not renewed would be lost.
    let end = Instant::now() + Duration::from_secs(11);
    while Instant::now() < end {
        for leadership in &held {
            leadership.check().unwrap();
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    held.remove(0).resign().await?;
    within(waiter).await???.resign().await?;
    Ok(())
}

/// An attempt to connect or close may normally take a quarter of the TTL, which in this test exceeds the
/// total timeout. The attempt on the hung server must still leave time to try another server.
#[tokio::test(flavor = "multi_thread")]
async fn connect_and_close_succeed_when_the_first_server_hangs() -> Result<()> {
    let etcd = three().await?;
    // Pause a follower, to avoid waiting for a leader election in etcd.
    let leader = etcd.leader().await?;
    let mut servers = [0, 1, 2];
    servers.sort_by_key(|server| *server == leader);
    let hosts = servers.map(|server| etcd.endpoints()[server].clone()).join(",");
    let url = format!("etcd://{hosts}?ttl=30s&timeout=6s");
    let coordinator = connect_to(&url).await?;
    etcd.pause(servers[0])?;
    coordinator.close().await.context("close")?;
    connect_to(&url).await?.close().await?;
    etcd.resume(servers[0])?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leadership_survives_a_hang_of_any_one_server() -> Result<()> {
    let etcd = three().await?;
    let coordinator = connect(&etcd, "ttl=10s").await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    for server in 0..3 {
        etcd.pause(server)?;
        let waiter = spawn_campaign(&coordinator.elector("billing")?, "waiter");
        renewed(&leadership).await.with_context(|| format!("server {server} hangs: {leadership:?}"))?;
        leadership.check()?;
        let start = Instant::now();
        waiter.abort();
        win(&coordinator, "other", "w-1").await?.resign().await?;
        println!("server {server} hangs: a cycle takes {:?}", start.elapsed());
        etcd.resume(server)?;
        etcd.wait_ready().await?;
    }
    Ok(())
}

/// Makes a server's disk hang until the result is dropped. The server still answers pings and the watch stream's
/// heartbeats, but applies nothing.
async fn hang_disk(etcd: &Etcd, server: usize) -> Result<Process> {
    let pid = etcd.node(server).id().context("the server has stopped")?;
    let mut strace = Command::new("strace");
    strace.args(["-qqf", "-o/dev/null", "--trace=fdatasync", "--inject=fdatasync:delay_enter=600s"]);
    // Delay only the Raft log. If the database hung too, so would the heartbeats.
    let log = etcd.folder().join(format!("n{server}/member/wal/{0:016}-{0:016}.wal", 0));
    let strace = Process::start(strace.arg("-P").arg(log).arg(format!("--attach={pid}")), |_| ())?;
    let client = Client::connect([format!("http://{}", etcd.endpoints()[server])], None).await?;
    let write = async || timeout(Duration::from_secs(1), client.kv_client().put("key", "", None)).await;
    eventually("a write that hangs", async || Ok(write().await.is_err())).await?;
    Ok(strace)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn waiters_and_observers_leave_a_server_whose_disk_hangs() -> Result<()> {
    need::require(Tool::Strace)?;
    let etcd = three().await?;
    let healthy = etcd.leader().await?;
    let hung = (healthy + 1) % 3;
    let [first, second] = [hung, healthy].map(|server| etcd.endpoints()[server].clone());
    let direct = connect_to(&format!("etcd://{second}?ttl=20s")).await?;
    let leadership = win(&direct, "billing", "w-1").await?;
    let url = format!("etcd://{first},{second}?ttl=6s");
    let (waiting, observing) = tokio::try_join!(connect_to(&url), connect_to(&url))?;
    let waiter = spawn_campaign(&waiting.elector("billing")?, "w-2");
    let mut events = observing.elector("billing")?.observe();
    sees_leader(&mut events, &leadership).await?;
    let watchers = async || etcd.metric(hung, "etcd_debugging_mvcc_watcher_total").await;
    eventually("the watches on the first server", async || Ok(watchers().await? == 4.0)).await?;

    let _hang = hang_disk(&etcd, hung).await?;
    leadership.resign().await?;
    let next = within(waiter).await???;
    sees_leader(&mut events, &next).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn behind_a_load_balancer_candidates_and_observers_leave_a_server_whose_disk_hangs() -> Result<()> {
    need::require(Tool::Strace)?;
    let etcd = three().await?;
    let healthy = etcd.leader().await?;
    let hung = (healthy + 1) % 3;
    let balancer = Proxy::to(&etcd.endpoints()[hung]).await?;
    let url = format!("etcd://{}?ttl=3s&timeout=3s", balancer.endpoint());
    let (leading, observing) = tokio::try_join!(connect_to(&url), connect_to(&url))?;
    let leadership = win(&leading, "billing", "w-1").await?;
    let mut events = observing.elector("billing")?.observe();
    sees_leader(&mut events, &leadership).await?;

    let _hang = hang_disk(&etcd, hung).await?;
    balancer.redirect(&etcd.endpoints()[healthy]).await?;
    drop(leadership);
    let elector = leading.elector("billing")?;
    let campaign = || async { Ok(elector.campaign(candidate("w-2")).await.ok()) };
    let next = testkit::until("a campaign through a new connection", TIMEOUT, campaign).await?;
    sees_leader(&mut events, &next).await
}

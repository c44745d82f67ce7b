//! The number of requests that elections send to the store.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Result;
use election_core::Candidate;
use futures::TryStreamExt;
use testkit::minio::Minio;
use testkit::redis::RedisOptions;
use testkit::store::Cells;
use testkit::within;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use crate::support::{
    ELECTION, LONG_TTL, PATIENCE, ROOT, connect, hands_over, lead, on_redis_and_valkey, queued, short_ttl,
    start_redis,
};

on_redis_and_valkey!(a_campaign_is_two_requests);
async fn a_campaign_is_two_requests(options: RedisOptions) -> Result<()> {
    let (server, url) = start_redis(options, LONG_TTL).await?;
    let process = connect(&url).await?;
    for election in ["new", "used"] {
        server.run("CONFIG RESETSTAT").await?;
        let leader = lead(&process).await?;
        let scripts = server.info("cmdstat_evalsha").await?;
        assert!(scripts.starts_with("calls=2,"), "in a {election} election: {scripts}");
        leader.resign().await?;
    }
    Ok(())
}

on_redis_and_valkey!(a_handover_needs_no_poll);
async fn a_handover_needs_no_poll(options: RedisOptions) -> Result<()> {
    let (_server, url) = start_redis(options, LONG_TTL).await?;
    assert!(hands_over(&url, PATIENCE / 3).await?);
    Ok(())
}

on_redis_and_valkey!(a_hint_saves_the_read);
async fn a_hint_saves_the_read(options: RedisOptions) -> Result<()> {
    let (server, url) = start_redis(options, LONG_TTL).await?;
    let (first, second) = (connect(&url).await?, connect(&url).await?);
    let leader = lead(&first).await?;
    let mut events = second.elector(ELECTION)?.observe();
    within("the leader", PATIENCE, events.try_next()).await??;
    server.run("CONFIG RESETSTAT").await?;
    leader.resign().await?;
    within("its resignation", PATIENCE, events.try_next()).await??;
    let scripts = server.info("cmdstat_evalsha").await?;
    assert!(scripts.starts_with("calls=1,"), "{scripts}");
    Ok(())
}

/// Starts a proxy to `server`, and returns its address and its counter of HTTP requests.
async fn count_requests(server: String) -> Result<(String, Arc<AtomicUsize>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let count = Arc::new(AtomicUsize::new(0));
    let proxy = (listener.local_addr()?.to_string(), count.clone());
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, server.clone(), count.clone()));
        }
    });
    Ok(proxy)
}

async fn relay(mut client: TcpStream, server: String, count: Arc<AtomicUsize>) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
        (client.split(), server.split());
    let requests = async {
        let mut chunk = vec![0; 1 << 16];
        // A request line is at the start of a write, so it is not split across two reads.
        while let length @ 1.. = from_client.read(&mut chunk).await? {
            let lines = String::from_utf8_lossy(&chunk[..length]).matches(" HTTP/1.1\r\n").count();
            count.fetch_add(lines, Ordering::SeqCst);
            to_server.write_all(&chunk[..length]).await?;
        }
        io::Result::Ok(())
    };
    tokio::select! {
        ended = requests => ended,
        ended = io::copy(&mut from_server, &mut to_client) => ended.map(drop),
    }
}

async fn three_idle_processes(elections: usize) -> Result<()> {
    let server = Minio::start().await?;
    let (ttl, mut processes, mut campaigns) = (short_ttl() * 2, Vec::new(), Vec::new());
    for place in 1..=3 {
        let (address, count) = count_requests(server.authority()).await?;
        let process = connect(&server.url(&address, ROOT, ttl)).await?;
        for name in (0..elections).map(|i| format!("e{i}")) {
            let elector = process.elector(&name)?;
            campaigns.push(tokio::spawn(async move {
                if let Ok(leader) = elector.campaign(Candidate::default()).await {
                    leader.ended().await;
                }
            }));
            queued(&process, &name, place).await?;
        }
        processes.push((process, count));
    }
    // After one TTL, each process has read the last joins and has seen the other processes renew.
    sleep(ttl).await;
    processes.iter().for_each(|(_, count)| count.store(0, Ordering::SeqCst));
    sleep(ttl * 2).await;
    let counts: Vec<usize> = processes.iter().map(|(_, count)| count.load(Ordering::SeqCst)).collect();
    assert!(!campaigns.iter().any(|campaign| campaign.is_finished()), "a candidacy has ended");
    assert!(counts.iter().all(|count| (6..=40).contains(count)), "requests in two TTLs: {counts:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: measures resource use"]
async fn an_idle_process_sends_minio_at_most_twenty_requests_per_ttl() -> Result<()> {
    three_idle_processes(1).await
}

#[tokio::test]
#[ignore = "extended: measures resource use"]
async fn a_hundred_idle_elections_cost_no_more() -> Result<()> {
    three_idle_processes(100).await
}

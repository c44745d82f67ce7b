//! Tests of `elect serve` with hostile clients, and after a pause.

use std::{process::Command, time::Duration};

use anyhow::Result;
use reqwest::Client;
use testkit::until;
use tokio::{io::AsyncWriteExt, net::TcpStream, time::sleep};

use crate::{
    machine::around,
    serve::Server,
    support::{PATIENCE, Site, finish},
};

/// Waits until `/leader`, requested on a new connection, reports that the server leads.
async fn leads(server: &Server) -> Result<()> {
    let client = Client::builder().no_proxy().timeout(Duration::from_secs(5)).build()?;
    until("the answer that it leads", PATIENCE, || async {
        let answer = client.get(format!("http://{}/leader", server.address)).send().await;
        Ok(answer.is_ok_and(|answer| answer.status() == 200).then_some(()))
    })
    .await
}

#[tokio::test]
#[ignore = "extended: generates heavy load"]
async fn idle_and_slow_clients_keep_out_neither_the_session_nor_other_clients() -> Result<()> {
    let site = Site::any().await?;
    let (link, url) = site.proxied().await?;
    let files = 64;
    let mut limited = Command::new("prlimit");
    let serve = site.elect(&["serve", "--listen", "127.0.0.1:0", "--campaign", &site.election("e")]);
    limited.arg(format!("--nofile={files}"));
    let server = Server::of(around(limited, &serve).env("ELECT_URL", url)).await?;
    leads(&server).await?;

    let mut attackers = Vec::new();
    for request in ["", "GET /leader HT", "GET /events HTTP/1.1\r\nhost: h\r\n\r\n"].repeat(files / 2) {
        let mut attacker = TcpStream::connect(&server.address).await?;
        attacker.write_all(request.as_bytes()).await?;
        attackers.push(attacker);
    }
    // Force the session to open a new connection.
    link.cut().await?;
    link.heal().await?;
    leads(&server).await?;
    let open = std::fs::read_dir(format!("/proc/{}/fd", server.process.id()))?.count();
    assert!(open < files * 3 / 4, "{open} descriptors are open");
    assert!(!server.process.stderr().contains("Too many open files"), "{}", server.process.stderr());
    Ok(())
}

#[tokio::test]
#[ignore = "extended: generates heavy load"]
async fn a_pause_brings_no_advice_for_programmers() -> Result<()> {
    let site = Site::any().await?;
    let election = site.election("e");
    let server = Server::start(&site, &["--campaign", &election]).await?;
    leads(&server).await?;
    server.process.pause()?;
    assert_eq!(finish(&site.elect(&["run", &election, "--", "true"])).await?.code, Some(0));
    // Extend the pause, because the library does not warn about a short delay.
    sleep(Duration::from_secs(1)).await;
    server.process.resume()?;
    server.process.logs("leadership was lost").await?;
    assert!(!server.process.stderr().contains("spawn_blocking"), "{}", server.process.stderr());
    Ok(())
}

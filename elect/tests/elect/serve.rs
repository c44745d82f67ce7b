//! Tests of `elect serve`.

use std::{net::TcpListener, time::Duration};

use anyhow::{Context, Result};
use election::Candidate;
use reqwest::{Client, Response};
use rustix::process::Signal;
use serde_json::{Value, json};
use testkit::{need::Tool, postgres::Postgres, until};
use tokio::time::{Instant, sleep, timeout};
use zookeeper_client::Permission;

use crate::{
    cron::once,
    run::UNTIL_GO,
    support::{PATIENCE, Running, Site, finish, on_backends},
};

/// A running `elect serve`.
pub(crate) struct Server {
    pub(crate) process: Running,
    /// `host:port`
    pub(crate) address: String,
    client: Client,
}

impl Server {
    pub(crate) async fn start(site: &Site, arguments: &[&str]) -> Result<Self> {
        Self::of(site.elect(&["serve", "--listen", "127.0.0.1:0"]).args(arguments)).await
    }

    pub(crate) async fn of(command: &std::process::Command) -> Result<Self> {
        let process = Running::start(command)?;
        let line = process.logs("listening on").await?;
        let address = line.split_once("http://").context("no address")?.1.to_owned();
        Ok(Self { process, address, client: Client::builder().no_proxy().build()? })
    }

    async fn get(&self, path: &str) -> Result<Response> {
        Ok(self.client.get(format!("http://{}{path}", self.address)).send().await?)
    }

    /// Waits until `path` answers with this status and a body that contains `text`, and returns the body.
    pub(crate) async fn answers(&self, path: &str, status: u16, text: &str) -> Result<String> {
        let answer = until(format!("{status} with {text:?} from {path}"), PATIENCE, || async {
            let response = self.get(path).await?;
            let (got, body) = (response.status(), response.text().await?);
            Ok((got == status && body.contains(text)).then_some(body))
        });
        answer.await.with_context(|| self.process.stderr())
    }

    async fn leader(&self, status: u16, text: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.answers("/leader", status, text).await?)?)
    }
}

/// A subscription to `/events`.
pub(crate) struct Events {
    response: Response,
    unread: String,
}

impl Events {
    pub(crate) async fn of(server: &Server) -> Result<Self> {
        let response = server.get("/events").await?;
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        Ok(Self { response, unread: String::new() })
    }

    /// Skips events until one has data that satisfies `wanted`, and returns that data.
    pub(crate) async fn next(&mut self, wanted: impl Fn(&Value) -> bool) -> Result<Value> {
        let search = async {
            loop {
                while let Some(end) = self.unread.find('\n') {
                    let line: String = self.unread.drain(..=end).collect();
                    let data = line.strip_prefix("data: ").map(serde_json::from_str).transpose()?;
                    if let Some(data) = data.filter(&wanted) {
                        return Ok(data);
                    }
                }
                self.unread +=
                    str::from_utf8(&self.response.chunk().await?.context("the stream has ended")?)?;
            }
        };
        timeout(PATIENCE, search).await.context("no such event")?
    }
}

#[tokio::test]
async fn on_loopback_a_web_page_cannot_read_it_under_its_own_host_name() -> Result<()> {
    let site = Site::any().await?;
    let election = site.election("e");
    for (options, proxied) in [(&[][..], 403), (&["--allow-host", "elect.example"], 200)] {
        let server = Server::start(&site, &[options, &[&election]].concat()).await?;
        for (host, status) in [
            ("localhost:4040", 200),
            ("127.0.0.1", 200),
            ("[::1]:4040", 200),
            ("Elect.Example:443", proxied),
            ("page.example:4040", 403),
            ("localhost.page.example", 403),
        ] {
            for path in ["/", "/metrics"] {
                let request = server.client.get(format!("http://{}{path}", server.address));
                assert_eq!(request.header("host", host).send().await?.status(), status, "{host}{path}");
            }
        }
    }
    Ok(())
}

on_backends!(one_sidecar_leads_and_all_are_ready_and_name_it);
async fn one_sidecar_leads_and_all_are_ready_and_name_it(site: Site) -> Result<()> {
    let election = site.election("billing");
    let first = Server::start(&site, &["--campaign", "--id", "first", "--value", "here", &election]).await?;
    let here = first.leader(200, "").await?;
    let leader = json!({ "id": "first", "value": "here", "token": here["leader"]["token"] });
    assert_eq!((&here["leading"], &here["leader"]), (&json!(true), &leader));
    assert!(here["valid_for_ms"].as_u64().is_some_and(|time| time <= 1000), "{here}");

    let second = Server::start(&site, &["--campaign", "--id", "second", &election]).await?;
    let elsewhere = json!({ "election": election, "state": "elected", "leader": leader, "leading": false });
    assert_eq!(second.leader(503, "first").await?, elsewhere);
    for (server, leading) in [(&first, 1), (&second, 0)] {
        server.answers("/readyz", 200, "ready").await?;
        let metrics = server
            .answers("/metrics", 200, &format!("elect_candidates{{election=\"{election}\"}} 2\n"))
            .await?;
        assert!(
            metrics.contains(&format!("elect_leading{{election=\"{election}\"}} {leading}\n")),
            "{metrics}"
        );
    }
    first.answers("/metrics", 200, "election_won_total 1").await?;

    assert_eq!(first.process.ended_after(Signal::TERM).await?.code, Some(0));
    second.leader(200, "second").await?;
    Ok(())
}

on_backends!(no_old_leader_is_reported_during_an_outage);
async fn no_old_leader_is_reported_during_an_outage(site: Site) -> Result<()> {
    let (election, (link, url)) = (site.election("billing"), site.proxied().await?);
    let first = Server::start(&site, &["--url", &url, "--campaign", "--id", "first", &election]).await?;
    first.leader(200, "first").await?;
    let second = Server::start(&site, &["--campaign", "--id", "second", &election]).await?;
    let observer = Server::start(&site, &["--url", &url, &election]).await?;
    observer.leader(503, "first").await?;
    site.candidates(&election, 2).await?;

    link.sever();
    second.leader(200, "second").await?;
    let unknown = json!({ "election": election, "state": "unknown", "leading": false });
    // The old leader must already know that it has lost. An observer may take up to its timeout to notice.
    let old = first.get("/leader").await?;
    assert_eq!((old.status().as_u16(), old.json::<Value>().await?), (503, unknown.clone()));
    assert_eq!(observer.leader(503, "unknown").await?, unknown);
    for server in [&first, &observer] {
        server.answers("/readyz", 503, "cannot be reached").await?;
        server.answers("/metrics", 200, &format!("elect_candidates{{election=\"{election}\"}} NaN")).await?;
    }

    link.heal().await?;
    for server in [&first, &observer] {
        server.leader(503, "second").await?;
        server.answers("/readyz", 200, "ready").await?;
    }
    // The first server has rejoined the queue, and the observer has never joined it.
    site.candidates(&election, 2).await?;
    Ok(())
}

// The other backends expire sessions on the server, so they do not keep listing a dead leader.
on_backends!(a_dead_leader_is_not_reported_as_leading: kubernetes = Kubernetes, postgres = Postgres, redis = Redis, s3 = S3);
async fn a_dead_leader_is_not_reported_as_leading(site: Site) -> Result<()> {
    let election = site.election("billing");
    let first = Server::start(&site, &["--campaign", "--id", "first", &election]).await?;
    first.leader(200, "first").await?;
    let early = Server::start(&site, &[&election]).await?;
    early.leader(503, "first").await?;
    first.process.kill()?;
    first.process.ended().await?;

    let status = Running::start(&site.elect(&["status", &election]))?;
    let observer = Running::start(&site.elect(&["observe", &election]))?;
    let late = Server::start(&site, &[&election]).await?;
    let report = Events::of(&late).await?.next(|report| report["state"] == "vacant").await?;
    assert!(report["backend"].is_string() && !report.to_string().contains("first"), "{report}");
    early.leader(503, "vacant").await?;
    observer.prints("no leader").await?;
    assert!(!observer.stdout().contains("first"), "{}", observer.stdout());
    let status = status.ended().await?;
    assert!(status.code == Some(1) && !status.stdout.contains("first"), "{status:?}");
    Ok(())
}

/// Gets a `/leader` response from the leading sidecar, and then awaits `end`, which ends the leadership.
/// Checks that the next leader is not elected until the response's `valid_for_ms` has elapsed.
async fn outlasts_its_answer(
    sidecar: &Server,
    url: &str,
    election: &str,
    end: impl Future<Output = Result<()>>,
) -> Result<()> {
    sidecar.leader(200, "").await?;
    let elector = election::connect(url).await?.elector(election)?;
    let next =
        tokio::spawn(async move { elector.campaign(Candidate::new("next")?).await.map(|_| Instant::now()) });
    Events::of(sidecar).await?.next(|report| report["waiting"][0]["id"] == "next").await?;

    let asked = Instant::now();
    let valid_for =
        Duration::from_millis(sidecar.leader(200, "").await?["valid_for_ms"].as_u64().context("no time")?);
    assert!(valid_for < PATIENCE, "{valid_for:?} is beyond the deadline");
    end.await?;
    let elected = timeout(PATIENCE, next).await???;
    assert!(elected >= asked + valid_for, "elected {:?} into an answer for {valid_for:?}", elected - asked);
    Ok(())
}

#[tokio::test]
async fn a_sidecar_does_not_resign_while_its_answer_is_valid() -> Result<()> {
    let site = Site::any().await?;
    let election = site.election("billing");
    let sidecar = Server::start(&site, &["--campaign", "--valid-for", "1h", &election]).await?;
    let stop = async {
        sidecar.process.signal(Signal::TERM)?;
        sidecar.answers("/readyz", 503, "shutting down").await?;
        sidecar.leader(503, "").await.map(drop)
    };
    outlasts_its_answer(&sidecar, &site.url(), &election, stop).await
}

#[tokio::test]
async fn a_sidecar_that_steps_down_keeps_its_answer_valid_and_waits_again() -> Result<()> {
    let site = Site::any().await?;
    let election = site.election("billing");
    let sidecar = Server::start(&site, &["--campaign", &election]).await?;
    let transfer = async { finish(&site.elect(&["transfer", "--timeout", "5s", &election])).await.map(drop) };
    outlasts_its_answer(&sidecar, &site.url(), &election, transfer).await?;
    sidecar.process.logs("transferred").await?;
    sidecar.answers("/metrics", 200, r#"election_ended_total{why="transferred"} 1"#).await?;
    sidecar.leader(200, "").await.map(drop)
}

#[tokio::test]
async fn the_queue_is_watched_and_the_ticks_are_read() -> Result<()> {
    let site = Site::any().await?;
    let election = site.election("e");
    let _first = Running::started(&once(&site, &[], UNTIL_GO)).await?;
    // With `--refresh 1h`, no periodic poll happens during this test.
    let server = Server::start(&site, &["--refresh", "1h", &election]).await?;
    let mut events = Events::of(&server).await?;
    events
        .next(|report| report["state"] == "elected" && report["ticks"]["last"]["outcome"] == "started")
        .await?;
    let _second = Running::start(&once(&site, &["--id", "b", "--priority", "2"], "true"))?;
    events.next(|report| report["waiting"] == json!([{ "id": "b", "value": "", "priority": 2 }])).await?;
    site.go()?;
    let report = events.next(|report| report["ticks"]["last"]["outcome"] == "finished").await?;
    assert!(report["ticks"]["next"].as_str() > report["ticks"]["last"]["tick"].as_str(), "{report}");
    Ok(())
}

#[tokio::test]
async fn a_sidecar_that_fails_keeps_its_answer_valid_too() -> Result<()> {
    let site = Site::needing(&[Tool::Postgres]).await?;
    let postgres = Postgres::start().await?;
    let url = format!("postgres://postgres@{}/postgres?create=yes", postgres.endpoints()[0]);
    let arguments = ["--url", &url, "--campaign", "--valid-for", "1h", "billing"];
    let sidecar = Server::start(&site, &arguments).await?;
    // Break the SQL function `list_queues`. Only reads of the queue call it, and a new candidate triggers
    // such a read.
    let fail = async {
        // Only a final error ends a sidecar. EL004 is the code of an unknown format.
        let body = "$$BEGIN RAISE 'another format' USING ERRCODE = 'EL004'; END$$";
        postgres.sql(0, &format!("UPDATE pg_proc SET prosrc = {body} WHERE proname = 'list_queues'")).await?;
        let elector = election::connect(&url).await?.elector("billing")?;
        tokio::spawn(async move { elector.campaign(Candidate::new("newcomer")?).await.map(drop) });
        Ok(())
    };
    outlasts_its_answer(&sidecar, &url, "billing", fail).await?;
    assert_eq!(sidecar.process.ended().await?.code, Some(125));
    Ok(())
}

on_backends!(an_election_that_fails_is_reported_and_stops_no_other: zk = Zk);
async fn an_election_that_fails_is_reported_and_stops_no_other(site: Site) -> Result<()> {
    let (ours, private) = (site.election("ours"), site.election("private"));
    // The sidecar must be refused before it joins, because the coordinator retries any later refusal.
    site.set_zk_permissions(&private, Permission::ADMIN).await?;

    let server = Server::start(&site, &["--campaign", &ours, &private]).await?;
    let token = server.leader(200, "").await?["leader"]["token"].clone();
    server.process.logs("cannot serve this election").await?;
    server.answers("/readyz", 200, "ready").await?;
    server.answers(&format!("/leader/{private}"), 503, "unknown").await?;
    server.answers("/metrics", 200, &format!("elect_ready{{election=\"{private}\"}} 0\n")).await?;
    let report = Events::of(&server).await?.next(|report| report["failed"] == true).await?;
    assert_eq!(report["election"], private);

    site.set_zk_permissions(&private, Permission::ALL).await?;
    server.answers(&format!("/leader/{private}"), 200, "").await?;
    server.answers("/metrics", 200, &format!("elect_ready{{election=\"{private}\"}} 1\n")).await?;
    assert_eq!(server.leader(200, "").await?["leader"]["token"], token);
    Ok(())
}

#[tokio::test]
async fn what_was_read_before_a_pause_is_not_reported_after_it() -> Result<()> {
    let site = Site::any().await?;
    let (election, (link, url)) = (site.election("billing"), site.proxied().await?);
    let _first =
        election::connect(&site.url()).await?.elector(&election)?.campaign(Candidate::new("first")?).await?;
    let server = Server::start(&site, &["--url", &url, &election]).await?;
    server.leader(503, "first").await?;
    server.process.pause()?;
    link.sever();
    // Stay paused for more than 3 s, after which the server no longer trusts its watch.
    sleep(Duration::from_millis(3200)).await;
    server.process.resume()?;
    assert_eq!(server.leader(503, "").await?["state"], "unknown");
    Ok(())
}

#[tokio::test]
async fn events_tell_the_leader_since_when_who_waits_and_the_last_changes() -> Result<()> {
    let site = Site::any().await?;
    let (election, other) = (site.election("billing"), site.election("other"));
    let elector = election::connect(&site.url()).await?.elector(&election)?;
    let first = elector.campaign(Candidate::new("first")?).await?;
    let server = Server::start(&site, &[&other, &election]).await?;
    let mut events = Events::of(&server).await?;
    assert_eq!(events.next(|_| true).await?["elections"], json!([other, election]));
    let found = events.next(|report| report["leader"]["id"] == "first").await?;
    assert_eq!((&found["election"], &found["since"]["exact"]), (&json!(election), &json!(false)));

    let second = tokio::spawn(async move { elector.campaign(Candidate::new("second")?).await });
    let queued = events.next(|report| report["waiting"][0]["id"] == "second").await?;
    assert_eq!(queued["since"], found["since"]);
    first.resign().await?;
    let _second = second.await??;
    let changed = events.next(|report| report["leader"]["id"] == "second").await?;
    assert_eq!(changed["since"], json!({ "at": changed["changes"][0]["at"], "exact": true }));
    assert_eq!((&changed["changes"][1]["leader"]["id"], &changed["waiting"]), (&json!("first"), &json!([])));
    events.next(|heartbeat| heartbeat["elections"].is_array()).await?;

    server.leader(503, "vacant").await?;
    server.answers(&format!("/leader/{election}"), 503, "second").await?;
    server.answers("/leader/typo", 404, &election).await?;
    Ok(())
}

#[tokio::test]
async fn it_starts_before_the_service_and_serves_a_page_that_loads_nothing() -> Result<()> {
    let site = Site::any().await?;
    let (link, url) = site.proxied().await?;
    link.cut().await?;
    let server = Server::start(&site, &["--url", &url, "--campaign", &site.election("billing")]).await?;
    server.answers("/readyz", 503, "cannot be reached").await?;
    let page = server.get("/").await?;
    assert!(page.headers()["content-security-policy"].to_str()?.starts_with("default-src 'none'"));
    assert_eq!(page.headers()["cache-control"], "no-store");
    assert!(!page.text().await?.contains("innerHTML"));
    link.heal().await?;
    server.leader(200, "").await?;
    Ok(())
}

#[tokio::test]
async fn a_port_that_is_taken_is_named() -> Result<()> {
    let (site, taken) = (Site::any().await?, TcpListener::bind("127.0.0.1:0")?);
    let address = taken.local_addr()?.to_string();
    finish(&site.elect(&["serve", "--listen", &address, "billing"])).await?.assert_logs(125, &address);
    Ok(())
}

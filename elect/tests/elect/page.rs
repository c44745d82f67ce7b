//! Tests the live page of `elect serve` in a browser.

use std::process::Command;

use anyhow::{Context, Result, bail};
use election::Candidate;
use serde_json::{Value, json};
use testkit::{process::LineProcess, proxy::Proxy};
use tokio::time::{Duration, Instant, sleep};

use crate::{
    cron::{RARELY, cron, once},
    serve::Server,
    shards::{join, join_failing},
    support::{PATIENCE, Site, finish},
};

/// A script that runs Chromium and exposes its `DevTools` protocol on standard input and output, one message
/// per line. Chromium exits when its input is closed.
const CHROMIUM: &str = r#"stdbuf -o0 tr '\n' '\0' |
    chromium --headless --no-sandbox --no-proxy-server --remote-debugging-pipe --user-data-dir="$0" 3<&0 4>&1 >&2 |
    stdbuf -o0 tr '\0' '\n'"#;

struct Browser {
    process: LineProcess,
    tab: Option<Value>,
}

impl Browser {
    async fn open(site: &Site, address: &str) -> Result<Self> {
        let process = LineProcess::start(Command::new("sh").args(["-c", CHROMIUM]).arg(site.folder.path()))?;
        let mut browser = Self { process, tab: None };
        let target =
            browser.call("Target.createTarget", json!({ "url": format!("http://{address}/") })).await?;
        let tab = json!({ "targetId": target["targetId"], "flatten": true });
        browser.tab = Some(browser.call("Target.attachToTarget", tab).await?["sessionId"].take());
        Ok(browser)
    }

    async fn call(&mut self, method: &str, parameters: Value) -> Result<Value> {
        let mut request = json!({ "id": 1, "method": method, "params": parameters });
        if let Some(tab) = &self.tab {
            request["sessionId"] = tab.clone();
        }
        self.process.write(&request.to_string())?;
        let reply =
            |line: &str| Ok(Some(serde_json::from_str::<Value>(line)?).filter(|reply| reply["id"] == 1));
        Ok(self.process.find(PATIENCE, reply).await?["result"].take())
    }

    async fn evaluate(&mut self, expression: &str) -> Result<Value> {
        Ok(self.call("Runtime.evaluate", json!({ "expression": expression })).await?["result"]["value"]
            .take())
    }

    /// Waits until the page shows all of `texts`, and returns the leader that it names.
    async fn shows(&mut self, texts: &[&str]) -> Result<String> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let page = self.evaluate("document.body.innerText").await?;
            if texts.iter().all(|text| page.as_str().is_some_and(|page| page.contains(text))) {
                let leader = self.evaluate("document.querySelector('.leader').innerText").await?;
                return Ok(leader.as_str().context("no leader")?.to_owned());
            }
            if Instant::now() > deadline {
                bail!("timed out: the page does not show {texts:?}: {page}");
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
}

#[tokio::test]
#[ignore = "needs chromium: cargo xtask test page"]
async fn the_page_is_live_escapes_values_fits_a_phone_and_names_no_leader_when_cut_off() -> Result<()> {
    let site = Site::any().await?;
    let (election, (to_service, url)) = (site.election("billing"), site.proxied().await?);
    let group = site.election("invoices");
    let server = Server::start(&site, &["--url", &url, &election, &group]).await?;
    let to_server = Proxy::to(&server.address).await?;
    let mut browser = Browser::open(&site, &to_server.endpoint()).await?;
    assert_eq!(browser.shows(&["Live", "on Raft", &format!("No leader in {election}")]).await?, "No leader");

    let (id, markup) = ("w".repeat(128), "<img src=x onerror=alert(1)>");
    let elector = election::connect(&site.url()).await?.elector(&election)?;
    let leadership =
        elector.campaign(Candidate::new(&id)?.with_value(markup.to_owned() + &"x".repeat(60_000))?).await?;
    let _second = tokio::spawn(async move { elector.campaign(Candidate::new("second")?).await });
    assert_eq!(
        browser.shows(&[markup, "Leading since", "second", &leadership.token().to_string()]).await?,
        id
    );
    let _first = join(&site.url(), &group, "early", 10).await?;
    browser.shows(&[&format!("No owner for 6 shards of {group}"), "early.", "10–15"]).await?;
    assert_eq!(browser.evaluate("document.querySelectorAll('.map .vacant').length").await?, 6);
    let _long = join(&site.url(), &group, &"m".repeat(119), 10).await?;
    browser.shows(&["Every shard has an owner", "16 shards, 2 members", "mmm."]).await?;
    for width in [390, 1280] {
        let screen = json!({ "width": width, "height": 800, "deviceScaleFactor": 1, "mobile": true });
        browser.call("Emulation.setDeviceMetricsOverride", screen).await?;
        assert_eq!(browser.evaluate("document.documentElement.scrollWidth").await?, width);
    }

    for (link, sign) in [(&to_service, "does not answer"), (&to_server, "Disconnected")] {
        link.sever();
        assert_eq!(browser.shows(&[sign]).await?, "Unknown");
        browser.shows(&[&format!("{group}\n\nUnknown")]).await?;
        assert_eq!(browser.evaluate("document.body.innerText.includes('early.')").await?, false);
        link.heal().await?;
        assert_eq!(browser.shows(&["Live", "Leading since", "early."]).await?, id);
    }
    browser.process.end_input();
    browser.process.ended(PATIENCE).await
}

#[tokio::test]
#[ignore = "needs chromium: cargo xtask test page"]
async fn failing_shards_raise_the_alarm() -> Result<()> {
    let site = Site::any().await?;
    let group = site.election("invoices");
    let _member = join_failing(&site.url(), &group).await?;
    let server = Server::start(&site, &[&group]).await?;
    let mut browser = Browser::open(&site, &server.address).await?;
    browser.shows(&[&format!("Failing work in 2 shards of {group}"), "2 shards failing", "3–4"]).await?;
    assert_eq!(
        browser.evaluate("document.querySelector('article').classList.contains('elected')").await?,
        false
    );
    browser.process.end_input();
    browser.process.ended(PATIENCE).await
}

#[tokio::test]
#[ignore = "needs chromium: cargo xtask test page"]
async fn a_one_shot_job_raises_the_alarm_by_its_ticks_and_not_by_its_leader() -> Result<()> {
    let site = Site::any().await?;
    let tick = finish(&once(&site, &["--attempts", "1"], "echo $ELECT_TICK; false")).await?.stdout;
    let server = Server::start(&site, &[&site.election("e")]).await?;
    let mut browser = Browser::open(&site, &server.address).await?;
    browser.shows(&["Unfinished ticks in", "has failed"]).await?;
    finish(&cron(&site, &["--rerun", tick.trim()], RARELY, "true")).await?;
    browser.shows(&[", finished", "Not running"]).await?;
    assert_eq!(browser.evaluate("document.title").await?, "Elections");
    browser.process.end_input();
    browser.process.ended(PATIENCE).await
}

#[tokio::test]
#[ignore = "needs chromium: cargo xtask test page"]
async fn without_names_the_page_shows_the_last_run_of_each_job_as_jobs_come_and_go() -> Result<()> {
    let site = Site::any().await?.on_own_server().await?;
    let server = Server::start(&site, &["--refresh", "200ms"]).await?;
    let mut browser = Browser::open(&site, &server.address).await?;
    for name in ["first", "second"] {
        finish(&site.elect(&["cron", "--once", RARELY, &site.election(name), "--", "true"])).await?;
    }
    finish(&once(&site, &["--id", "app-1", "--attempts", "1"], "exit 3")).await?;
    browser.shows(&["Unfinished ticks in", "\tapp-1\t", " s\t3\t"]).await?;
    finish(&site.elect(&["checkpoint", "--remove", &site.election("e")])).await?;
    // Two jobs are shown as cards instead of a table.
    browser.shows(&["Not running", "Last run\n"]).await?;
    assert_eq!(browser.evaluate("document.title").await?, "Elections");
    browser.process.end_input();
    browser.process.ended(PATIENCE).await
}

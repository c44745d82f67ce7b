//! Tests of shard groups in `elect status`, `elect observe` and `elect serve`.

use std::{future::pending, time::Duration};

use anyhow::Result;
use election::{Candidate, Coordinator, LeadershipHandle, shards::ShardGroup};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::{
    serve::{Events, Server},
    support::{Ended, Running, Site, finish_until, on_backends},
};

/// The task of a shard group member. Dropping this value aborts the task.
type Member = JoinSet<election::Result<()>>;

/// Starts a member of a group with 16 shards. The member runs until the returned value is dropped.
pub(crate) async fn join(url: &str, group: &str, id: &str, limit: u32) -> Result<Member> {
    join_on(election::connect(url).await?, group, id, &[], limit)
}

/// Like [`join`], but the member has no shard limit, and its work always fails on shards 3 and 4.
pub(crate) async fn join_failing(url: &str, group: &str) -> Result<Member> {
    join_on(election::connect(url).await?, group, "broken", &[3, 4], 16)
}

fn join_on(
    coordinator: Coordinator,
    group: &str,
    id: &str,
    failing: &'static [u32],
    limit: u32,
) -> Result<Member> {
    let group = ShardGroup::new(&coordinator, group, 16)?;
    let (group, candidate) = (group.limit(limit).settling_time(Duration::ZERO), Candidate::new(id)?);
    let work = move |shard: u32, leadership: LeadershipHandle| async move {
        anyhow::ensure!(!failing.contains(&shard), "a poisoned shard");
        leadership.cancelled().await;
        anyhow::Ok(())
    };
    Ok(JoinSet::from_iter([async move { group.candidate(candidate).spawn(work)?.join().await }]))
}

/// Repeats `elect status` until it prints `text`.
async fn status(site: &Site, arguments: &[&str], text: &str) -> Result<Ended> {
    let what = format!("a status with {text:?}");
    finish_until(&what, site.elect(&["status"]).args(arguments), |ended| ended.stdout.contains(text)).await
}

/// Returns the cells of the rows that describe elections.
fn rows<'a>(site: &Site, table: &'a Ended) -> Vec<Vec<&'a str>> {
    let own = table.stdout.lines().filter(|line| line.starts_with(&site.election("")));
    own.map(|line| line.split_whitespace().collect()).collect()
}

on_backends!(status_shows_a_group_as_one_entry);
async fn status_shows_a_group_as_one_entry(site: Site) -> Result<()> {
    let site = site.on_own_server().await?;
    let group = site.election("billing");
    let lookalikes = ["billing.shards.16", "other.shards.1"].map(|name| site.election(name));
    let coordinator = election::connect(&site.url()).await?;
    let mut leaderships = Vec::new();
    for name in &lookalikes {
        leaderships.push(coordinator.elector(name)?.campaign(Candidate::new("plain")?).await?);
    }
    // The first member shares the session of these leaderships. If a stall ends that session, the `check`
    // calls below report it, and the test is retried.
    let _first = join_on(coordinator, &group, "first", &[], 10)?;
    let named = status(&site, &[&group], "10/16  10").await?;
    leaderships[0].check()?;
    let table = rows(&site, &named);
    let id = table[0][2];
    let expected =
        [[&group, "settled", id, "10/16", "10", "0-9"], [&group, "vacant", "-", "6/16", "-", "10-15"]];
    assert!(named.code == Some(1) && id.starts_with("first.") && table == expected, "{named:?}");

    let listed = status(&site, &[], "10/16  10").await?;
    leaderships[0].check()?;
    let table = rows(&site, &listed);
    assert_eq!([table[0][0], table[1][0]], lookalikes, "{listed:?}");
    assert!(listed.code == Some(0) && table[2..] == expected, "{listed:?}");

    let _second = join(&site.url(), &group, "second", 6).await?;
    let full = status(&site, &["--json", &group], r#""vacant":[]"#).await?;
    leaderships[0].check()?;
    let report: Value = serde_json::from_str(&full.stdout)?;
    let first = json!({ "id": id, "state": "settled", "quota": 10, "shards": Vec::from_iter(0..10), "failing": [], "overdue": [] });
    let shares = json!({ "shards": 16, "members": [first, report["group"]["members"][1]], "vacant": [] });
    assert_eq!(
        (full.code, report),
        (Some(0), json!({ "election": group, "state": "group", "group": shares }))
    );

    let namesake = election::connect(&site.url()).await?.elector(&group)?;
    let _leads = namesake.campaign(Candidate::new("plain")?).await?;
    let named = status(&site, &[&group], "plain").await?;
    assert!(named.code == Some(0) && rows(&site, &named).len() == 1, "{named:?}");
    Ok(())
}

on_backends!(the_shards_of_a_dead_group_are_vacant: kubernetes = Kubernetes, postgres = Postgres, redis = Redis, s3 = S3);
async fn the_shards_of_a_dead_group_are_vacant(site: Site) -> Result<()> {
    let (group, (link, url)) = (site.election("billing"), site.proxied().await?);
    let _member = join(&url, &group, "first", 16).await?;
    status(&site, &["--json", &group], r#""vacant":[]"#).await?;
    link.sever();
    let dead = status(&site, &[&group], "vacant").await?;
    assert!(
        dead.code == Some(1) && rows(&site, &dead) == [[&group, "vacant", "-", "16/16", "-", "0-15"]],
        "{dead:?}"
    );
    Ok(())
}

#[tokio::test]
async fn a_group_with_failing_shards_is_not_healthy() -> Result<()> {
    let site = Site::any().await?;
    let group = site.election("billing");
    let _member = join_failing(&site.lasting_url(), &group).await?;
    let server = Server::start(&site, &[&group]).await?;
    let is_failing = |report: &Value| {
        report["group"]["members"][0]["failing"] == json!([3, 4]) && report["group"]["vacant"] == json!([])
    };
    assert_eq!(Events::of(&server).await?.next(is_failing).await?["healthy"], false);

    let named = status(&site, &["--json", &group], r#""failing":[3,4],"overdue":[]}],"vacant":[]"#).await?;
    assert_eq!(named.code, Some(1));
    let named = status(&site, &[&group], "16/16  16").await?;
    let table = rows(&site, &named);
    assert_eq!(table[1..], [[group.as_str(), "failing", table[0][2], "2/16", "-", "3-4"]], "{named:?}");
    Ok(())
}

#[tokio::test]
async fn a_group_with_work_that_does_not_stop_is_not_healthy() -> Result<()> {
    let site = Site::any().await?;
    let name = site.election("billing");
    let group = ShardGroup::new(&election::connect(&site.lasting_url()).await?, &name, 16)?;
    let group = group.settling_time(Duration::ZERO).watchdog(Duration::from_secs(10));
    let hang = |_, _| pending::<election::Result<()>>();
    let candidate = Candidate::new("deadlocked")?;
    let _first = JoinSet::from_iter([async move { group.candidate(candidate).spawn(hang)?.join().await }]);
    assert_eq!(status(&site, &[&name], "16/16  16").await?.code, Some(0));
    let _second = join(&site.lasting_url(), &name, "second", 16).await?;
    let named = status(&site, &[&name], "8/16   -").await?;
    assert!(named.code == Some(1) && named.stdout.contains("overdue"), "{named:?}");
    Ok(())
}

#[tokio::test]
async fn a_running_group_is_not_called_vacant() -> Result<()> {
    let site = Site::any().await?;
    let group = site.election("billing");
    let _member = join(&site.url(), &group, "first", 16).await?;
    let server = Server::start(&site, &[&group]).await?;
    let report = Events::of(&server).await?.next(|report| report["healthy"] == true).await?;
    assert_eq!(report["state"], "group");
    server.answers("/leader", 503, r#""state":"group""#).await?;
    server.answers("/readyz", 200, "ready").await?;
    server.answers("/metrics", 200, &format!("elect_candidates{{election=\"{group}\"}} 1\n")).await?;
    let observer = Running::start(&site.elect(&["observe", &group]))?;
    observer.prints("a shard group").await?;
    assert!(!observer.stdout().contains("no leader"), "{}", observer.stdout());
    Ok(())
}

#[tokio::test]
async fn events_have_the_shares_of_a_group_and_no_old_ones_during_an_outage() -> Result<()> {
    let site = Site::any().await?;
    let (group, (link, url)) = (site.election("billing"), site.proxied().await?);
    let server = Server::start(&site, &["--url", &url, &group]).await?;
    let mut events = Events::of(&server).await?;
    assert_eq!(events.next(|report| report["state"] == "vacant").await?.get("group"), None);
    let _first = join(&site.url(), &group, "first", 14).await?;
    events.next(|report| report["group"]["vacant"] == json!([14, 15])).await?;
    link.sever();
    assert_eq!(events.next(|report| report["state"] == "unknown").await?.get("group"), Some(&Value::Null));
    let _second = join(&site.url(), &group, "second", 2).await?;
    link.heal().await?;
    events.next(|report| report["group"]["vacant"] == json!([])).await.map(drop)
}

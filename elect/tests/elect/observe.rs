//! Tests of `elect observe` and `elect status`.

use std::process::Command;

use anyhow::Result;
use election::Candidate;
use futures::future::try_join_all;
use rustix::process::Signal;
use serde_json::{Value, json};
use testkit::{
    etcd::{Etcd, EtcdOptions},
    until,
};

use crate::support::{ELECT, PATIENCE, Running, Site, elect, finish, on_backends};

fn objects(lines: &str) -> Result<Vec<Value>> {
    Ok(serde_json::Deserializer::from_str(lines).into_iter().collect::<Result<_, _>>()?)
}

on_backends!(observe_reports_leaders_and_no_old_one_during_an_outage);
async fn observe_reports_leaders_and_no_old_one_during_an_outage(site: Site) -> Result<()> {
    let (election, (link, url)) = (site.election("billing"), site.proxied().await?);
    let observer = Running::start(&site.elect(&["observe", "--json", "--url", &url, &election]))?;
    observer.prints("vacant").await?;
    let elector = election::connect(&site.url()).await?.elector(&election)?;
    let first = elector.campaign(Candidate::new("first")?.with_value("10.0.0.7:80")?).await?;
    let line: Value = serde_json::from_str(&observer.prints("first").await?)?;
    let leader = json!({ "id": "first", "value": "10.0.0.7:80", "token": first.token().get().to_string() });
    assert_eq!(line, json!({ "at": line["at"], "election": election, "state": "elected", "leader": leader }));

    link.sever();
    let latest = async |state: &str| {
        let is_latest =
            || async { Ok(objects(&observer.stdout())?.pop().filter(|line| line["state"] == state)) };
        until(state, PATIENCE, is_latest).await
    };
    assert_eq!(latest("unknown").await?["leader"], Value::Null);
    first.resign().await?;
    let _second = elector.campaign(Candidate::new("second")?).await?;
    link.heal().await?;
    observer.prints("second").await?;

    assert_eq!(observer.ended_after(Signal::TERM).await?.code, Some(0));
    Ok(())
}

#[tokio::test]
async fn observe_escapes_values_and_ends_with_its_reader() -> Result<()> {
    let site = Site::any().await?;
    let election = site.election("billing");
    let elector = election::connect(&site.url()).await?.elector(&election)?;
    let leadership = elector.campaign(Candidate::new("first")?.with_value(&b"a\n\x1b[2J\xff"[..])?).await?;
    let mut command = Command::new("sh");
    command.args(["-c", r#"{ "$0" observe "$1"; echo "exit code $?" >&2; } | head -1"#, ELECT, &election]);
    let pipeline = Running::start(command.env("ELECT_URL", site.url()))?;
    let expected =
        format!("Z {election}: first leads with token {}: a\\n\\u{{1b}}[2J\u{fffd}", leadership.token());
    let line = pipeline.prints("first").await?;
    assert!(line.ends_with(&expected), "{line}");
    // `elect observe` only notices that `head` has exited when it next writes a line, so keep
    // changing the value.
    until("observe to end", PATIENCE, || async {
        leadership.set_value(format!("{:?}", tokio::time::Instant::now())).await?;
        pipeline.exit_status()
    })
    .await?;
    assert_eq!(pipeline.stderr(), "exit code 0\n");
    Ok(())
}

on_backends!(status_lists_the_queue_and_tells_the_outcome_by_its_exit_code);
async fn status_lists_the_queue_and_tells_the_outcome_by_its_exit_code(site: Site) -> Result<()> {
    let (election, vacant) = (site.election("billing"), site.election("vacant"));
    let elector = election::connect(&site.url()).await?.elector(&election)?;
    let leadership = elector.campaign(Candidate::new("first")?.with_value("here")?).await?;
    let (token, second) = (leadership.token().get().to_string(), Candidate::new("second")?);
    let waiting = tokio::spawn(async move { elector.campaign(second).await });
    site.candidates(&election, 2).await?;

    let led = finish(&site.elect(&["status", "--json", &election])).await?;
    let expected = json!({
        "election": election,
        "state": "elected",
        "leader": { "id": "first", "value": "here", "token": token },
        "waiting": [{ "id": "second", "value": "" }],
    });
    assert_eq!((led.code, objects(&led.stdout)?), (Some(0), vec![expected]), "{led:?}");

    let table = finish(&site.elect(&["status", &election, &vacant])).await?;
    let rows: Vec<Vec<&str>> = table.stdout.lines().map(|line| line.split_whitespace().collect()).collect();
    let expected: [&[&str]; 4] = [
        &["ELECTION", "STATE", "ID", "PRIORITY", "TOKEN", "VALUE"],
        &[&election, "leads", "first", "0", &token, "here"],
        &[&election, "waits", "second", "0", "-"],
        &[&vacant, "vacant", "-", "-", "-"],
    ];
    assert!(table.code == Some(1) && rows == expected, "{table:?}");

    let (link, url) = site.proxied().await?;
    link.cut().await?;
    let unreachable = finish(&site.elect(&["status", "--url", &url, &election])).await?;
    assert_eq!((unreachable.code, unreachable.stdout.as_str()), (Some(75), ""), "{unreachable:?}");
    waiting.abort();
    Ok(())
}

#[tokio::test]
async fn an_observer_leaves_the_session_file_and_the_member_of_its_url_alone() -> Result<()> {
    let site = Site::any().await?;
    let url = site.url() + "&session_file=session&node=1&data=data";
    let observer = Running::start(&site.elect(&["observe", "--url", &url, &site.election("billing")]))?;
    observer.prints("no leader").await?;
    assert_eq!(std::fs::read_dir(site.folder.path())?.count(), 0);
    Ok(())
}

on_backends!(status_lists_the_other_elections_if_one_is_unreadable: zk = Zk);
async fn status_lists_the_other_elections_if_one_is_unreadable(site: Site) -> Result<()> {
    let (ours, private) = (site.election("ours"), site.election("private"));
    let elector = election::connect(&site.url()).await?.elector(&ours)?;
    let _ours = elector.campaign(Candidate::new("first")?).await?;
    let bob = election::connect(&site.url().replace("://", "://bob:secret@")).await?.elector(&private)?;
    let leadership = bob.campaign(Candidate::new("bob")?).await?;
    leadership.save_checkpoint("saved").await?;
    let lists = async |expected: &[&str], warning| {
        let listed = finish(&site.elect(&["status", "--json"])).await?;
        let states: Vec<_> = objects(&listed.stdout)?.iter().map(|line| line["state"].clone()).collect();
        assert_eq!(states, expected, "{listed:?}");
        listed.assert_logs(0, warning);
        anyhow::Ok(())
    };
    lists(&["elected"], "may be incomplete").await?;

    // The election's name becomes visible once its owner shares the checkpoints' parent znode.
    let owner = zookeeper_client::Client::connect(&site.service.endpoints()[0]).await?;
    owner.auth("digest", b"bob:secret").await?;
    owner
        .set_acl(&format!("/{}/.checkpoints", site.root), &zookeeper_client::Acls::anyone_all(), None)
        .await?;
    lists(&["elected", "unknown"], "cannot read an election").await?;
    assert_eq!(finish(&site.elect(&["status", &private])).await?.code, Some(125));
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn status_warns_if_etcd_does_not_compact_its_history() -> Result<()> {
    let etcd = Etcd::start(EtcdOptions::new().flag("--quota-backend-bytes=33554432")).await?;
    let (admin, url) = (etcd.admin().await?, format!("etcd://{}?ttl=6s", etcd.authority()));
    // At one write every 2 s, these revisions look like nine hours of history.
    for _ in 0..160 {
        try_join_all((0..100).map(|_| admin.put("key", &[0; 500]))).await?;
    }
    let _leader = election::connect(&url).await?.elector("e")?.campaign(Candidate::default()).await?;
    let status = elect(&["status", "--url", &url, "e"]);
    tokio::select! {
        ended = finish(&status) => ended?.assert_logs(0, "--auto-compaction-retention"),
        Err(error) = admin.put_every(std::time::Duration::from_secs(2), "tick") => return Err(error),
    }
    Ok(())
}

on_backends!(commands_that_only_read_create_no_znode: zk = Zk);
async fn commands_that_only_read_create_no_znode(site: Site) -> Result<()> {
    for arguments in [&["status"][..], &["status", "e"], &["checkpoint", "e"]] {
        let ended = finish(&site.elect(arguments)).await?;
        assert!(matches!(ended.code, Some(0 | 1)), "{ended:?}");
    }
    let admin = zookeeper_client::Client::connect(&site.service.endpoints()[0]).await?;
    assert_eq!(admin.check_stat(&format!("/{}", site.root)).await?, None);
    Ok(())
}

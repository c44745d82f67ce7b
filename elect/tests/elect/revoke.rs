//! Tests of `elect revoke` with services that use the library.

use std::{
    collections::HashMap,
    fs,
    os::unix::fs::{PermissionsExt, chown},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result};
use election::clock::Instant;
use election_conformance::assert_safe;
use election_core::session_file::{Contents, Owner};
use rustix::process::Signal;
use testkit::{
    need::{self, Tool},
    ports::Port,
    service::{embedded_admin, ready_group_leader, slowed},
    until,
};

use crate::{
    machine::Cgroup,
    supervised::{child_of, claiming, death_of, ensure_dead, lines, send, service},
    support::{ELECT, Ended, PATIENCE, Running, Site, elect, finish, on_backends},
};

/// A wrapper that starts an orphan in another process session, writes its PID to the file `orphan`, and then
/// executes the remaining arguments.
const WITH_ORPHAN: [&str; 4] = ["sh", "-c", r#"(setsid sleep 120 & echo $! > orphan); exec "$@""#, "sh"];

fn orphan(site: &Site) -> Result<u32> {
    Ok(lines(site, "orphan").first().context("no orphan")?.parse()?)
}

/// A cgroup with the layout that systemd creates for a unit with `Delegate=`: the service runs in `main`, and
/// `ExecStopPost=` runs in `.control`.
struct Unit(Cgroup);

impl Unit {
    const SUBGROUPS: [&str; 3] = ["main", "workers", ".control"];

    fn create(site: &Site) -> Result<Self> {
        need::require(Tool::Cgroup)?;
        // `elect revoke` recognizes a systemd unit by the `.service` suffix.
        let cgroup = Cgroup::new(&site.folder.path().with_extension("service"))?;
        Self::SUBGROUPS.iter().try_for_each(|name| fs::create_dir(cgroup.0.join(name)))?;
        Ok(Self(cgroup))
    }

    fn procs(&self, subgroup: &str) -> String {
        self.0.0.join(subgroup).join("cgroup.procs").display().to_string()
    }

    /// Starts the service `a` in the unit, with `wrapper` prepended to its command line.
    fn start(&self, site: &Site, url: &str, wrapper: &[&str]) -> Result<Running> {
        let enter = ["sh", "-c", r#"echo $$ > "$0" && exec "$@""#, &self.procs("main")];
        service(site, url, "a", &[&enter, wrapper].concat())
    }

    /// Runs `elect revoke` in the unit, from another directory and with no URL.
    async fn stop_post(&self, site: &Site, subgroup: &str) -> Result<Ended> {
        let mut revoke = Command::new("sh");
        revoke.args(["-c", r#"echo $$ > "$0" && exec "$@""#, &self.procs(subgroup), ELECT, "revoke"]);
        finish(revoke.arg(site.path("a.session")).env_remove("ELECT_URL")).await
    }
}

#[track_caller]
fn assert_says(ended: &Ended, code: i32, says: &str) {
    assert!(
        ended.code == Some(code) && format!("{}{}", ended.stdout, ended.stderr).contains(says),
        "{ended:?}"
    );
}

/// Writes a changed copy of `a.session`.
fn forge(site: &Site, name: &str, change: impl FnOnce(&mut Contents)) -> Result<()> {
    let mut contents = Contents::read(&site.path("a.session"))?;
    change(&mut contents);
    let path = site.path(name);
    fs::write(&path, contents.encode())?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o600))?)
}

fn looks_dead(owner: &mut Owner) {
    (owner.process.started, owner.cgroup) = (1, "/gone.service".into());
}

on_backends!(as_an_entry_point_it_kills_the_orphans_and_ends_the_session);
async fn as_an_entry_point_it_kills_the_orphans_and_ends_the_session(site: Site) -> Result<()> {
    let wrapper = [&[ELECT, "revoke", "a.session", "--"][..], &WITH_ORPHAN].concat();
    let first = service(&site, &site.url(), "a", &wrapper)?;
    let leader = claiming(&site, 0).await?;
    let _second = service(&site, &site.url(), "b", &[])?;
    site.candidates(&site.election("e"), 2).await?;
    first.logs("found the session").await?;
    send(leader.pids[0], Signal::KILL)?;
    assert_says(&first.ended().await?, 137, "ended the session");
    assert_eq!(site.queue_length().await?, 1);
    ensure_dead(&[orphan(&site)?]).context("SAFETY BROKEN")?;
    assert_eq!(claiming(&site, leader.token).await?.id, "b");
    Ok(())
}

on_backends!(in_a_unit_it_ends_the_session_when_the_cgroup_is_empty);
async fn in_a_unit_it_ends_the_session_when_the_cgroup_is_empty(site: Site) -> Result<()> {
    let unit = Unit::create(&site)?;
    let first = unit.start(&site, &site.url(), &[])?;
    claiming(&site, 0).await?;
    first.kill()?;
    assert_says(&unit.stop_post(&site, "main").await?, 0, "the session has ended");
    assert_eq!(site.queue_length().await?, 0);
    assert_says(&unit.stop_post(&site, "main").await?, 0, "no session");
    Ok(())
}

#[tokio::test]
async fn it_refuses_while_the_service_or_anything_that_it_started_is_alive() -> Result<()> {
    let site = Site::any().await?;
    let unit = Unit::create(&site)?;
    let url = format!("{}&ttl=5m", site.url());
    let first = unit.start(&site, &url, &WITH_ORPHAN)?;
    claiming(&site, 0).await?;
    let from_outside = async || finish(&site.elect(&["revoke", "--json", "a.session"])).await;
    first.pause()?;
    assert_says(&unit.stop_post(&site, ".control").await?, 1, "still exists");
    first.kill()?;
    // The orphan is first in the same subgroup as `elect revoke`, and then in another subgroup of the unit.
    assert_says(
        &unit.stop_post(&site, "main").await?,
        1,
        &format!("process {} is still running", orphan(&site)?),
    );
    fs::write(unit.procs("workers"), orphan(&site)?.to_string())?;
    assert_says(&unit.stop_post(&site, ".control").await?, 1, "is not empty");
    assert_says(&from_outside().await?, 1, r#""outcome":"refused""#);
    assert_eq!(site.queue_length().await?, 1);

    // systemd removes the cgroup of a unit that has stopped.
    unit.0.remove();
    death_of(&[orphan(&site)?]).await?;
    assert_says(&from_outside().await?, 0, r#""outcome":"ended""#);
    assert_eq!(site.queue_length().await?, 0);
    Ok(())
}

/// Each forged file names the session of a live leader, so `elect revoke` must not end that session.
#[tokio::test]
async fn a_reused_pid_an_earlier_boot_and_another_namespace_prove_nothing() -> Result<()> {
    let site = Site::any().await?;
    let _leader = service(&site, &site.lasting_url(), "a", &[])?;
    claiming(&site, 0).await?;
    type Change = fn(&mut Owner);
    let changes: [(Change, &str); 5] = [
        (|owner| owner.boot = "earlier".into(), "earlier boot"),
        (|owner| owner.pid_namespace = "pid:[1]".into(), "another pid namespace"),
        (|owner| owner.cgroup_namespace = "cgroup:[1]".into(), "another cgroup namespace"),
        (|owner| owner.cgroup = "/../gone.service".into(), "is not a cgroup"),
        (|owner| owner.cgroup = String::new(), "is not a cgroup"),
    ];
    for (change, says) in changes {
        forge(&site, "forged", |Contents { owner, .. }| {
            looks_dead(owner);
            change(owner);
        })?;
        assert_says(&finish(&site.elect(&["revoke", "forged"])).await?, 1, says);
    }
    // With a different start time, the service's PID appears to have been reused by another process.
    forge(&site, "forged", |Contents { owner, .. }| owner.process.started = 1)?;
    assert_says(&finish(&site.elect(&["revoke", "forged"])).await?, 1, "refused");
    // Simulate a supervisor that has no children left, and has reused the PID of the service's parent.
    let reuse = r#"sed "s/^ancestors .*/ancestors $PPID@1/" a.session > forged; exit 5"#;
    let reused = finish(&site.elect(&["revoke", "forged", "--", "sh", "-c", reuse])).await?;
    assert_says(&reused, 5, "was not started by");
    assert_says(&finish(&site.elect(&["revoke", "a.jsonl"])).await?, 125, "not a session file");
    assert_eq!(site.queue_length().await?, 1);
    Ok(())
}

#[tokio::test]
async fn it_needs_a_visible_cgroup_a_file_of_its_own_user_and_a_reachable_service_and_lingers() -> Result<()>
{
    let site = Site::any().await?;
    let unit = Unit::create(&site)?;
    let (link, url) = site.proxied().await?;
    let first = unit.start(&site, &format!("{url}&ttl=5m&timeout=2s"), &[])?;
    claiming(&site, 0).await?;
    first.kill()?;
    let with_mount = async |kind: &str, options: &str| {
        let script =
            format!("mount -t {kind} none /sys/fs/cgroup && exec {ELECT} revoke {options} a.session");
        let mut revoke = Command::new("unshare");
        revoke.args(["--mount", "sh", "-c", &script]).env_remove("ELECT_URL");
        finish(revoke.current_dir(site.folder.path())).await
    };
    assert_says(&with_mount("tmpfs", "").await?, 1, "no cgroup2 file system");
    let file = site.path("a.session");
    chown(&file, Some(65534), None)?;
    assert_says(&unit.stop_post(&site, ".control").await?, 1, "another user can write");
    chown(&file, Some(0), None)?;
    link.cut().await?;
    assert_says(&unit.stop_post(&site, ".control").await?, 75, "raft");
    assert_eq!(site.queue_length().await?, 1);
    link.heal().await?;

    // Mount cgroup v2 directly at /sys/fs/cgroup, as on a system without cgroup v1.
    let (before, linger) = (Instant::now(), slowed(Duration::from_secs(1)));
    let options = format!("--linger {}ms", linger.as_millis());
    assert_says(&with_mount("cgroup2", &options).await?, 0, "the session has ended");
    assert_safe!(Instant::now() >= before + linger, "it did not wait for --linger");
    assert_eq!(site.queue_length().await?, 0);
    Ok(())
}

/// The TTL is longer than the test's timeout, so the session cannot end by expiring.
#[tokio::test]
async fn the_session_of_a_dead_raft_member_is_ended_through_the_others() -> Result<()> {
    revoke_a_member(|members, node| format!("rafts://{members}?profile=fast&ttl=5m&data=data-{node}")).await
}

#[tokio::test]
async fn the_session_of_a_dead_paxos_member_is_ended_through_the_others() -> Result<()> {
    revoke_a_member(|members, _| format!("paxos+tls://{members}?ttl=5s&heartbeat=100ms&accept_data_loss=yes"))
        .await
}

async fn revoke_a_member(url: impl Fn(&str, usize) -> String) -> Result<()> {
    let site = Site::any().await?;
    let ports = [Port::lease()?, Port::lease()?, Port::lease()?];
    let members = ports.iter().map(|port| port.address().to_string()).collect::<Vec<_>>().join(",");
    let certificates = testkit::tls::RaftCertificates::new(3)?;
    let url = |node: usize| {
        let tls = certificates.query(&format!("node-{node}"));
        format!("{}&timeout=30s&node={node}&{tls}", url(&members, node))
    };
    let admin = embedded_admin(&url(1)).await?;
    let member = |node: usize| {
        let id = format!("m{node}");
        let service = service(&site, &url(node), &id, &[ELECT, "revoke", &format!("{id}.session"), "--"])?;
        anyhow::Ok((id, service))
    };
    let mut members = (1..=3).map(member).collect::<Result<HashMap<_, _>>>()?;
    let leader = claiming(&site, 0).await?;
    // Two members can elect a leader before the third is a voter. If one of the two died then, a Paxos group
    // would lose its majority and with it all sessions, so `elect revoke` would have no session to end.
    ready_group_leader(&admin).await?;
    send(leader.pids[0], Signal::KILL)?;
    let crashed = members.remove(&leader.id).context("no such member")?;
    assert_says(&crashed.ended().await?, 137, "ended the session");
    assert_ne!(claiming(&site, leader.token).await?.id, leader.id);
    Ok(())
}

#[tokio::test]
async fn as_process_1_it_passes_on_sigterm_and_ends_the_session_after_a_crash() -> Result<()> {
    let site = Site::needing(&[Tool::Namespaces]).await?;
    let mut token = 0;
    let wrapper =
        ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", ELECT, "revoke", "a.session", "--"];
    for crashes in [true, false] {
        let container = service(&site, &site.lasting_url(), "a", &wrapper)?;
        token = claiming(&site, token).await?.token;
        let first = child_of(container.id())?;
        if crashes {
            send(child_of(first)?, Signal::KILL)?;
        } else {
            send(first, Signal::TERM)?;
        }
        assert_eq!(container.ended().await?.code, Some(if crashes { 137 } else { 0 }));
        assert_eq!(site.queue_length().await?, 0);
    }
    Ok(())
}

/// The shell starts the service and then executes `elect revoke`. The service is therefore a descendant of
/// `elect revoke`, but not of COMMAND.
#[tokio::test]
async fn a_service_that_was_started_before_it_is_neither_killed_nor_taken_for_dead() -> Result<()> {
    let site = Site::any().await?;
    let script = format!(
        r#"timeout 60 "$@" &
        exec {ELECT} revoke a.session -- sh -c 'until [ -e go ] || [ ! -d "$PWD" ]; do sleep 0.02; done'"#
    );
    let revoke = service(&site, &site.lasting_url(), "a", &["sh", "-c", &script, "sh"])?;
    let leader = claiming(&site, 0).await?;
    site.go()?;
    let ended = revoke.ended().await?;
    let records = site.records(&site.election("e")).await?;
    send(leader.pids[0], Signal::KILL)?;
    assert_says(&ended, 0, "was not started by");
    assert_eq!(records.len(), 1);
    Ok(())
}

on_backends!(a_url_of_another_cluster_ends_no_session);
async fn a_url_of_another_cluster_ends_no_session(site: Site) -> Result<()> {
    need::require(Tool::Cgroup)?;
    let (twin, election) = (site.on_own_server().await?, site.election("e"));
    let _stranger = service(&twin, &twin.lasting_url(), "a", &[])?;
    let _leader = service(&site, &site.lasting_url(), "a", &[])?;
    tokio::try_join!(claiming(&site, 0), claiming(&twin, 0))?;
    for (url, code, says) in [
        (String::new(), 1, "has connected without a URL"),
        (twin.url(), 1, "was not found at `ELECT_URL`"),
        (site.url(), 0, "the session has ended"),
    ] {
        forge(&site, "forged", |contents| {
            contents.url.clear();
            // The owner is alive, so on etcd it would replace its lease during a linger.
            contents.linger = Duration::ZERO;
            looks_dead(&mut contents.owner);
        })?;
        assert_says(&finish(site.elect(&["revoke", "forged"]).env("ELECT_URL", url)).await?, code, says);
        assert_eq!(twin.records(&election).await?.len(), 1);
    }
    Ok(())
}

/// `ELECT_SESSION_FILE` is already set in a systemd unit that also uses `ExecStopPost=`, for example.
#[tokio::test]
async fn it_keeps_an_inherited_session_file() -> Result<()> {
    let mut revoke = elect(&["revoke", "--", "printenv", "ELECT_SESSION_FILE"]);
    assert_says(&finish(revoke.env("ELECT_SESSION_FILE", "/inherited")).await?, 0, "/inherited");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn it_warns_if_the_session_gets_out_of_reach_and_a_signal_ends_its_wait() -> Result<()> {
    let site = Site::any().await?;
    let (link, url) = site.proxied().await?;
    let (url, wrapper) =
        (format!("{url}&ttl=5m&timeout=2s"), [ELECT, "revoke", "--linger", "5m", "a.session", "--"]);
    let revoke = service(&site, &url, "a", &wrapper)?;
    let pid = claiming(&site, 0).await?.pids[0];
    revoke.logs("found the session").await?;
    link.cut().await?;
    revoke.logs("a crash would wait for the TTL").await?;
    send(pid, Signal::KILL)?;
    // Repeat the signal, because `elect revoke` forwards signals to the service until it notices the crash.
    until("a signal to end the wait", PATIENCE, || async {
        let _ = revoke.signal(Signal::TERM);
        Ok(revoke.stderr().find("interrupted by a signal"))
    })
    .await?;
    assert_eq!(revoke.ended().await?.code, Some(137));
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn it_warns_if_no_session_appears_and_refuses_a_file_that_cannot_be_written() -> Result<()> {
    let refused = finish(&elect(&["revoke", "/no/such/folder/session", "--", "true"])).await?;
    assert_says(&refused, 125, "its directory does not exist");
    for arguments in [&["sleep"][..], &[ELECT], &["billing", "8081"], &["nice", "--", "true"]] {
        assert_says(&finish(elect(&["revoke"]).args(arguments)).await?, 125, "`elect revoke -- COMMAND`");
    }
    let crashed = finish(&elect(&["revoke", "--", "sh", "-c", "kill -9 $$"])).await?;
    assert_says(&crashed, 137, "no usable session file");
    let revoke = Running::start(&elect(&["revoke", "--", "sleep", "120"]))?;
    revoke.logs("no usable session file").await?;
    revoke.ended_after(Signal::TERM).await.map(drop)
}

// The inner `elect` stands in for any program that uses the library.
on_backends!(a_campaign_behind_its_own_supervisor_fails_and_names_revoke);
async fn a_campaign_behind_its_own_supervisor_fails_and_names_revoke(site: Site) -> Result<()> {
    let (election, url) = (site.election("e"), site.lasting_url());
    let nested = async |inner: &[&str]| {
        finish(site.elect(&["run", &election, "--"]).args(inner).env("ELECT_URL", &url)).await
    };
    assert_says(&nested(&[ELECT, "run", &election, "--", "true"]).await?, 125, "`elect revoke -- PROGRAM`");
    // With a different token, the `ELECT_*` variables belong to an earlier leadership or to another service,
    // so the inner campaign waits as usual.
    let waits =
        nested(&["env", "ELECT_TOKEN=0", ELECT, "run", "--wait", "300ms", &election, "--", "true"]).await?;
    waits.assert_code(76);
    Ok(())
}

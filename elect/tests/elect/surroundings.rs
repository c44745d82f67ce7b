//! Tests of `elect run` on a machine with scarce resources or restricted permissions, and alongside processes
//! that do not belong to COMMAND.

use std::{
    env,
    fs::{self, File},
    iter,
    os::unix::fs::symlink,
    path::Path,
    process::{self, Command},
};

use anyhow::{Context, Result};
use rustix::process::Signal;
use serde_json::{Value, json};
use testkit::{Backend, need::Tool, until};

use crate::{
    run::{UNTIL_GO, shell, wrapped},
    supervised::{ensure_dead_in_time, is_alive, lines, send, ticker, ticking},
    support::{PATIENCE, Running, Site, finish},
};

/// A script that runs its arguments (`elect` and its options) as the user `$0`. That user does not need
/// access to the directory that contains `elect`.
const AS_USER: &str = r#"exec 9< "$1"; shift
    exec setpriv --reuid "$0" --regid "$0" --clear-groups --pdeathsig keep /proc/self/fd/9 "$@""#;

/// Returns a user id that has no processes. Concurrent tests must pass different values of `n`.
fn unused_user(n: u32) -> String {
    (1_000_000 + process::id() * 2 + n).to_string()
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_credential_plugin_keeps_its_exit_status_and_its_agent() -> Result<()> {
    let site = Site::on(Backend::Kubernetes).await?;
    let url = site.url();
    let parameters = election_core::backend::url::parameters(url.split_once('?').context("no parameters")?.1);
    let (_, path) = parameters.flatten().find(|(name, _)| *name == "kubeconfig").context("no kubeconfig")?;
    let mut config: Value = serde_json::from_slice(&fs::read(path)?)?;
    let version = "client.authentication.k8s.io/v1beta1";
    let answer =
        json!({ "apiVersion": version, "kind": "ExecCredential", "status": config["users"][0]["user"] });
    // The plugin's output stays open after it exits. If `elect` reaped all of its children, it would
    // therefore take the plugin's exit status before the Kubernetes client could.
    let plugin = format!("sleep 60 > /dev/null 2>&1 & echo $! >> agents; echo '{answer}'; sleep 0.3 &");
    config["users"][0]["user"] =
        json!({ "exec": { "apiVersion": version, "command": "sh", "args": ["-c", plugin] } });
    fs::write(site.path("kubeconfig"), config.to_string())?;
    let url = format!("{}&kubeconfig=kubeconfig", election_core::backend::url::without(&url, "kubeconfig"));

    for (script, code) in [("exit 3", 3), ("kill -KILL $PPID; sleep 60", 75)] {
        let ended = finish(&shell(&site, &["--url", &url], script)).await?;
        assert!(ended.code == Some(code) && !ended.stderr.contains("left processes"), "{ended:?}");
    }
    for agent in lines(&site, "agents") {
        assert!(is_alive(agent.parse()?));
        send(agent.parse()?, Signal::KILL)?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn processes_that_proc_hides_are_stopped_before_the_successor_starts() -> Result<()> {
    let site = Site::needing(&[Tool::HiddenProcesses]).await?;
    let (link, url) = site.proxied().await?;
    let hide = r#"set -e; cd /; mount -t proc -o hidepid=2 proc /proc; mount -t tmpfs none /mnt
        cp /bin/sh /mnt/sh; PATH=$PATH:/usr/sbin:/sbin setcap cap_net_bind_service+ep /mnt/sh; exec "$@""#;
    // COMMAND starts a child and a grandchild that /proc hides. Both survive SIGTERM.
    let work = r#"trap "echo terminated" TERM; echo pid $$; i=0; while [ $((i += 1)) -lt 3000 ]; do sleep 0.02; done"#;
    let script = r#"/mnt/sh -c '/mnt/sh -c "$WORK" & eval "$WORK"' &
        while [ -e /proc/$!/stat ]; do sleep 0.02; done; echo hidden; wait"#;
    let mut run = shell(&site, &["--url", &url], script);
    run.env("WORK", work).env("TMPDIR", "/mnt");
    let user = unused_user(0);
    let first = Running::start(&wrapped(
        &["unshare", "--mount", "sh", "-c", hide, "sh", "sh", "-c", AS_USER, &user],
        &run,
    ))?;
    first.prints("hidden").await?;
    let pids = until("both processes", PATIENCE, || async {
        let output = first.stdout();
        let pids: Vec<u32> =
            output.lines().filter_map(|line| line.strip_prefix("pid ")?.parse().ok()).collect();
        Ok((pids.len() == 2).then_some(pids))
    })
    .await?;
    let _second = ticker(&site, &site.url(), "b")?;
    link.sever();
    ticking(&site, 0).await?;
    ensure_dead_in_time(&site, &pids)?;
    // A stall can use up the grace time.
    site.assert_no_stall();
    assert!(first.stdout().contains("terminated"), "{}", first.stdout());
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn with_a_full_standard_error_a_standby_takes_its_turn_and_obeys_signals() -> Result<()> {
    let site = Site::any().await?;
    let election = site.election("e");
    let full =
        r#"mkfifo log.$$ && exec 3<> log.$$; dd if=/dev/zero of=log.$$ oflag=nonblock; exec "$@" 2>&3"#;
    let start = |script: &str| {
        Running::start(&wrapped(&["RUST_LOG=debug", "sh", "-c", full, "sh"], &shell(&site, &[], script)))
    };
    let _leader = Running::started(&shell(&site, &[], UNTIL_GO)).await?;
    let leaving = start("true")?;
    site.candidates(&election, 2).await?;
    assert_eq!(leaving.ended_after(Signal::TERM).await?.signal, Some(Signal::TERM.as_raw()));

    let standby = start("trap 'exit 7' TERM; echo leading; sleep 60 & wait")?;
    site.candidates(&election, 2).await?;
    site.go()?;
    standby.prints("leading").await?;
    assert_eq!(standby.ended_after(Signal::TERM).await?.code, Some(7));
    assert_eq!(site.queue_length().await?, 0);
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_standby_leads_whatever_has_become_of_its_temporary_folder() -> Result<()> {
    let site = Site::any().await?;
    let tmp = site.path("tmp");
    type Change = fn(&Path) -> std::io::Result<()>;
    let changes: [Change; 3] = [
        |own| fs::remove_dir_all(own),
        |own| fs::rename(own.with_file_name(""), own.with_file_name("../gone")),
        // Simulate another user who replaces the directory with a symbolic link.
        |own| fs::remove_dir_all(own).and_then(|()| symlink("..", own)),
    ];
    for change in changes {
        fs::create_dir_all(&tmp)?;
        let leader = Running::started(&shell(&site, &[], "echo started; exec sleep 60")).await?;
        let script = r#""$ELECT" check && echo "$ELECT_DEADLINE_FILE""#;
        let standby = site.standby(shell(&site, &[], script).env("TMPDIR", &tmp)).await?;
        standby.pause()?;
        change(&fs::read_dir(&tmp)?.next().context("no temporary folder")??.path())?;
        standby.resume()?;
        leader.signal(Signal::TERM)?;
        let ended = standby.ended().await?;
        ended.assert_code(0);
        assert!(!Path::new(ended.stdout.trim()).ancestors().nth(2).context("a folder")?.exists());
        assert!(!site.path("leading-0").exists() && !site.path("ended").exists());
    }
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn without_tmpdir_the_files_of_each_renewal_stay_off_the_disk() -> Result<()> {
    let site = Site::any().await?;
    let run = shell(&site, &[], r#""$ELECT" check && echo "$ELECT_DEADLINE_FILE""#);
    for unset in [&["env", "-u", "TMPDIR"][..], &["env", "TMPDIR="]] {
        let ended = finish(&wrapped(unset, &run)).await?;
        assert!(ended.stdout.starts_with("/dev/shm/elect-"), "{unset:?}: {ended:?}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_folder_that_is_cleaned_under_a_leader_gets_its_files_back() -> Result<()> {
    let site = Site::any().await?;
    let script = r#"folder=${ELECT_DEADLINE_FILE%/*/*}; mv "$folder" cleaned
        "$ELECT" check || echo 'TIMING: the deadline file is still missing'
        until [ -s "$folder/session" ] || [ ! -d "$PWD" ]; do sleep 0.02; done; "$ELECT" check"#;
    let ended = finish(&shell(&site, &[], script)).await?;
    assert!(ended.stdout.is_empty(), "{}", ended.stdout);
    ended.assert_code(0);
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn any_limit_of_descriptors_or_threads_is_enough_or_is_named() -> Result<()> {
    let site = Site::needing(&[Tool::Namespaces]).await?;
    let mut run = shell(&site, &["--url", &site.url()], "exit 3");
    run.env("TMPDIR", "/dev/shm").current_dir("/");
    let user = unused_user(1);
    let files = [5, 8, 12, 16, 20, 24, 32].map(|limit| (format!("--nofile={limit}"), "ulimit -n"));
    let threads = [1, 2, 3, 4, 5, 6, 8, 24].map(|limit| (format!("--nproc={limit}"), "ulimit -u"));
    for limits in [&files[..], &threads] {
        for (i, (limit, says)) in limits.iter().enumerate() {
            let as_user = if *says == "ulimit -u" { &["sh", "-c", AS_USER, &user][..] } else { &[] };
            let ended = finish(&wrapped(&[&["prlimit", limit], as_user].concat(), &run)).await?;
            let is_named = ended.code == Some(125) && ended.stderr.contains(says) && i + 1 < limits.len();
            assert!(
                (is_named || ended.code == Some(3)) && !ended.stderr.contains("panic"),
                "{limit}: {ended:?}"
            );
        }
    }
    Ok(())
}

/// Uses the library after running out of file descriptors.
#[tokio::test]
#[ignore = "the entry point of a child process"]
async fn exhausted_process() -> Result<()> {
    let url = env::var("EXHAUSTED_URL")?;
    let files: Vec<File> = iter::from_fn(|| File::open("/dev/null").ok()).collect();
    let error = election::connect(&url).await.err().context("connected without a descriptor")?;
    assert!(error.to_string().contains("ulimit -n"), "{error}");
    drop(files);
    Ok(election::connect(&url).await?.close().await?)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_library_reports_that_its_runtime_cannot_start_and_tries_again() -> Result<()> {
    let site = Site::any().await?;
    let mut process = Command::new("prlimit");
    process.arg("--nofile=64").arg(env::current_exe()?).args([
        "--ignored",
        "--exact",
        "surroundings::exhausted_process",
    ]);
    let ended = finish(process.env("EXHAUSTED_URL", site.url())).await?;
    assert!(ended.code == Some(0) && ended.stdout.contains("1 passed"), "{ended:?}");
    Ok(())
}

//! Tests of `elect run` and `elect check`. `chaos.rs` injects more faults.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, Result};
use rustix::process::Signal;
use serde_json::Value;
use testkit::{
    Backend,
    need::{self, Tool},
    until,
};

use crate::{
    machine::Cgroup,
    supervised::{
        Leader, child_of, death_of, ensure_dead, ensure_dead_in_time, lines, send, ticker, ticking,
        watchdog_of,
    },
    support::{ELECT, PATIENCE, Running, Site, elect, finish, on_backends},
};

/// A COMMAND that waits until the file `go` exists.
pub(crate) const UNTIL_GO: &str = r#"echo started; until [ -e go ] || [ ! -d "$PWD" ]; do sleep 0.02; done"#;

/// Starts a ticker that leads through `url`, and a second ticker that waits.
async fn two_tickers(site: &Site, url: &str) -> Result<(Running, Leader, Running)> {
    let first = ticker(site, url, "a")?;
    let leader = ticking(site, 0).await?;
    let second = ticker(site, &site.lasting_url(), "b")?;
    site.candidates(&site.election("e"), 2).await?;
    Ok((first, leader, second))
}

pub(crate) fn shell(site: &Site, options: &[&str], script: &str) -> Command {
    let mut command = site.elect(&["run"]);
    command.args(options).args([&site.election("e"), "--", "sh", "-c", script]).env("ELECT", ELECT);
    command.env("ELECT_URL", site.lasting_url());
    command
}

/// Returns `command` with `wrapper` prepended to its command line.
pub(crate) fn wrapped(wrapper: &[&str], command: &Command) -> Command {
    let mut wrapped = Command::new("env");
    wrapped.args(wrapper).arg(command.get_program()).args(command.get_args());
    wrapped.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    wrapped.current_dir(command.get_current_dir().unwrap_or(".".as_ref()));
    wrapped
}

on_backends!(a_crashed_command_is_replaced_without_the_ttl_after_its_orphan_is_dead);
async fn a_crashed_command_is_replaced_without_the_ttl_after_its_orphan_is_dead(site: Site) -> Result<()> {
    let (first, leader, _second) = two_tickers(&site, &site.lasting_url()).await?;
    send(child_of(watchdog_of(first.id())?)?, Signal::KILL)?;
    first.ended().await?.assert_code(137);
    ensure_dead(&leader.pids).context("SAFETY BROKEN")?;
    assert_eq!(site.queue_length().await?, 1);
    assert_eq!(ticking(&site, leader.token).await?.id, "b");
    Ok(())
}

/// Makes the leader's COMMAND run `crash`, and checks that a waiting candidate takes over. The TTL is longer
/// than the test's timeout, so the failover cannot rely on session expiry.
async fn is_replaced_after(site: &Site, crash: &str, code: i32) -> Result<()> {
    let url = format!("{}&ttl=5m", site.url());
    let script = format!("{UNTIL_GO}; {crash}");
    let first = Running::started(&shell(site, &["--url", &url, "--id", "a"], &script)).await?;
    let second = site.standby(&shell(site, &["--url", &url, "--id", "b"], "echo replaced")).await?;
    site.go()?;
    first.ended().await?.assert_code(code);
    second.prints("replaced").await?;
    assert_eq!(second.ended().await?.code, Some(0));
    Ok(())
}

/// SIGABRT is how a panic ends a program that is built with `panic = "abort"`.
#[tokio::test]
async fn a_command_that_aborts_is_replaced_without_the_ttl() -> Result<()> {
    is_replaced_after(&Site::any().await?, "ulimit -c 0; kill -ABRT $$", 134).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_command_that_runs_out_of_memory_is_replaced_without_the_ttl() -> Result<()> {
    let site = Site::needing(&[Tool::MemoryCgroup]).await?;
    let name = site.folder.path().file_name().context("a folder without a name")?;
    let cgroup = Cgroup(need::memory_cgroup().context("no memory cgroup")?.join(name));
    fs::create_dir(&cgroup.0)?;
    let version_1 =
        [("memory.limit_in_bytes", "32M"), ("memory.swappiness", "0"), ("memory.oom_control", "0")];
    let version_2 = [("memory.max", "32M"), ("memory.swap.max", "0")];
    for (file, value) in version_1.into_iter().chain(version_2) {
        if cgroup.0.join(file).exists() {
            fs::write(cgroup.0.join(file), value)?;
        }
    }
    let procs = cgroup.0.join("cgroup.procs");
    let crash =
        format!("echo $$ > '{}' && exec dd if=/dev/zero of=/dev/null bs=256M count=1", procs.display());
    is_replaced_after(&site, &crash, 137).await
}

on_backends!(when_elect_is_killed_its_watchdog_stops_the_command_and_ends_the_session);
async fn when_elect_is_killed_its_watchdog_stops_the_command_and_ends_the_session(site: Site) -> Result<()> {
    let (first, leader, _second) = two_tickers(&site, &site.lasting_url()).await?;
    let watchdog = watchdog_of(first.id())?;
    first.kill()?;
    death_of(&[watchdog]).await?;
    ensure_dead(&leader.pids).context("SAFETY BROKEN")?;
    assert_eq!(site.queue_length().await?, 1, "{}", first.stderr());
    assert_eq!(ticking(&site, leader.token).await?.id, "b");
    Ok(())
}

#[tokio::test]
async fn when_cut_off_all_processes_get_sigterm_and_are_dead_before_the_successor_starts() -> Result<()> {
    let site = Site::any().await?;
    let (link, url) = site.proxied().await?;
    let (first, leader, _second) = two_tickers(&site, &url).await?;
    link.sever();
    ticking(&site, leader.token).await?;
    ensure_dead_in_time(&site, &leader.pids)?;
    // A stall can use up the grace time.
    site.assert_no_stall();
    assert_eq!(lines(&site, "terminated"), vec![leader.token.to_string(); 2]);
    link.heal().await?;
    first.ended().await?.assert_logs(75, "the command was stopped");
    Ok(())
}

#[tokio::test]
async fn when_elect_is_paused_its_watchdog_stops_the_command_before_the_successor_starts() -> Result<()> {
    let site = Site::any().await?;
    let (first, leader, _second) = two_tickers(&site, &site.url()).await?;
    first.pause()?;
    ticking(&site, leader.token).await?;
    ensure_dead_in_time(&site, &leader.pids)?;
    first.resume()?;
    assert_eq!(first.ended().await?.code, Some(75));
    Ok(())
}

#[tokio::test]
async fn a_command_outlives_many_deadlines_and_check_fails_when_all_supervisors_are_paused() -> Result<()> {
    let site = Site::any().await?;
    let script = r#"while "$ELECT" check; do cat "$ELECT_DEADLINE_FILE" >> seen; sleep 0.2; done
        "$ELECT" check; echo "no: $?"; sleep 60"#;
    let run = Running::start(&shell(&site, &["--url", &site.url()], script))?;
    until("renewals for more than a TTL", PATIENCE, || async {
        let seen: Vec<u64> = lines(&site, "seen").iter().flat_map(|line| line.parse()).collect();
        let extended = seen.last().zip(seen.first()).map(|(last, first)| Duration::from_nanos(last - first));
        Ok(extended.filter(|extended| *extended > site.service.ttl()))
    })
    .await?;
    let helpers = [child_of(run.id())?, watchdog_of(run.id())?];
    run.pause()?;
    helpers.iter().try_for_each(|pid| send(*pid, Signal::STOP))?;
    let said = run.prints("no: ").await;
    helpers.iter().rev().try_for_each(|pid| send(*pid, Signal::CONT))?;
    run.resume()?;
    assert_eq!(said?, "no: 1");
    assert_eq!(run.ended().await?.code, Some(75));
    Ok(())
}

#[tokio::test]
async fn pkill_of_everything_that_mentions_elect_also_ends_the_commands_children() -> Result<()> {
    let site = Site::any().await?;
    let run = ticker(&site, &site.lasting_url(), "a")?;
    let leader = ticking(&site, 0).await?;
    let guardian = child_of(run.id())?;
    let matches = |pid: &u32| {
        let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        // `pkill -f` looks at the name and the command line, and `killall PATH` and `pidof` at the executable.
        (read("comm") + &read("cmdline")).contains("elect")
            || fs::read_link(format!("/proc/{pid}/exe")).ok() == fs::canonicalize(ELECT).ok()
    };
    let supervisors: Vec<u32> =
        [run.id(), guardian, child_of(guardian)?].into_iter().filter(matches).collect();
    // `elect run` must not have the time to clean up after its watchdog.
    run.pause()?;
    supervisors.iter().rev().try_for_each(|pid| send(*pid, Signal::KILL))?;
    death_of(&leader.pids).await
}

#[tokio::test]
async fn the_kernel_kills_the_command_when_all_supervisors_are_killed() -> Result<()> {
    let site = Site::any().await?;
    let run = Running::started(&shell(&site, &[], UNTIL_GO)).await?;
    let (guardian, watchdog) = (child_of(run.id())?, watchdog_of(run.id())?);
    let command = child_of(watchdog)?;
    run.pause()?;
    send(guardian, Signal::STOP)?;
    [watchdog, guardian].into_iter().try_for_each(|pid| send(pid, Signal::KILL))?;
    run.kill()?;
    death_of(&[command]).await
}

#[tokio::test]
async fn a_deposed_command_gets_no_grace_time() -> Result<()> {
    let site = Site::any().await?;
    let election = site.election("e");
    let run = ticker(&site, &site.lasting_url(), "a")?;
    let leader = ticking(&site, 0).await?;
    site.service.delete(&election.parse()?, &site.candidates(&election, 1).await?[0]).await?;
    let ended = run.ended().await?;
    ended.assert_logs(75, "record was deleted");
    assert!(ended.stderr.contains("sent SIGKILL"), "{ended:?}");
    assert!(lines(&site, "terminated").is_empty());
    ensure_dead(&leader.pids).context("SAFETY BROKEN")
}

#[tokio::test]
async fn the_command_gets_its_flags_input_and_variables_and_gives_its_exit_code() -> Result<()> {
    let site = Site::any().await?;
    let script = r#"cat; echo "$0 $* $ELECT_ELECTION $ELECT_ID"; echo $ELECT_TOKEN; "$ELECT" check --json
        "$ELECT" check --at-least 1h; echo $?; echo "$ELECT_DEADLINE_FILE"; exit 42"#;
    let mut run = shell(&site, &["--id", "a", "--json"], script);
    run.args(["--help", "--id", "b", "--", "--json"]);
    let ended = finish(&wrapped(&["sh", "-c", r#"echo input | "$@""#, "sh"], &run)).await?;
    ended.assert_code(42);
    let [input, arguments, token, check, too_long, file] = ended.stdout.lines().collect::<Vec<_>>()[..]
    else {
        panic!("{ended:?}")
    };
    assert_eq!((input, too_long), ("input", "1"));
    assert_eq!(arguments, format!("--help --id b -- --json {} a", site.election("e")));
    let check: Value = serde_json::from_str(check)?;
    assert!(
        check["leads"] == true && check["token"] == token && check["left_ms"].as_u64() > Some(0),
        "{check}"
    );

    let log = ended.stderr.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    let events: Vec<&Value> = log.iter().filter(|line| line["event"].is_string()).collect();
    let [waiting, elected, last] = events[..] else { panic!("{ended:?}") };
    assert!(waiting["event"] == "waiting" && elected["token"] == token && last["code"] == 42, "{ended:?}");

    assert!(!fs::exists(std::path::Path::new(file).ancestors().nth(2).context("a folder")?)?);
    assert_eq!(finish(elect(&["check"]).env("ELECT_DEADLINE_FILE", file)).await?.code, Some(1));
    Ok(())
}

#[tokio::test]
async fn failures_have_exit_codes_of_their_own() -> Result<()> {
    let site = Site::any().await?;
    let election = &*site.election("e");
    for (arguments, code, says) in [
        (&["run", election, "--", "no-such-program"][..], 127, r#"cannot run "no-such-program""#),
        (&["run", election, "--", "/dev/null"], 126, "Permission denied"),
        (&["run", election, "true"], 125, "-- <COMMAND>"),
        (&["run", "--grace", "1h", election, "--", "true"], 125, "raise the URL's `ttl`"),
        (&["run", "--wait", "18446744073709551615s999999999ns1ns", election, "--", "true"], 125, "100 years"),
        (&["run", "--url", "consul://h", election, "--", "true"], 125, "unknown scheme"),
        (
            &["run", "--url", "zk://h?session_file=/no/such/file", election, "--", "true"],
            125,
            "session_file is",
        ),
        (
            &["run", "--url", "raft://127.0.0.1:1?timeout=1s", "--wait", "0s", election, "--", "true"],
            75,
            "127.0.0.1:1",
        ),
        (
            &[
                "run",
                "--url",
                "redis://127.0.0.1:1?replicas=yes&max_ttl=25s",
                "--grace",
                "4s",
                election,
                "--",
                "true",
            ],
            125,
            "raise `max_ttl` by 10s",
        ),
        (&["check"], 125, "inside the COMMAND"),
    ] {
        let ended = finish(&site.elect(arguments)).await?;
        assert!(ended.code == Some(code) && ended.stderr.contains(says), "{arguments:?}: {ended:?}");
    }
    assert!(site.records(election).await?.is_empty());
    Ok(())
}

#[tokio::test]
async fn a_long_grace_time_lengthens_a_session_whose_ttl_is_not_given() -> Result<()> {
    let site = Site::any().await?;
    let url = election_core::backend::url::without(&site.url(), "ttl");
    let ended =
        finish(&shell(&site, &["--url", &url, "--grace", "20s"], r#""$ELECT" check --at-least 60s"#)).await?;
    ended.assert_code(0);
    Ok(())
}

on_backends!(the_longest_grace_time_that_a_ttl_allows_is_not_shortened);
async fn the_longest_grace_time_that_a_ttl_allows_is_not_shortened(site: Site) -> Result<()> {
    let grace = format!("{}ms", site.service.ttl().as_millis() / 5);
    let ended = finish(&shell(&site, &["--url", &site.url(), "--grace", &grace], "true")).await?;
    assert!(ended.code == Some(0) && !ended.stderr.contains("grace"), "{ended:?}");
    Ok(())
}

#[tokio::test]
async fn signals_end_the_wait_and_reach_the_command_which_leads_until_it_ends() -> Result<()> {
    let site = Site::any().await?;
    let script = format!("for s in TERM INT HUP USR1; do trap \"echo got $s\" $s; done; {UNTIL_GO}; exit 3");
    // The tests may have been started with SIGINT ignored.
    let start = |options: &[&str], script: &str| {
        Running::start(&wrapped(&["--default-signal"], &shell(&site, options, script)))
    };
    let first = start(&[], &script)?;
    first.prints("started").await?;
    for signal in [Signal::INT, Signal::TERM] {
        let waiting = start(&[], "echo ran")?;
        site.candidates(&site.election("e"), 2).await?;
        let ended = waiting.ended_after(signal).await?;
        assert_eq!((ended.signal, &*ended.stdout), (Some(signal.as_raw()), ""));
        assert_eq!(site.queue_length().await?, 1);
    }
    for (signal, name) in [(Signal::USR1, "USR1"), (Signal::INT, "INT"), (Signal::TERM, "TERM")] {
        first.signal(signal)?;
        first.prints(&format!("got {name}")).await?;
    }
    assert_eq!(site.queue_length().await?, 1);
    site.go()?;
    assert_eq!(first.ended().await?.code, Some(3));

    let unreachable = start(&["--url", "raft://127.0.0.1:1?timeout=1h"], "true")?;
    until("a watchdog", PATIENCE, || async { Ok(child_of(unreachable.id()).ok()) }).await?;
    unreachable.interrupt()?;
    assert_eq!(unreachable.ended().await?.signal, Some(Signal::INT.as_raw()));
    Ok(())
}

/// `script` provides the terminal. SIGUSR1 is forwarded along the same path as a duplicate SIGINT would be,
/// so the duplicate would arrive before SIGUSR1 ends the command.
#[tokio::test]
async fn the_command_can_read_the_terminal_and_gets_ctrl_c_once() -> Result<()> {
    let site = Site::any().await?;
    let command = r#"trap 'echo >> interrupts' INT; trap 'exit 7' USR1; read line; echo $line > read
        until [ -s interrupts ]; do sleep 0.02; done
        parent() { cut -d' ' -f4 /proc/$1/stat; }; kill -USR1 $(parent $(parent $PPID)); while :; do sleep 0.02; done"#;
    fs::write(site.path("command"), command)?;
    let keys = r#"echo hello; until [ -s read ] || [ ! -d "$PWD" ]; do sleep 0.02; done; printf '\003'"#;
    let run = format!("exec {ELECT} run {} -- sh command", site.election("e"));
    let mut terminal = Command::new("env");
    terminal.args(["--default-signal", "sh", "-c", &format!("({keys}) | script -qec '{run}' /dev/null")]);
    let ended = finish(terminal.env("ELECT_URL", site.lasting_url()).current_dir(site.folder.path())).await?;
    ended.assert_code(7);
    assert_eq!((lines(&site, "read"), lines(&site, "interrupts").len()), (vec!["hello".to_owned()], 1));
    Ok(())
}

#[tokio::test]
async fn with_wait_the_others_give_up_silently() -> Result<()> {
    let site = Site::any().await?;
    let script = format!("echo $ELECT_ID >> ran; {UNTIL_GO}");
    let start = |id, wait| Running::start(&shell(&site, &["--id", id, "--wait", wait], &script));
    let first = start("a", "1h")?;
    first.prints("started").await?;
    // The first of these candidates has the same id as the leader.
    for other in [start("a", "500ms")?, start("b", "500ms")?, start("c", "500ms")?, start("d", "0s")?] {
        let ended = other.ended().await?;
        ended.assert_code(76);
        assert!(!ended.stderr.contains("INFO"), "{ended:?}");
    }
    site.go()?;
    assert_eq!(first.ended().await?.code, Some(0));
    assert_eq!(lines(&site, "ran"), ["a"]);
    assert_eq!(start("e", "0s")?.ended().await?.code, Some(0), "without a rival, no wait is too short");
    Ok(())
}

// The other backends expire sessions on the server, so they do not keep listing a dead leader.
on_backends!(a_run_with_a_short_wait_replaces_a_dead_leader: kubernetes = Kubernetes, postgres = Postgres, redis = Redis, s3 = S3);
async fn a_run_with_a_short_wait_replaces_a_dead_leader(site: Site) -> Result<()> {
    let (link, url) = site.proxied().await?;
    let leader = Running::started(&shell(&site, &["--url", &url, "--id", "a"], UNTIL_GO)).await?;
    let run = shell(&site, &["--id", "b", "--wait", "0s"], "true");
    assert_eq!(finish(&run).await?.code, Some(76));
    let waiting = site.standby(&shell(&site, &["--url", &url, "--id", "b"], "true")).await?;
    link.sever();
    waiting.kill()?;
    leader.kill()?;
    finish(&run).await?.assert_code(0);
    Ok(())
}

#[tokio::test]
async fn a_run_that_has_outstayed_its_wait_does_not_repeat_a_finished_job() -> Result<()> {
    let site = Site::on(Backend::Kubernetes).await?;
    // Lengthen the TTL, so that no renewal is due during the test.
    let url = site.url().replace("&ttl=", "&ttl=100");
    let _first = Running::started(&shell(&site, &["--url", &url, "--id", "a"], UNTIL_GO)).await?;
    let second = site.standby(&shell(&site, &["--url", &url, "--id", "b", "--wait", "0s"], "true")).await?;
    site.go()?;
    second.ended().await?.assert_code(76);
    Ok(())
}

#[tokio::test]
async fn a_log_that_nobody_reads_does_not_keep_the_leadership() -> Result<()> {
    let site = Site::any().await?;
    let unread = ["sh", "-c", r#"mkfifo log && exec "$@" 2<>log"#, "sh"];
    let script = "echo started; timeout 1 cat /dev/zero >&2";
    let _blocked = Running::started(&wrapped(&unread, &shell(&site, &[], script))).await?;
    assert_eq!(finish(&shell(&site, &[], "true")).await?.code, Some(0));
    Ok(())
}

/// `--linger` keeps `elect run` alive after the loss, so its temporary directory still exists.
#[tokio::test]
async fn check_fails_as_soon_as_the_loss_is_known() -> Result<()> {
    let (site, script) = (Site::any().await?, r#"echo "$ELECT_DEADLINE_FILE"; sleep 60"#);
    let (election, url) = (site.election("e"), format!("{}&ttl=5m", site.url()));
    let run = Running::start(&shell(&site, &["--url", &url, "--linger", "5m"], script))?;
    let mut check = elect(&["check"]);
    check.env("ELECT_DEADLINE_FILE", run.prints("deadline").await?);
    assert_eq!(finish(&check).await?.code, Some(0));
    site.service.delete(&election.parse()?, &site.candidates(&election, 1).await?[0]).await?;
    run.logs("the command was stopped").await?;
    assert_eq!(
        finish(&check).await?.code,
        Some(1),
        "SAFETY BROKEN: the check of an ended leadership succeeds"
    );
    Ok(())
}

#[tokio::test]
async fn as_process_1_with_a_read_only_tmp_it_reaps_orphans_and_obeys_sigterm() -> Result<()> {
    let site = Site::needing(&[Tool::Namespaces]).await?;
    let container = |script: &str| {
        let unshare = ["TMPDIR=/proc", "unshare", "--pid", "--fork", "--kill-child", "--mount-proc"];
        Running::start(&wrapped(&unshare, &shell(&site, &[], script)))
    };
    let script = r#"orphan=$(sleep 0 & echo $!); while [ -e /proc/$orphan ]; do sleep 0.02; done
        parent() { cut -d' ' -f4 /proc/$1/stat; }
        "$ELECT" check && trap 'exit 9' TERM && echo "under $(parent $(parent $PPID))"; sleep 60 & wait"#;
    let leading = container(script)?;
    assert_eq!(leading.prints("under").await?, "under 1");
    let waiting = container("true")?;
    site.candidates(&site.election("e"), 2).await?;
    for (container, code) in [(waiting, 143), (leading, 9)] {
        send(child_of(container.id())?, Signal::TERM)?;
        assert_eq!(container.ended().await?.code, Some(code));
    }
    assert_eq!(site.queue_length().await?, 0);

    let foreign = finish(&wrapped(&["unshare", "--pid", "--fork"], &shell(&site, &[], "true"))).await?;
    foreign.assert_logs(125, "another pid namespace");
    Ok(())
}

//! Checks that a command behaves under `elect run` as it does under `flock` and `tini`, and that its leftover
//! processes can shut down gracefully.

use std::{fs, process::Command};

use anyhow::{Context, Result};
use rustix::process::Signal;
use testkit::{need::Tool, until};

use crate::{
    run::{UNTIL_GO, shell, wrapped},
    supervised::{ensure_dead_in_time, lines, send, ticker, ticking},
    support::{ELECT, PATIENCE, Running, Site, finish},
};

const FLOCK: &[&str] = &["flock", "--close", "lock"];
const TINI: &[&str] = &["tini", "-s", "--"];
const BOTH: &[&[&str]] = &[FLOCK, TINI];

/// Scripts in which `"$@"` is the wrapper, and the wrappers whose output `elect` must match.
const SCRIPTS: &[(&str, &[&[&str]])] = &[
    (r#"for code in 0 1 130 255; do "$@" sh -c "exit $code"; echo $?; done"#, BOTH),
    (r#"for signal in INT KILL PIPE; do "$@" sh -c "kill -$signal \$\$"; echo $?; done"#, BOTH),
    (r#""$@" printf '[%q]' '' ' ' -- --help $'\xff'"#, BOTH),
    (r#"echo 'echo no interpreter' > script; chmod +x script; "$@" ./script"#, BOTH),
    (r#"umask 027; ulimit -Sn 100; "$@" sh -c 'umask; ulimit -n; pwd'"#, BOTH),
    (r#""$@" ls /proc/self/fd 7< /dev/null"#, BOTH),
    (r#"printf 'a\nb\n' | { "$@" sh -c 'read line; echo got $line'; cat; }"#, BOTH),
    (r#""$@" yes | head -1; echo "${PIPESTATUS[0]}""#, BOTH),
    (r#"env --ignore-signal=HUP,INT,QUIT,TERM,USR1 "$@" sh -c 'env --list-signal-handling true 2>&1'"#, BOTH),
    (r#"env --block-signal=CHLD "$@" sh -c 'exit 3'; echo $?"#, BOTH),
    (r#"env --ignore-signal=CHLD "$@" sh -c 'exit 3'; echo $?"#, &[FLOCK]),
    (
        r#"signals='HUP TERM USR1 USR2 ALRM WINCH PWR'; rm -f got.*
        "$@" bash -c "for s in $signals; do trap \"echo \$s; : > got.\$s\" \$s; done; : > got.ready
            until [ -e got.all ] || [ ! -d \$PWD ]; do sleep 0.02; done" &
        await() { until [ -e got.$1 ] || ! kill -0 $!; do sleep 0.02; done; }
        await ready; for s in $signals; do kill -$s $!; await $s; done; : > got.all; wait $!; echo $?"#,
        &[TINI],
    ),
    (r#"script -qec "$* sh -c 'test -t 0 -a -t 1 && : < /dev/tty && echo a terminal' 2>&-" /dev/null"#, BOTH),
    // Ctrl-C ends a loop.
    (
        r#"rm -f ran; echo 'for i in 1 2; do "$@" sh -c "echo $i >> ran; [ $i = 2 ] || exec sleep 60"; done' > loop
        (until [ -s ran ] || [ ! -d "$PWD" ]; do sleep 0.02; done; printf '\003') |
            script -qec "exec bash loop $*" /dev/null > /dev/null
        cat ran"#,
        &[FLOCK],
    ),
];

/// Runs a bash script in the test's directory, and returns its standard output.
async fn output_of(site: &Site, script: &str, arguments: &[&str]) -> Result<String> {
    let mut bash = Command::new("env");
    bash.args(["--default-signal", "bash", "-c", script, "bash"]).args(arguments);
    Ok(finish(bash.env("ELECT_URL", site.lasting_url()).current_dir(site.folder.path())).await?.stdout)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_script_sees_what_it_sees_with_flock_and_tini() -> Result<()> {
    let site = Site::needing(&[Tool::Tini]).await?;
    let election = site.election("e");
    let mut differences = Vec::new();
    for (script, oracles) in SCRIPTS {
        let mut expected = Vec::new();
        for oracle in *oracles {
            expected.push(output_of(&site, script, oracle).await?);
        }
        assert!(!expected[0].is_empty(), "{script}");
        for elect in [[ELECT, "run", &election, "--"], [ELECT, "revoke", "session", "--"]] {
            let got = output_of(&site, script, &elect).await.with_context(|| script.to_string())?;
            if expected.iter().any(|expected| *expected != got) {
                differences.push(format!("{script}\nelect {}: {got:?}, expected {expected:?}", elect[1]));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn it_dies_of_the_signal_that_ends_the_command() -> Result<()> {
    let site = Site::any().await?;
    for (script, signal) in [
        ("echo started >&2; exec sleep 60", Signal::TERM),
        ("ulimit -c 0; echo started >&2; exec sleep 60", Signal::QUIT),
        ("echo started >&2; exec sleep 60", Signal::INT),
    ] {
        let run = Running::start(&wrapped(&["--default-signal"], &shell(&site, &["--json"], script)))?;
        run.logs("started").await?;
        assert_eq!(run.ended_after(signal).await?.signal, Some(signal.as_raw()), "{script}");
        assert_eq!(site.queue_length().await?, 0);
    }
    Ok(())
}

/// The shell dies of SIGTERM without forwarding the signal to the worker.
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_worker_under_a_shell_gets_sigterm_and_leads_until_it_has_shut_down() -> Result<()> {
    let site = Site::any().await?;
    let worker = format!(
        r#"trap 'echo stopping; {UNTIL_GO}; "$ELECT" check && echo stopped; exit' TERM
        echo working $$; while [ -d "$PWD" ]; do sleep 0.02; done"#
    );
    fs::write(site.path("worker"), worker)?;
    let url = format!("{}&ttl=5m", site.url());
    let run = Running::start(&shell(&site, &["--url", &url], "sh worker; true"))?;
    // Stop the worker, as Ctrl-Z would.
    send(run.prints("working").await?.trim_start_matches("working ").parse()?, Signal::STOP)?;
    run.signal(Signal::TERM)?;
    run.prints("stopping").await?;
    run.logs("has left processes behind").await?;
    assert_eq!(site.queue_length().await?, 1);
    site.go()?;
    let ended = run.ended().await?;
    assert!(ended.stdout.ends_with("stopped\n") && !ended.stderr.contains("SIGKILL"), "{ended:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_short_ttl_does_not_shorten_the_grace_time_of_what_is_left_behind() -> Result<()> {
    let site = Site::any().await?;
    let url = format!("{}&ttl=4s", site.url());
    let run = Running::start(&shell(&site, &["--url", &url], "sleep 60 &"))?;
    let line = run.logs("has left processes behind").await?;
    assert!(line.contains("500ms"), "{line}");
    run.ended().await.map(drop)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn what_is_left_behind_is_killed_before_the_deadline_even_if_elect_is_paused() -> Result<()> {
    let site = Site::any().await?;
    let ttl = site.service.ttl();
    // COMMAND exits shortly before its deadline, and leaves behind a process that ignores SIGTERM.
    let script = format!(
        r#"sh -c 'trap "" TERM; echo $$; while [ -d "$PWD" ]; do sleep 0.02; done' &
        {UNTIL_GO}; while "$ELECT" check --at-least {}ms; do sleep 0.02; done"#,
        (ttl * 3 / 10).as_millis()
    );
    let grace = format!("{}ms", (ttl / 5).as_millis());
    let first = Running::start(&shell(&site, &["--url", &site.url(), "--grace", &grace], &script))?;
    let left = until("the process that is left", PATIENCE, || async {
        Ok(first.stdout().lines().find_map(|line| line.parse().ok()))
    })
    .await?;
    let _second = ticker(&site, &site.url(), "b")?;
    first.pause()?;
    site.go()?;
    ticking(&site, 0).await?;
    ensure_dead_in_time(&site, &[left])?;
    first.logs("sent SIGKILL").await.map(drop)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_process_substitution_keeps_its_log_inside_and_outside_of_the_command() -> Result<()> {
    let site = Site::any().await?;
    let (election, url) = (site.election("e"), format!("{}&ttl=5m", site.url()));
    let run = [ELECT, "run", "--url", &url, &election, "--"];
    let inside = r#""$@" bash -c 'echo inside > >(cat > part; sleep 0.1; tee log < part)'; cat log"#;
    assert_eq!(output_of(&site, inside, &run).await?, "inside\ninside\n", "TIMING: the log was cut short");

    // The shell's `exec` makes the process substitution a child of `elect`. Under `elect run`, COMMAND kills
    // its watchdog, so `elect run` itself has to clean up the children.
    for (elect, end) in
        [(&run[..], "kill -KILL $PPID; sleep 60"), (&[ELECT, "revoke", "session", "--"], "true")]
    {
        let outside = format!(r#"exec "$@" sh -c '{end}' > >(cat; echo {} >> logs)"#, elect[1]);
        output_of(&site, &outside, elect).await?;
        until("the end of the log", PATIENCE, || async {
            Ok(lines(&site, "logs").pop().filter(|last| last == elect[1]))
        })
        .await?;
    }
    Ok(())
}

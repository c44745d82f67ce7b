//! Tests of `elect cron`. The scheduling rules themselves are tested in the library.

use std::{
    fs,
    process::Command,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result};
use election::{
    Candidate,
    schedule::{Job, Tick, WallClock},
};
use election_conformance::assert_safe;
use election_core::backend::url::without;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use tokio::time::sleep;

use crate::{
    run::{UNTIL_GO, wrapped},
    serve::Server,
    supervised::{child_of, ensure_dead_in_time, gains, has, lines, watchdog_of},
    support::{ELECT, Ended, Running, Site, finish, finish_until, on_backends},
};

/// A schedule (29 February) whose latest tick is already due, and whose next tick does not come
/// during a test.
pub(crate) const RARELY: &str = "0 0 29 2 *";

pub(crate) fn cron(site: &Site, options: &[&str], schedule: &str, script: &str) -> Command {
    let mut command = site.elect(&["cron"]);
    command.args(options).args([schedule, &site.election("e"), "--", "sh", "-c", script]).env("ELECT", ELECT);
    command.env("ELECT_URL", site.lasting_url());
    command
}

/// `elect cron --once` for the latest tick of [`RARELY`].
pub(crate) fn once(site: &Site, options: &[&str], script: &str) -> Command {
    cron(site, &[&["--once"][..], options].concat(), RARELY, script)
}

async fn ticks(site: &Site) -> Result<Value> {
    let status = finish(&site.elect(&["status", "--json", &site.election("e")])).await?;
    Ok(serde_json::from_str::<Value>(&status.stdout).with_context(|| format!("{status:?}"))?["ticks"].take())
}

on_backends!(with_once_a_short_job_runs_on_one_of_five_and_silently);
async fn with_once_a_short_job_runs_on_one_of_five_and_silently(site: Site) -> Result<()> {
    let start = |id| Running::start(&once(&site, &["--id", id], "echo $ELECT_TICK >> ran"));
    // Two hosts have the same id, and the last host starts after the others have exited.
    for hosts in [&["a", "a", "b", "c"][..], &["late"]] {
        for host in hosts.iter().copied().map(start).collect::<Result<Vec<_>>>()? {
            let ended = host.ended().await?;
            assert!(ended.code == Some(0) && !ended.stderr.contains("INFO"), "{ended:?}");
        }
    }
    let ran = lines(&site, "ran");
    assert!(ran.len() == 1 && ran[0].ends_with("-02-29T00:00:00Z"), "{ran:?}");
    let ticks = ticks(&site).await?;
    assert!(ticks["last"]["tick"] == *ran[0] && ticks["last"]["outcome"] == "finished", "{ticks}");
    assert!(ticks["next"].as_str() > Some(&ran[0]), "{ticks}");
    Ok(())
}

#[tokio::test]
async fn ticks_go_on_in_order_through_a_transfer_a_crash_and_ctrl_c() -> Result<()> {
    let site = Site::any().await?;
    let election = site.election("e");
    let script = r#""$ELECT" check && echo $ELECT_TICK $ELECT_ID $ELECT_DEADLINE_FILE >> ran"#;
    let start = |id| {
        let host = cron(&site, &["--at-most-once", "--id", id], "* * * * * *", script);
        Running::start(&wrapped(&["--default-signal"], &host))
    };
    let runs_on = async |id: &str| gains(&site, "ran", &format!(" {id} ")).await;
    let first = start("a")?;
    runs_on("a").await?;
    let second = start("b")?;
    site.candidates(&election, 2).await?;
    finish(&site.elect(&["transfer", &election, "--to", "b"])).await?.assert_code(0);
    runs_on("b").await?;
    second.kill()?;
    runs_on("a").await?;
    first.interrupt()?;
    assert_eq!(first.ended().await?.signal, Some(Signal::INT.as_raw()));
    assert_eq!(site.queue_length().await?, 0);

    let ran = lines(&site, "ran");
    let column = |n| ran.iter().filter_map(move |line| line.split(' ').nth(n));
    assert_safe!(
        column(0).is_sorted_by(|earlier, later| earlier < later),
        "a tick ran twice or out of order: {ran:?}"
    );
    assert!(column(2).zip(column(2).skip(1)).all(|(earlier, later)| earlier != later), "{ran:?}");
    Ok(())
}

/// COMMAND saves its cursor after SIGTERM, and exits with 0.
#[tokio::test]
async fn an_interrupted_tick_goes_on_from_its_cursor_unless_it_runs_at_most_once() -> Result<()> {
    let half = format!(r#"trap '"$ELECT" checkpoint --save half; exit 0' TERM; {UNTIL_GO}"#);
    let rest = r#"echo "from $("$ELECT" checkpoint)""#;
    for (options, by_transfer, expected) in [
        (&["--once"][..], true, "from half\n"),
        (&["--once", "--attempts", "1"], false, "from half\n"),
        (&["--once", "--at-most-once"], false, ""),
    ] {
        let site = Site::any().await?;
        let first =
            Running::started(&cron(&site, &[options, &["--drain", "100ms"]].concat(), RARELY, &half)).await?;
        let second = site.standby(&cron(&site, &[options, &["--id", "b"]].concat(), RARELY, rest)).await?;
        let _transfer = if by_transfer {
            Some(Running::start(&site.elect(&["transfer", &site.election("e")]))?)
        } else {
            first.signal(Signal::TERM)?;
            None
        };
        assert_eq!(second.ended().await?.stdout, expected, "{options:?}: {}", first.stderr());
        let ended = first.ended().await?;
        assert_eq!(ended.code, by_transfer.then_some(0), "{ended:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_run_loads_the_checkpoint_of_an_earlier_tick_only_if_asked_to() -> Result<()> {
    let script = r#"echo "from $("$ELECT" checkpoint)"; "$ELECT" checkpoint --save 15"#;
    let site = Site::any().await?;
    for (options, expected) in [
        (&["--once"][..], "from \n"),
        (&["--now"], "from \n"),
        (&["--now", "--keep-checkpoint"], "from 15\n"),
    ] {
        let ended = finish(&cron(&site, options, RARELY, script)).await?;
        assert_eq!(ended.stdout, expected, "{options:?}: {ended:?}");
    }
    Ok(())
}

#[tokio::test]
async fn sighup_and_sigquit_interrupt_only_a_job_that_dies_of_them() -> Result<()> {
    let site = Site::any().await?;
    let start = |script: &str| Running::start(&wrapped(&["--default-signal"], &once(&site, &[], script)));
    let dies = start(UNTIL_GO)?;
    dies.prints("started").await?;
    assert_eq!(dies.ended_after(Signal::HUP).await?.signal, Some(Signal::HUP.as_raw()));
    let status = status(&site).await?;
    assert!(status.stdout.contains("-02-29T00:00:00Z (unfinished)"), "{status:?}");

    let survives = start(&format!(r#"for s in HUP QUIT; do trap "echo got $s" $s; done; {UNTIL_GO}"#))?;
    survives.prints("started").await?;
    for (signal, says) in [(Signal::HUP, "got HUP"), (Signal::QUIT, "got QUIT")] {
        survives.signal(signal)?;
        survives.prints(says).await?;
    }
    site.go()?;
    assert_eq!(survives.ended().await?.code, Some(0));
    assert_eq!(ticks(&site).await?["last"]["outcome"], "finished");
    Ok(())
}

#[tokio::test]
async fn a_stop_after_the_end_of_the_job_leaves_its_tick_finished() -> Result<()> {
    let script = format!("trap '' TERM; ({UNTIL_GO}) &");
    for by_transfer in [false, true] {
        let site = Site::any().await?;
        let (election, url) = (site.election("e"), format!("{}&ttl=5m", site.url()));
        let first = Running::start(&once(&site, &["--url", &url], &script))?;
        first.logs("has left processes behind").await?;
        let second = site.standby(&once(&site, &["--id", "b"], "echo again")).await?;
        if by_transfer {
            finish(&site.elect(&["transfer", "--timeout", "1s", &election])).await?;
        } else {
            first.signal(Signal::TERM)?;
        }
        site.go()?;
        assert_eq!(second.ended().await?.stdout, "", "{}", first.stderr());
        assert_eq!(first.ended().await?.stdout, "started\n");
    }
    Ok(())
}

#[tokio::test]
async fn when_cut_off_the_job_is_dead_before_its_tick_is_repeated_and_cron_stays() -> Result<()> {
    let site = Site::any().await?;
    let (link, url) = site.proxied().await?;
    let stubborn = format!("trap '' TERM; {UNTIL_GO}");
    let first = Running::started(&cron(&site, &["--url", &url], "* * * * * *", &stubborn)).await?;
    let job = child_of(watchdog_of(first.id())?)?;
    let second =
        site.standby(&cron(&site, &["--id", "b"], "* * * * * *", "echo attempt $ELECT_ATTEMPT")).await?;
    link.sever();
    assert_eq!(second.prints("attempt").await?, "attempt 2");
    ensure_dead_in_time(&site, &[job])?;
    link.heal().await?;
    site.candidates(&site.election("e"), 2).await?;
    Ok(())
}

#[tokio::test]
async fn a_job_that_fails_or_hangs_uses_up_its_attempts() -> Result<()> {
    let site = Site::any().await?;
    let failed = finish(&once(&site, &["--attempts", "2"], "echo $ELECT_ATTEMPT; exit 3")).await?;
    assert_eq!((failed.code, &*failed.stdout), (Some(3), "1\n2\n"), "{failed:?}");
    let status = status(&site).await?;
    assert!(status.stdout.contains("-02-29T00:00:00Z  failed (attempt 2)  2"), "{status:?}");

    let site = Site::any().await?;
    let options = ["--once", "--attempts", "1", "--timeout", "100ms", "--stop-timeout", "100ms"];
    finish(&cron(&site, &options, RARELY, "trap '' TERM; sleep 600")).await?.assert_code(124);
    assert_eq!(ticks(&site).await?["last"]["outcome"], "failed");
    Ok(())
}

#[tokio::test]
async fn status_names_a_tick_in_the_future_and_the_command_that_mends_it() -> Result<()> {
    let site = Site::any().await?;
    let election = site.election("e");
    let clock = WallClock::system();
    clock.step_forward(Duration::from_hours(24));
    let coordinator = election::connect(&site.url()).await?;
    let job = Job::new(&coordinator, &election, "* * * * * *".parse()?)?.clock(clock).catch_up(1000);
    let work = |_| async { Ok::<(), !>(()) };
    job.candidate(Candidate::new("early")?).run_once(work).await?;

    let host = Running::start(&cron(&site, &[], "* * * * * *", "echo ran"))?;
    host.logs("rewind the schedule").await?;
    let status = status(&site).await?;
    assert!(status.stdout.contains("host's time is") && status.stdout.contains("only in that"), "{status:?}");
    let remedy = status.stdout.split('`').nth(1).with_context(|| format!("{status:?}"))?;
    let rewound = finish(&site.elect(&remedy.split(' ').skip(1).collect::<Vec<_>>())).await?;
    assert!(rewound.code == Some(0) && rewound.stdout.contains("discarded the future tick"), "{rewound:?}");
    assert!(rewound.stdout.contains("resumes from 2"), "{rewound:?}");
    host.prints("ran").await?;

    let mistyped = finish(&site.elect(&["checkpoint", "--rewind", &site.election("f")])).await?;
    mistyped.assert_logs(0, "has no checkpoint");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_forgotten_time_zone_is_warned_of() -> Result<()> {
    let site = Site::any().await?;
    // Choose a daily schedule whose next tick is one to two hours away.
    let hour = WallClock::system().now().duration_since(UNIX_EPOCH)?.as_secs() / 3600;
    let daily = format!("0 {} * * *", (hour + 2) % 24);
    finish(&once(&site, &["--time-zone", "Asia/Tokyo"], "true")).await?;
    let ended = finish(&cron(&site, &["--once"], &daily, "true")).await?;
    for says in ["all hosts must", "CRON_TZ=Asia/Tokyo", &daily, "is long past"] {
        assert!(ended.stderr.contains(says), "{says}: {ended:?}");
    }
    // This run must be silent, because cron would mail any output.
    let early = finish(&cron(&site, &["--once"], &daily, "true")).await?;
    assert!(early.code == Some(0) && early.stderr.is_empty(), "{early:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_time_zone_counts_and_a_wrong_schedule_is_refused() -> Result<()> {
    let site = Site::any().await?;
    for (options, schedule, says) in [
        (&[][..], "61 * * * *", "61"),
        (&[], "0 0 30 2 *", "never"),
        (&["--time-zone", "Mars/Olympus"], RARELY, "Mars/Olympus"),
        (&["--time-zone", "Asia/Tokyo"], "@every 1h", "cannot have a time zone"),
        (&["--at-most-once", "--attempts", "2"], RARELY, "cannot be used with"),
    ] {
        finish(&cron(&site, options, schedule, "touch ran")).await?.assert_logs(125, says);
    }
    let skipped = finish(&once(&site, &["--max-lateness", "1s"], "touch ran")).await?;
    assert!(skipped.code == Some(1) && !fs::exists(site.path("ran"))?, "{skipped:?}");

    let site = Site::any().await?;
    let tokyo = finish(&once(&site, &["--time-zone", "Asia/Tokyo"], "echo $ELECT_TICK")).await?;
    assert!(tokyo.stdout.ends_with("-02-28T15:00:00Z\n"), "{tokyo:?}");
    Ok(())
}

#[tokio::test]
async fn once_needs_a_time_zone_only_where_the_hosts_zone_matters() -> Result<()> {
    for (host, options, schedule, runs) in [
        ("America/New_York", &[][..], "0 9,21 * * *", false),
        ("Europe/London", &[], "@daily", false),
        ("Asia/Kolkata", &[], "@hourly", false),
        ("America/New_York", &["--time-zone", "UTC"], "0 9,21 * * *", true),
        ("America/New_York", &[], "*/5 * * * *", true),
        ("America/New_York", &[], "@every 24h", true),
        ("UTC", &[], "0 9,21 * * *", true),
    ] {
        let site = Site::any().await?;
        let mut command = cron(&site, &[&["--once"][..], options].concat(), schedule, "echo ran");
        let ended = finish(command.env("TZ", host)).await?;
        let is_refused = ended.code == Some(125) && ended.stderr.contains("needs `--time-zone`");
        assert!(
            ended.stdout.contains("ran") == runs && is_refused != runs,
            "{schedule} in {host}: {ended:?}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn the_idempotency_key_differs_between_jobs_and_not_between_attempts() -> Result<()> {
    let script = "echo $ELECT_IDEMPOTENCY_KEY $ELECT_TICK; [ $ELECT_ATTEMPT = 2 ]";
    for site in [Site::any().await?, Site::any().await?] {
        let ran = finish(&once(&site, &["--attempts", "2"], script)).await?.stdout;
        let tick = ran.split_whitespace().nth(1).context("it has not run")?.parse::<Tick>()?;
        assert_eq!(ran, format!("{}@{tick} {tick}\n", site.election("e")).repeat(2));
    }
    Ok(())
}

async fn status(site: &Site) -> Result<Ended> {
    finish(&site.elect(&["status", &site.election("e")])).await
}

#[tokio::test]
async fn sigterm_lets_the_tick_finish_unless_it_reaches_the_command() -> Result<()> {
    let script = format!("trap 'exit 0' TERM; {UNTIL_GO}");
    for how in ["once", "transfer", "twice", "ctrl-c", "to the group"] {
        let site = Site::any().await?;
        let start = |id| {
            let host = once(&site, &["--drain", "1h", "--id", id], &script);
            Running::start(&wrapped(&["--default-signal", "setsid"], &host))
        };
        let host = start("a")?;
        host.prints("started").await?;
        let mut others = Vec::new();
        match how {
            "ctrl-c" => host.interrupt()?,
            "to the group" => {
                kill_process_group(Pid::from_raw(host.id().cast_signed()).context("pid 0")?, Signal::TERM)?
            }
            "transfer" => {
                others.push(start("b")?);
                site.candidates(&site.election("e"), 2).await?;
                others.push(Running::start(&site.elect(&["transfer", &site.election("e")]))?);
            }
            _ => host.signal(Signal::TERM)?,
        }
        let finishes = ["once", "transfer"].contains(&how);
        if finishes {
            host.logs("draining").await?;
            site.go()?;
        } else if how == "twice" {
            host.logs("draining").await?;
            host.signal(Signal::TERM)?;
        }
        let ended = host.ended().await?;
        let last = &ticks(&site).await?["last"];
        let found = (ended.code == Some(0), last["outcome"] == "finished", last["attempts"] == 1);
        assert_eq!(found, (finishes, finishes, true), "{how}: {last} {ended:?}");
    }
    Ok(())
}

on_backends!(a_success_during_an_outage_is_recorded_afterwards);
async fn a_success_during_an_outage_is_recorded_afterwards(site: Site) -> Result<()> {
    let (link, url) = site.proxied().await?;
    let host = Running::started(&once(&site, &["--attempts", "1", "--url", &url], UNTIL_GO)).await?;
    link.sever();
    site.go()?;
    host.logs("leadership was lost").await?;
    link.heal().await?;
    let ended = host.ended().await?;
    assert!(!ended.stderr.contains("the command was stopped"), "TIMING: it did not end in time: {ended:?}");
    assert_eq!((ended.code, &*ended.stdout), (Some(0), "started\n"), "{ended:?}");
    assert_eq!(ticks(&site).await?["last"]["outcome"], "finished");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn every_attempt_gets_the_whole_input_or_does_not_start() -> Result<()> {
    // The first attempt reads part of the input, and the later attempts read all of it.
    let script = "[ $ELECT_ATTEMPT = 1 ] && head -c 5 || wc -c; [ $ELECT_ATTEMPT = 3 ]";
    for (shell, script, code, expected) in [
        (r#"yes abcd | head -c 900000 | "$@""#, script, 0, "abcd\n900000\n900000\n"),
        (r#"printf 'skip\nabcd\nef' > in; { read _; "$@"; } < in"#, script, 0, "abcd\n7\n7\n"),
        (r#"echo unread | { "$@"; cat; }"#, "true", 0, "unread\n"),
        (r#""$@" <(sleep 0.3; echo bad)"#, "! grep bad $0", 1, "bad\n"),
        (r#"echo bad > in; "$@" 3< in"#, "! grep bad <&3", 1, "bad\n"),
        (r#"mkfifo silent; "$@" <> silent"#, "echo ran", 0, "ran\n"),
        (r#"head -c 68000000 /dev/zero | "$@""#, "wc -c; exit 3", 3, "68000000\n"),
    ] {
        let site = Site::any().await?;
        let host = once(&site, &["--retry-delay", "0s"], script);
        let ended = finish(&wrapped(&["bash", "-c", shell, "bash"], &host)).await?;
        assert_eq!((ended.code, &*ended.stdout), (Some(code), expected), "{ended:?}");
    }
    Ok(())
}

on_backends!(a_failed_tick_stays_red_until_it_is_run_again_beside_the_running_job);
async fn a_failed_tick_stays_red_until_it_is_run_again_beside_the_running_job(site: Site) -> Result<()> {
    let failed = finish(&once(&site, &["--attempts", "1"], "echo $ELECT_TICK; exit 3")).await?;
    let restarted = finish(&once(&site, &[], "echo ran")).await?;
    site.assert_no_stall();
    assert_eq!((failed.code, restarted.code, &*restarted.stdout), (Some(3), Some(1), ""), "{restarted:?}");
    let tick = failed.stdout.trim();
    assert!(restarted.stderr.contains(&format!("(--rerun {tick})")), "{restarted:?}");

    let resident = Running::start(&cron(&site, &[], RARELY, "echo ran"))?;
    site.candidates(&site.election("e"), 1).await?;
    let red = status(&site).await?;
    assert!(red.code == Some(1) && red.stdout.contains(&format!("{tick} has failed")), "{red:?}");
    let rerun = once(&site, &["--rerun", tick], "echo $ELECT_TICK");
    let (first, second) = (finish(&rerun).await?, finish(&rerun).await?);
    site.assert_no_stall();
    assert_eq!((first.code, first.stdout.trim()), (Some(0), tick), "{first:?}");
    second.assert_logs(1, "has finished");
    let status = site.elect(&["status", &site.election("e")]);
    finish_until("a healthy job", &status, |status| status.code == Some(0)).await?;
    assert_eq!(resident.stdout(), "");

    resident.ended_after(Signal::TERM).await?;
    let stopped = finish(&status).await?;
    assert!(stopped.code == Some(1) && stopped.stdout.contains("this job has no leader"), "{stopped:?}");
    Ok(())
}

on_backends!(a_one_shot_gives_up_behind_a_tick_that_hangs);
async fn a_one_shot_gives_up_behind_a_tick_that_hangs(site: Site) -> Result<()> {
    let hangs = Running::start(&cron(&site, &[], "* * * * * *", UNTIL_GO))?;
    hangs.logs("the tick is still running").await?;
    let later = finish(&cron(&site, &["--once"], "* * * * * *", "echo ran")).await?;
    site.assert_no_stall();
    later.assert_logs(75, "is still running the tick");
    Ok(())
}

on_backends!(elect_run_cannot_destroy_the_record_and_the_job_names_it);
async fn elect_run_cannot_destroy_the_record_and_the_job_names_it(site: Site) -> Result<()> {
    finish(&once(&site, &[], "true")).await?;
    assert_eq!(status(&site).await?.code, Some(0), "a one-shot job needs no leader");
    let script = format!(r#""$0" checkpoint --save 7; {UNTIL_GO}"#);
    let (election, url) = (site.election("e"), site.lasting_url());
    let worker = Running::start(
        &site.elect(&["run", "--url", &url, "--id", "w", &election, "--", "sh", "-c", &script, ELECT]),
    )?;
    worker.logs("is managed by `election::schedule`").await?;
    Running::start(&cron(&site, &[], RARELY, "true"))?.logs("\"w\", runs no scheduled job").await?;
    assert_eq!(ticks(&site).await?["last"]["outcome"], "finished");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn serve_has_the_metrics_of_a_job_whose_processes_have_gone() -> Result<()> {
    let site = Site::any().await?;
    let election = site.election("e");
    finish(&once(&site, &["--attempts", "1"], "false")).await?;
    let next: Tick = serde_json::from_value(ticks(&site).await?["next"].take())?;
    let server = Server::start(&site, &[&election]).await?;
    for line in [
        format!("election_job_due_timestamp_seconds{{election=\"{election}\"}} {}\n", next.unix_seconds()),
        format!("election_job_ticks_total{{election=\"{election}\",outcome=\"failed\"}} 1\n"),
    ] {
        server.answers("/metrics", 200, &line).await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_death_of_elect_is_not_the_end_of_the_input() -> Result<()> {
    let site = Site::any().await?;
    let host = once(&site, &[], "trap '' TERM; echo started; cat; echo committed");
    let host =
        Running::started(&wrapped(&["sh", "-c", r#"mkfifo slow; exec "$@" <> slow"#, "sh"], &host)).await?;
    host.signal(Signal::KILL)?;
    site.candidates(&site.election("e"), 0).await?;
    assert_eq!(host.stdout(), "started\n");
    Ok(())
}

#[tokio::test]
async fn a_failure_during_the_drain_is_a_failure() -> Result<()> {
    let site = Site::any().await?;
    let start = |id| {
        let options = ["--once", "--attempts", "1", "--drain", "1h", "--id", id];
        Running::start(&cron(&site, &options, RARELY, &format!("{UNTIL_GO}; exit 3")))
    };
    let first = start("a")?;
    first.prints("started").await?;
    let second = start("b")?;
    site.candidates(&site.election("e"), 2).await?;
    let _transfer = Running::start(&site.elect(&["transfer", &site.election("e")]))?;
    first.logs("draining").await?;
    site.go()?;
    assert_eq!((first.ended().await?.code, second.ended().await?.code), (Some(3), Some(1)));
    Ok(())
}

#[tokio::test]
async fn status_allows_for_a_timer_that_starts_the_job_late() -> Result<()> {
    let site = Site::any().await?;
    let (election, clock) = (site.election("e"), WallClock::system());
    clock.step_back(Duration::from_secs(1800));
    let coordinator = election::connect(&site.url()).await?;
    let job = Job::new(&coordinator, &election, "* * * * *".parse()?)?.clock(clock);
    job.candidate(Candidate::new("timer")?).run_once(|_| async { Ok::<(), !>(()) }).await?;
    for (delay, code) in [("20m", 1), ("1h", 0)] {
        let status = finish(&site.elect(&["status", "--start-delay", delay, &election])).await?;
        assert!(status.code == Some(code) && status.stdout.contains("overdue") == (code == 1), "{status:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_person_is_told_why_nothing_runs_and_how_to_run_it() -> Result<()> {
    let site = Site::any().await?;
    let mut host = once(&site, &[], "echo ran");
    finish(&host).await?;
    let again = finish(host.env("SSH_CONNECTION", "")).await?;
    assert!(again.stdout.is_empty() && again.stderr.contains("add `--now`"), "{again:?}");
    assert_eq!(finish(&once(&site, &["--now"], "echo ran")).await?.stdout, "ran\n");
    Ok(())
}

#[tokio::test]
async fn hosts_with_different_rules_for_a_time_zone_run_a_local_time_once() -> Result<()> {
    for hours in [[2, 1], [1, 2]] {
        let site = Site::any().await?;
        let mut said = String::new();
        for hours in hours {
            // Write a TZif file (RFC 8536) for a time zone with a single, fixed offset.
            let counts = [0, 0, 0, 0, 1, 4, hours * 3600].map(i32::to_be_bytes).concat();
            fs::write(site.path("Poland"), [&b"TZif"[..], &[0; 16], &counts, b"\0\0CET\0"].concat())?;
            let mut host = once(&site, &["--time-zone", "Poland"], "echo >> ran");
            said = finish(host.env("TZDIR", site.folder.path())).await?.stderr;
        }
        assert!(lines(&site, "ran").len() == 1 && said.contains("update tzdata"), "{hours:?}: {said}");
    }
    Ok(())
}

// A newly bootstrapped Paxos group reports its checkpoints as possibly stale, because it may have lost
// earlier saves.
on_backends!(a_command_learns_that_its_cursor_may_be_stale: paxos = Paxos);
async fn a_command_learns_that_its_cursor_may_be_stale(site: Site) -> Result<()> {
    let script = r#"for _ in 1 2; do "$ELECT" checkpoint --json; "$ELECT" checkpoint --save 1; done"#;
    let ended = finish(&once(&site, &[], script)).await?;
    let stale: Vec<_> = ended.stdout.lines().map(|line| line.contains(r#""may_be_stale":true"#)).collect();
    assert_eq!(stale, [true, false], "{ended:?}");
    Ok(())
}

#[tokio::test]
async fn a_job_runs_now_on_the_callers_host_beside_no_other_run() -> Result<()> {
    let site = Site::any().await?;
    let script = format!("mkdir lock || exit; {UNTIL_GO}; rmdir lock; echo $ELECT_TICK; exit 3");
    let now = |id| Running::start(&cron(&site, &["--id", id, "--now"], RARELY, &script));
    let first = now("a")?;
    first.prints("started").await?;
    let second = now("b")?;
    site.candidates(&site.election("e"), 2).await?;
    site.go()?;
    let first = first.ended().await?;
    let second = second.ended().await?;
    assert_eq!((first.code, second.code), (Some(3), Some(3)), "{first:?} {second:?}");
    assert_ne!(first.stdout, second.stdout);

    // Manual runs do not begin the schedule, so the job needs no process and has no overdue tick.
    let status = status(&site).await?;
    assert_eq!(status.code, Some(0), "{status:?}");
    for text in ["none (not scheduled)", " 0 finished  ", "(by hand)  b "] {
        assert!(status.stdout.contains(text), "{text}: {status:?}");
    }
    let election = site.election("e");
    let server = Server::start(&site, &[&election]).await?;
    let due = format!("election_job_due_timestamp_seconds{{election=\"{election}\"}} NaN\n");
    server.answers("/metrics", 200, &due).await?;
    Ok(())
}

/// With the schema's default `max_ttl`, the outage ends all sessions. With the `max_ttl` that the guide
/// recommends, the running job continues.
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_postgres_outage_repeats_neither_a_finished_nor_a_running_job() -> Result<()> {
    for (limit, ttl, pause) in [("", "ttl=10s", "0"), ("&max_ttl=60s", "ttl=60s", "0.6")] {
        let site = Site::on(testkit::Backend::Postgres).await?;
        let (link, url) = site.proxied().await?;
        let url =
            format!("{}{limit}&schema=outage_{}", without(&without(&url, "ttl"), "max_ttl"), limit.len());
        let mails = format!("for n in $(seq 25); do echo $ELECT_TICK $n >> sent; sleep {pause}; done");
        let script = format!("echo $ELECT_TICK >> ran; {UNTIL_GO}; {mails}");
        let start = |id| Running::start(&cron(&site, &["--id", id, "--url", &url], "@every 1s", &script));
        let hosts = [start("a")?, start("b")?, start("c")?];
        for host in &hosts {
            assert!(host.logs("service outage of").await?.contains(ttl), "{}", host.stderr());
        }
        let tick = has(&site, "ran", 1, "").await?.remove(0);
        link.cut().await?;
        site.go()?;
        // The length of the outage: above the default TTL, and below the 15 s that the longer run takes.
        sleep(Duration::from_secs(12)).await;
        link.heal().await?;
        let ran = has(&site, "ran", 2, "").await?;
        assert!(ran.is_sorted_by(|earlier, later| earlier < later), "a tick ran twice: {ran:?}");
        assert_eq!(lines(&site, "sent").iter().filter(|line| line.contains(&tick)).count(), 25);
    }
    Ok(())
}

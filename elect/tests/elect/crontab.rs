//! Tests of `elect crontab`. The file parser also has unit tests.

use std::{
    fs,
    io::{self, BufRead, BufReader},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result};
use election::{
    Candidate,
    schedule::{self, Tick, WallClock},
};
use election_core::backend::url::without;
use rustix::process::Signal;
use serde_json::Value;
use testkit::{
    need::Tool,
    process::{Usage, children},
    proxy::Direction,
    until,
};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::{
    cron::RARELY,
    machine::Machine,
    run::{UNTIL_GO, wrapped},
    supervised::{death_of, ensure_dead, ensure_dead_in_time, gains, has, is_alive, lines, send},
    support::{ELECT, Ended, PATIENCE, Running, Site, finish, finish_until, on_backends},
};

/// Returns a crontab name that no other test uses.
pub(crate) fn name(site: &Site) -> String {
    site.election("tab").replace('.', "-")
}

fn election(site: &Site, job: &str) -> String {
    format!("{}.cron.{job}", name(site))
}

fn write(site: &Site, file: &str, text: &str) -> Result<()> {
    Ok(fs::write(site.path(file), text)?)
}

/// Builds the `elect crontab` command for `host`. The crontab file is named after the host.
fn crontab(site: &Site, host: &str, options: &[&str]) -> Command {
    let mut command = site.elect(&["crontab", "--id", host, &name(site), host]);
    command.args(options).env("ELECT", ELECT).env("ELECT_URL", site.lasting_url());
    command.env("HOME", site.folder.path()).env("TZ", "UTC");
    command
}

pub(crate) fn start(site: &Site, host: &str, options: &[&str], text: &str) -> Result<Running> {
    write(site, host, text)?;
    Running::start(&crontab(site, host, options))
}

pub(crate) fn reload(site: &Site, process: &Running, host: &str, text: &str) -> Result<()> {
    write(site, host, text)?;
    process.signal(Signal::HUP)
}

/// Returns a crontab entry that runs every second. `name` may be followed by options.
pub(crate) fn job(name: &str, command: &str) -> String {
    format!("# elect: --name {name}\n@every 1s {command}\n")
}

/// The election that all hosts of the crontab join.
fn queue(site: &Site) -> String {
    format!("{}.cron", name(site))
}

async fn status_until(site: &Site, is_it: impl Fn(&Ended) -> bool) -> Result<Ended> {
    let status = site.elect(&["status", &queue(site)]);
    let found = finish_until("the status", &status, is_it).await;
    let Err(error) = found else { return found };
    Err(error.context(format!("{:?}", finish(&status).await?)))
}

/// Waits until `elect status` for the crontab exits with 1 and prints `text`.
async fn is_red(site: &Site, text: &str) -> Result<()> {
    status_until(site, |status| status.code == Some(1) && status.stdout.contains(text)).await.map(drop)
}

/// Returns `count` crontab lines whose next tick does not come during a test.
pub(crate) fn idle_lines(count: usize) -> String {
    (0..count).map(|n| format!("{RARELY} true {n}\n")).collect()
}

/// Asserts that no tick ran twice or out of order. Each line of `ran` must begin with its tick.
fn assert_once_each(ran: &[String]) {
    let ticks = ran.iter().map(|line| line.split(' ').next());
    assert!(ticks.is_sorted_by(|earlier, later| earlier < later), "a tick ran twice: {ran:?}");
}

on_backends!(each_line_runs_once_for_each_tick_on_one_of_the_hosts);
async fn each_line_runs_once_for_each_tick_on_one_of_the_hosts(site: Site) -> Result<()> {
    // Add enough lines that the Kubernetes backend stores the job list in a separate Lease,
    // outside the queue.
    let idle = idle_lines(12);
    let text = job("pipe", "echo $ELECT_TICK $ELECT_ID | cat >> piped && echo out && printf err >&2")
        + "@every 1s (sleep 0.1; echo $ELECT_TICK $ELECT_ID >> late) > /dev/null 2>&1 &\n"
        + &idle;
    let first = start(&site, "a", &[], &text)?;
    let pipe = election(&site, "pipe");
    assert_eq!(first.prints("out").await?, format!("{pipe}: out"));
    first.logs(&format!("{pipe}: err")).await?;
    let second = start(&site, "b", &["--json"], &text)?;
    site.candidates(&pipe, 2).await?;
    assert_eq!(first.ended_after(Signal::TERM).await?.signal, Some(Signal::TERM.as_raw()));
    for file in ["piped", "late"] {
        let ran = has(&site, file, 1, " b").await?;
        site.assert_no_stall();
        assert_once_each(&ran);
    }
    let output: Value = serde_json::from_str(&second.prints("out").await?)?;
    assert!(output["election"] == *pipe && output["message"] == "out", "{output}");
    Ok(())
}

#[tokio::test]
async fn a_bad_job_harms_no_other() -> Result<()> {
    let site = Site::any().await?;
    let taken = election(&site, "taken");
    finish(&site.elect(&["run", &taken, "--", ELECT, "checkpoint", "--save", "7"])).await?;
    let text = [
        job("good", "echo $ELECT_TICK >> good"),
        job("taken", "true"),
        job("hangs", &format!("echo $$ >> hangs; {UNTIL_GO}")),
        job("fails", "echo $ELECT_TICK >> fails; exit 3"),
        job("retries --attempts 2 --retry-delay 0s", "echo $ELECT_ATTEMPT >> retries; exit 3"),
        job("kills", "echo >> kills; kill -KILL 0"),
        job("slow --timeout 100ms --stop-timeout 0s", "echo $ELECT_TICK >> slow; trap '' TERM; sleep 600"),
        job("floods", "mkdir once || exit 0; head -c 200000 /dev/zero; echo; seq 20000"),
        job("background", "mkdir once2 || exit 0; (sleep 3; echo >> background) &"),
        "HOME=/no/such\n".to_owned() + &job("homeless", "true"),
    ];
    let host = start(&site, "a", &[], &text.concat())?;
    host.logs("does not belong to a scheduled job").await?;
    is_red(&site, "taken: the checkpoint").await?;
    for (file, count, text) in [("retries", 1, "2"), ("kills", 2, ""), ("background", 1, "")] {
        has(&site, file, count, text).await.with_context(|| host.stderr())?;
    }
    host.logs("the shell has ended").await?;
    host.logs("homeless: elect: cannot enter `HOME`").await?;
    host.prints("floods: 20000").await?;
    assert_eq!(host.stdout().matches("floods: ").count(), 20_004);
    for file in ["good", "fails", "slow"] {
        assert_once_each(&has(&site, file, 3, "").await?);
    }
    assert!(matches!(&lines(&site, "hangs")[..], [pid] if is_alive(pid.parse()?)), "{}", host.stderr());
    Ok(())
}

/// Returns a job that ignores SIGTERM and starts an orphan. The job writes three PIDs to a file: its
/// watchdog's, its own and the orphan's.
fn stubborn(name: &str) -> String {
    job(
        name,
        &format!(
            "trap '' TERM; echo $PPID $$ $(setsid sh -c '{UNTIL_GO}' >&2 & echo $!) >> {name}.$ELECT_ID; {UNTIL_GO}"
        ),
    )
}

async fn pids(site: &Site, file: &str) -> Result<Vec<u32>> {
    Ok(has(site, file, 1, "").await?[0].split(' ').flat_map(str::parse).collect())
}

#[tokio::test]
async fn a_killed_watchdog_costs_only_its_own_job() -> Result<()> {
    let site = Site::any().await?;
    let _host = start(&site, "a", &[], &(stubborn("x") + &stubborn("y")))?;
    let (x, y) = (pids(&site, "x.a").await?, pids(&site, "y.a").await?);
    send(x[0], Signal::KILL)?;
    has(&site, "x.a", 2, "").await?;
    ensure_dead(&x).context("SAFETY BROKEN")?;
    assert!(y.iter().copied().all(is_alive));
    Ok(())
}

#[tokio::test]
async fn a_process_that_cannot_be_killed_holds_up_only_its_own_job() -> Result<()> {
    let Some(site) = Site::needing(&[Tool::Namespaces]).await? else { return Ok(()) };
    let of_other_user = job("x", "echo $PPID $$ >> x.a; exec setpriv --reuid 65534 sleep 70");
    write(&site, "a", &(of_other_user + &stubborn("y")))?;
    let host = Running::start(&wrapped(&["setpriv", "--bounding-set=-kill"], &crontab(&site, "a", &[])))?;
    let (x, y) = (pids(&site, "x.a").await?, pids(&site, "y.a").await?);
    let is_changed =
        || fs::read_to_string(format!("/proc/{}/comm", x[1])).is_ok_and(|name| name == "sleep\n");
    until("the change of user", PATIENCE, || async { Ok(is_changed().then_some(())) }).await?;
    send(x[0], Signal::KILL)?;
    host.logs("survive SIGKILL").await?;
    send(y[0], Signal::KILL)?;
    has(&site, "y.a", 2, "").await?;
    ensure_dead(&y).context("SAFETY BROKEN")?;
    assert!(is_alive(x[1]) && lines(&site, "x.a").len() == 1, "{}", host.stderr());
    send(x[1], Signal::KILL)?;
    has(&site, "x.a", 2, "").await?;
    host.signal(Signal::KILL)?;
    send(lines(&site, "x.a")[1].split(' ').next_back().context("no pid")?.parse()?, Signal::KILL)
}

#[tokio::test]
async fn the_session_of_a_dead_host_is_ended_only_when_every_job_is_dead() -> Result<()> {
    let site = Site::any().await?;
    let url = format!("{}&ttl=10m", site.url());
    let host = start(&site, "a", &["--url", &url, "--grace", "100ms"], &(stubborn("x") + &stubborn("y")))?;
    let (x, y) = (pids(&site, "x.a").await?, pids(&site, "y.a").await?);
    // Stop the host first. Otherwise it would resume the stopped watchdog.
    host.signal(Signal::STOP)?;
    send(y[0], Signal::STOP)?;
    host.signal(Signal::KILL)?;
    death_of(&x).await?;
    let (records, lives) = (site.records(&election(&site, "y")).await?, is_alive(y[2]));
    let _ = send(y[0], Signal::CONT);
    assert!(lives, "TIMING: the watchdog was resumed");
    assert_eq!(records.len(), 1, "SAFETY BROKEN: the session has ended beside a job");
    site.candidates(&election(&site, "y"), 0).await?;
    ensure_dead(&y[1..]).context("SAFETY BROKEN")
}

#[tokio::test]
async fn the_jobs_of_a_host_that_is_cut_off_or_paused_are_dead_before_they_are_repeated() -> Result<()> {
    for is_paused in [false, true] {
        let site = Site::any().await?;
        let ((link, url), text) = (site.proxied().await?, stubborn("x") + &stubborn("y"));
        let first = start(&site, "a", &["--url", &url], &text)?;
        let (x, y) = (pids(&site, "x.a").await?, pids(&site, "y.a").await?);
        let _second = start(&site, "b", &[], &text)?;
        if is_paused {
            first.signal(Signal::STOP)?
        } else {
            link.sever()
        }
        pids(&site, "x.b").await?;
        ensure_dead_in_time(&site, &[&x[1..], &y[1..]].concat())?;
        first.signal(Signal::CONT)?;
        link.heal().await?;
        site.candidates(&election(&site, "y"), 2).await?;
    }
    Ok(())
}

on_backends!(an_edit_reaches_the_hosts_one_by_one_and_no_tick_runs_twice);
async fn an_edit_reaches_the_hosts_one_by_one_and_no_tick_runs_twice(site: Site) -> Result<()> {
    let line = |form| format!("@every 1s echo $ELECT_TICK {form} >> ran\n");
    let long = |schedule| format!("# elect: --name long\n{schedule} echo >> long; {UNTIL_GO}\n");
    let old = line("old") + &job("fails", "false") + &long("@every 1s");
    let new = long(RARELY) + &line("new") + "@every 2s date >> added\n";
    let (first, second) = (start(&site, "a", &[], &old)?, start(&site, "b", &[], &old)?);
    site.candidates(&election(&site, "long"), 2).await?;
    has(&site, "long", 1, "").await?;
    is_red(&site, "fails: the tick").await?;

    reload(&site, &first, "a", &new)?;
    first.logs("has a different file, which is in force").await?;
    second.logs("has a different file").await?;
    reload(&site, &second, "b", &format!("{new}61 * * * * true\n"))?;
    second.logs("the jobs are unchanged: b:5: ").await?;
    let rarely = format!("long: the crontab line with schedule \"{RARELY}\" on host a is not in force: ");
    status_until(&site, |status| {
        status.stdout.contains(&rarely) && status.stdout.contains("has missed the tick")
    })
    .await?;
    let ran = gains(&site, "ran", "").await?;
    site.assert_no_stall();
    assert!(ran.iter().all(|line| line.ends_with("old")) && lines(&site, "added").is_empty(), "{ran:?}");

    reload(&site, &second, "b", &new)?;
    assert_once_each(&has(&site, "ran", 1, "new").await?);
    has(&site, "added", 1, "").await?;
    site.go()?;
    let is_done = |status: &Ended| status.stdout.contains(RARELY) && !status.stdout.contains("not in force");
    let status = status_until(&site, |status| is_done(status) && !status.stdout.contains("fails")).await?;
    let long = status.stdout.lines().find(|line| line.contains(RARELY)).unwrap_or_default();
    assert!(long.contains(" 1 finished") && lines(&site, "long").len() == 1, "{status:?}");
    Ok(())
}

#[tokio::test]
async fn a_line_that_is_taken_out_of_force_has_not_missed_the_ticks_that_it_ran() -> Result<()> {
    let site = Site::any().await?;
    let _old = start(&site, "a", &[], &job("j", "echo $ELECT_TICK >> ran"))?;
    let ran = has(&site, "ran", 2, "").await?;
    let _new = start(&site, "b", &[], &format!("# elect: --name j\n{RARELY} true\n"))?;
    site.candidates(&queue(&site), 2).await?;
    finish(&site.elect(&["transfer", &queue(&site)])).await?.assert_code(0);
    let has_switched =
        |text: &str| text.contains(RARELY) && text.contains("on host a is not in force, and has missed");
    let status = status_until(&site, |status| has_switched(&status.stdout)).await?;
    let missed = status.stdout.split("has missed the tick ").nth(1).context("no tick")?;
    assert!(missed[..20] > *ran[1], "{status:?}");
    Ok(())
}

/// Returns version `n` of a crontab. The job `kept` is in every version. The other line has no name, and its
/// command differs in each version.
fn version(n: usize) -> String {
    job("kept --catch-up 1000", &format!("echo $ELECT_TICK $ELECT_ATTEMPT >> kept # {n}"))
        + &format!("# elect: --catch-up 1000 --at-most-once\n@every 1s echo $ELECT_TICK v{n}. >> edited\n")
}

/// Waits until version `n` has run another tick.
async fn runs(site: &Site, n: usize) -> Result<()> {
    gains(site, "edited", &format!("v{n}.")).await.map(drop)
}

/// Checks that `kept` has run every tick, that the versions of the other line ran in the order of `versions`,
/// and that no two versions ran the same tick.
async fn assert_rollouts(site: &Site, versions: &[usize]) -> Result<()> {
    let mut kept = gains(site, "kept", "").await?;
    site.assert_no_stall();
    // A crash may interrupt an attempt, in which case the tick appears again with a higher attempt number.
    assert!(kept.is_sorted_by(|earlier, later| earlier < later), "{kept:?}");
    kept.dedup_by(|later, earlier| later[..20] == earlier[..20]);
    let ticks =
        kept.iter().map(|line| Ok(line[..20].parse::<Tick>()?.unix_seconds())).collect::<Result<Vec<_>>>()?;
    assert!(ticks.is_sorted_by(|tick, next| tick + 1 == *next), "a tick was lost: {kept:?}");
    let edited = lines(site, "edited");
    assert_once_each(&edited);
    let mut order: Vec<_> = edited.iter().map(|line| &line[21..]).collect();
    order.dedup();
    assert_eq!(order, Vec::from_iter(versions.iter().map(|n| format!("v{n}."))));
    Ok(())
}

#[tokio::test]
async fn reloads_and_restarts_in_any_order_lose_and_repeat_no_tick() -> Result<()> {
    let site = Site::any().await?;
    let mut hosts = Vec::new();
    for id in ["a", "b"] {
        hosts.push((id, start(&site, id, &[], &version(0))?));
        site.candidates(&queue(&site), hosts.len()).await?;
    }
    runs(&site, 0).await?;
    // The bits of `n` choose whether the leader is updated first, and which hosts restart instead of
    // reloading. `hosts` is in queue order.
    for n in 1..=8 {
        if n & 1 == 0 {
            hosts.reverse();
        }
        for ((id, host), (restarts, in_force)) in hosts.iter_mut().zip([(n & 2 > 0, n - 1), (n & 4 > 0, n)]) {
            if restarts {
                host.ended_after(Signal::TERM).await?;
                *host = start(&site, id, &[], &version(n))?;
            } else {
                reload(&site, host, id, &version(n))?;
            }
            host.logs(&format!("v{n}.")).await?;
            runs(&site, in_force).await?;
            site.candidates(&queue(&site), 2).await?;
        }
    }
    assert_rollouts(&site, &[0, 1, 2, 3, 4, 5, 6, 7, 8]).await
}

on_backends!(a_crash_a_rollback_and_a_stale_host_lose_and_repeat_no_tick);
async fn a_crash_a_rollback_and_a_stale_host_lose_and_repeat_no_tick(site: Site) -> Result<()> {
    let (link, url) = site.proxied().await?;
    let crashes = start(&site, "crashes", &["--url", &site.url()], &version(1))?;
    runs(&site, 1).await?;
    let stale = start(&site, "stale", &["--url", &url], &version(2))?;
    site.candidates(&queue(&site), 2).await?;
    let current = start(&site, "current", &[], &version(3))?;
    site.candidates(&queue(&site), 3).await?;
    crashes.signal(Signal::KILL)?;
    runs(&site, 2).await?;

    // When the host `stale` reconnects, it still believes that its own file is in force.
    link.sever();
    runs(&site, 3).await?;
    link.heal().await?;
    is_red(&site, "on host stale is not in force, and has missed").await?;
    runs(&site, 3).await.with_context(|| stale.stderr())?;

    // After the rollback, version 2 must not catch up on the ticks that version 3 has run.
    reload(&site, &current, "current", &version(2))?;
    runs(&site, 2).await?;
    status_until(&site, |status| status.code == Some(0)).await?;
    assert_rollouts(&site, &[1, 2, 3, 2]).await
}

#[tokio::test]
async fn a_new_job_overlaps_its_predecessors_last_run_and_a_rollback_repeats_no_tick() -> Result<()> {
    let site = Site::any().await?;
    let old = job("old", &format!("echo $ELECT_TICK old >> ran; {UNTIL_GO}"));
    let host = start(&site, "a", &["--catch-up", "1000"], &old)?;
    host.prints("started").await?;
    reload(&site, &host, "a", &job("new", "echo $ELECT_TICK new >> ran"))?;
    has(&site, "ran", 2, "new").await?;
    reload(&site, &host, "a", &old)?;
    site.go()?;
    assert_once_each(&has(&site, "ran", 3, "old").await.with_context(|| host.stderr())?);
    Ok(())
}

on_backends!(a_record_is_removed_when_no_host_has_listed_it_for_thirty_days);
async fn a_record_is_removed_when_no_host_has_listed_it_for_thirty_days(site: Site) -> Result<()> {
    let coordinator = election::connect(&site.url()).await?;
    let line = |name: &str| job(name, &format!("echo $ELECT_TOKEN >> {name}"));
    let first = start(&site, "a", &[], &["expired", "recent", "listed"].map(line).concat())?;
    for name in ["expired", "recent", "listed"] {
        has(&site, name, 1, "").await?;
    }
    first.ended_after(Signal::TERM).await?;
    let blocker = coordinator.elector(&queue(&site))?.campaign(Candidate::new("blocker")?).await?;
    for (name, days) in [("expired", 31), ("recent", 29), ("listed", 31)] {
        let clock = WallClock::system();
        clock.step_back(Duration::from_secs(days * 86_400));
        schedule::retire(&coordinator, &election(&site, name), Candidate::default(), &clock).await?;
    }
    let leader = start(&site, "a", &[], "# no jobs\n")?;
    site.candidates(&queue(&site), 2).await?;
    let _stale = start(&site, "b", &[], &line("listed"))?;
    site.candidates(&queue(&site), 3).await?;
    blocker.resign().await?;
    assert!(leader.logs("deleted the run history").await?.contains("expired"));
    for (name, is_kept) in [("expired", false), ("recent", true), ("listed", true)] {
        let record = coordinator.checkpoint(&election(&site, name)).await?;
        assert_eq!(!record.value.is_empty(), is_kept, "{name}");
    }
    let next = coordinator.elector(&election(&site, "expired"))?.campaign(Candidate::default()).await?;
    assert!(
        next.token().get() > lines(&site, "expired")[0].parse()?,
        "SAFETY BROKEN: the token has gone back"
    );
    Ok(())
}

#[tokio::test]
async fn the_hosts_log_has_commands_and_local_times_and_the_backend_has_no_command() -> Result<()> {
    let site = Site::any().await?;
    let host = start(&site, "a", &[], "CRON_TZ=Asia/Tokyo\n@daily true hunter2\n@every 1s false hunter2\n")?;
    assert!(host.logs("true hunter2").await?.contains("T00:00:00+09:00"), "{}", host.stderr());
    assert!(host.logs("has failed").await?.contains("false hunter2"), "{}", host.stderr());
    let coordinator = election::connect(&site.url()).await?;
    let stored = format!("{:?}", coordinator.candidates(&queue(&site)).await?);
    assert!(stored.contains("Tokyo") && !stored.contains("hunter2"), "{stored}");
    Ok(())
}

#[tokio::test]
async fn status_is_red_for_a_job_that_a_host_has_even_if_its_record_is_retired_or_missing() -> Result<()> {
    let site = Site::any().await?;
    let host = start(&site, "a", &[], &job("hangs", UNTIL_GO))?;
    host.prints("started").await?;
    reload(&site, &host, "a", "# no jobs\n")?;
    status_until(&site, |status| status.code == Some(0) && !status.stdout.contains("hangs")).await?;
    reload(&site, &host, "a", &job("hangs", UNTIL_GO))?;
    is_red(&site, "(overdue)").await?;
    let stranger = site.elect(&["run", &election(&site, "taken"), "--", "sh", "-c", UNTIL_GO]);
    let _stranger = Running::started(&stranger).await?;
    reload(&site, &host, "a", &job("taken", "true"))?;
    is_red(&site, "taken: this job is in a host's crontab").await
}

#[tokio::test]
async fn what_one_host_cannot_start_runs_on_another() -> Result<()> {
    let site = Site::any().await?;
    let line = job("x --catch-up 1000", "echo $ELECT_ATTEMPT $ELECT_ID >> ran");
    let broken = start(&site, "a", &[], &format!("HOME=/no/such\n{line}"))?;
    broken.logs("cannot enter `HOME`").await?;
    let _sound = start(&site, "b", &[], &line)?;
    assert!(!has(&site, "ran", 1, "").await?[0].starts_with("1 "), "{}", broken.stderr());
    Ok(())
}

/// A script may use `pgrep -f` to check whether it is already running, so the watchdog's command line must
/// not contain the job's command. See MahoCommerce/maho#993.
#[tokio::test]
async fn only_the_shell_has_the_command_among_its_arguments() -> Result<()> {
    let site = Site::any().await?;
    let mark = name(&site).replace('-', "_");
    let _host = start(&site, "a", &[], &job("x", &format!(": {mark}; echo $$ >> pid; {UNTIL_GO}")))?;
    let has_mark =
        |pid: &str| fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|all| all.contains(&mark));
    let shell = has(&site, "pid", 1, "").await?;
    let status = fs::read_to_string(format!("/proc/{}/status", shell[0]))?;
    let watchdog = status.lines().find_map(|line| line.strip_prefix("PPid:")).context("no parent")?;
    assert!(has_mark(&shell[0]) && !has_mark(watchdog.trim()));
    Ok(())
}

#[tokio::test]
async fn a_slow_reader_loses_no_line_and_holds_up_only_its_own_stream() -> Result<()> {
    let site = Site::any().await?;
    write(&site, "a", &(job("out", "mkdir once || exit 0; seq 20000") + &job("err", "echo line >&2")))?;
    let (reader, writer) = io::pipe()?;
    rustix::io::ioctl_fionbio(&writer, true)?;
    let mut host = crontab(&site, "a", &[]);
    let host = tokio::process::Command::from({
        host.stdout(writer).stderr(fs::File::create(site.path("log"))?);
        host
    })
    .kill_on_drop(true)
    .spawn()?;
    has(&site, "log", 3, "err: line").await?;
    let last = spawn_blocking(|| BufReader::new(reader).lines().nth(19_999));
    let last = timeout(PATIENCE, last).await??.context("the output has ended")??;
    drop(host);
    assert!(last.ends_with("out: 20000"), "{last}");
    Ok(())
}

#[tokio::test]
async fn equal_commands_in_two_crontabs_have_a_record_each() -> Result<()> {
    let site = Site::any().await?;
    let _first = start(&site, "a", &[], "@every 1s echo $ELECT_TICK >> $ELECT_ID.ran\n")?;
    let mut second = site.elect(&["crontab", "--id", "b", &format!("{}2", name(&site)), "a"]);
    let _second = Running::start(second.env("HOME", site.folder.path()))?;
    until("a tick that both have run", PATIENCE, || async {
        Ok(lines(&site, "a.ran").into_iter().find(|tick| lines(&site, "b.ran").contains(tick)))
    })
    .await
    .map(drop)
}

#[tokio::test]
async fn status_is_red_for_a_failed_job_until_its_line_is_removed_and_without_hosts() -> Result<()> {
    let site = Site::any().await?.on_own_server().await?;
    let listing = async |code, text: &str| {
        let is_it = |status: &Ended| status.code == Some(code) && status.stdout.contains(text);
        finish_until(text, &site.elect(&["status"]), is_it).await
    };
    let idle = format!("{RARELY} true\n");
    let host = start(&site, "a", &[], &(job("fails", "exit 3") + &idle))?;
    listing(1, "  3\n").await?;
    reload(&site, &host, "a", &idle)?;
    assert!(!listing(0, "jobs: 1").await?.stdout.contains("fails"));
    assert_eq!(children(host.id()), [0; 0]);
    host.signal(Signal::TERM)?;
    listing(1, "no host runs").await.map(drop)
}

#[tokio::test]
async fn a_job_runs_now_on_the_callers_host_beside_no_other_run() -> Result<()> {
    let site = Site::any().await?;
    let text = format!(
        "# elect: --name x\n{RARELY} mkdir lock || exit; {UNTIL_GO}; rmdir lock; echo $ELECT_TICK; exit 3\n"
    );
    let _host = start(&site, "a", &[], &text)?;
    status_until(&site, |status| status.stdout.contains(RARELY)).await?;
    let first = start(&site, "b", &["--now", "x"], &text)?;
    first.prints("started").await?;
    let second = start(&site, "c", &["--now", &election(&site, "x")], &text)?;
    site.candidates(&election(&site, "x"), 2).await?;
    site.go()?;
    let (first, second) = (first.ended().await?, second.ended().await?);
    assert!(
        first.code == Some(3) && second.code == Some(3) && first.stdout != second.stdout,
        "{first:?} {second:?}"
    );
    let status = status_until(&site, |_| true).await?;
    assert!(status.code == Some(0) && status.stdout.contains(" 0 finished  "), "{status:?}");
    assert!(status.stdout.contains("(by hand)  c ") && status.stdout.ends_with("  3\n"), "{status:?}");

    finish(&crontab(&site, "a", &["--now", "y"])).await?.assert_logs(125, "one of x");
    let check =
        finish(crontab(&site, "a", &["--check"]).env_remove("ELECT_URL").env("TZ", "Asia/Tokyo")).await?;
    assert!(
        check.stdout.matches("-02-29T00:00:00+09:00").count() == 3 && check.stdout.contains("mkdir lock"),
        "{check:?}"
    );
    let check = finish(crontab(&site, "a", &["--check"]).env("TZ", "Europe/Berlim")).await?;
    check.assert_logs(125, "a:2: this machine's time zone");
    Ok(())
}

#[tokio::test]
async fn a_signal_to_the_process_group_lets_every_tick_finish() -> Result<()> {
    let site = Site::any().await?;
    write(&site, "a", &(job("x", UNTIL_GO) + &job("y", UNTIL_GO)))?;
    let host = Running::start(&wrapped(&["setsid"], &crontab(&site, "a", &["--drain", "1h"])))?;
    tokio::try_join!(host.prints("x: started"), host.prints("y: started"))?;
    finish(Command::new("sh").args(["-c", &format!("kill -TERM -{}", host.id())])).await?;
    host.logs("draining").await?;
    site.go()?;
    host.ended().await?;
    let status = status_until(&site, |_| true).await?;
    assert_eq!(status.stdout.matches(" 1 finished").count(), 2, "{status:?}");
    Ok(())
}

#[tokio::test]
async fn a_line_means_what_it_means_to_debians_cron() -> Result<()> {
    const VARIABLES: [&str; 14] = [
        "A = b c  ",
        "A=\"\"",
        "A=' '",
        "A=\" b  c  \"",
        "A=\"'b'\"",
        "A='\" b \"'",
        "A=b\"",
        "A=b #c",
        "A==b",
        "A=b\\",
        "A=~/$HOME%\\%",
        "'A' = c",
        "\t A=b\r",
        "#A=c",
    ];
    const COMMANDS: [&str; 14] = [
        "a", "a%", "a%b", "a%b%", "a%%", "a%b%%c", r"a\\%b", r"a\\\%b", r"a%b\\c", r"a%b\\%c", r"a%b\",
        r"a\n\", "'a%b' #c", "A=b  ",
    ];
    let Some(site) = Site::needing(&[Tool::Cron]).await? else { return Ok(()) };
    let folder = site.folder.path().display();
    let text = |program: &str, schedule: &str| {
        let cases = VARIABLES.iter().zip(COMMANDS).enumerate();
        let cases = cases.map(|(n, (variable, command))| {
            format!("OUT={program}.{n}\n{variable}\n {schedule}\t {command}\n")
        });
        format!("SHELL=/usr/local/bin/record\nHOME={folder}/home\n{}", cases.collect::<String>())
    };
    fs::create_dir(site.path("home"))?;
    let machine = Machine::new("oracle")?;
    let record = r#"{ printf '[%s]' "$A" "$PWD" "$@"; cat; echo end; } > $OUT.new; mv $OUT.new ../$OUT"#;
    machine.install("/usr/local/bin/record", &format!("#!/bin/sh\n{record}\n"))?;
    machine.install("/etc/for-cron", &text("cron", "@reboot"))?;
    machine.install("/etc/for-elect", &text("elect", "@every 2s"))?;
    let both = format!("crontab /etc/for-cron && cron && exec elect crontab {} /etc/for-elect", name(&site));
    let both = Running::start(machine.command(&["sh", "-c", &both]).env("ELECT_URL", site.lasting_url()))?;
    for n in 0..COMMANDS.len() {
        let seen = async |program| {
            has(&site, &format!("{program}.{n}"), 1, "end").await.with_context(|| both.stderr())
        };
        assert_eq!(seen("elect").await?, seen("cron").await?, "{:?}, {:?}", VARIABLES[n], COMMANDS[n]);
    }
    Ok(())
}

/// Starts a host with lines that never run, and waits until it is idle.
async fn idle_host(site: &Site, url: &str, count: usize) -> Result<Running> {
    let host = start(site, "a", &["--url", url], &idle_lines(count))?;
    status_until(site, |status| status.stdout.matches(RARELY).count() == count).await?;
    sleep(site.service.ttl()).await;
    Ok(host)
}

on_backends!(twenty_idle_lines_cost_at_most_twice_what_one_does);
async fn twenty_idle_lines_cost_at_most_twice_what_one_does(site: Site) -> Result<()> {
    let mut costs = Vec::new();
    for count in [1, 20] {
        let (link, url) = site.proxied().await?;
        let host = idle_host(&site, &url, count).await?;
        // The proxy only counts traffic that a fault affects, so add a delay to count what the host sends.
        link.delay(Direction::ToServer, Duration::from_millis(1));
        let before = link.disturbed();
        sleep(site.service.ttl() * 2).await;
        assert_eq!(children(host.id()), [0; 0]);
        costs.push([link.disturbed() - before, Usage::of(host.id())?.resident]);
        host.ended_after(Signal::TERM).await?;
    }
    println!(
        "{}: packets and bytes of memory, with 1 and 20 lines: {costs:?}",
        site.url().split(':').next().unwrap_or_default()
    );
    assert!(costs[0].iter().zip(costs[1]).all(|(one, twenty)| (1..=2 * one).contains(&twenty)), "{costs:?}");
    Ok(())
}

/// With the schema's default `max_ttl`, the outage ends all sessions. With the `max_ttl` that the guide
/// recommends, the running job continues.
#[tokio::test]
async fn a_postgres_outage_repeats_neither_a_finished_nor_a_running_job() -> Result<()> {
    for (limit, ttl, pause) in [("", "ttl=10s", "0"), ("&max_ttl=60s", "ttl=60s", "0.6")] {
        let Some(site) = Site::on(testkit::Backend::Postgres).await? else { return Ok(()) };
        let (link, url) = site.proxied().await?;
        let url =
            format!("{}{limit}&schema=outage_{}", without(&without(&url, "ttl"), "max_ttl"), limit.len());
        let mails = format!("for n in $(seq 25); do echo $ELECT_TICK $n >> sent; sleep {pause}; done");
        let text = job("mail", &format!("echo $ELECT_TICK >> ran; {UNTIL_GO}; {mails}"));
        let hosts = ["a", "b", "c"].map(|host| start(&site, host, &["--url", &url], &text));
        let hosts = hosts.into_iter().collect::<Result<Vec<_>>>()?;
        for host in &hosts {
            assert!(host.logs("service outage of").await?.contains(ttl), "{}", host.stderr());
        }
        let tick = has(&site, "ran", 1, "").await?.remove(0);
        link.cut().await?;
        site.go()?;
        sleep(Duration::from_secs(12)).await;
        link.heal().await?;
        assert_once_each(&has(&site, "ran", 2, "").await?);
        assert_eq!(lines(&site, "sent").iter().filter(|line| line.contains(&tick)).count(), 25);
    }
    Ok(())
}

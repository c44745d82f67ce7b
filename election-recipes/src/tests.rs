//! Tests of the behaviour that all kinds of worker share: plain workers, leader flags, shard groups and jobs.

mod refusals;

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use election_conformance::assert_safe;
use election_core::clock::TokioClock;
use election_core::memory::{self, Service};
use election_core::recipe::WorkerContext;
use election_core::{
    Candidate, Coordinator, ElectorExt, ErrorKind, Health, LeadershipHandle, Result, Worker,
};
use futures::FutureExt;
use tokio::time::{Instant, sleep, timeout};

#[cfg(feature = "schedule")]
use crate::schedule::Job;
use crate::shards::ShardGroup;
use crate::test_log::{self, assert_logged};

const SECOND: Duration = Duration::from_secs(1);
const TTL: Duration = Duration::from_secs(10);

type Spawn = fn(&Coordinator) -> Result<Worker>;

/// A function that spawns each kind of worker, with the name of the election in which that worker campaigns.
const KINDS: &[(Spawn, &str)] = &[
    (|coordinator| coordinator.spawn("plain", hold), "plain"),
    (|coordinator| coordinator.worker("flag").spawn_flag(), "flag"),
    (
        |coordinator| {
            let group = ShardGroup::new(coordinator, "group", 1)?.settling_time(SECOND);
            group.spawn(|_, leadership| hold(leadership))
        },
        "group.shards",
    ),
    #[cfg(feature = "schedule")]
    (|coordinator| job(coordinator)?.spawn(async |_| Result::<()>::Ok(())), "job"),
];

#[cfg(feature = "schedule")]
fn job(coordinator: &Coordinator) -> Result<crate::schedule::Job> {
    let clock = crate::schedule::WallClock::starting_at(std::time::UNIX_EPOCH + SECOND * 1_800_000_001);
    Ok(Job::new(coordinator, "job", "* * * * *".parse()?)?.clock(clock))
}

async fn hold(leadership: LeadershipHandle) -> Result<()> {
    Err(leadership.cancelled().await.into())
}

fn service() -> Service {
    test_log::start();
    Service::builder().clock(TokioClock::new()).ttl(TTL).build().unwrap()
}

async fn changed(status: &mut election_core::LeaderStatus) -> Option<bool> {
    timeout(TTL * 60, status.changed()).await.expect("timed out waiting for a change")
}

async fn leading(worker: Result<Worker>) -> Worker {
    let worker = worker.unwrap();
    assert_eq!(changed(&mut worker.status()).await, Some(true));
    worker
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_worker_hands_over_and_leaves_nothing() -> Result<()> {
    let service = service();
    let coordinator = service.connect();
    for (spawn, queue) in KINDS {
        let first = leading(spawn(&coordinator)).await;
        let (second, third) = (spawn(&coordinator)?, spawn(&service.connect())?);
        let (mut leader, mut standby) = (first.status(), second.status());
        assert!(!third.status().is_ready());
        sleep(TTL).await;
        assert!(
            leader.is_leader() && leader.is_ready() && !standby.is_leader() && standby.is_ready(),
            "{queue}"
        );
        third.shutdown().await?;
        assert_eq!(service.records(&queue.parse()?), 2, "{queue}");

        assert_eq!(changed(&mut leader).await, Some(true));
        let mut shutdown = Box::pin(first.shutdown());
        assert!((&mut shutdown).now_or_never().is_none() && !leader.is_ready());
        assert_eq!(changed(&mut standby).await, Some(true));
        assert_eq!((changed(&mut leader).await, changed(&mut leader).await), (Some(false), None));
        shutdown.await?;
        second.shutdown().await?;
        assert!(coordinator.leaders("").await?.is_empty());
    }
    assert!(!test_log::text().contains("dropped"), "{}", test_log::text());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_worker_reports_an_outage_and_ends_with_its_coordinator() {
    for (spawn, queue) in KINDS {
        let coordinator = service().connect();
        let worker = spawn(&coordinator).unwrap();
        let mut status = worker.status();
        assert_eq!(changed(&mut status).await, Some(true));
        memory::sever(&coordinator);
        sleep(TTL).await;
        for _ in 0..40 {
            assert_safe!(!status.is_leader(), "{queue}");
            assert!(!status.is_ready(), "{queue}");
            sleep(SECOND).await;
        }
        memory::heal(&coordinator);
        sleep(TTL * 2).await;
        assert!(status.is_leader() && status.is_ready(), "{queue}");
        // The status reports the loss, although no task was waiting for a change at the time.
        assert_eq!((changed(&mut status).await, changed(&mut status).await), (Some(false), Some(true)));

        coordinator.close().await.unwrap();
        worker.shutdown().await.unwrap();
        assert_eq!(spawn(&coordinator).unwrap_err().kind(), ErrorKind::Closed);
    }
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_work_stops_at_a_crash() -> Result<()> {
    let steps = Arc::new(AtomicU64::new(0));
    // The work never checks its leadership, like work that is between a charge and its record.
    let work = {
        let steps = steps.clone();
        move || {
            let steps = steps.clone();
            async move {
                while steps.fetch_add(1, SeqCst) < u64::MAX {
                    sleep(SECOND / 10).await;
                }
                Result::<()>::Ok(())
            }
        }
    };
    for kind in [
        "spawn",
        "run",
        "lead",
        "shard",
        #[cfg(feature = "schedule")]
        "job",
    ] {
        let service = service();
        let coordinator = service.connect();
        let work = work.clone();
        let _process = match kind {
            "spawn" => tokio::spawn(coordinator.spawn("e", move |_| work())?.join()),
            "run" => tokio::spawn(coordinator.worker("e").run(move |_| work())),
            "lead" => {
                let lead = coordinator.elector("e")?.lead(Candidate::default(), move |_| work());
                tokio::spawn(lead.map(Result::flatten))
            }
            #[cfg(feature = "schedule")]
            "job" => tokio::spawn(job(&coordinator)?.spawn(move |_| work())?.join()),
            _ => tokio::spawn(ShardGroup::new(&coordinator, "e", 1)?.spawn(move |_, _| work())?.join()),
        };
        sleep(SECOND * 90).await;
        assert!(steps.load(SeqCst) > 0, "{kind}: the work has not started");

        memory::crash(&coordinator);
        steps.store(0, SeqCst);
        sleep(TTL / 2).await;
        assert_eq!(service.sessions(), 1, "{kind}: a dead process has closed its session");
        sleep(TTL * 60).await;
        assert_eq!(steps.load(SeqCst), 0, "{kind}: the work has continued");
        assert_eq!(service.sessions(), 0, "{kind}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_fatal_error_is_reported_and_does_not_drop_the_future_that_stops_the_worker() -> Result<()> {
    let (cancel, cancelled) = tokio::sync::oneshot::channel();
    let builder = service().connect().worker("e").stop_on(sleep(TTL).map(|()| cancel.send(())));
    let worker = WorkerContext::spawn(builder, |_| Ok(async { Candidate::new("").map(drop) }))?;
    timeout(SECOND, worker.stopping()).await.expect("the failure is not reported");
    assert_logged("the worker has failed");
    assert_eq!(cancelled.await, Ok(()));
    assert_eq!(worker.join().await.unwrap_err().kind(), ErrorKind::InvalidConfig);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn only_close_closes_the_coordinator() -> Result<()> {
    for (spawn, queue) in KINDS {
        let service = service();
        let (first, second) = (service.connect(), service.connect());
        let (leader, standby) = (leading(spawn(&first)).await, spawn(&second)?);
        sleep(TTL).await;
        standby.shutdown().await?;
        leader.shutdown().await?;
        assert_eq!((service.sessions(), service.records(&queue.parse()?)), (2, 0), "{queue}");
        let (_leader, _standby) = (leading(spawn(&first)).await, spawn(&second)?);
        sleep(TTL).await;
        second.close().await?;
        first.close().await?;
        assert_eq!((service.sessions(), service.records(&queue.parse()?)), (0, 0), "{queue}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn close_releases_nothing_while_any_kind_of_worker_can_still_act() -> Result<()> {
    for (spawn, queue) in KINDS {
        for (is_dropped, action) in [(false, TTL * 9), (true, TTL * 9), (false, TTL * 60), (true, TTL * 60)] {
            let service = service();
            let coordinator = service.connect();
            let first = leading(spawn(&coordinator)).await;
            let (guard, second) = (first.status().leadership().unwrap(), spawn(&service.connect())?);
            let _first = (!is_dropped).then_some(first);
            let mut closed = Box::pin(coordinator.close());
            assert!((&mut closed).now_or_never().is_none() && spawn(&coordinator).is_err(), "{queue}");
            let early = timeout(action, second.status().changed()).await;
            assert_safe!(early.is_err() && guard.ignoring_stop().check().is_ok(), "two act in {queue}");
            drop(guard);
            let closed = closed.await.map_err(|error| error.kind());
            assert_eq!(closed, if action > TTL * 30 { Err(ErrorKind::Refused) } else { Ok(()) }, "{queue}");
            assert_eq!(changed(&mut second.status()).await, Some(true));
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_first_verdict_tells_a_leader_from_a_standby() -> Result<()> {
    let (service, unfit) = (service(), Health::new(SECOND));
    unfit.set_unfit("the replica lags");
    let mut workers = Vec::new();
    for (candidate, leads, seconds) in [
        (Candidate::new("unfit")?.with_health(unfit), false, 0),
        (Candidate::new("a")?, true, 0),
        (Candidate::new("b")?, false, 0),
        (Candidate::new("a")?, false, 1),
    ] {
        let (worker, began) =
            (service.connect().worker("e").candidate(candidate).spawn_flag()?, Instant::now());
        assert_eq!((worker.first_verdict().await, began.elapsed().as_secs()), (leads, seconds));
        workers.push(worker);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_stop_is_noticed_while_a_guard_delays_the_resignation() -> Result<()> {
    let coordinator = service().connect();
    let work = |leadership: LeadershipHandle| std::future::ready(leadership.guard().map(std::mem::forget));
    let (stop, mut was_noticed) = tokio::sync::oneshot::channel();
    coordinator.worker("e").stop_on(sleep(SECOND).map(|()| stop.send(()))).run(work).await.unwrap_err();
    assert_eq!(was_noticed.try_recv(), Ok(()));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_dropped_worker_stops_and_warns() {
    for (spawn, queue) in KINDS {
        let coordinator = service().connect();
        let status = leading(spawn(&coordinator)).await.status();
        assert_safe!(!status.is_leader(), "{queue}");
        assert!(!status.is_ready(), "{queue}");
        sleep(SECOND * 2).await;
        assert!(coordinator.leaders("").await.unwrap().is_empty(), "{queue}");
        assert_logged("the next leader may wait for a TTL");
    }
}

#[tokio::test(start_paused = true)]
async fn the_loops_can_be_spawned_and_warn_when_dropped() -> Result<()> {
    let coordinator = service().connect();
    let tasks = [
        tokio::spawn(coordinator.worker("plain").run(hold)),
        tokio::spawn(ShardGroup::new(&coordinator, "group", 1)?.spawn(|_, it| hold(it))?.join()),
        #[cfg(feature = "schedule")]
        tokio::spawn(Job::new(&coordinator, "job", "@yearly".parse()?)?.run(|_| pending::<Result<()>>())),
    ];
    tokio::spawn(coordinator.elector("lock")?.lead(Candidate::default(), |_| sleep(TTL))).await.unwrap()?;
    tasks.iter().for_each(|task| task.abort());
    sleep(SECOND).await;
    assert_eq!(test_log::text().matches("the worker was dropped").count(), tasks.len());
    Ok(())
}

/// No task runs between advancing the clock and reading the status, which simulates a paused process.
#[tokio::test(start_paused = true)]
async fn a_worker_leads_by_its_deadline() {
    let worker = service().connect().worker("e").spawn_flag().unwrap();
    let mut status = worker.status();
    assert_eq!(changed(&mut status).await, Some(true));
    tokio::time::advance(TTL).now_or_never();
    assert_safe!(
        !worker.status().is_leader() && worker.status().leadership().is_none(),
        "it leads after its deadline"
    );
    assert_eq!((worker.status().is_ready(), status.changed().now_or_never()), (false, Some(Some(false))));
}

#[tokio::test(start_paused = true)]
async fn a_flag_falls_a_pause_before_the_next_one_rises() {
    for end in ["shutdown", "transfer", "drop"] {
        for pause in [SECOND, SECOND * 45] {
            let coordinator = service().connect();
            let first = leading(match pause {
                SECOND => coordinator.worker("e").spawn_flag(),
                _ => coordinator.worker("e").flag_pause(pause).spawn_flag(),
            });
            let first = first.await;
            let second = coordinator.worker("e").spawn_flag().unwrap();
            sleep(TTL * 20).await;
            let flag = LeadershipHandle::clone(&first.status().leadership().unwrap());
            match end {
                "shutdown" => drop(tokio::spawn(first.shutdown())),
                "transfer" => {
                    drop(tokio::spawn(async move { coordinator.transfer("e", None, TTL * 9).await }))
                }
                _ => drop(first),
            }
            flag.cancelled().await;
            let fell = Instant::now();
            assert_eq!(changed(&mut second.status()).await, Some(true));
            assert_eq!(fell.elapsed().as_secs(), pause.as_secs(), "{end}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_guard_holds_a_flag_for_as_long_as_the_watchdog_allows() {
    for (watchdog, action, handover) in
        [(None, 100, 100), (Some(SECOND * 50), 100, 50), (Some(SECOND * 200), 100, 100)]
    {
        let coordinator = service().connect();
        let first = leading(coordinator.worker("e").spawn_flag()).await;
        let second = coordinator.worker("e").spawn_flag().unwrap();
        let (guard, began) = (first.status().leadership().unwrap(), Instant::now());
        watchdog.inspect(|timeout| guard.restart_watchdog(*timeout));
        tokio::spawn(sleep(SECOND * action).map(|()| drop(guard)));
        tokio::spawn(first.shutdown());
        assert_eq!(changed(&mut second.status()).await, Some(true));
        assert_eq!(began.elapsed().as_secs(), handover);
    }
}

/// Ignores the request to stop, and returns 1,000 s after the request.
async fn stop_late(leadership: LeadershipHandle, watchdog: Option<Duration>) -> Result<()> {
    leadership.cancelled().await;
    for _ in 0..100 {
        watchdog.inspect(|timeout| leadership.restart_watchdog(*timeout));
        sleep(SECOND * 10).await;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn work_that_ignores_its_stop_fails_the_shutdown_and_keeps_the_leadership() {
    for is_shard in [false, true] {
        for (steps_down, watchdog, expected) in [
            (false, None, Err(300)),
            (true, None, Err(800)),
            (false, Some(SECOND * 30), Err(330)),
            (false, Some(SECOND * 1000), Ok(1000)),
        ] {
            let (service, health) = (service(), Health::new(SECOND));
            let work = move |leadership| stop_late(leadership, watchdog);
            let spawn = |candidate| match service.connect() {
                it if is_shard => {
                    ShardGroup::new(&it, "e", 1)?.candidate(candidate).spawn(move |_, it| work(it))
                }
                it => it.worker("e").candidate(candidate).spawn(work),
            };
            let first = leading(spawn(Candidate::default().with_health(health.clone()))).await;
            let second = spawn(Candidate::default()).unwrap();
            sleep(TTL * 9).await;
            let began = Instant::now();
            let seconds = || began.elapsed().as_secs();
            if steps_down {
                health.set_unfit("the replica lags");
            }
            let shutdown = async {
                sleep(SECOND * if steps_down { 500 } else { 0 }).await;
                first.shutdown().await.map(|()| seconds()).map_err(|_| seconds())
            };
            let (outcome, handover) = tokio::join!(
                shutdown,
                timeout(TTL * 200, async { second.status().changed().await }).map(|_| seconds())
            );
            assert_eq!((outcome, handover), (expected, 1000), "is_shard: {is_shard}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_worker_waits_for_a_guard_also_when_it_has_failed_or_was_dropped() {
    for (spawn, queue) in KINDS {
        for is_dropped in [false, true] {
            let service = service();
            let first = leading(spawn(&service.connect())).await;
            sleep(TTL * 7).await; // the job runs a tick
            let (guard, second) = (first.status().leadership().unwrap(), spawn(&service.connect()).unwrap());
            let shutdown = (!is_dropped).then(|| tokio::spawn(first.shutdown()));
            assert_safe!(timeout(TTL * 60, second.status().changed()).await.is_err(), "two act in {queue}");
            if let Some(shutdown) = shutdown {
                let error = shutdown.now_or_never().expect(queue).unwrap().unwrap_err();
                assert!(error.to_string().contains("a leadership guard is still held"), "{error}");
            }
            assert_logged("waiting for leadership guards");
            drop(guard);
            assert_eq!(timeout(TTL, second.status().changed()).await, Ok(Some(true)), "{queue}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_guard_that_is_never_dropped_fails_the_worker_after_its_other_shards_have_stopped() -> Result<()> {
    let group = ShardGroup::new(&service().connect(), "e", 2)?;
    let worker = group.spawn(async |shard, leadership: LeadershipHandle| {
        if shard == 1 {
            leadership.cancelled().await;
        }
        sleep(TTL * 6).await;
        Result::<()>::Ok(())
    });
    let worker = leading(worker).await;
    sleep(TTL).await;
    let guard = group.status(&worker.status(), 0)?.leadership().unwrap();
    timeout(TTL * 40, worker.stopping()).await.expect("no process works on the shard");
    assert_eq!(worker.shutdown().await.unwrap_err().kind(), ErrorKind::Unexpected);
    assert!(guard.ignoring_stop().check().is_ok() && group.elector(1)?.leader().await?.is_none());
    Ok(())
}

#[cfg(feature = "schedule")]
#[tokio::test(start_paused = true)]
async fn a_shutdown_waits_for_a_tick_without_a_timeout() -> Result<()> {
    let (start, mut started) = tokio::sync::mpsc::unbounded_channel();
    let worker = job(&service().connect())?.spawn(move |_| {
        let sent = start.send(());
        sleep(TTL * 100).map(move |()| sent)
    })?;
    started.recv().await;
    worker.shutdown().await
}

/// Simulates `main` returning the shutdown's error while a thread that the work started is still running.
#[test]
fn a_leadership_that_has_timed_out_outlasts_the_runtime() {
    let service = Service::builder().ttl(TTL * 60).build().unwrap();
    let library = tokio::runtime::Runtime::new().unwrap();
    let coordinator = library.block_on(async { service.connect() });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let claim = runtime.block_on(async move {
        let worker = leading(coordinator.spawn("e", |_| pending::<Result<()>>())).await;
        let claim = worker.status().leadership().unwrap().ignoring_stop();
        tokio::time::pause();
        worker.shutdown().await.unwrap_err();
        claim
    });
    drop(runtime);
    assert_safe!(claim.check().is_ok(), "it has resigned while the thread may act");
}

#[tokio::test(start_paused = true)]
async fn a_worker_sees_an_outage_while_its_failing_work_backs_off() {
    let coordinator = service().connect();
    let worker = coordinator.spawn("e", async |_| Err("it fails")).unwrap();
    for _ in 0..20 {
        sleep(TTL * 9).await;
        assert!(worker.status().is_ready());
        memory::sever(&coordinator);
        sleep(TTL).await;
        assert!(!worker.status().is_ready());
        memory::heal(&coordinator);
    }
}

#[tokio::test(start_paused = true)]
async fn failing_work_leaves_a_worker_ready_but_bad_health_does_not() {
    let health = Health::new(SECOND);
    let candidate = Candidate::default().with_health(health.clone());
    let worker =
        service().connect().worker("e").candidate(candidate).spawn(async |_| Err("it fails")).unwrap();
    for _ in 0..60 {
        sleep(SECOND).await;
        assert!(worker.status().is_ready());
    }
    health.set_unfit("the replica lags");
    assert!(!worker.status().is_ready());
}

#[tokio::test]
async fn spawning_outside_a_runtime_is_an_error() {
    let coordinator: Coordinator = Service::default().connect();
    let error = std::thread::spawn(move || coordinator.worker("e").spawn_flag()).join().unwrap().unwrap_err();
    assert!(error.to_string().contains("needs a tokio runtime"), "{error}");
}

/// Runs a test in a separate process, because the library remembers a signal for the rest of the process.
#[cfg(unix)]
fn run_alone(test: &str, take_signals: &str) -> std::process::Output {
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    child.arg(test).env("TAKE_SIGNALS", take_signals).output().unwrap()
}

#[cfg(unix)]
fn raise(signal: &str) {
    let kill = format!("kill -{signal} {}", std::process::id());
    std::process::Command::new("sh").args(["-c", &kill]).status().unwrap();
}

#[cfg(unix)]
#[tokio::test]
async fn a_signal_stops_only_the_workers_that_were_told_to_stop_at_it() -> Result<()> {
    use std::os::unix::process::ExitStatusExt;
    let Ok(is_asked) = std::env::var("TAKE_SIGNALS") else {
        let run = |is_asked| run_alone("a_signal_stops_only", is_asked);
        let (asked, not_asked) = (run("yes"), run("no"));
        assert!(String::from_utf8_lossy(&asked.stdout).contains(" 1 passed"), "{asked:?}");
        assert_eq!(not_asked.status.signal(), Some(15), "{not_asked:?}");
        return Ok(());
    };
    let service = Service::builder().ttl(TTL * 60).build()?;
    let coordinator = service.connect();
    let first = leading(coordinator.spawn("first", hold)).await;
    let second = leading(coordinator.spawn("second", hold)).await;
    let mut status = first.status();
    assert_eq!(changed(&mut status).await, Some(true));
    // This future must catch the signal even though it has not been polled yet.
    let _stopping = (is_asked == "yes").then(|| first.stopping_on_signal());
    raise("TERM");

    assert_eq!(changed(&mut status).await, Some(false));
    let late = coordinator.worker("late").stop_on(election_core::shutdown_signal()).spawn(hold)?;
    assert_eq!(changed(&mut late.status()).await, None, "a late future has missed the signal");
    first.shutdown().await?;
    assert!(second.status().is_leader());
    coordinator.close().await
}

#[cfg(unix)]
#[tokio::test]
async fn another_ctrl_c_ends_the_wait_for_the_work() {
    if std::env::var("TAKE_SIGNALS").is_err() {
        let output = run_alone("another_ctrl_c_ends_the_wait", "yes");
        return assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
    }
    let service = Service::builder().ttl(TTL * 60).build().unwrap();
    let worker = leading(service.connect().spawn("e", |_| pending::<Result<()>>())).await;
    let shutdown = worker.stopping_on_signal().then(|()| worker.shutdown());
    let press = async {
        for _ in 0..100 {
            raise("INT");
            sleep(SECOND / 4).await;
        }
    };
    tokio::select! {
        outcome = shutdown => assert!(outcome.unwrap_err().to_string().contains("the work has not returned")),
        () = press => panic!("Ctrl-C has no effect"),
    }
}

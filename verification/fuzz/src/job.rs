//! Fuzzes the stored state of a scheduled job, which includes the job's schedule.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use election::clock::TokioClock;
use election::memory::Service;
use election::schedule::{Job, Once, Run, Schedule, State, WallClock, rewind};
use election::{Candidate, Checkpoint, ElectorExt, ErrorKind, LeadershipHandle, Result};
use tokio::runtime::Builder;
use tokio::time::sleep;

const ELECTION: &str = "job";
const SCHEDULE: &str = "@every 1h";

/// 1970-01-05. No record can be many ticks behind it, which keeps a run short.
const NOW: Duration = Duration::from_hours(96);

const RECORD: &str = concat!(
    r#"election-recipe=schedule/1 {"schedule":"SCHEDULE","last":{"tick":"1970-01-04T03:00:00Z","outcome":"started","#,
    r#""attempts":2,"stopped":1,"fruitless":1},"last_success":"1970-01-04T00:00:00Z","#,
    r#""counts":{"finished":1,"failed":2,"interrupted":3,"skipped":4},"gaps":[{"first":"1970-01-03T00:00:00Z","#,
    r#""last":"1970-01-03T05:00:00Z","reason":"missed"}],"is_resident":false,"#,
    r#""handled":"1970-01-04T03:00:00Z","tolerance":10,"known_after":"1970-01-02T00:00:00Z","#,
    r#""in_doubt":"1970-01-01T00:00:00Z","change":{"to":1,"at":"1970-01-04T09:00:00Z"}}"#,
    "\ncursor"
);

/// A record is refused, or it answers every query and a job can take it over.
pub fn check(input: &[u8]) {
    let state = match read(input) {
        Ok(Some(state)) => state,
        Ok(None) => return,
        Err(error) => {
            assert_eq!(error.kind(), ErrorKind::Refused);
            return;
        }
    };
    if let Ok(schedule) = state.schedule.parse::<Schedule>() {
        assert_eq!(schedule.to_string().parse::<Schedule>().unwrap(), schedule);
    }
    for tick in [state.next_tick(), state.due_tick(), state.last_success].into_iter().flatten() {
        let _ = state.outcome(tick);
    }
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let saved = runtime.block_on(take_over(Bytes::copy_from_slice(input))).unwrap();
    assert_eq!(saved.map(|saved| saved.cursor), Some(state.cursor), "the cursor has changed");
}

fn read(record: &[u8]) -> Result<Option<State>> {
    let mut checkpoint = Checkpoint::default();
    checkpoint.value = Bytes::copy_from_slice(record);
    State::read(&checkpoint)
}

/// Starts a job twice for one tick, on the in-memory backend, and reads the record that it leaves.
async fn take_over(record: Bytes) -> Result<Option<State>> {
    let service = Service::builder().ttl(Duration::from_secs(3)).clock(TokioClock::new()).build()?;
    let coordinator = service.connect();
    let candidate = Candidate::new("host")?;
    let save = |leadership: LeadershipHandle| async move { leadership.save_checkpoint(record).await };
    coordinator.elector(ELECTION)?.lead(candidate.clone(), save).await??;

    let clock = WallClock::starting_at(UNIX_EPOCH + NOW);
    rewind(&coordinator, ELECTION, candidate.clone(), &clock).await?;
    let job = Job::new(&coordinator, ELECTION, SCHEDULE.parse()?)?.catch_up(2).clock(clock);
    let mut runs = 0;
    for _ in 0..2 {
        let once = job
            .clone()
            .candidate(candidate.clone())
            .stop_on(sleep(Duration::from_secs(10)))
            .run_once(work)
            .await;
        runs += u32::from(matches!(once, Ok(Once::Ran(_))));
    }
    assert!(runs <= 1, "a finished tick has run again");

    let saved = coordinator.checkpoint(ELECTION).await?;
    coordinator.close().await?;
    State::read(&saved)
}

async fn work(_: Run) -> Result<()> {
    Ok(())
}

/// Records with each kind of schedule, from the past and from the future.
pub fn seeds() -> Vec<Vec<u8>> {
    let schedules = [SCHEDULE, "@daily", "0 */20 1-3,7 ? JAN MON#2", "CRON_TZ=Europe/Berlin 30 2 * * *"];
    let past = schedules.map(|schedule| RECORD.replace("SCHEDULE", schedule));
    let future = past.clone().map(|record| record.replace("1970-01-04", "2027-03-27"));
    past.into_iter().chain(future).map(String::into_bytes).collect()
}

#[test]
fn the_seeds_are_valid_and_pass() {
    for seed in seeds() {
        read(&seed).unwrap().unwrap().schedule.parse::<Schedule>().unwrap();
        check(&seed);
    }
}

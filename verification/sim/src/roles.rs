//! The main function of each simulated process.

mod administrator;
mod candidate;
mod engine;
mod observer;

use std::fmt::Display;
use std::time::Duration;

use election_core::{Coordinator, Error, ErrorKind};
use futures::future::{join, join_all};
use history::{Event, Op, Phase};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::host::ProcessContext;
use crate::journal::Recorder;
use crate::scenario::{Engine, Role};
use crate::shared::{Shared, StopSignal, must_stop, wait_for_stop};

/// How long a process waits for its coordinator to close.
const CLOSE_WITHIN: Duration = Duration::from_secs(3);

/// How a process exited by itself.
#[derive(Clone, Debug)]
pub(crate) enum Exit {
    /// Gracefully.
    Done,
    /// With this error.
    Failed(String),
}

/// Runs one process from start to exit.
pub(crate) async fn run(
    role: Role,
    machine: usize,
    shared: Shared,
    recorder: Recorder,
    mut rng: StdRng,
) -> Exit {
    for election in &shared.settings.elections {
        recorder.record(election.as_str(), Event::new(Op::Run, Phase::Invoke));
    }
    let config = engine::config(role, machine, &shared);
    let mut stop = shared.stop.clone();
    if role == Role::Administrator {
        return match administrator::run(&config, machine, &shared, &recorder, rng).await {
            Ok(()) => end(&shared, &recorder, true),
            Err(error) => fail(&shared, &recorder, &error),
        };
    }
    let Some(coordinator) = connect(&config, role, machine, &stop, &recorder, &mut rng).await else {
        return end(&shared, &recorder, true);
    };
    let (coordinator, member_failed) = match coordinator {
        Ok(connected) => connected,
        Err(error) => return fail(&shared, &recorder, &error),
    };
    let works = async {
        let works = shared.settings.elections.iter().map(|election| {
            let rng = StdRng::seed_from_u64(rng.random());
            let (shared, recorder, coordinator) = (shared.clone(), recorder.clone(), coordinator.clone());
            async move {
                let Ok(elector) = coordinator.elector(election.as_str()) else { return };
                if role == Role::Observer {
                    observer::run(&*elector, election.as_str(), machine, &shared, &recorder, rng).await;
                } else if role.campaigns() {
                    let participant =
                        candidate::Participant::new(election, machine, shared, recorder.clone(), rng);
                    participant.run(&*elector).await.expect("a journal in memory takes every event");
                    recorder.record(election.as_str(), Event::new(Op::Run, Phase::Ok));
                }
            }
        });
        let works: Vec<_> = works.collect();
        let rest = async {
            if role.is_member() {
                wait_for_stop(&mut stop, |stop| stop.all || stop.drain == Some(machine)).await;
            }
        };
        join(join_all(works), rest).await;
    };
    let process = ProcessContext::current();
    let failure = tokio::select! {
        () = works => None,
        error = member_failed => Some(error.to_string()),
        // The coordinator would restart its member, but only after the run has ended. Restart the process instead.
        error = process.member_stopped.wait() => Some(error.clone()),
    };
    // After its member has failed the process exits at once.
    let wait = if failure.is_none() { CLOSE_WITHIN } else { Duration::ZERO };
    close(&coordinator, wait, &shared, &recorder).await;
    match failure {
        None => end(&shared, &recorder, !role.campaigns()),
        Some(error) => fail(&shared, &recorder, &error),
    }
}

/// Closes the coordinator, which resigns any leadership that is still held.
async fn close(coordinator: &Coordinator, wait: Duration, shared: &Shared, recorder: &Recorder) {
    let record = |phase| {
        let elections = shared.settings.elections.iter();
        elections.for_each(|election| recorder.record(election.as_str(), Event::new(Op::Close, phase)));
    };
    record(Phase::Invoke);
    let closed = timeout(wait, coordinator.close()).await;
    record(if matches!(closed, Ok(Ok(()))) { Phase::Ok } else { Phase::Fail });
}

fn fail(shared: &Shared, recorder: &Recorder, error: &impl Display) -> Exit {
    for election in &shared.settings.elections {
        let note = Some(error.to_string());
        recorder.record(election.as_str(), Event { note, ..Event::new(Op::Run, Phase::Fail) });
    }
    Exit::Failed(error.to_string())
}

/// Exits gracefully. `record` is false for candidates, which recorded their end when they stopped campaigning.
fn end(shared: &Shared, recorder: &Recorder, record: bool) -> Exit {
    for election in shared.settings.elections.iter().filter(|_| record) {
        recorder.record(election.as_str(), Event::new(Op::Run, Phase::Ok));
    }
    Exit::Done
}

/// Connects, retrying while the group is unavailable. `None` if the process must stop first.
async fn connect(
    config: &Engine,
    role: Role,
    machine: usize,
    stop: &watch::Receiver<StopSignal>,
    recorder: &Recorder,
    rng: &mut StdRng,
) -> Option<Result<engine::Connected, Error>> {
    let mut stop = stop.clone();
    loop {
        let connected = tokio::select! {
            connected = engine::connect(config) => connected,
            () = wait_for_stop(&mut stop, |stop| must_stop(role, machine, stop)) => return None,
        };
        match connected {
            Err(error) if !role.is_member() && error.kind() != ErrorKind::InvalidConfig => {
                recorder.note(&format!("cannot connect: {error}"));
                sleep(Duration::from_millis(rng.random_range(5..50))).await;
            }
            other => return Some(other),
        }
    }
}

//! An observer: records the events of an election.

use std::pin::pin;
use std::time::Duration;

use election_core::Elector;
use futures::StreamExt;
use history::{Event, Op, Phase, View};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use crate::journal::Recorder;
use crate::scenario::Role;
use crate::shared::{Shared, must_stop, wait_for_stop};

/// Observes until it must stop, opening a new stream from time to time.
pub(super) async fn run(
    elector: &dyn Elector,
    election: &str,
    machine: usize,
    shared: &Shared,
    recorder: &Recorder,
    mut rng: StdRng,
) {
    let mut stop = shared.stop.clone();
    for number in 1.. {
        let event = |phase| Event { number: Some(number), ..Event::new(Op::Observe, phase) };
        recorder.record(election, event(Phase::Invoke));
        let lasts = Duration::from_millis(rng.random_range(50..3000));
        let broken = tokio::select! {
            why = follow(elector, election, number, recorder) => Some(why),
            () = sleep(lasts) => None,
            () = wait_for_stop(&mut stop, |stop| must_stop(Role::Observer, machine, stop)) => None,
        };
        if let Some(why) = broken {
            recorder.record(election, Event { reason: Some(why), ..event(Phase::Fail) });
            sleep(Duration::from_millis(rng.random_range(1..20))).await;
        } else {
            recorder.record(election, event(Phase::Ok));
        }
        if must_stop(Role::Observer, machine, &stop.borrow()) {
            return;
        }
    }
}

/// Records the events of one stream, and returns why it ended.
async fn follow(elector: &dyn Elector, election: &str, number: u64, recorder: &Recorder) -> String {
    let mut events = pin!(elector.observe());
    loop {
        match events.next().await {
            Some(Ok(event)) => {
                let view = Some(View::from(event));
                let event = Event { number: Some(number), view, ..Event::new(Op::Observe, Phase::Info) };
                recorder.record(election, event);
            }
            Some(Err(error)) => return error.to_string(),
            None => return "ended without an error".to_owned(),
        }
    }
}

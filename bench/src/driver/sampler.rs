//! The commands `check` and `sample`, which report whether the candidate's leadership is valid.

use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, Thread};
use std::time::Duration;

use election::LeadershipHandle;

use super::event::{Event, Output};
use crate::clock;

/// The candidate's current or last leadership, shared with the sampling thread.
#[derive(Clone, Default)]
pub(super) struct SharedHandle(Arc<Mutex<Option<LeadershipHandle>>>);

impl SharedHandle {
    pub(super) fn set(&self, leadership: LeadershipHandle) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(leadership);
    }

    /// Emits a `check` event.
    pub(super) fn check(&self, output: &Output) {
        let current = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        // Read the clock before the check. Otherwise, if the process were paused between the two, a
        // successful check could get a timestamp after the end of the leadership.
        let t = clock::now_ns();
        let ok = current.as_ref().is_some_and(|leadership| leadership.check().is_ok());
        let token = current.as_ref().map_or(0, |leadership| leadership.token().get());
        let valid_for = match &current {
            Some(leadership) if ok => leadership
                .valid_until()
                .map_or(Duration::ZERO, |until| until.saturating_duration_since(leadership.now())),
            _ => Duration::ZERO,
        };
        let valid_for_ns = u64::try_from(valid_for.as_nanos()).unwrap_or(u64::MAX);
        output.emit(&Event::Check { ok, token, valid_for_ns, t });
    }
}

/// Emits `check` events at a fixed interval. It has its own thread, so it does not depend on the async
/// runtime.
#[derive(Default)]
pub(super) struct Sampler {
    thread: Option<(Thread, Arc<Mutex<Duration>>)>,
}

impl Sampler {
    /// Starts sampling at the interval `pace`, or changes the interval. An interval of zero stops sampling.
    pub(super) fn every(&mut self, pace: Duration, current: &SharedHandle, output: &Output) {
        if let Some((thread, shared)) = &self.thread {
            *shared.lock().unwrap_or_else(PoisonError::into_inner) = pace;
            thread.unpark();
            return;
        }
        let shared = Arc::new(Mutex::new(pace));
        let (pace, current, output) = (shared.clone(), current.clone(), output.clone());
        // The thread runs until the process exits.
        let handle = thread::spawn(move || sample(&pace, &current, &output));
        self.thread = Some((handle.thread().clone(), shared));
    }
}

fn sample(pace: &Mutex<Duration>, current: &SharedHandle, output: &Output) {
    let mut next = clock::now_ns();
    loop {
        let every = *pace.lock().unwrap_or_else(PoisonError::into_inner);
        if every.is_zero() {
            thread::park();
            next = clock::now_ns();
            continue;
        }
        current.check(output);
        next += u64::try_from(every.as_nanos()).unwrap_or(u64::MAX);
        let now = clock::now_ns();
        // After a pause of the process (SIGSTOP), skip the missed samples instead of emitting a burst.
        next = next.max(now);
        let until = Duration::from_nanos(next - now);
        thread::park_timeout(until);
    }
}

//! The verb `observer`: runs independent observers of one election, and reports when each of them sees a new
//! leader.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Result, bail};
use bytes::Bytes;
use election::{Coordinator, Elector, FencingToken, LeaderEvent};
use futures::StreamExt;
use tokio::task::JoinSet;

use super::args::Args;
use super::event::{Event, Output};
use super::input::Input;
use crate::clock;

/// Runs the verb until the input ends.
pub(super) async fn run(
    coordinator: &Coordinator,
    args: &Args,
    mut input: Input,
    output: &Output,
) -> Result<()> {
    let elector = coordinator.elector(&args.election)?;
    let mut observers = Observers::start(&elector, args.observers.unwrap_or(1), true, output);
    tokio::select! {
        () = input.end() => Ok(()),
        failure = observers.failure() => Err(failure),
    }
}

/// A set of observer tasks, aborted on drop.
pub(super) struct Observers(JoinSet<Result<()>>);

impl Observers {
    /// Starts `count` observers. If `announce` is set, a `ready` event is emitted once every observer has
    /// received the election's current state, and no `notice` event is emitted before it.
    pub(super) fn start(elector: &Arc<dyn Elector>, count: usize, announce: bool, output: &Output) -> Self {
        let collector = Arc::new(Collector {
            count,
            output: output.clone(),
            notices: Mutex::new(Notices { unready: if announce { count } else { 0 }, ..Notices::default() }),
        });
        if announce && count == 0 {
            output.emit(&Event::Ready { id: None, t: None });
        }
        let observe = |i| observe(i, elector.clone(), collector.clone());
        Self((0..count).map(observe).collect())
    }

    /// Returns an empty set.
    pub(super) fn none() -> Self {
        Self(JoinSet::new())
    }

    /// Waits for an observer to end, and returns the reason.
    pub(super) async fn failure(&mut self) -> anyhow::Error {
        match self.0.join_next().await {
            Some(Ok(Ok(()))) => anyhow::anyhow!("an observer ended unexpectedly"),
            Some(Ok(Err(error))) => error,
            Some(Err(panic)) => panic.into(),
            None => std::future::pending().await,
        }
    }
}

async fn observe(i: usize, elector: Arc<dyn Elector>, collector: Arc<Collector>) -> Result<()> {
    let mut events = elector.observe();
    let mut ready = false;
    while let Some(event) = events.next().await {
        let t = clock::now_ns();
        match event? {
            LeaderEvent::Elected(leader) => collector.saw(i, leader.token, leader.value, t),
            LeaderEvent::Vacant => {}
            LeaderEvent::Disconnected { .. } => continue,
        }
        if !ready {
            ready = true;
            collector.ready();
        }
    }
    bail!("the stream of observer {i} ended")
}

/// Records when each observer sees a leader, and emits a `notice` event once all of them have seen it.
struct Collector {
    count: usize,
    output: Output,
    notices: Mutex<Notices>,
}

#[derive(Default)]
struct Notices {
    /// How many observers have not yet received the current state.
    unready: usize,
    /// Leaderships that some observer has not seen yet.
    pending: BTreeMap<FencingToken, Pending>,
    /// The newest leadership that all observers have seen.
    done: Option<FencingToken>,
    /// Notices about leaders that all observers have seen, held back until the `ready` event is emitted.
    held_back: Vec<Pending>,
}

struct Pending {
    value: Bytes,
    /// The time at which each observer saw this leader, or zero if it has not seen the leader yet.
    t: Vec<u64>,
    seen: usize,
}

impl Pending {
    fn emit(&self, output: &Output) {
        output.emit(&Event::Notice { val: &String::from_utf8_lossy(&self.value), t: &self.t });
    }
}

impl Collector {
    fn saw(&self, observer: usize, token: FencingToken, value: Bytes, t: u64) {
        let mut notices = self.notices();
        // After an outage the same leadership is delivered again.
        if notices.done.is_some_and(|done| token <= done) {
            return;
        }
        let count = self.count;
        let pending =
            notices.pending.entry(token).or_insert_with(|| Pending { value, t: vec![0; count], seen: 0 });
        if pending.t[observer] == 0 {
            pending.t[observer] = t;
            pending.seen += 1;
        }
        if pending.seen < count {
            return;
        }
        // An observer may skip leaders. Every observer has now passed the older ones, so drop their notices.
        let newer = notices.pending.split_off(&FencingToken::new(token.get() + 1));
        let complete = std::mem::replace(&mut notices.pending, newer).remove(&token);
        notices.done = Some(token);
        match complete {
            Some(complete) if notices.unready == 0 => complete.emit(&self.output),
            complete => notices.held_back.extend(complete),
        }
    }

    fn ready(&self) {
        let mut notices = self.notices();
        if notices.unready == 0 {
            return;
        }
        notices.unready -= 1;
        if notices.unready == 0 {
            self.output.emit(&Event::Ready { id: None, t: None });
            notices.held_back.drain(..).for_each(|notice| notice.emit(&self.output));
        }
    }

    fn notices(&self) -> MutexGuard<'_, Notices> {
        self.notices.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

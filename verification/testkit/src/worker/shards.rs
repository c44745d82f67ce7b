//! Makes a worker a member of a shard group, on the same session as its campaigns. For each shard that it
//! owns, the worker advances a counter in the shard's checkpoint.

use std::{future::pending, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use election::shards::ShardGroup;
use election_core::{Candidate, Coordinator, LeadershipHandle};
use history::{RecordedHandle, Recorder};
use tokio::sync::mpsc;

use super::{Args, Stop};

/// Short, so that a restarted worker has its share again before the next fault.
const SETTLING_TIME: Duration = Duration::from_millis(500);

/// How long a unit of work takes: so long that every fault and every move meets one, and that the saves add little load.
const UNIT: Duration = Duration::from_millis(800);

const CHECK_EVERY: Duration = Duration::from_millis(50);

/// Is a member, if the worker has shards, until it is asked to stop.
pub(super) async fn run(
    args: &Args,
    coordinator: Coordinator,
    recorder: &Arc<Recorder>,
    stop: Stop,
) -> Result<()> {
    let Some(shards) = args.shards else { return Ok(()) };
    let group = ShardGroup::new(&coordinator, &args.election, shards)?.settling_time(SETTLING_TIME);
    // The group would only log a failure of the work, and start it again.
    let (fail, mut failures) = mpsc::unbounded_channel();
    let recorder = recorder.clone();
    let work = move |shard, leadership| {
        let (recorder, fail) = (recorder.clone(), fail.clone());
        async move { work(recorder, shard, leadership).await.or_else(|error| fail.send(error)) }
    };
    tokio::select! {
        biased;
        Some(error) = failures.recv() => Err(error),
        left = group.candidate(Candidate::new(&args.id)?).stop_on(stop.asked()).spawn(work)?.join() => left.context("the shard group"),
    }
}

async fn work(recorder: Arc<Recorder>, shard: u32, leadership: LeadershipHandle) -> Result<()> {
    let handle = RecordedHandle::of_shard(leadership, recorder, shard)?;
    tokio::try_join!(handle.hold(CHECK_EVERY, pending::<()>()), handle.count(UNIT))?;
    handle.record_return()
}

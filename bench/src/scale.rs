//! The workloads of the benchmark `scale`. Each `run` returns the time of one iteration.
//!
//! # Errors
//! Every function fails if a request fails, or if its result is wrong.
#![allow(clippy::missing_errors_doc, reason = "the same for all functions")]

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use election::shards::ShardGroup;
use election::{Candidate, CandidateStatus, Coordinator, Leadership, LeadershipHandle, Worker};
use election_core::recipe;
use futures::future::try_join_all;
use futures::stream::{BoxStream, TryStreamExt};
use testkit::{READY_WITHIN, until};
use tokio::sync::watch;

use crate::{PREFIX, clock, environment::Environment};

/// Divides the larger sizes, so that a run as a test stays short.
fn scaled(size: usize) -> usize {
    if crate::is_measuring() { size } else { size / 16 }
}

async fn until_stopped(leadership: LeadershipHandle) -> Result<()> {
    leadership.cancelled().await;
    Ok(())
}

/// A transfer to the last of 100 candidates.
pub struct Transfer {
    coordinator: Coordinator,
    workers: Vec<Worker>,
}

impl Transfer {
    const ELECTION: &str = "election-bench.transfer";

    /// Starts the candidates.
    pub async fn start(environment: &Environment) -> Result<Self> {
        let coordinator = environment.remote().await?;
        let spawn = |id: usize| {
            coordinator.worker(Self::ELECTION).candidate(Candidate::new(id.to_string())?).spawn(until_stopped)
        };
        let workers = (0..scaled(100)).map(spawn).collect::<election::Result<_>>()?;
        Ok(Self { coordinator, workers })
    }

    /// Waits until all candidates are queued, and times a transfer.
    pub async fn run(&mut self) -> Result<Duration> {
        let last = until("all candidates", READY_WITHIN, || async {
            Ok(self.coordinator.candidates(Self::ELECTION).await?.into_iter().nth(self.workers.len() - 1))
        });
        let (last, start) = (last.await?, clock::now_ns());
        self.coordinator.transfer(Self::ELECTION, Some(&last.id), READY_WITHIN).await?;
        Ok(clock::since(start))
    }

    /// Removes the candidates.
    pub async fn stop(self) -> Result<()> {
        Ok(self.coordinator.close().await?)
    }
}

/// 1,000 streams of `observe_candidates` in one process.
pub struct Observers {
    coordinators: [Coordinator; 2],
    leader: Leadership,
    streams: Vec<BoxStream<'static, election::Result<Vec<CandidateStatus>>>>,
}

impl Observers {
    const ELECTION: &str = "election-bench.observers";

    /// Elects a leader, and starts the streams.
    pub async fn start(environment: &Environment) -> Result<Self> {
        let (leading, observing) = (environment.remote().await?, environment.remote().await?);
        let leader = leading.elector(Self::ELECTION)?.campaign(Candidate::default()).await?;
        let streams = (0..scaled(1000)).map(|_| observing.observe_candidates(Self::ELECTION)).collect();
        Ok(Self { coordinators: [leading, observing], leader, streams })
    }

    /// Changes the leader's value, and times how long all streams take to show it.
    pub async fn run(&mut self) -> Result<Duration> {
        let start = clock::now_ns();
        let value = start.to_string();
        self.leader.set_value(value.clone()).await?;
        for stream in &mut self.streams {
            while stream.try_next().await?.context("the stream has ended")?.iter().all(|it| it.value != value)
            {
            }
        }
        Ok(clock::since(start))
    }

    /// Closes the coordinators.
    pub async fn stop(self) -> Result<()> {
        self.leader.resign().await?;
        Ok(try_join_all(self.coordinators.iter().map(Coordinator::close)).await.map(drop)?)
    }
}

/// The reads of `elect status`, over 2,500 elections.
pub struct Status {
    url: String,
    coordinator: Coordinator,
    leaders: Vec<Leadership>,
}

impl Status {
    /// Wins the elections.
    pub async fn start(environment: &Environment) -> Result<Self> {
        let coordinator = environment.remote().await?;
        let lead = async |i| {
            coordinator.elector(&format!("{PREFIX}.status-{i}"))?.campaign(Candidate::default()).await
        };
        let leaders = try_join_all((0..scaled(2500)).map(lead)).await?;
        Ok(Self { url: environment.url()?, coordinator, leaders })
    }

    /// Times a new coordinator that finds the elections, and reads their live candidates and their checkpoints.
    pub async fn run(&mut self) -> Result<Duration> {
        let (reader, start) = (election::connect(&self.url).await?, clock::now_ns());
        let elections = reader.elections().await?;
        let queues = recipe::live_candidates(&reader, &elections).await?;
        recipe::checkpoints(&reader, &elections).await?;
        let time = clock::since(start);
        let led = queues.iter().flatten().filter(|queue| !queue.is_empty()).count();
        ensure!(led == self.leaders.len(), "only {led} elections have a leader");
        reader.close().await?;
        Ok(time)
    }

    /// Resigns the elections.
    pub async fn stop(self) -> Result<()> {
        try_join_all(self.leaders.into_iter().map(Leadership::resign)).await?;
        Ok(self.coordinator.close().await?)
    }
}

/// The times of a group of 4,096 shards and four members.
pub struct Shards {
    /// From the start of the members until every shard's work runs.
    pub start: Duration,
    /// From the shutdown of one member until the others run every shard's work.
    pub leave: Duration,
}

impl Shards {
    /// Runs a new group, whose name ends with `number`.
    pub async fn run(environment: &Environment, number: usize) -> Result<Self> {
        let shards = u32::try_from(scaled(4096))?;
        let coordinators = try_join_all((0..4).map(|_| environment.remote())).await?;
        let (running, start) = (watch::Sender::new([0; 4]), clock::now_ns());
        let mut members = Vec::new();
        for (member, coordinator) in coordinators.iter().enumerate() {
            let running = running.clone();
            let work = move |_, leadership| {
                let running = running.clone();
                async move {
                    running.send_modify(|shards| shards[member] += 1);
                    let stopped = until_stopped(leadership).await;
                    running.send_modify(|shards| shards[member] -= 1);
                    stopped
                }
            };
            let group = ShardGroup::new(coordinator, &format!("{PREFIX}.shards-{number}"), shards)?;
            members.push(group.limit(shards).settling_time(Duration::from_secs(1)).spawn(work)?);
        }
        running.subscribe().wait_for(|running| *running == [shards / 4; 4]).await?;
        let (start, leaving) = (clock::since(start), clock::now_ns());
        members.remove(0).shutdown().await?;
        running.subscribe().wait_for(|running| running[1..].iter().sum::<u32>() == shards).await?;
        let leave = clock::since(leaving);
        try_join_all(coordinators.iter().map(Coordinator::close)).await?;
        Ok(Self { start, leave })
    }
}

//! The verb `cycle`: candidates repeatedly campaign and resign, each in its own election.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use election::{Candidate, Coordinator, Elector, ErrorKind};
use futures::future::try_join_all;

use super::args::{Args, seconds};
use super::event::{Event, Measured, Output};
use crate::clock;

pub(super) async fn run(coordinator: &Coordinator, args: &Args, output: &Output) -> Result<()> {
    let measure = seconds("--seconds", args.seconds)?;
    let warmup = seconds("--warmup", args.warmup)?;
    cycle(coordinator, &args.election, args.candidates, measure, warmup, output).await
}

/// Runs `candidates` concurrent candidates, each in its own election `{election}-{i}`, and emits a `result`
/// event.
pub(super) async fn cycle(
    coordinator: &Coordinator,
    election: &str,
    candidates: usize,
    measure: Duration,
    warmup: Duration,
    output: &Output,
) -> Result<()> {
    let electors = (0..candidates).map(|i| coordinator.elector(&format!("{election}-{i}")));
    let electors = electors.collect::<election::Result<Vec<_>>>()?;
    let from = clock::now_ns() + nanos(warmup);
    let window = Window { from, to: from + nanos(measure) };
    let runs =
        electors.into_iter().enumerate().map(|(i, elector)| tokio::spawn(candidate(i, elector, window)));
    let mut samples = Samples::default();
    for run in try_join_all(runs).await? {
        samples.append(run?);
    }
    output.emit(&Event::Result(Measured::Cycles {
        candidates,
        elapsed_ns: nanos(measure),
        cycles: samples.campaign_ns.len(),
        campaign_ns: &samples.campaign_ns,
        resign_ns: &samples.resign_ns,
    }));
    Ok(())
}

/// The measurement window.
#[derive(Clone, Copy)]
struct Window {
    from: u64,
    to: u64,
}

#[derive(Default)]
struct Samples {
    campaign_ns: Vec<u64>,
    resign_ns: Vec<u64>,
}

impl Samples {
    fn append(&mut self, mut other: Self) {
        self.campaign_ns.append(&mut other.campaign_ns);
        self.resign_ns.append(&mut other.resign_ns);
    }
}

/// Campaigns and resigns repeatedly until the window ends. Only cycles entirely inside the window are
/// counted.
///
/// A cycle may fail with a retryable error, for example if an overloaded machine loses its session. Such a
/// cycle is reported on standard error and not counted, and the window is not extended to make up for it.
async fn candidate(i: usize, elector: Arc<dyn Elector>, window: Window) -> election::Result<Samples> {
    let candidate = Candidate::new(format!("c{i}"))?;
    let mut samples = Samples::default();
    loop {
        let start = clock::now_ns();
        let (won, end) = match once(&*elector, &candidate).await {
            Ok(times) => times,
            Err(error) if clock::now_ns() > window.to => {
                return if error.is_retryable() { Ok(samples) } else { Err(error) };
            }
            Err(error) if error.is_retryable() || error.kind() == ErrorKind::NotLeader => {
                eprintln!("driver: {error}; continuing with the next cycle");
                continue;
            }
            Err(error) => return Err(error),
        };
        if end > window.to {
            return Ok(samples);
        }
        if start >= window.from {
            samples.campaign_ns.push(won - start);
            samples.resign_ns.push(end - won);
        }
    }
}

/// Runs one cycle. Returns the times at which the campaign and the resignation completed.
async fn once(elector: &dyn Elector, candidate: &Candidate) -> election::Result<(u64, u64)> {
    let leadership = elector.campaign(candidate.clone()).await?;
    let won = clock::now_ns();
    leadership.resign().await?;
    Ok((won, clock::now_ns()))
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

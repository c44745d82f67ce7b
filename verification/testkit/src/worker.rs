//! The worker process of a test cluster: it campaigns or observes, and records what it does and sees (see [`history`]).
//!
//! A candidate campaigns repeatedly, either with `campaign` and `resign` or with
//! [`ElectorExt::lead`](election_core::ElectorExt::lead). Its value is `<id>/<incarnation>/<campaign>`. While
//! the candidate leads, it calls `check` every few milliseconds, writes numbered units of work through a
//! fence, and saves and loads the checkpoint. It steps down when it is asked to.
//!
//! The seed decides whether the candidate eventually resigns, drops or keeps each leadership, and when it
//! cancels a call to `campaign` or `lead`.
//!
//! The worker survives every outage of the service. On SIGTERM or SIGINT, it resigns, closes its coordinator
//! and exits. On SIGUSR1, it stops campaigning but keeps running, because it may embed a Raft member that the
//! group still needs.

mod candidate;
mod jobs;
mod shards;
mod sink;

use std::{path::PathBuf, pin::pin, str::FromStr, sync::Arc, time::Duration};

use anyhow::{Context, Error, Result, bail, ensure};
use clap::{Parser, ValueEnum};
use election_core::{Backoff, Coordinator, Elector};
use futures::StreamExt;
use history::{Event, Identity, Op, Phase, Recorder, View, failed, next_incarnation};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    time::sleep,
};

pub use sink::Sink;

/// Campaigns or observes, and records what it does and sees
#[derive(Clone, Debug, Parser)]
#[command(name = "testkit-worker")]
pub struct Args {
    /// The URL of the coordination service, as passed to `election::connect`
    #[arg(long)]
    pub url: String,
    /// The election's name
    #[arg(long)]
    pub election: String,
    /// The candidate's or observer's id
    #[arg(long)]
    pub id: String,
    /// The file to append the history to; its name should end in `.jsonl`
    #[arg(long)]
    pub history: PathBuf,
    /// The SQLite file to which the leader writes its units of work. If omitted, the leader writes no work
    #[arg(long)]
    pub sink: Option<PathBuf>,
    /// Whether to campaign or to observe
    #[arg(long, value_enum, default_value_t = Mode::Lead)]
    pub mode: Mode,
    /// The seed of all random choices
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// The interval between a leader's calls to `check`
    #[arg(long, default_value = "5ms", value_parser = humantime::parse_duration)]
    pub check_every: Duration,
    /// The time between two units of work
    #[arg(long, default_value = "20ms", value_parser = humantime::parse_duration)]
    pub work_every: Duration,
    /// The time between two saves of the checkpoint
    #[arg(long, default_value = "100ms", value_parser = humantime::parse_duration)]
    pub save_every: Duration,
    /// While leading, run two scheduled jobs every second: one at most once, and one at least once
    #[arg(long)]
    pub jobs: bool,
    /// Also join a shard group with this many shards. Each shard's owner advances a counter in the shard's
    /// checkpoint
    #[arg(long)]
    pub shards: Option<u32>,
    /// How long a leadership is held before the worker decides whether to give it up
    #[arg(long, default_value = "500ms..6s")]
    pub hold: Range,
    /// The fraction of leaderships that are resigned
    #[arg(long, default_value_t = 0.6)]
    pub resign: f64,
    /// The fraction of leaderships that are dropped without a resignation. The rest are kept
    #[arg(long, default_value_t = 0.2)]
    pub drop: f64,
    /// The fraction of campaigns whose future is dropped
    #[arg(long, default_value_t = 0.1)]
    pub cancel: f64,
    /// The delay after which a cancelled campaign's future is dropped
    #[arg(long, default_value = "0ms..400ms")]
    pub cancel_after: Range,
    /// The fraction of leaderships that use `ElectorExt::lead`
    #[arg(long, default_value_t = 0.4)]
    pub by_lead: f64,
    /// How long an observer uses one stream before it opens a new stream
    #[arg(long, default_value = "500ms..12s")]
    pub reopen: Range,
}

/// What a worker does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Campaign in the election
    Lead,
    /// Observe the election
    Observe,
}

/// `MIN..MAX`, or one duration for both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range(Duration, Duration);

impl Range {
    fn draw(self, rng: &mut impl RngExt) -> Duration {
        rng.random_range(self.0..=self.1)
    }
}

impl FromStr for Range {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (min, max) = text.split_once("..").unwrap_or((text, text));
        let read = |part: &str| {
            humantime::parse_duration(part)
                .with_context(|| format!("{part:?} is not a duration: give e.g. 500ms"))
        };
        let range = Self(read(min)?, read(max)?);
        ensure!(range.0 <= range.1, "{text} begins above its end: give MIN..MAX");
        Ok(range)
    }
}

/// Runs the worker until a signal ends it.
///
/// # Errors
/// If the history or the sink cannot be written, or the service fails permanently (a wrong URL, no permission).
pub async fn run(args: Args) -> Result<()> {
    let parts = [args.resign + args.drop, args.cancel + args.drop, args.by_lead];
    ensure!(parts.iter().all(|part| (0.0..=1.0).contains(part)), "the fractions must add up to at most 1");
    let incarnation = next_incarnation(&args.history)?;
    let identity = Identity { id: args.id.clone(), incarnation, election: args.election.clone() };
    let recorder = Arc::new(Recorder::open(&args.history, identity)?);
    let stop = Stop::on_signal()?;
    // Give each process and incarnation a different random sequence.
    let mix = |sum: u64, byte| sum.wrapping_mul(0x0100_0000_01b3) ^ u64::from(byte);
    let rng = StdRng::seed_from_u64(args.seed ^ args.id.bytes().fold(u64::from(incarnation), mix));
    let done = match args.mode {
        Mode::Lead => candidate::run(&args, &recorder, stop, rng).await,
        Mode::Observe => observe(&args, &recorder, stop, rng).await,
    };
    let phase = if done.is_ok() { Phase::Ok } else { Phase::Fail };
    let note = done.as_ref().err().map(|error| format!("{error:#}"));
    recorder.record(Event { note, ..Event::new(Op::Run, phase) })?;
    done
}

async fn observe(args: &Args, recorder: &Recorder, mut stop: Stop, mut rng: StdRng) -> Result<()> {
    let Some(session) = Session::open(args, recorder, &mut stop).await? else { return Ok(()) };
    for number in 1.. {
        let event = |phase| Event { number: Some(number), ..Event::new(Op::Observe, phase) };
        // An observation must survive every fault until it is dropped, so its end is a defect.
        let follow = async {
            recorder.record(event(Phase::Invoke))?;
            let mut events = pin!(session.elector.observe());
            while let Some(seen) = events.next().await {
                recorder.record(Event { view: Some(View::from(seen?)), ..event(Phase::Info) })?;
            }
            bail!("an observation has ended by itself")
        };
        let lasts = args.reopen.draw(&mut rng);
        let ended: Result<Result<!>, ()> = tokio::select! {
            ended = follow => Ok(ended),
            () = sleep(lasts) => Err(()),
            () = stop.asked() => Err(()),
        };
        if let Ok(Err(error)) = ended {
            return Err(error);
        }
        recorder.record(event(Phase::Ok))?;
        if stop.is_asked() {
            break;
        }
    }
    session.close(recorder).await
}

/// The worker's coordinator and elector. Not a session of the service: the coordinator may go through many of those.
struct Session {
    coordinator: Coordinator,
    elector: Arc<dyn Elector>,
}

impl Session {
    /// Connects, retrying for as long as the service is down. `None` if the process is asked to stop first.
    async fn open(args: &Args, recorder: &Recorder, stop: &mut Stop) -> Result<Option<Self>> {
        let mut backoff = backoff();
        while !stop.is_asked() {
            recorder.record(Event::new(Op::Connect, Phase::Invoke))?;
            let connected = tokio::select! {
                connected = election::connect(&args.url) => connected,
                () = stop.asked() => return Ok(None),
            };
            match connected {
                Ok(coordinator) => {
                    recorder.record(Event::new(Op::Connect, Phase::Ok))?;
                    let elector = coordinator.elector(&args.election)?;
                    return Ok(Some(Self { coordinator, elector }));
                }
                Err(error) => {
                    recorder.record(failed(&error, Event::new(Op::Connect, Phase::Fail)))?;
                    ensure!(error.is_retryable(), error);
                    stop.pause(&mut backoff).await;
                }
            }
        }
        Ok(None)
    }

    async fn close(self, recorder: &Recorder) -> Result<()> {
        recorder.record(Event::new(Op::Close, Phase::Invoke))?;
        recorder.record(match self.coordinator.close().await {
            Ok(()) => Event::new(Op::Close, Phase::Ok),
            Err(error) => failed(&error, Event::new(Op::Close, Phase::Fail)),
        })
    }
}

/// A short backoff, so that the end of an outage is noticed quickly.
fn backoff() -> Backoff {
    Backoff::new(Duration::from_millis(20), Duration::from_millis(500))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Order {
    GoOn,
    /// Stop campaigning, but keep running.
    Rest,
    End,
}

/// The stop request received through signals.
#[derive(Clone, Debug)]
struct Stop(watch::Receiver<Order>);

impl Stop {
    fn on_signal() -> Result<Self> {
        let (mut terminate, mut interrupt) =
            (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let mut rest = signal(SignalKind::user_defined1())?;
        let (sender, receiver) = watch::channel(Order::GoOn);
        tokio::spawn(async move {
            while *sender.borrow() < Order::End {
                sender.send_replace(tokio::select! {
                    _ = terminate.recv() => Order::End,
                    _ = interrupt.recv() => Order::End,
                    _ = rest.recv() => Order::Rest,
                });
            }
        });
        Ok(Self(receiver))
    }

    /// Waits until the process is asked to stop campaigning or to exit.
    fn asked(&self) -> impl Future<Output = ()> + use<> {
        let mut stop = Self(self.0.clone());
        async move { stop.at_least(Order::Rest).await }
    }

    fn is_asked(&self) -> bool {
        *self.0.borrow() >= Order::Rest
    }

    async fn at_least(&mut self, least: Order) {
        // The sender lives until it has sent `End`.
        let _ = self.0.wait_for(|order| *order >= least).await;
    }

    /// Waits before the next attempt, or until the process is to stop.
    async fn pause(&mut self, backoff: &mut Backoff) {
        tokio::select! {
            () = sleep(backoff.next_delay()) => {}
            () = self.asked() => {}
        }
    }
}

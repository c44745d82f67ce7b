//! Billing by customer on 64 shards, while workers join, are replaced and are killed. At the end, each shard's checkpoint
//! must match the invoices that the provider has charged, and no invoice may have been charged twice.
//!
//! ```console
//! $ cargo run --release -p examples --bin sharded_billing
//! ```
//!
//! `worker.rs` is the service. This file has the steps of the demo, and the audit.

mod clock;
mod processes;
mod screen;
mod worker;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use election::Coordinator;
use election::shards::{MemberState, MemberSummary, ShardGroup};
use examples::process::told_to_stop;
use examples::provider::{Options, Provider, Request};
use processes::Processes;
use screen::{Frame, GREEN, RED, heading, name, paint};
use tokio::time::{Instant, sleep};
use worker::{CUSTOMERS, Progress, SETTLING_TIME};

/// Far longer than the slowest step, which takes a few seconds.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The interval at which the demo polls the shard group's state.
const REFRESH: Duration = Duration::from_millis(100);

/// The pause after each step, if the output is a terminal.
const READING_TIME: Duration = Duration::from_millis(2500);

const USAGE: &str = "\
usage: sharded_billing [--no-idempotency-key]

Workers bill customers on 64 shards. Meanwhile workers are added, replaced and killed.

  --no-idempotency-key  Discard the key of every request, so that the audit fails.

The exit code is 0 if no invoice was skipped, and none was charged twice.";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => run(true).await,
        ["--no-idempotency-key"] => run(false).await,
        ["worker", name, url, provider] => {
            tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
            worker::run(name, url, provider, told_to_stop()).await?;
            Ok(ExitCode::SUCCESS)
        }
        _ => {
            println!("{USAGE}");
            Ok(ExitCode::from(if args == ["--help"] { 0 } else { 2 }))
        }
    }
}

async fn run(honours_keys: bool) -> Result<ExitCode> {
    let directory = tempfile::tempdir()?;
    let mut demo = Demo::new(directory.path().to_owned(), honours_keys).await?;
    let outcome = tokio::select! {
        biased;
        () = election::shutdown_signal() => Ok(ExitCode::from(130)),
        outcome = demo.run() => outcome,
    };
    demo.workers.kill_all().await;
    outcome.inspect_err(|_| eprintln!("The workers' logs are in {}.", directory.keep().display()))
}

struct Demo {
    workers: Processes,
    provider: Provider,
    coordinator: Coordinator,
    group: ShardGroup,
    frame: Frame,
    /// When this step began.
    began: Instant,
    /// The members before this step.
    before: Vec<MemberSummary>,
    /// The members at the last poll.
    now: Vec<MemberSummary>,
    /// The names of the workers that were alive at the last poll.
    alive: Vec<String>,
}

impl Demo {
    async fn new(directory: PathBuf, honours_keys: bool) -> Result<Self> {
        let provider =
            Provider::start("127.0.0.1:0", Options { latency: Duration::ZERO, honours_keys }).await?;
        let workers = Processes::new(directory)?;
        let coordinator = election::connect(&workers.url).await?;
        let group = worker::group(&coordinator)?;
        Ok(Self {
            workers,
            provider,
            coordinator,
            group,
            frame: Frame::default(),
            began: Instant::now(),
            before: Vec::new(),
            now: Vec::new(),
            alive: Vec::new(),
        })
    }

    async fn run(&mut self) -> Result<ExitCode> {
        println!(
            "Billing for {CUSTOMERS} customers, on {} shards. Each worker is a process.",
            self.group.shards()
        );

        self.begin("Three workers start", "They form a Raft group, so there is no server.");
        (1..=3).try_for_each(|number| self.workers.start(number, &self.provider))?;
        self.balance().await?;

        let settles = format!("It gets its share of the shards after staying up for {SETTLING_TIME:?}.");
        self.begin("worker-4 joins", &settles);
        self.workers.start(4, &self.provider)?;
        self.balance().await?;

        self.begin(
            "worker-5 replaces worker-4",
            "As in a rolling deployment: the new worker inherits the shards.",
        );
        self.workers.start(5, &self.provider)?;
        self.watch("worker-5 has joined", |demo| demo.member("worker-5").is_some()).await?;
        self.workers.stop("worker-4").await?;
        self.watch("worker-4 has left", |demo| demo.member("worker-4").is_none()).await?;
        self.balance().await?;

        self.begin(
            "worker-2 is killed in the middle of its charges",
            "The others take its shards when its session expires.",
        );
        self.kill("worker-2").await?;

        self.begin("worker-2 restarts", "It joins like any other new worker.");
        self.workers.start(2, &self.provider)?;
        self.balance().await?;

        self.begin("Audit", "Comparing the provider's charges with the shards' checkpoints.");
        self.audit().await
    }

    fn begin(&mut self, title: &str, explanation: &str) {
        heading(title, explanation);
        self.began = Instant::now();
        self.before = self.now.clone();
    }

    fn member(&self, worker: &str) -> Option<&MemberSummary> {
        self.now.iter().find(|member| name(member) == worker)
    }

    fn bars(&self) -> Vec<String> {
        screen::bars(self.group.shards() as usize, &self.now, &self.before, &self.alive)
    }

    /// Polls the shard group and redraws each worker's share, until `is_done` returns `true`.
    async fn watch(&mut self, goal: &str, mut is_done: impl FnMut(&Self) -> bool) -> Result<()> {
        loop {
            self.alive = self.workers.alive()?;
            if is_done(self) {
                return Ok(());
            }
            ensure!(
                self.began.elapsed() < TIMEOUT,
                "timed out after {TIMEOUT:?}, while waiting until {goal}"
            );
            let mut lines = self.bars();
            let charged = self.provider.references();
            lines.push(format!("  {:.1} s, {charged} invoices charged", self.began.elapsed().as_secs_f64()));
            self.frame.redraw(&lines);
            sleep(REFRESH).await;
            match self.group.summary().await {
                Ok(summary) => self.now = summary.members,
                Err(error) => ensure!(error.is_retryable(), error),
            }
        }
    }

    /// Returns whether the group's members are exactly the live workers, and each member owns its quota.
    fn is_balanced(&self) -> bool {
        let has_share = |member: &MemberSummary| {
            member.state == MemberState::Settled && member.shards.len() == member.quota as usize
        };
        self.now.len() == self.alive.len()
            && self.alive.iter().all(|worker| self.member(worker).is_some_and(has_share))
    }

    /// Waits until the group is balanced, and prints the shares and what has moved.
    async fn balance(&mut self) -> Result<()> {
        self.watch("the group is balanced", Self::is_balanced).await?;
        let kept = |now: &MemberSummary| {
            screen::share_in(&self.before, now).iter().filter(|shard| now.shards.contains(shard)).count()
        };
        let kept: usize = self.now.iter().map(kept).sum();
        let moved = self.group.shards() as usize - kept;
        let mut lines = self.bars();
        let seconds = self.began.elapsed().as_secs_f64();
        lines.push(match kept {
            0 => format!("  After {seconds:.1} s, all {moved} shards have an owner."),
            _ => format!(
                "  After {seconds:.1} s, {moved} shards have moved. The other {kept} kept their owner."
            ),
        });
        self.frame.finish(&lines);
        pause().await;
        Ok(())
    }

    /// Waits for the next charge of each of `shards`, and withholds the provider's responses until the result is
    /// dropped. Each shard's checkpoint then covers all of its charges except that one.
    async fn hold_charges(&mut self, shards: Vec<u32>) -> Result<Vec<Request>> {
        let mut requests = self.provider.intercept();
        let mut held = BTreeMap::new();
        let all_are_held = |demo: &Self| {
            while let Ok(request) = requests.try_recv() {
                let shard = demo.group.shard_of(request.reference.split('/').next().unwrap_or_default());
                if shards.contains(&shard) {
                    held.insert(shard, request);
                }
            }
            held.len() == shards.len()
        };
        self.watch("charges are sent", all_are_held).await?;
        Ok(held.into_values().collect())
    }

    /// Kills a worker while each of its shards is between a charge and its checkpoint.
    async fn kill(&mut self, worker: &str) -> Result<()> {
        let shards = self.member(worker).map(|member| member.shards.clone()).unwrap_or_default();
        let held = self.hold_charges(shards).await?;
        self.workers.kill(worker).await?;
        let mut requests = self.provider.intercept();
        let unsaved: Vec<String> = held.into_iter().map(|charge| charge.reference).collect();
        let mut outstanding = unsaved.clone();
        let all_are_repeated = move |_: &Self| {
            while let Ok(request) = requests.try_recv() {
                outstanding.retain(|invoice| *invoice != request.reference);
            }
            outstanding.is_empty()
        };
        self.watch("the next owners charge", all_are_repeated).await?;
        self.balance().await?;
        println!("  {} charges were not checkpointed, so the next owners repeated them.", unsaved.len());
        let counts = self.provider.counts();
        match unsaved.iter().filter(|invoice| counts[*invoice] > 1).count() {
            0 => println!(
                "  The provider knew their idempotency keys, and {}.",
                paint(GREEN, "charged nothing")
            ),
            twice => println!(
                "  Without idempotency keys, the provider {}.",
                paint(RED, &format!("charged {twice} again"))
            ),
        }
        pause().await;
        Ok(())
    }

    async fn audit(&mut self) -> Result<ExitCode> {
        let held = self.hold_charges((0..self.group.shards()).collect()).await?;
        let mut counted = Vec::new();
        for shard in 0..self.group.shards() {
            let checkpoint =
                self.coordinator.checkpoint(self.group.elector(shard)?.election().as_str()).await?;
            counted
                .extend(worker::invoices(&self.group, shard).take(Progress::parse(&checkpoint.value)?.done));
        }
        let mut charges = self.provider.counts();
        let twice = charges.values().filter(|times| **times > 1).count();
        charges.retain(|invoice, _| held.iter().all(|charge| charge.reference != *invoice));
        let skipped = counted.iter().filter(|invoice| !charges.contains_key(*invoice)).count();
        let rows = [
            ("invoices charged", charges.len()),
            ("counted by the checkpoints", counted.len()),
            ("skipped", skipped),
            ("charged twice", twice),
        ];
        self.frame.finish(&rows.map(|(what, number)| format!("  {what:28}{number:6}")));
        if skipped > 0 || twice > 0 || counted.len() != charges.len() {
            println!("\n{}", paint(RED, "THE AUDIT HAS FAILED."));
            return Ok(ExitCode::FAILURE);
        }
        println!("\n{}", paint(GREEN, "No invoice was skipped, and none was charged twice."));
        println!("Run it with --no-idempotency-key to see the audit fail.");
        Ok(ExitCode::SUCCESS)
    }
}

async fn pause() {
    if screen::is_live() {
        sleep(READING_TIME).await;
    }
}

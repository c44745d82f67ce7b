//! Billing by customer on 64 shards, while workers join, are replaced and are killed. At the end, each shard's checkpoint
//! must match the invoices that the bank has charged, and no invoice may have been charged twice.
//!
//! ```console
//! $ cargo run --release -p examples --bin sharded_billing
//! ```
//!
//! `worker.rs` is the code that you would write. This file has the steps of the demo, and the audit.

mod bank;
mod processes;
mod screen;
mod worker;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use bank::{Bank, Request};
use election::Coordinator;
use election::shards::{MemberState, MemberSummary, ShardGroup};
use processes::Processes;
use screen::{Frame, GREEN, RED, heading, name, paint};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};
use worker::{CUSTOMERS, SETTLING_TIME};

/// Far longer than the slowest step, which takes a few seconds.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The interval at which the demo polls the shard group's state.
const REFRESH: Duration = Duration::from_millis(100);

/// The pause after each step, if the output is a terminal.
const READING_TIME: Duration = Duration::from_millis(2500);

const USAGE: &str = "\
usage: sharded_billing [--no-fence]

Workers bill customers on 64 shards. Meanwhile workers are added, replaced and killed.

  --no-fence  Make the bank ignore fencing tokens, so that the audit fails.

The exit code is 0 if no invoice was skipped, and none was charged twice.";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => run(true).await,
        ["--no-fence"] => run(false).await,
        ["worker", name, url, bank] => {
            tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
            worker::run(name, url, bank.to_owned(), examples::told_to_stop()).await?;
            Ok(ExitCode::SUCCESS)
        }
        _ => {
            println!("{USAGE}");
            Ok(ExitCode::from(if args == ["--help"] { 0 } else { 2 }))
        }
    }
}

async fn run(has_fence: bool) -> Result<ExitCode> {
    let directory = tempfile::tempdir()?;
    let mut demo = Demo::new(directory.path().to_owned(), has_fence).await?;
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
    bank: Bank,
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
    async fn new(directory: PathBuf, has_fence: bool) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let workers = Processes::new(directory, listener.local_addr()?)?;
        let coordinator = election::connect(&workers.url).await?;
        let group = worker::group(&coordinator)?;
        let bank = Bank::new(group.clone(), has_fence);
        tokio::spawn(bank.clone().serve(listener));
        Ok(Self {
            workers,
            bank,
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
        (1..=3).try_for_each(|number| self.workers.start(number))?;
        self.balance().await?;

        let settles = format!("It gets its share of the shards after staying up for {SETTLING_TIME:?}.");
        self.begin("worker-4 joins", &settles);
        self.workers.start(4)?;
        self.balance().await?;

        self.begin(
            "worker-5 replaces worker-4",
            "As in a rolling deployment: the new worker inherits the shards.",
        );
        self.workers.start(5)?;
        self.watch("worker-5 has joined", |demo| demo.member("worker-5").is_some()).await?;
        self.workers.stop("worker-4")?;
        self.watch("worker-4 has left", |demo| demo.member("worker-4").is_none()).await?;
        self.balance().await?;

        self.begin(
            "worker-2 is killed in the middle of its charges",
            "The others take its shards when its session expires.",
        );
        self.kill("worker-2").await?;

        self.begin("worker-2 restarts", "It joins like any other new worker.");
        self.workers.start(2)?;
        self.balance().await?;

        self.begin("Audit", "Comparing the bank's records with the shards' checkpoints.");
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
    async fn watch(&mut self, goal: &str, is_done: impl Fn(&Self) -> bool) -> Result<()> {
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
            let charged = self.bank.state().charges.len();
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

    /// Waits for the next charge of each of `shards`, and holds it back. At that point, each shard's
    /// checkpoint covers all earlier charges.
    async fn delay_charges(&mut self, shards: Vec<u32>) -> Result<()> {
        self.bank.state().delayed = shards.into_iter().map(|shard| (shard, None)).collect();
        self.watch("charges are sent", |demo| demo.bank.state().delayed.values().all(Option::is_some)).await
    }

    /// Kills a worker while each of its shards has a charge in flight. Half of the charges reach the bank
    /// immediately. The rest arrive after the next owners have charged the same invoices.
    async fn kill(&mut self, worker: &str) -> Result<()> {
        self.delay_charges(self.member(worker).map(|member| member.shards.clone()).unwrap_or_default())
            .await?;
        self.workers.kill(worker).await?;
        let delayed = std::mem::take(&mut self.bank.state().delayed);
        let mut early: Vec<_> = delayed.into_values().flatten().collect();
        let late = early.split_off(early.len() / 2);
        let unsaved = self.deliver(early);
        let is_paid = |demo: &Self, charge: &Request| demo.bank.state().charges.contains_key(&charge.invoice);
        self.watch("the next owners charge", |demo| late.iter().all(|charge| is_paid(demo, charge))).await?;
        self.balance().await?;
        println!("  {unsaved} charges were not checkpointed, but the next owners found them paid.");
        let sent = late.len();
        match self.deliver(late) {
            0 => println!(
                "  {sent} more charges reach the bank late, and are {}: their tokens are too old.",
                paint(GREEN, "refused")
            ),
            made => println!(
                "  {made} more charges reach the bank late, and are {}: fencing is off.",
                paint(RED, "accepted")
            ),
        }
        pause().await;
        Ok(())
    }

    /// Delivers delayed charges to the bank, and returns how many were accepted.
    fn deliver(&self, charges: Vec<Request>) -> usize {
        charges.into_iter().filter_map(|charge| self.bank.execute(charge).ok()).count()
    }

    async fn audit(&mut self) -> Result<ExitCode> {
        self.delay_charges((0..self.group.shards()).collect()).await?;
        let mut counted = Vec::new();
        for shard in 0..self.group.shards() {
            let checkpoint =
                self.coordinator.checkpoint(self.group.elector(shard)?.election().as_str()).await?;
            counted.extend(worker::invoices(&self.group, shard).take(worker::count(&checkpoint.value)?));
        }
        let charges = &self.bank.state().charges;
        let skipped = counted.iter().filter(|invoice| !charges.contains_key(invoice)).count();
        let twice = charges.values().filter(|times| **times > 1).count();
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
        println!("Run it with --no-fence to see the audit fail.");
        Ok(ExitCode::SUCCESS)
    }
}

async fn pause() {
    if screen::is_live() {
        sleep(READING_TIME).await;
    }
}

//! Three workers elect a leader, which charges 300 invoices while leaders are killed, paused and stopped. At the end,
//! every invoice must have been charged exactly once.
//!
//! `worker.rs` is the code that you would write. This file starts the workers, injects the faults and prints what
//! happens.

mod bank;
#[cfg(feature = "postgres")]
mod ledger;
mod signals;
mod worker;

use std::fmt::Display;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use bank::{Action, Bank, Request};
use election::clock::Instant;
use futures::future::try_join_all;
use signals::Signal;
use tokio::process::Child;
use tokio::sync::mpsc::UnboundedReceiver;

const INVOICES: usize = 300;
const WORKERS: usize = 3;

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Kill,
    Pause,
    Stop,
}

/// The backend on which the workers hold their election.
#[derive(Clone, Copy)]
enum Service<'a> {
    Raft,
    Paxos,
    At(&'a str),
}

const FAULTS: [Fault; 9] = {
    use Fault::{Kill, Pause, Stop};
    // Windows has no signal that pauses a process.
    let pause = if cfg!(unix) { Pause } else { Kill };
    [Kill, pause, Stop, Kill, pause, Stop, Kill, pause, Stop]
};

/// Far longer than the slowest failover, which takes a few seconds.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The notice that is printed on Raft and Paxos. The times are from `docs/measurements.md`.
const TUNED_TIMINGS: &str =
    "This demo uses tuned timings. With the defaults, a failover after a kill or pause takes 2 to 3 s.";

const USAGE: &str = "\
usage: billing [--no-fence] [URL | --backend NAME]

Three workers elect a leader, which charges 300 invoices. Meanwhile leaders are killed, paused and stopped.

  URL         The backend to use, such as etcd://127.0.0.1:2379, zk://127.0.0.1:2181 or
              postgres://user@127.0.0.1/database?create=yes. Build with its feature, as in --features etcd.
  --backend   raft (the default) and paxos are embedded in the workers. Paxos takes 5 s to start.
              etcd, zk and postgres connect to the default port on 127.0.0.1. Each backend except raft needs
              its feature. postgres uses DATABASE_URL if set, and creates the schema `election`.
  --no-fence  Make the bank ignore fencing tokens, so that customers are charged twice.

The exit code is 0 if every invoice was charged once.";

// Single-threaded, because Linux sends the parent-death signal when the thread that spawned a worker exits.
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let fence = !args.iter().any(|arg| arg == "--no-fence");
    let args: Vec<&str> = args.iter().map(String::as_str).filter(|arg| *arg != "--no-fence").collect();
    let done = match args[..] {
        ["worker", name, url, bank] => run_worker(name, url, bank).await,
        [] | ["--backend", "raft"] => run(Service::Raft, fence).await,
        ["--backend", "paxos"] if cfg!(feature = "paxos") => run(Service::Paxos, fence).await,
        ["--backend", "etcd"] => run(Service::At("etcd://127.0.0.1:2379"), fence).await,
        ["--backend", "zk"] => run(Service::At("zk://127.0.0.1:2181"), fence).await,
        ["--backend", "postgres"] => run(Service::At(&database_url()), fence).await,
        [url] if url.contains("://") => run(Service::At(url), fence).await,
        _ => {
            println!("{USAGE}");
            return if args == ["--help"] { ExitCode::SUCCESS } else { ExitCode::from(2) };
        }
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the URL for `--backend postgres`.
fn database_url() -> String {
    let url =
        std::env::var("DATABASE_URL").unwrap_or_else(|_| "postgres://postgres@127.0.0.1/postgres".into());
    format!("{url}{}create=yes", if url.contains('?') { '&' } else { '?' })
}

async fn run_worker(name: &str, url: &str, bank: &str) -> anyhow::Result<bool> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    worker::run(name, url, bank, examples::told_to_stop()).await.map(|()| true)
}

/// Returns `true` if every invoice was charged exactly once.
async fn run(service: Service<'_>, fence: bool) -> anyhow::Result<bool> {
    let url = if let Service::At(url) = service { Some(url) } else { None };
    if url.is_none() {
        println!("{TUNED_TIMINGS}");
    }
    let data = tempfile::tempdir()?;
    let (address, requests) = bank::listen().await?;
    let mut demo = Demo {
        began: Instant::now(),
        workers: workers(service, &address, data.path())?,
        bank: Bank::new(INVOICES, url, fence).await?,
        requests,
        token: 0,
        last_fault: None,
        takeovers: Vec::new(),
    };
    let outcome = tokio::select! {
        outcome = demo.run() => outcome,
        () = election::shutdown_signal() => Err(anyhow::anyhow!("interrupted")),
    };
    if let Err(error) = outcome {
        return Err(error.context(format!("the workers' logs are in {}", data.keep().display())));
    }
    Ok(demo.summarize())
}

/// A worker process.
struct Worker {
    name: String,
    url: String,
    bank: String,
    log: PathBuf,
    process: Option<Child>,
}

/// Configures the workers without starting them.
fn workers(service: Service<'_>, bank: &str, data: &Path) -> anyhow::Result<Vec<Worker>> {
    let members = examples::free_addresses(WORKERS)?;
    let timings = match service {
        // A heartbeat of 10 ms is too short for Wine, and for Windows' default timer tick of 15.6 ms.
        _ if cfg!(windows) => "profile=fast",
        Service::Raft => raft_profile(data)?,
        _ => "heartbeat=10ms&ttl=100ms",
    };
    let worker = |number| {
        let url = match service {
            Service::Raft => {
                format!("raft://{members}?node={number}&data={}/{number}&{timings}", data.display())
            }
            Service::Paxos => format!("paxos://{members}?node={number}&{timings}"),
            Service::At(url) => url.to_owned(),
        };
        Worker {
            name: format!("worker-{number}"),
            url,
            bank: bank.to_owned(),
            log: data.join(format!("worker-{number}.log")),
            process: None,
        }
    };
    Ok((1..=WORKERS).map(worker).collect())
}

/// Returns the fastest Raft profile that the disk supports. With `profile=lan`, Raft cannot elect a leader
/// unless a vote is synced to disk within 20 ms.
fn raft_profile(data: &Path) -> anyhow::Result<&'static str> {
    let mut file = tempfile::tempfile_in(data)?;
    let began = Instant::now();
    for _ in 0..5 {
        file.write_all(b"vote")?;
        file.sync_all()?;
    }
    let write = Instant::now().saturating_duration_since(began) / 5;
    if write < Duration::from_millis(4) {
        return Ok("profile=lan");
    }
    println!(
        "A write to this disk takes {} ms, so Raft runs with its slower profile=fast.",
        write.as_millis()
    );
    Ok("profile=fast")
}

impl Worker {
    fn start(&mut self) -> anyhow::Result<()> {
        self.process = Some(examples::worker_command(&self.name, &self.url, &self.bank, &self.log)?.spawn()?);
        Ok(())
    }

    fn signal(&mut self, signal: Signal) -> anyhow::Result<()> {
        let process = self.process.as_mut().filter(|process| process.id().is_some());
        signal.send(process.with_context(|| format!("{} exited unexpectedly", self.name))?)
    }

    async fn ended(&mut self) -> anyhow::Result<()> {
        if let Some(process) = &mut self.process {
            let ended = tokio::time::timeout(TIMEOUT, process.wait()).await;
            ended.with_context(|| format!("{} did not exit", self.name))??;
        }
        Ok(())
    }
}

struct Demo {
    began: Instant,
    workers: Vec<Worker>,
    bank: Bank,
    requests: UnboundedReceiver<Request>,
    /// The highest token seen.
    token: u64,
    /// The last fault and its time, until the next leader appears.
    last_fault: Option<(Fault, Instant)>,
    /// The time from each fault to the next leader's first request.
    takeovers: Vec<(Fault, Duration)>,
}

impl Demo {
    async fn run(&mut self) -> anyhow::Result<()> {
        self.log(format_args!("{WORKERS} workers start; {INVOICES} invoices are unpaid"));
        self.workers.iter_mut().try_for_each(Worker::start)?;
        for (number, fault) in FAULTS.into_iter().enumerate() {
            let begin = (number + 1) * INVOICES / (FAULTS.len() + 1);
            loop {
                let request = self.next_request().await?;
                if let Some(invoice) = request.invoice()
                    && self.bank.charged_over(0) >= begin
                {
                    self.inject(fault, request, invoice).await?;
                    break;
                }
                self.bank.serve(request).await?;
            }
        }
        while self.bank.charged_over(0) < INVOICES {
            let request = self.next_request().await?;
            self.bank.serve(request).await?;
        }
        self.log("all invoices are paid, and the workers are stopped");
        self.workers.iter_mut().try_for_each(|worker| worker.signal(Signal::Terminate))?;
        // A leader stops only when its request in flight has been answered.
        let serve = async {
            while let Some(request) = self.requests.recv().await {
                self.bank.serve(request).await.ok();
            }
        };
        tokio::select! {
            ended = try_join_all(self.workers.iter_mut().map(Worker::ended)) => ended.map(drop),
            () = serve => anyhow::bail!("the bank has stopped listening"),
        }
    }

    /// Returns the next request of the newest leader.
    async fn next_request(&mut self) -> anyhow::Result<Request> {
        let request = loop {
            let request = tokio::time::timeout(TIMEOUT, self.requests.recv()).await;
            let request = request.with_context(|| format!("no leader sent a request for {TIMEOUT:?}"))?;
            let request = request.context("the bank has stopped listening")?;
            if request.token.get() >= self.token {
                break request;
            }
            // This is a former leader's request. An overloaded machine can delay one without any injected
            // fault, so a rejection by the fence is not an error.
            self.bank.serve(request).await.ok();
        };
        if request.token.get() > self.token {
            self.token = request.token.get();
            let mut line = format!("{} leads with token {}", request.worker, request.token);
            if let Some((fault, at)) = self.last_fault.take() {
                let after = Instant::now().saturating_duration_since(at);
                self.takeovers.push((fault, after));
                line += &format!(", {} ms later", after.as_millis());
                if let Action::Find(from) = request.action {
                    line += &format!(", and resumes from the checkpoint: invoice {from}");
                }
            }
            self.log(line);
        }
        Ok(request)
    }

    /// Injects a fault into the leader while its charge is in flight.
    async fn inject(&mut self, fault: Fault, charge: Request, invoice: usize) -> anyhow::Result<()> {
        let name = charge.worker.clone();
        let token = charge.token;
        let leader = self.workers.iter().position(|worker| worker.name == name).context("unknown worker")?;
        let (signal, word) = match fault {
            Fault::Kill => (Signal::Kill, "killed"),
            Fault::Pause => (Signal::Pause, "paused"),
            Fault::Stop => (Signal::Terminate, "told to stop"),
        };
        self.log(format_args!("{name} is {word} while it charges invoice {invoice}"));
        self.workers[leader].signal(signal)?;
        self.last_fault = Some((fault, Instant::now()));
        let mut late = Some(charge);
        // A graceful shutdown finishes the current charge.
        if let Some(charge) = late.take_if(|_| fault == Fault::Stop) {
            self.bank.serve(charge).await?;
        }
        while self.token == token.get() || self.bank.charges(invoice) == 0 {
            let request = self.next_request().await?;
            self.bank.serve(request).await?;
        }
        if let Some(charge) = late {
            let outcome = match self.bank.serve(charge).await {
                Ok(()) => format!("is accepted: invoice {invoice} is charged twice"),
                Err(_) => format!("is refused, as {token} is older than {}", self.token),
            };
            self.log(format_args!("{name}'s charge of invoice {invoice} arrives late, and {outcome}"));
        }
        if fault == Fault::Pause {
            return self.workers[leader].signal(Signal::Resume);
        }
        self.workers[leader].ended().await?;
        self.workers[leader].start()
    }

    fn log(&self, what: impl Display) {
        let time = Instant::now().saturating_duration_since(self.began);
        println!("{:6.3}  {what}", time.as_secs_f64());
    }

    /// Prints the summary. Returns `true` if every invoice was charged exactly once.
    fn summarize(&self) -> bool {
        let paid = self.bank.charged_over(0);
        let twice = self.bank.charged_over(1);
        println!("\n  {:27}{paid} of {INVOICES}\n  {:27}{twice}", "invoices charged", "charged twice");
        for (fault, what) in [(Fault::Kill, "a kill"), (Fault::Pause, "a pause"), (Fault::Stop, "a stop")] {
            let times = self.takeovers.iter().filter(|(cause, _)| *cause == fault);
            let times: Vec<_> = times.map(|(_, after)| format!("{} ms", after.as_millis())).collect();
            if !times.is_empty() {
                println!("  {:27}{}", format!("next leader after {what}"), times.join(", "));
            }
        }
        let correct = paid == INVOICES && twice == 0;
        println!(
            "\n{}",
            if correct { "Every invoice was charged exactly once." } else { "CUSTOMERS WERE CHARGED TWICE." }
        );
        correct
    }
}

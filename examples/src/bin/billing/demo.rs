//! The steps of the demo: injects each fault between a charge and its record, and reports how it was handled.

use std::fmt::Display;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use examples::process::{Fault, Process};
use examples::provider::{Options, Outcome, Provider, Request};
use futures::future::try_join_all;
use tokio::process::Command;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep, timeout};

use crate::tables::Tables;

pub(crate) const REPLICAS: usize = 3;
const INVOICES: usize = 300;

/// Far longer than the slowest failover, which takes a few seconds.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait for something that the demo only displays.
const PATIENCE: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// When the provider finishes the request that a fault has interrupted.
#[derive(Clone, Copy, PartialEq)]
enum Finishes {
    AtOnce,
    AfterFailover,
}

const FAULTS: [(Fault, Finishes); 9] = {
    use Fault::{Kill, Pause, Shutdown};
    use Finishes::{AfterFailover, AtOnce};
    // Windows has no signal that pauses a process.
    let pause = if cfg!(unix) { Pause } else { Kill };
    [
        (Kill, AtOnce),
        (pause, AtOnce),
        (Shutdown, AtOnce),
        (Kill, AfterFailover),
        (pause, AtOnce),
        (Shutdown, AtOnce),
        (Kill, AtOnce),
        (pause, AtOnce),
        (Shutdown, AtOnce),
    ]
};

struct Replica {
    process: Process,
    status_url: String,
}

pub(crate) struct Demo<'a> {
    began: Instant,
    tables: &'a Tables,
    provider: Provider,
    requests: UnboundedReceiver<Request>,
    replicas: Vec<Replica>,
    /// The replica that has sent the latest request.
    leader: String,
    http: reqwest::Client,
    /// The time from each fault to the next leader's first request.
    failovers: Vec<(Fault, Duration)>,
}

impl<'a> Demo<'a> {
    /// Creates the invoices, and starts the provider and the replicas.
    pub(crate) async fn start(
        tables: &'a Tables,
        election_urls: &[String],
        status_addresses: &[String],
        honours_keys: bool,
        directory: &Path,
    ) -> Result<Self> {
        tables.create_invoices(INVOICES).await?;
        let options = Options { latency: Duration::from_millis(5), honours_keys };
        let provider = Provider::start("127.0.0.1:0", options).await?;
        let requests = provider.intercept();
        let mut replicas = Vec::new();
        for (election_url, status_address) in election_urls.iter().zip(status_addresses) {
            let name = format!("replica-{}", replicas.len() + 1);
            let mut command = Command::new(std::env::current_exe()?);
            command
                .arg("replica")
                .env("REPLICA_NAME", &name)
                .env("ELECTION_URL", election_url)
                .env("DATABASE_URL", &tables.url)
                .env("PROVIDER_URL", provider.url(&name))
                .env("STATUS_ADDRESS", status_address);
            let process = Process::start(&name, command, directory)?;
            replicas.push(Replica { process, status_url: format!("http://{status_address}/status") });
        }
        let http = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(1)).build()?;
        Ok(Self {
            began: Instant::now(),
            tables,
            provider,
            requests,
            replicas,
            leader: String::new(),
            http,
            failovers: Vec::new(),
        })
    }

    pub(crate) async fn run(mut self) -> Result<ExitCode> {
        self.log(format_args!("{REPLICAS} replicas start; {INVOICES} invoices are open"));
        let first = self.next_request(None).await?;
        self.log(format_args!("{} is elected, and starts with {}", first.client, first.reference));
        self.leader = first.client.clone();
        drop(first);

        for (number, (fault, finishes)) in (1..).zip(FAULTS) {
            let charged = number * INVOICES / (FAULTS.len() + 1);
            let charge = loop {
                let request = self.next_request(None).await?;
                // With tuned timings, a short stall of the machine or of Raft can end a leadership too.
                if request.client != self.leader {
                    self.log(format_args!(
                        "{} has lost its session, and {} leads",
                        self.leader, request.client
                    ));
                    self.leader = request.client.clone();
                }
                self.explain(&request);
                if request.outcome == Outcome::Executed(1) && self.provider.references() >= charged {
                    break request;
                }
            };
            self.inject(fault, finishes, charge).await?;
        }

        let mut last_request = Instant::now();
        while self.tables.count("invoices WHERE status = 'open'").await? > 0 {
            ensure!(last_request.elapsed() < TIMEOUT, "timed out waiting for the last invoices");
            if let Ok(Some(request)) = timeout(POLL_INTERVAL, self.requests.recv()).await {
                self.explain(&request);
                last_request = Instant::now();
            }
        }
        self.log("no invoice is open, and the replicas shut down");
        self.requests.close();
        for replica in &mut self.replicas {
            replica.process.inject(Fault::Shutdown).await?;
        }
        try_join_all(self.replicas.iter_mut().map(|replica| replica.process.exited())).await?;
        self.audit().await
    }

    /// Returns the next request that the provider has acted on, except those of the replica `faulty`.
    async fn next_request(&mut self, faulty: Option<&str>) -> Result<Request> {
        let began = Instant::now();
        while began.elapsed() < TIMEOUT {
            match timeout(POLL_INTERVAL, self.requests.recv()).await {
                Ok(Some(request)) if Some(request.client.as_str()) != faulty => return Ok(request),
                Ok(Some(request)) => self.explain(&request),
                Ok(None) => bail!("the provider has stopped"),
                Err(_) => self.ensure_running(faulty)?,
            }
        }
        let logged = self.replicas[0].process.last_error()?;
        bail!(
            "timed out after {TIMEOUT:?} without a request from a leader. The first replica logged: {logged}"
        )
    }

    /// Fails if a replica other than `faulty` has exited, for example because its URL is invalid.
    fn ensure_running(&mut self, faulty: Option<&str>) -> Result<()> {
        for Replica { process, .. } in &mut self.replicas {
            if process.exit_status()?.is_some() && Some(process.name()) != faulty {
                bail!("{} exited unexpectedly: {}", process.name(), process.last_error()?);
            }
        }
        Ok(())
    }

    /// Injects a fault into the leader that is waiting for the response to `charge`, and waits for its successor.
    ///
    /// The leader is outside any transaction at that point, which a pause on SQLite requires: see `sqlite.rs`.
    async fn inject(&mut self, fault: Fault, finishes: Finishes, charge: Request) -> Result<()> {
        let name = charge.client.clone();
        let invoice = charge.reference.clone();
        let leader = self.replicas.iter().position(|replica| replica.process.name() == name);
        let leader = leader.context("unknown replica")?;
        self.show_status(leader, invoice.trim_start_matches("invoice-")).await;

        let verb = match fault {
            Fault::Kill => "killed",
            Fault::Pause => "paused",
            Fault::Shutdown => "told to shut down",
        };
        self.log(format_args!("{name} is {verb}: {invoice} is charged, but not recorded"));
        self.replicas[leader].process.inject(fault).await?;
        if fault == Fault::Shutdown {
            // Let the leader notice the signal before it gets the response.
            self.replicas[leader].process.logs_after_fault("telling the work to stop").await?;
        }
        let injected = Instant::now();
        let in_progress = (finishes == Finishes::AfterFailover).then_some(charge);

        let request = self.next_request(Some(&name)).await?;
        let took = injected.elapsed();
        self.failovers.push((fault, took));
        let recorded = format!("payments WHERE invoice = {}", invoice.trim_start_matches("invoice-"));
        if self.tables.count(&recorded).await? > 0 {
            self.log(format_args!("  {name} has recorded {invoice}, and then resigned"));
        }
        let Request { client, reference, .. } = &request;
        self.log(format_args!(
            "  {client} leads {} ms later, and resumes with {reference}",
            took.as_millis()
        ));
        self.explain(&request);
        self.leader = client.clone();
        drop(request);
        drop(in_progress);
        if fault == Fault::Pause {
            return self.resume(leader, &invoice).await;
        }
        self.replicas[leader].process.recover(fault).await
    }

    /// Resumes a paused former leader, which then has the provider's response for `invoice`.
    async fn resume(&mut self, replica: usize, invoice: &str) -> Result<()> {
        let process = &mut self.replicas[replica].process;
        let name = process.name().to_owned();
        process.recover(Fault::Pause).await?;
        // On an overloaded machine, the replica may have lost its leadership before the pause.
        if process.logs_after_fault("leadership was lost").await? {
            self.log(format_args!("  {name} wakes up after its deadline, and drops its work on {invoice}"));
        }
        Ok(())
    }

    /// Prints a standby's status page, once all standbys know the leader and its progress. A restarted replica is
    /// then ready for the next fault.
    async fn show_status(&self, leader: usize, invoice_id: &str) {
        let name = self.replicas[leader].process.name();
        let progress = format!(" {invoice_id}\n");
        let mut shown = None;
        for standby in self.replicas.iter().filter(|replica| replica.process.name() != name) {
            let poll = async {
                loop {
                    let page = async { self.http.get(&standby.status_url).send().await?.text().await };
                    match page.await {
                        Ok(page) if page.starts_with(name) && page.ends_with(&progress) => return page,
                        _ => sleep(POLL_INTERVAL).await,
                    }
                }
            };
            // On an overloaded machine, the leadership can move without any injected fault.
            if let Ok(page) = timeout(PATIENCE, poll).await {
                shown = Some(format!("{}'s status page: {}", standby.process.name(), page.trim()));
            }
        }
        shown.into_iter().for_each(|line| self.log(line));
    }

    /// Prints how the provider handled `request`, if it repeats an earlier request.
    fn explain(&self, Request { reference, outcome, .. }: &Request) {
        let handled = match outcome {
            Outcome::Executed(1) | Outcome::Declined => return,
            Outcome::Executed(_) => "has no idempotency key: THE PROVIDER CHARGES IT AGAIN",
            Outcome::Replayed => "has a known idempotency key: the provider returns the first charge",
            Outcome::InProgress => "is still in progress at the provider: the leader will retry it later",
            Outcome::KeyReused => "has the idempotency key of another request: the provider rejects it",
        };
        self.log(format_args!("  {reference} {handled}"));
    }

    fn log(&self, what: impl Display) {
        println!("{:6.3}  {what}", self.began.elapsed().as_secs_f64());
    }

    /// Compares the provider's count with the database, and prints the verdict.
    async fn audit(&self) -> Result<ExitCode> {
        let counts = self.provider.counts();
        let charged = counts.len();
        let twice = counts.values().filter(|count| **count > 1).count();
        let paid = self.tables.count("invoices WHERE status = 'paid'").await?;
        let payments = self.tables.count("payments").await?;

        let row = |what: &str, value: String| println!("  {what:32}{value}");
        println!();
        row("provider: invoices charged", format!("{charged} of {INVOICES}"));
        row("provider: charged twice", twice.to_string());
        row("database: payments recorded", payments.to_string());
        for (fault, what) in [(Fault::Kill, "kill"), (Fault::Pause, "pause"), (Fault::Shutdown, "shutdown")] {
            let times = self.failovers.iter().filter(|(cause, _)| *cause == fault);
            let times: Vec<_> = times.map(|(_, took)| format!("{} ms", took.as_millis())).collect();
            if !times.is_empty() {
                row(&format!("next leader after a {what}"), times.join(", "));
            }
        }
        if twice > 0 {
            println!("\nCUSTOMERS WERE CHARGED TWICE, and the database does not show it.");
        } else if [charged, paid, payments] != [INVOICES; 3] {
            println!("\nTHE DATABASE DOES NOT MATCH THE PROVIDER'S CHARGES.");
        } else {
            println!("\nEvery invoice was charged exactly once.");
            println!("Run `cargo demo -- --no-idempotency-key` to see why the election alone is not enough.");
            return Ok(ExitCode::SUCCESS);
        }
        Ok(ExitCode::FAILURE)
    }
}

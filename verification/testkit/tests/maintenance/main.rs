//! The maintenance matrix: tests each planned operator action ("event") on every backend, with default
//! settings.
//!
//! Each cell of the matrix is one event on one backend, and has its own servers and three [application]
//! processes. A test runs the cells of one backend concurrently. `MAINTENANCE_EVENT=Rotation` selects one
//! event. The logs of a failed cell are kept.

mod application;
mod service;
mod table;

use std::{env, fs, time::Duration};

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use testkit::{Backend, Node, READY_WITHIN, WorkDir, proxy::Proxy, within};
use tokio::{sync::Semaphore, time::sleep};

use application::{ELECTIONS, Span, journal, now};
use service::{Service, copy_files};
use table::{Check, EVENTS, Event};

const SECOND: Duration = Duration::from_secs(1);

struct Cell {
    backend: Backend,
    event: Event,
    url: String,
    processes: Vec<Node>,
    /// Stands for the DNS name that moves.
    proxy: Proxy,
    service: Service,
    /// Holds the processes' credentials, logs and journal.
    directory: WorkDir,
}

impl Cell {
    async fn new(backend: Backend, event: Event) -> Result<Self> {
        let directory = WorkDir::new("maintenance-")?;
        let service = Service::start(backend, event, directory.path()).await?;
        let (_, endpoints) = service.servers();
        let proxy = Proxy::to(&endpoints[0]).await?;
        let address = if event == Event::Move { proxy.endpoint() } else { endpoints.join(",") };
        let url = service.url(event, &address, directory.path());
        Ok(Self { backend, event, url, processes: Vec::new(), proxy, service, directory })
    }

    fn add_process(&mut self) -> Result<()> {
        self.processes.push(application::start(self.directory.path(), &self.url, self.processes.len())?);
        Ok(())
    }

    /// Returns when the service has recovered. After a move, it returns the old service, which must keep running.
    async fn carry_out_event(&mut self) -> Result<Option<Service>> {
        let (service, secrets) = (&self.service, WorkDir::new("secrets-")?);
        let (servers, endpoints) = service.servers();
        match (self.event, service) {
            (Event::Nothing, _) => {}
            (Event::Restart, _) => service.stop(0).await.and(service.restart(0).await)?,
            (Event::Down(seconds), _) => {
                // One member of a cluster keeps running, and accepts connections without a quorum.
                let first = usize::from(servers.nodes() > 1);
                service.stop(first).await?;
                sleep(Duration::from_secs(seconds)).await;
                service.restart(first).await?;
            }
            (Event::Rotation, _) => {
                service.rotate(secrets.path()).await?;
                sleep(SECOND * 10).await;
                copy_files(secrets.path(), self.directory.path()).await?;
            }
            (Event::Refusal, _) => {
                service.allow_writes(false).await?;
                sleep(SECOND * 20).await;
                service.allow_writes(true).await?;
            }
            (Event::Move, Service::Kubernetes(..)) => self.proxy.redirect(&endpoints[1]).await?,
            (Event::Move, _) => {
                let new = Service::start(self.backend, self.event, secrets.path()).await?;
                if let Service::Postgres(postgres) = &new {
                    postgres.sql(0, &service.back_up().await?).await?;
                }
                self.proxy.redirect(&new.servers().1[0]).await?;
                return Ok(Some(std::mem::replace(&mut self.service, new)));
            }
            (Event::Backup, _) => drop(service.back_up().await?),
            (Event::Reset, _) => service.reset().await?,
            (Event::MemberDown, Service::Postgres(_)) => servers.kill(1)?,
            (Event::MemberDown, _) => servers.kill(0)?,
        }
        Ok(None)
    }

    /// Runs the cell, and returns the checks that have failed.
    async fn run(&mut self, delay: Duration) -> Result<Vec<(Check, String)>> {
        sleep(delay).await;
        let (began, directory) = (now(), self.directory.path().to_owned());
        (0..3).try_for_each(|_| self.add_process())?;
        // The event begins while the second tick runs. By then the shards are balanced.
        let second_tick = async {
            while journal(&directory).iter().filter(|span| span.what.starts_with("started")).count() < 2 {
                sleep(SECOND / 4).await;
            }
        };
        within("the second tick", READY_WITHIN, second_tick).await?;
        let size_before = self.service.size().await?;
        let _old_service = self.carry_out_event().await?;
        let recovered = now();
        // Only a new process reveals that the old leaders are unknown to the service.
        if matches!(self.event, Event::Move | Event::Reset) {
            self.add_process()?;
        }
        let wait = Duration::from_secs(table::exception(self.backend, self.event).map_or(0, |it| it.wait));
        // After a reset, a job may wait one TTL for a process that knows a lost result. On S3 that is 30 s.
        let window = if (self.backend, self.event) == (Backend::S3, Event::Reset) { 45 } else { 30 };
        sleep(SECOND * window + wait / 2).await;

        let (ended, spans) = (now(), journal(&directory));
        let mut failed = Vec::new();
        let mut check = |check, holds: bool, what: String| failed.extend((!holds).then_some((check, what)));
        for (a, b) in spans.iter().enumerate().flat_map(|(i, a)| spans[i + 1..].iter().map(move |b| (a, b))) {
            if ELECTIONS.contains(&a.what.as_str()) && a.what == b.what {
                check(Check::OneLeader, a.to < b.from, format!("{a:?} and {b:?}"));
            } else if let Some(tick) = a.what.strip_prefix("finished") {
                check(Check::TicksRunOnce, !b.what.ends_with(tick), format!("{}, then {}", a.what, b.what));
            }
        }
        let vacancies = ELECTIONS.map(|election| longest_vacancy(&spans, election, recovered, ended));
        println!("{} {:?}: worker and shards without a leader for {vacancies:.1?}", self.backend, self.event);
        // A shard group that starts again also waits until all members are back, and one more second.
        let is_prompt =
            vacancies[0] <= wait + SECOND * 2 && vacancies.iter().all(|it| *it <= wait + SECOND * 4);
        check(Check::Recovery, is_prompt, format!("{vacancies:.1?}"));
        let recent = || spans.iter().filter(|span| span.to + SECOND * 12 > ended);
        check(Check::Recovery, recent().any(|span| span.what.starts_with("finished")), "no ticks".into());
        for process in &self.processes {
            let is_ready = recent().any(|span| span.what == "ready" && Some(span.process) == process.id());
            check(Check::WorkersSurvive, is_ready && process.expect_running().is_ok(), process.name().into());
        }
        if (self.backend, self.event) == (Backend::Postgres, Event::Rotation) {
            // The sessions have expired by the time that the processes learn the new password.
            let is_locked_out =
                |span: &&Span| (recovered - SECOND * 3..recovered - SECOND).contains(&span.to);
            let ready = spans.iter().filter(is_locked_out).find(|span| span.what == "ready");
            check(Check::CauseIsLogged, ready.is_none(), format!("ready without a login: {ready:?}"));
        }

        // The members of an embedded group run this library too.
        let (servers, _) = self.service.servers();
        let members = (0..servers.nodes()).filter(|_| self.backend.is_embedded()).map(|i| &**servers.node(i));
        let mut warnings = String::new();
        for process in self.processes.iter().chain(members) {
            let log = fs::read_to_string(process.log())?;
            // The test harness of the child process writes a few lines of its own.
            let is_logged = |line: &&str| ["INFO", "WARN", "ERROR"].iter().any(|level| line.contains(level));
            let rate = log.lines().filter(is_logged).count() as f64 / (ended - began).as_secs_f64();
            check(Check::QuietLog, rate <= 1.0, format!("{} logs {rate:.1} lines a second", process.name()));
            warnings.extend(log.lines().filter(|line| line.contains("WARN") || line.contains("ERROR")));
        }
        let causes = table::causes(self.backend, self.event);
        let is_named = causes.is_empty() || causes.iter().any(|cause| warnings.contains(cause));
        check(Check::CauseIsLogged, is_named, format!("no warning has any of {causes:?}"));
        let size = self.service.size().await?;
        let is_bounded = size <= size_before * 3 / 2 || warnings.contains("--auto-compaction-retention");
        check(Check::Growth, is_bounded, format!("from {size_before} to {size}"));
        Ok(failed)
    }
}

/// Returns the longest time between `from` and `to` in which no process led the election.
fn longest_vacancy(spans: &[Span], election: &str, from: Duration, to: Duration) -> Duration {
    let (mut longest, mut led_until) = (Duration::ZERO, from);
    for span in spans.iter().filter(|span| span.what == election) {
        longest = longest.max(span.from.saturating_sub(led_until));
        led_until = led_until.max(span.to);
    }
    longest.max(to.saturating_sub(led_until))
}

async fn run_cells(backend: Backend) -> Result<()> {
    static MACHINE: Semaphore = Semaphore::const_new(2);
    // Some backends run alone, and spread their events over time. Otherwise the cells would measure CPU starvation.
    let (cores, stagger) = match backend {
        // An API server that starts takes both cores for seconds.
        Backend::Kubernetes => (2, SECOND * 20),
        // Each cell has six unoptimised processes, and a TTL of only 2 s.
        Backend::Raft | Backend::Paxos => (2, SECOND * 10),
        _ => (1, SECOND),
    };
    let _cores = MACHINE.acquire_many(cores).await?;
    let selected = env::var("MAINTENANCE_EVENT").unwrap_or_default();
    let mut cells = Vec::new();
    // Starting a server takes much CPU time, so all are started before any cell runs.
    for (event, _) in EVENTS.into_iter().filter(|(event, _)| table::applies(backend, *event)) {
        if format!("{event:?}").contains(&selected) {
            cells.push(Cell::new(backend, event).await.with_context(|| format!("{event:?}"))?);
        }
    }
    ensure!(!cells.is_empty(), "MAINTENANCE_EVENT is {selected:?}, which is no event on {backend}");
    let run = async |(mut cell, i): (Cell, u32)| {
        let declared = table::exception(backend, cell.event).map_or(&[][..], |it| it.checks);
        match cell.run(stagger * i).await {
            Ok(failed) if failed.iter().all(|(check, _)| declared.contains(check)) => {
                failed
                    .iter()
                    .for_each(|failure| println!("{backend} {:?}, as declared: {failure:?}", cell.event));
                String::new()
            }
            failed => format!("{:?}: {failed:?}, logs in {:?}\n", cell.event, cell.directory.keep()),
        }
    };
    let failures = join_all(cells.into_iter().zip(0..).map(run)).await.concat();
    ensure!(failures.is_empty(), "{failures}");
    Ok(())
}

macro_rules! tests {
    ($($name:ident: $backend:ident),*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() -> Result<()> {
            run_cells(Backend::$backend).await
        }
    )*};
}

tests!(etcd: Etcd, zk: Zk, raft: Raft, paxos: Paxos, postgres: Postgres, kubernetes: Kubernetes, redis: Redis, s3: S3);

//! The time from the start of a process until it leads. An embedded group is bootstrapped anew for each
//! sample.
//!
//! For an embedded group, a second case measures the time from restarting a majority of the members until one
//! leads.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result};
use bench::{
    clock,
    competitor::GoEtcd,
    driver_process::Driver,
    environment::{Environment, is_available, settings},
    suite::{Figure, LazyEnvironment, Suite},
};
use testkit::Backend;

pub(crate) fn start(suite: &mut Suite) {
    let has_competitor = is_available(Backend::Etcd) && GoEtcd::is_available();
    for setting in settings(&suite.servers()) {
        if setting.backend == Backend::Memory {
            continue;
        }
        let mut figure = Figure::new(setting, "process to leader");
        // Paxos gets fewer samples, because each takes seconds and they hardly differ.
        figure.samples = if setting.backend == Backend::Paxos { 10 } else { 20 };
        figure.is_slow = setting.is_embedded();
        let environment = suite.environment(setting, false);
        if setting.backend == Backend::Etcd && has_competitor {
            let servers = environment.clone();
            let build = async || GoEtcd::build();
            suite.compare_with(Some(GoEtcd::subject(setting)), build, async move |go: &mut GoEtcd, iters| {
                let args = GoEtcd::candidate(servers.get().await?, "start-go");
                let mut sum = Duration::ZERO;
                for _ in 0..iters {
                    sum += start_all(go.program(), vec![args.clone()]).await?;
                }
                Ok(sum)
            });
        }
        let servers = async || environment.get().await.map(drop);
        suite.measure_each(&figure, servers, async |()| start_one(&environment).await);
        if setting.is_embedded() {
            let figure = Figure { case: "restart of a majority".into(), ..figure };
            let group = async || Members::start(environment.get().await?).await;
            suite.measure_each(&figure, group, async |members| {
                members.restart(environment.get().await?).await
            });
        }
    }
}

/// The processes of an embedded group.
struct Members {
    drivers: Vec<Driver>,
    restarts: usize,
}

impl Members {
    async fn start(environment: &Environment) -> Result<Self> {
        let start = |i| Driver::start(environment.driver(), &environment.candidate(i, "unused"));
        let drivers = (0..environment.setting().servers).map(start).collect::<Result<_>>()?;
        Ok(Self { drivers, restarts: 0 })
    }

    /// Kills and restarts a majority. Returns the time from the restart until the first member has won a new
    /// election.
    async fn restart(&mut self, environment: &Environment) -> Result<Duration> {
        environment.consensus_leader().await?;
        let majority = self.drivers.len() / 2 + 1;
        for driver in self.drivers.drain(..majority) {
            driver.kill()?;
        }
        self.restarts += 1;
        let (start, election) = (clock::now_ns(), format!("restart-{}", self.restarts));
        for i in 0..majority {
            self.drivers
                .insert(i, Driver::start(environment.driver(), &environment.candidate(i, &election))?);
        }
        self.drivers[0].send("campaign bench")?;
        Ok(Duration::from_nanos(self.drivers[0].leads().await?.saturating_sub(start)))
    }
}

async fn start_one(lazy: &LazyEnvironment) -> Result<Duration> {
    let setting = lazy.setting();
    if !setting.is_embedded() {
        return start_in(lazy.get().await?, 1).await;
    }
    start_in(&Environment::start(setting, lazy.get().await?.driver()).await?, setting.servers).await
}

async fn start_in(environment: &Environment, processes: usize) -> Result<Duration> {
    start_all(environment.driver(), (0..processes).map(|i| environment.candidate(i, "start")).collect()).await
}

/// Starts one process per argument list, all at once. Returns the time until the first process has won its
/// election.
async fn start_all(program: &Path, args: Vec<Vec<String>>) -> Result<Duration> {
    let start = clock::now_ns();
    let drivers = args.iter().map(|args| Driver::start(program, args));
    let mut drivers = drivers.collect::<Result<Vec<_>>>()?;
    let first = drivers.first_mut().context("no process")?;
    first.send("campaign bench")?;
    let time = Duration::from_nanos(first.leads().await?.saturating_sub(start));
    // Let the timed process resign and exit, so that its record is gone before the next iteration campaigns.
    drivers.swap_remove(0).quit().await?;
    Ok(time)
}

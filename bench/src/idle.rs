//! [`Idle`]: the workload of the idle benchmarks.

use std::time::Duration;

use anyhow::Result;
use testkit::process::{LOCK_DIR, Usage};

use crate::{driver_process::Driver, environment::Environment};

/// The number of elections with which growth is measured.
pub const MANY: usize = 1000;

/// The resources that one or more processes used while nothing happened.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    /// CPU time per second, in user and kernel mode.
    pub cpu: Duration,
    /// Resident bytes that no file backs: heap and stacks, but not the code or a mapped database.
    pub memory: u64,
}

/// The costs during one interval.
#[derive(Clone, Copy, Debug)]
pub struct Costs {
    /// The sum over all servers.
    pub servers: Cost,
    /// The process that leads the elections.
    pub client: Cost,
}

/// Servers, and a client that leads elections on them and does nothing else.
pub struct Idle {
    client: Driver,
    servers: Vec<u32>,
    ttl: Duration,
}

impl Idle {
    /// Starts a client that wins `elections` elections.
    ///
    /// # Errors
    /// If the client fails, or the backend is not a local etcd, ZooKeeper, Raft or Paxos.
    pub async fn start(environment: &Environment, elections: usize) -> Result<Self> {
        let client = hold(environment, "idle", elections, "/dev/shm").await?;
        Ok(Self { client, servers: environment.server_pids().await?, ttl: environment.ttl() })
    }

    /// Measures the costs for one TTL, which includes every kind of periodic work: renewals, heartbeats and
    /// expiry scans.
    ///
    /// # Errors
    /// If a process has ended. The client ends if it loses its leaderships.
    pub async fn measure(&self) -> Result<Costs> {
        let client = [self.client.id()];
        let (servers, client) = tokio::try_join!(cost(&self.servers, self.ttl), cost(&client, self.ttl))?;
        Ok(Costs { servers, client })
    }
}

async fn cost(pids: &[u32], interval: Duration) -> Result<Cost> {
    let before = pids.iter().map(|pid| Usage::of(*pid)).collect::<Result<Vec<_>>>()?;
    tokio::time::sleep(interval).await;
    let mut cost = Cost::default();
    for (pid, before) in pids.iter().zip(before) {
        let now = Usage::of(*pid)?;
        cost.cpu += now.since(&before).processor.div_f64(interval.as_secs_f64());
        cost.memory += now.resident;
    }
    Ok(cost)
}

/// Starts a process, and waits until it leads the elections `NAME-0`, `NAME-1` and so on.
pub(crate) async fn hold(
    environment: &Environment,
    name: &str,
    elections: usize,
    lock_dir: &str,
) -> Result<Driver> {
    let mut command = environment.client("idle", name)?;
    command.args(["--elections", &elections.to_string()]).env(LOCK_DIR, lock_dir);
    let mut client = Driver::run(command)?;
    client.event("held").await?;
    Ok(client)
}

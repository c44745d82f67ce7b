//! [`Group`]: three members of hashicorp/raft, with one process per member.

use std::{process::Command, time::Duration};

use anyhow::{Result, ensure};
use futures::future::select_all;
use testkit::{WorkDir, ports::Port};

use super::Library;
use crate::{clock, driver_process::Driver};

const MEMBERS: usize = 3;

pub(crate) struct Group {
    // Fields drop in order: the processes must end before their directory is removed.
    pub(super) members: Vec<Driver>,
    _ports: Vec<Port>,
    _dir: WorkDir,
}

impl Group {
    /// Starts the members. `bench/libraries/hashicorp.go` describes the modes.
    pub(super) fn start(mode: &str) -> Result<Self> {
        let dir = WorkDir::new("hashicorp-")?;
        let ports: Vec<Port> = (0..MEMBERS).map(|_| Port::lease()).collect::<Result<_>>()?;
        let start = |i: usize| {
            let mut command = Command::new(Library::HashicorpRaft.program());
            command.args([mode, &i.to_string()]).arg(dir.path().join(i.to_string()));
            Driver::run_other(command.args(ports.iter().map(|port| port.address().to_string())))
        };
        let members = (0..MEMBERS).map(start).collect::<Result<_>>()?;
        Ok(Self { members, _ports: ports, _dir: dir })
    }

    async fn next_leader(&mut self) -> Result<usize> {
        let events = self.members.iter_mut().map(|member| Box::pin(member.event("leader")));
        let (event, index, _) = select_all(events).await;
        event.map(|_| index)
    }
}

/// Starts a group with the default timeouts, pauses its leader, and returns the time until another member is
/// elected. The time does not include the new leader's first commit.
pub(crate) async fn pause_leader(phase: f64) -> Result<Duration> {
    let mut group = Group::start("failover")?;
    let first = group.next_leader().await?;
    let mut leader = group.members.swap_remove(first);
    // A follower checks its heartbeat timeout every 1 to 2 s.
    tokio::time::sleep(Duration::from_secs_f64(0.5 + 2.0 * phase)).await;
    ensure!(!leader.has_lost()?, "TIMING: hashicorp/raft lost its leader before the fault");
    let paused = clock::now_ns();
    leader.pause()?;
    group.next_leader().await?;
    Ok(clock::since(paused))
}

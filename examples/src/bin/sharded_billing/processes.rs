//! Starts, stops and kills the workers. Each worker runs this binary with the arguments `worker NAME URL PROVIDER`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use examples::process::{Fault, Process, free_addresses};
use examples::provider::Provider;
use tokio::process::Command;

/// The workers up to this number are the members of the Raft group. The others are its clients.
const RAFT_MEMBERS: usize = 3;

pub(crate) struct Processes {
    /// The directory for the workers' logs and Raft's data.
    directory: PathBuf,
    /// The URL for connecting to the Raft group as a client.
    pub(crate) url: String,
    /// The worker processes by name.
    children: BTreeMap<String, Process>,
    /// The workers that were told to stop.
    stopping: BTreeSet<String>,
}

impl Processes {
    pub(crate) fn new(directory: PathBuf) -> Result<Self> {
        let url = format!("raft://{}", free_addresses(RAFT_MEMBERS)?.join(","));
        Ok(Self { directory, url, children: BTreeMap::new(), stopping: BTreeSet::new() })
    }

    pub(crate) fn start(&mut self, number: usize, provider: &Provider) -> Result<()> {
        let name = format!("worker-{number}");
        let member =
            if number <= RAFT_MEMBERS { format!("?node={number}&data={name}") } else { String::new() };
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["worker", &name, &format!("{}{member}", self.url), &provider.url(&name)]);
        command.current_dir(&self.directory);
        let process = Process::start(&name, command, &self.directory)?;
        self.children.insert(name, process);
        Ok(())
    }

    /// Asks for a graceful shutdown, and does not wait for it.
    pub(crate) async fn stop(&mut self, name: &str) -> Result<()> {
        self.stopping.insert(name.to_owned());
        self.children.get_mut(name).context("no such worker")?.inject(Fault::Shutdown).await
    }

    pub(crate) async fn kill(&mut self, name: &str) -> Result<()> {
        self.children.remove(name).context("no such worker")?.inject(Fault::Kill).await
    }

    pub(crate) async fn kill_all(&mut self) {
        for child in self.children.values_mut() {
            child.inject(Fault::Kill).await.ok();
        }
    }

    /// Returns the names of the workers that have not exited. Fails if a worker exited unexpectedly.
    pub(crate) fn alive(&mut self) -> Result<Vec<String>> {
        let mut alive = Vec::new();
        for (name, child) in &mut self.children {
            match child.exit_status()? {
                None => alive.push(name.clone()),
                Some(_) if self.stopping.contains(name) => {}
                Some(status) => bail!("{name} exited unexpectedly ({status}): {}", child.last_error()?),
            }
        }
        Ok(alive)
    }
}

//! Starts, stops and kills the workers. Each worker runs this binary with the arguments `worker NAME URL BANK`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use tokio::process::Child;

/// The workers up to this number are the members of the Raft group. The others are its clients.
const RAFT_MEMBERS: u32 = 3;

pub(crate) struct Processes {
    /// The directory for the workers' logs and Raft's data.
    directory: PathBuf,
    /// The URL for connecting to the Raft group as a client.
    pub(crate) url: String,
    bank: SocketAddr,
    /// The worker processes by name. `stdin` is `None` for a worker that was told to stop.
    children: BTreeMap<String, Child>,
}

impl Processes {
    pub(crate) fn new(directory: PathBuf, bank: SocketAddr) -> Result<Self> {
        let url = format!("raft://{}", examples::free_addresses(RAFT_MEMBERS as usize)?);
        Ok(Self { directory, url, bank, children: BTreeMap::new() })
    }

    pub(crate) fn start(&mut self, number: u32) -> Result<()> {
        let name = format!("worker-{number}");
        let member =
            if number <= RAFT_MEMBERS { format!("?node={number}&data={name}") } else { String::new() };
        let (url, log) = (format!("{}{member}", self.url), self.directory.join(format!("{name}.log")));
        let mut command = examples::worker_command(&name, &url, &self.bank.to_string(), &log)?;
        self.children.insert(name, command.current_dir(&self.directory).spawn()?);
        Ok(())
    }

    /// Asks for a graceful shutdown, and does not wait for it.
    pub(crate) fn stop(&mut self, name: &str) -> Result<()> {
        self.children.get_mut(name).context("no such worker")?.stdin = None;
        Ok(())
    }

    pub(crate) async fn kill(&mut self, name: &str) -> Result<()> {
        Ok(self.children.remove(name).context("no such worker")?.kill().await?)
    }

    pub(crate) async fn kill_all(&mut self) {
        for child in self.children.values_mut() {
            child.kill().await.ok();
        }
    }

    /// Returns the names of the workers that have not exited. Fails if a worker exited unexpectedly.
    pub(crate) fn alive(&mut self) -> Result<Vec<String>> {
        let mut alive = Vec::new();
        for (name, child) in &mut self.children {
            match child.try_wait()? {
                None => alive.push(name.clone()),
                Some(_) if child.stdin.is_none() => {}
                Some(status) => {
                    let log = std::fs::read_to_string(self.directory.join(format!("{name}.log")))?;
                    // A backtrace may follow the error.
                    let error = log.lines().rfind(|line| line.starts_with("Error: ")).or(log.lines().last());
                    bail!("{name} exited unexpectedly ({status}): {}", error.unwrap_or("its log is empty"));
                }
            }
        }
        Ok(alive)
    }
}

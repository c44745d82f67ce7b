//! [`ProbedServers`]: servers that report their readiness in answer to one plain-text request, as etcd and ZooKeeper do.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use futures::future::try_join_all;

use crate::{
    READY_WITHIN, ask,
    server::{Launch, Servers},
    until,
};

/// How to find out whether a server serves clients.
#[derive(Debug)]
pub(crate) struct Probe {
    pub(crate) address: SocketAddr,
    pub(crate) request: &'static str,
    /// A part of the answer that only a ready server gives.
    pub(crate) ready: &'static str,
}

/// [`Servers`] that can be awaited until they serve.
#[derive(Debug, derive_more::Deref)]
pub struct ProbedServers {
    #[deref]
    servers: Servers,
    probes: Vec<Probe>,
}

impl ProbedServers {
    pub(crate) fn new(servers: Servers) -> Self {
        Self { servers, probes: Vec::new() }
    }

    pub(crate) fn start(&mut self, launch: Launch, probe: Probe) -> Result<()> {
        self.servers.start(launch)?;
        self.probes.push(probe);
        Ok(())
    }

    /// Starts a server again with its data and ports, after a kill if it still runs, and waits until it is ready; with a
    /// majority still down, use [`restart_unready`](Servers::restart_unready).
    ///
    /// # Errors
    /// When it is not ready in time.
    pub async fn restart(&self, i: usize) -> Result<()> {
        self.restart_unready(i)?;
        self.wait_ready_of(i).await
    }

    /// Waits until every server serves clients.
    ///
    /// # Errors
    /// When one has ended, or is not ready in time.
    pub async fn wait_ready(&self) -> Result<()> {
        try_join_all((0..self.nodes()).map(|i| self.wait_ready_of(i))).await.map(drop)
    }

    async fn wait_ready_of(&self, i: usize) -> Result<()> {
        let (node, probe) = (self.node(i), &self.probes[i]);
        let ready = until(format!("{} to be ready", node.name()), READY_WITHIN, || async move {
            node.expect_running()?;
            let answer = ask(probe.address, probe.request).await.unwrap_or_default();
            Ok(answer.contains(probe.ready).then_some(()))
        });
        ready
            .await
            .with_context(|| format!("SET-UP: the server did not start; its log ends:\n{}", node.log_tail()))
    }
}

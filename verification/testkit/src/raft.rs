//! Runs an embedded Raft or Paxos group for a test, with each member in its own process.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use futures::future::try_join_all;

use crate::{
    Backend, READY_WITHIN,
    net::Host,
    server::{Launch, Servers},
    tls::RaftCertificates,
    until,
};

/// The arguments of member `i`, given its URL.
type Arguments = Arc<dyn Fn(usize, String) -> Vec<String> + Send + Sync>;

/// How a [`RaftCluster`] is started.
#[derive(Clone)]
#[must_use]
pub struct RaftOptions {
    backend: Backend,
    program: PathBuf,
    hosts: Vec<Arc<Host>>,
    profile: String,
    disk: Option<u32>,
    extra: String,
    secure: bool,
    arguments: Option<Arguments>,
}

impl RaftOptions {
    /// Three members with the profile `fast`. `program` is the binary `raft-node`: in the integration tests of this
    /// package `env!("CARGO_BIN_EXE_testkit-raft-node")`, which is built from the same source and never stale.
    pub fn new(program: impl Into<PathBuf>) -> Self {
        let (hosts, profile) = (vec![Host::loopback(); 3], "fast".to_owned());
        let (disk, extra, secure, arguments) = (None, String::new(), false, None);
        Self {
            backend: Backend::Raft,
            program: program.into(),
            hosts,
            profile,
            disk,
            extra,
            secure,
            arguments,
        }
    }

    /// Three members of a Paxos group, which has no data. `program` is `testkit-paxos-node`.
    pub fn paxos(program: impl Into<PathBuf>) -> Self {
        Self { backend: Backend::Paxos, ..Self::new(program) }
    }

    /// That many members, on loopback.
    pub fn nodes(self, nodes: usize) -> Self {
        self.on(vec![Host::loopback(); nodes])
    }

    /// One member on each host.
    pub fn on(self, hosts: Vec<Arc<Host>>) -> Self {
        Self { hosts, ..self }
    }

    /// TLS between the members and for their clients: see [`RaftCluster::query`].
    pub fn secure(self) -> Self {
        Self { secure: true, ..self }
    }

    /// Gives each member a data disk of this size, for full-disk faults. Requires separate hosts.
    pub fn disk(self, mebibytes: u32) -> Self {
        Self { disk: Some(mebibytes), ..self }
    }

    /// Runs `program` instead of `raft-node`. It must embed the member; `arguments` builds its command line from the
    /// member's index and URL.
    pub fn embedded_in(
        self,
        program: &Path,
        arguments: impl Fn(usize, String) -> Vec<String> + Send + Sync + 'static,
    ) -> Self {
        Self { program: program.to_owned(), arguments: Some(Arc::new(arguments)), ..self }
    }

    /// The timing: `fast` or `default`; on Raft also `lan` or `wan`.
    pub fn profile(self, profile: impl Into<String>) -> Self {
        Self { profile: profile.into(), ..self }
    }

    /// One more parameter of the member's URL, e.g. `snapshot_every`.
    pub fn parameter(mut self, name: &str, value: &str) -> Self {
        self.extra += &format!("&{name}={value}");
        self
    }
}

/// A running Raft group, ended when dropped.
///
/// Kill, pause and restart them as [`Servers`], which numbers them from 0; their own ids, in URLs and logs, are from 1.
#[derive(derive_more::Deref)]
pub struct RaftCluster {
    #[deref]
    servers: Servers,
    options: RaftOptions,
    certificates: Option<RaftCertificates>,
}

impl RaftCluster {
    /// Starts the members and waits until each of them prints that it knows the Raft leader. A program that
    /// [embeds](RaftOptions::embedded_in) its member prints no such line, so wait for it through
    /// [`RaftService`](crate::service::RaftService) instead.
    ///
    /// # Errors
    /// When a member ends by itself (its log is in the message) or is not ready in time.
    pub async fn start(options: RaftOptions) -> Result<Self> {
        let servers = Servers::new(&format!("{}-", options.backend), &options.hosts, 7001)?;
        let certificates = options.secure.then(|| RaftCertificates::new(options.hosts.len())).transpose()?;
        let mut cluster = Self { servers, options, certificates };
        for i in 0..cluster.options.hosts.len() {
            let data = cluster.data(i);
            fs::create_dir_all(&data)?;
            // Mount the disk only here, not on restarts: a restarted member must find what it wrote.
            if let Some(mebibytes) = cluster.options.disk {
                cluster.options.hosts[i].mount_disk(&data, mebibytes)?;
            }
            cluster.servers.start(cluster.launch(i))?;
        }
        if !cluster.is_embedded() {
            cluster.wait_ready().await?;
        }
        Ok(cluster)
    }

    fn launch(&self, i: usize) -> Launch {
        let (options, id) = (&self.options, i + 1);
        let (members, data, query) = (self.authority(), self.data(i), self.query(&format!("node-{id}")));
        let of_raft = match options.backend {
            Backend::Raft => format!("&data={}", data.display()),
            _ => String::new(),
        };
        let RaftOptions { profile, extra, .. } = options;
        let url =
            format!("{}://{members}?node={id}{of_raft}&profile={profile}&{query}{extra}", self.scheme());
        let args = match &options.arguments {
            Some(arguments) => arguments(i, url),
            None => vec![url],
        };
        Launch {
            name: format!("{}-node-{id}", options.backend),
            program: options.program.clone(),
            args,
            env: vec![("RUST_LOG".to_owned(), "info".to_owned())],
            log: self.folder().join(format!("n{id}.log")),
            host: options.hosts[i].clone(),
        }
    }

    /// The scheme, for the URL of a client.
    pub fn scheme(&self) -> &'static str {
        match (self.options.backend, self.certificates.is_some()) {
            (Backend::Paxos, true) => "paxos+tls",
            (_, true) => "rafts",
            (backend, false) => backend.name(),
        }
    }

    /// Raft or Paxos.
    pub fn backend(&self) -> Backend {
        self.options.backend
    }

    /// The parameters of a URL with the certificate of `who`: `client`, `admin`, or a member, as `node-1`.
    /// They also allow checkpoints on Paxos.
    pub fn query(&self, who: &str) -> String {
        let tls =
            self.certificates.as_ref().map_or_else(|| "plaintext=yes".to_owned(), |files| files.query(who));
        if self.backend() == Backend::Paxos { tls + "&accept_data_loss=yes" } else { tls }
    }

    /// The certificates of a [secure](RaftOptions::secure) group.
    pub fn certificates(&self) -> Option<&RaftCertificates> {
        self.certificates.as_ref()
    }

    /// The timing it was started with, for the URL of a client.
    pub fn profile(&self) -> &str {
        &self.options.profile
    }

    /// True when other programs embed the members.
    pub fn is_embedded(&self) -> bool {
        self.options.arguments.is_some()
    }

    /// Starts a member again with its data and port, after a kill if it still runs, and waits until it knows a Raft
    /// leader; with a majority still down, use [`restart_unready`](Servers::restart_unready).
    ///
    /// # Errors
    /// When it is not ready in time.
    pub async fn restart(&self, i: usize) -> Result<()> {
        self.restart_unready(i)?;
        self.leader_found_by(i, READY_WITHIN).await.map(drop)
    }

    /// Waits until every member has found a Raft leader since it was started.
    ///
    /// # Errors
    /// When one has ended, or is not ready in time.
    pub async fn wait_ready(&self) -> Result<()> {
        try_join_all((0..self.nodes()).map(|i| self.leader_found_by(i, READY_WITHIN))).await.map(drop)
    }

    /// The number of the Raft leader that member `i` found when it was last started. There may be another by now.
    ///
    /// # Errors
    /// When it has ended, or has found none within `bound`.
    pub async fn leader_found_by(&self, i: usize, bound: Duration) -> Result<usize> {
        let node = self.node(i);
        let leader = until(format!("{} to be ready", node.name()), bound, || async move {
            node.expect_running()?;
            // The line `ready node=1 leader=2`.
            let output = node.output_since_start();
            let ready = output.lines().find(|line| line.starts_with("ready node="));
            let leader = ready.and_then(|line| line.rsplit_once("leader=")?.1.trim().parse::<usize>().ok());
            Ok(leader.and_then(|id| id.checked_sub(1)))
        });
        leader.await.with_context(|| format!("the end of its log:\n{}", node.log_tail()))
    }

    /// The folder with the data of one member.
    pub fn data(&self, i: usize) -> PathBuf {
        self.folder().join(format!("n{}", i + 1))
    }
}

//! The options that several commands share.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use election::Coordinator;
use election_core::backend::url;
use futures::future::{BoxFuture, FutureExt, Shared};

/// Completes on SIGINT or SIGTERM.
pub(crate) type Shutdown = Shared<BoxFuture<'static, ()>>;

/// Whether a command campaigns.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Role {
    /// The duration is how long other processes may act on its word after its death.
    Candidate(Duration),
    Observer,
}

// No `Debug` is derived: the URL may hold a password.
#[derive(Args)]
pub(crate) struct Global {
    /// The coordination service, such as postgres://app@db/app or zk://zk1:2181,zk2:2181,zk3:2181
    ///
    /// Every backend takes the parameters ttl and timeout, as in etcd://etcd1:2379?ttl=5s. If the URL holds a password,
    /// set it in the environment: every user of a machine can read command lines.
    #[arg(long, global = true, env = "ELECT_URL", hide_env_values = true, display_order = 100)]
    url: Option<String>,
    /// Prints JSON, one object on each line: results on standard output, the log and errors on standard error
    #[arg(long, global = true, display_order = 100)]
    pub(crate) json: bool,
}

impl Global {
    pub(crate) fn url(&self) -> Result<&str> {
        let url = self.url.as_deref().filter(|url| !url.is_empty());
        let url =
            url.context("no coordination service: give --url or set ELECT_URL, as in postgres://app@db/app")?;
        ensure!(
            !url.starts_with("memory://"),
            "memory:// exists only inside one process, so every elect would lead, and see no other: give the URL of a \
             coordination service, as in postgres://app@db/app"
        );
        Ok(url)
    }

    /// Succeeds even if the service is unreachable: see [`election::connect`].
    pub(crate) async fn connect(&self, role: Role) -> Result<Coordinator> {
        let url = match role {
            Role::Candidate(linger) => with_linger(self.url()?, linger),
            Role::Observer => with_parameter(&for_observer(self.url()?), "lock_dir=off"),
        };
        Ok(election::connect(&url).await?)
    }

    /// Connects, runs `work`, which is to return after the shutdown, and closes the coordinator.
    pub(crate) async fn until_shutdown(
        &self,
        role: Role,
        work: impl AsyncFnOnce(&Coordinator, Shutdown) -> Result<()>,
    ) -> Result<()> {
        let shutdown = election::shutdown_signal().boxed().shared();
        let coordinator = tokio::select! {
            // First, so that the signals are handled from the start: process 1 of a container would ignore them.
            biased;
            () = shutdown.clone() => return Ok(()),
            coordinator = self.connect(role) => coordinator?,
        };
        let done = work(&coordinator, shutdown).await;
        if let Err(error) = coordinator.close().await {
            tracing::warn!(%error, "the session is left to expire");
        }
        done
    }
}

/// Parses the value of an option, with the limits of a duration in the URL.
pub(crate) fn duration(text: &str) -> Result<Duration, &'static str> {
    url::duration("", text)
        .map_err(|_| "give a number and its unit, as in 200ms, 6s or 1m, and at most 100 years")
}

/// Like [`duration`], but refuses zero.
pub(crate) fn positive(text: &str) -> Result<Duration, &'static str> {
    let duration = duration(text).ok().filter(|duration| !duration.is_zero());
    duration.ok_or("give a time above zero with its unit, as in 500ms or 2s")
}

/// Appends `parameter` to the URL. It overrides an earlier value.
pub(crate) fn with_parameter(url: &str, parameter: &str) -> String {
    format!("{url}{}{parameter}", if url.contains('?') { '&' } else { '?' })
}

/// Raises the URL's `lock_linger` to `linger`, so that a restarted process waits that long before it ends our session.
pub(crate) fn with_linger(given: &str, linger: Duration) -> String {
    let set = parameter(given, "lock_linger").map_or(Ok(Duration::ZERO), |value| duration(&value));
    match set {
        Ok(set) if set < linger => with_parameter(given, &format!("lock_linger={}ms", linger.as_millis())),
        _ => given.to_owned(),
    }
}

/// The value of a parameter of the URL. As in the backends, the last one counts.
pub(crate) fn parameter(url: &str, name: &str) -> Option<String> {
    let named = url::parameters(url.split_once('?')?.1).flatten().filter(|(found, _)| *found == name);
    named.last().map(|(_, value)| value)
}

/// An observer may have been given a service's URL. It must not overwrite that service's session file, nor start its member
/// of an embedded group.
fn for_observer(given: &str) -> String {
    const OF_A_MEMBER: [&str; 8] =
        ["node", "data", "listen", "join", "replaces", "epoch", "snapshot_every", "keep_entries"];
    let client = url::without(given, "session_file");
    // `listen` has another meaning on PostgreSQL.
    if url::without(&client, "node") == client {
        return client;
    }
    OF_A_MEMBER.iter().fold(client, |rest, name| url::without(&rest, name))
}

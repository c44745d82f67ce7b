//! Options that several subcommands share.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use election::Coordinator;
use election_core::backend::{DEFAULT_LOCK_LINGER, url};
use futures::future::{BoxFuture, FutureExt, Shared};

/// Completes on SIGINT or SIGTERM.
pub(crate) type Shutdown = Shared<BoxFuture<'static, ()>>;

/// What a subcommand does in the coordination service.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Role {
    /// Campaigns. The duration is how long the leader's work, which runs in other processes, may continue
    /// after this process has died.
    Candidate(Duration),
    /// Changes elections without leading one, as a transfer does.
    Operator,
    /// Only reads.
    Observer,
}

// Does not derive `Debug`, because the URL may contain a password.
#[derive(Args)]
pub(crate) struct Global {
    /// URL of the coordination service, such as postgres://app@db/app or zk://zk1:2181,zk2:2181,zk3:2181
    ///
    /// Every backend accepts the `ttl` and `timeout` parameters, as in etcd://etcd1:2379?ttl=5s. If the URL
    /// contains a password, use the environment variable, because all users of a machine can read command
    /// lines.
    #[arg(long, global = true, env = "ELECT_URL", hide_env_values = true, display_order = 100)]
    url: Option<String>,
    /// Prints one JSON object per line: results on standard output, logs and errors on standard error
    #[arg(long, global = true, display_order = 100)]
    pub(crate) json: bool,
}

impl Global {
    pub(crate) fn url(&self) -> Result<&str> {
        let url = self.url.as_deref().filter(|url| !url.is_empty());
        let url = url.context(
            "no coordination service URL: pass `--url` or set `ELECT_URL`, as in postgres://app@db/app",
        )?;
        ensure!(
            !url.starts_with("memory://"),
            "cannot use `memory://`: it is private to one process, so every elect process would lead; use the URL of a \
             coordination service, as in postgres://app@db/app"
        );
        Ok(url)
    }

    /// Creates the coordinator. Succeeds even if the service is unreachable: see [`election::connect`].
    pub(crate) async fn connect(&self, role: Role) -> Result<Coordinator> {
        let url = match role {
            Role::Candidate(linger) => with_linger(self.url()?, linger),
            Role::Operator => as_client(self.url()?),
            Role::Observer => read_only(&as_client(self.url()?)),
        };
        Ok(election::connect(&url).await?)
    }

    /// Connects, runs `work`, and closes the coordinator. `work` must return once the [`Shutdown`] completes.
    pub(crate) async fn until_shutdown(
        &self,
        role: Role,
        work: impl AsyncFnOnce(&Coordinator, Shutdown) -> Result<()>,
    ) -> Result<()> {
        let shutdown = election::shutdown_signal().boxed().shared();
        let coordinator = tokio::select! {
            // Poll `shutdown` first to install the signal handlers. PID 1 ignores signals that it does not
            // handle.
            biased;
            () = shutdown.clone() => return Ok(()),
            coordinator = self.connect(role) => coordinator?,
        };
        let done = work(&coordinator, shutdown).await;
        if let Err(error) = coordinator.close().await {
            tracing::warn!(%error, "cannot close the session, so it will expire after its TTL");
        }
        done
    }
}

/// Parses a duration option, with the same syntax and limits as a duration in the URL.
pub(crate) fn duration(text: &str) -> Result<Duration, &'static str> {
    url::duration("", text)
        .map_err(|_| "expected a number with a unit, such as `200ms`, `6s` or `1m`, of at most 100 years")
}

/// Like [`duration`], but rejects zero.
pub(crate) fn positive(text: &str) -> Result<Duration, &'static str> {
    let duration = duration(text).ok().filter(|duration| !duration.is_zero());
    duration.ok_or("expected a positive duration with a unit, such as `500ms` or `2s`")
}

/// Appends `parameter` to the URL, which overrides any earlier value of that parameter.
pub(crate) fn with_parameter(url: &str, parameter: &str) -> String {
    format!("{url}{}{parameter}", if url.contains('?') { '&' } else { '?' })
}

/// Raises the URL's `lock_linger` to `linger`. If this process dies, its replacement on the same machine then
/// waits that long before it ends the dead session.
pub(crate) fn with_linger(given: &str, linger: Duration) -> String {
    let set = parameter(given, "lock_linger").map_or(Ok(DEFAULT_LOCK_LINGER), |value| duration(&value));
    match set {
        Ok(set) if set < linger => with_parameter(given, &format!("lock_linger={}ms", linger.as_millis())),
        _ => given.to_owned(),
    }
}

/// Returns the value of a URL parameter. As in the backends, the last occurrence wins.
pub(crate) fn parameter(url: &str, name: &str) -> Option<String> {
    let named = url::parameters(url.split_once('?')?.1).flatten().filter(|(found, _)| *found == name);
    named.last().map(|(_, value)| value)
}

/// Keeps ZooKeeper from creating the root, which would get this user's ACL instead of the application's.
fn read_only(given: &str) -> String {
    match given.split(':').next() {
        Some("zk" | "zks") => with_parameter(given, "read_only=yes"),
        _ => given.to_owned(),
    }
}

/// Removes the URL parameters that only a candidate may use.
///
/// Users may pass their application's URL unchanged. Other commands must neither overwrite that application's
/// session file nor start its embedded Raft or Paxos member.
fn as_client(given: &str) -> String {
    const OF_A_MEMBER: [&str; 8] =
        ["node", "data", "listen", "join", "replaces", "epoch", "snapshot_every", "keep_entries"];
    let client = with_parameter(&url::without(given, "session_file"), "lock_dir=off");
    // Without `node`, this is not a member's URL. Keep the rest, because `listen` also exists on PostgreSQL.
    if url::without(&client, "node") == client {
        return client;
    }
    OF_A_MEMBER.iter().fold(client, |rest, name| url::without(&rest, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linger_raises_lock_linger_but_never_lowers_it() {
        for (given, linger_ms, expected) in [
            ("zk://a", 200, None),
            ("zk://a", 1500, Some("1500ms")),
            ("zk://a?lock_linger=5s", 1500, Some("5s")),
            ("zk://a?lock_linger=0s", 200, Some("200ms")),
        ] {
            let url = with_linger(given, Duration::from_millis(linger_ms));
            assert_eq!(parameter(&url, "lock_linger").as_deref(), expected, "{given} with {linger_ms} ms");
        }
    }
}

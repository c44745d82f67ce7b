//! [`External`]: a cluster that the user runs, and that the benchmarks share with real applications.

use std::{collections::HashMap, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use election::{Candidate, Coordinator, Leadership};
use election_core::backend::url::{encode, parameters};
use testkit::Backend;

use crate::PREFIX;

/// The longest supported TTL. With a longer TTL, the failover benchmark would stop waiting before a successor
/// leads.
const MAX_TTL: Duration = Duration::from_secs(30);

/// A session in the user's cluster. Not `Debug`, because the URL may contain a password.
pub(super) struct External {
    pub(super) backend: Backend,
    pub(super) url: String,
    pub(super) coordinator: Coordinator,
    /// A leadership that serves as a lock, so that two benchmark runs cannot use the same elections at once.
    pub(super) lock: Leadership,
}

impl External {
    /// Connects, and checks that this process can win an election.
    pub(super) async fn connect(url: &str) -> Result<Self> {
        let backend = backend_of(url)?;
        let (url, remains) = isolate(backend, url)?;
        testkit::tls::install_default_provider();
        let (coordinator, election) = (election::connect(&url).await?, format!("{PREFIX}.lock"));
        // `election::connect` succeeds even if the service is unreachable. In that case the following request
        // fails, with an error that names the cause.
        if !coordinator.candidates(&election).await?.is_empty() {
            eprintln!("\nWaiting for an earlier benchmark run to finish, or for its session to expire");
        }
        // Print this before the benchmarks, in case they are interrupted. `cargo xtask compare` repeats it at
        // the end.
        eprintln!("\nRemains after the run: {remains}");
        let lock = coordinator.elector(&election)?.campaign(Candidate::new("bench")?).await?;
        let ttl = lock.timing().ttl;
        if ttl > MAX_TTL {
            coordinator.close().await?;
            anyhow::bail!("the TTL is {ttl:?}, but the limit is {MAX_TTL:?}: set a shorter `ttl` in the URL");
        }
        Ok(Self { backend, url, coordinator, lock })
    }

    /// Removes the session and its records.
    pub(super) async fn close(self) -> Result<()> {
        self.lock.resign().await?;
        self.coordinator.close().await?;
        #[cfg(feature = "zk")]
        if self.backend == Backend::Zk {
            remove_znodes(self.url.parse()?).await.context("cannot remove the benchmark's znodes")?;
        }
        Ok(())
    }
}

/// Returns the backend that `url` selects. The error does not quote the URL, which may contain a password.
pub(crate) fn backend_of(url: &str) -> Result<Backend> {
    let mut backends = Backend::value_variants().iter().copied().filter(|it| *it != Backend::Memory);
    let backend = backends.find(|backend| url.starts_with(backend.name()));
    backend.context("the URL must begin with a backend's scheme, as in `etcd://host:2379`")
}

/// Returns a URL with which the benchmarks cannot affect applications, and a description of the data left
/// behind.
///
/// Reserved election names are not always enough. The first client of a root or schema stores its own
/// `max_ttl` (Redis, PostgreSQL) or ACL (ZooKeeper) for all later clients, and on Redis and S3 every client
/// polls every election under its root. The benchmarks get a separate root in those cases.
fn isolate(backend: Backend, url: &str) -> Result<(String, String)> {
    // Skip malformed parameters here. `election::connect` reports them later, without revealing a password.
    let query: HashMap<_, _> = parameters(url.split_once('?').unwrap_or_default().1).flatten().collect();
    for name in ["node", "label", "session_file"] {
        ensure!(
            !query.contains_key(name),
            "the URL parameter `{name}` is specific to one process of your application: remove it"
        );
    }
    // If a parameter is repeated, the last value applies.
    let separator = if url.contains('?') { '&' } else { '?' };
    let with = |name, value: &str| format!("{url}{separator}{name}={}", encode(value));
    Ok(match backend {
        Backend::Etcd => (url.into(), "no keys; etcd keeps old revisions until its next compaction".into()),
        Backend::Zk => {
            let parent = query.get("root").and_then(|root| root.rsplit_once('/')).unwrap_or_default().0;
            let root = format!("{parent}/{PREFIX}");
            let remains = format!(
                "nothing, or empty znodes if the run is interrupted or uses a login or TLS. To remove those znodes, \
                 open zkCli.sh, log in with `addauth digest USER:PASSWORD` if needed, and run `deleteall {root}`"
            );
            (with("root", &root), remains)
        }
        Backend::Postgres
            if query.get("create").is_some_and(|create| create != "no" && create != "false") =>
        {
            (
                with("schema", "election_bench"),
                "a schema; remove it with `DROP SCHEMA election_bench CASCADE`".into(),
            )
        }
        Backend::Redis => {
            (with("root", PREFIX), format!("one key; remove it with `redis-cli -u URL DEL {PREFIX}`"))
        }
        #[cfg(feature = "s3")]
        Backend::S3 => {
            let config: election::s3::Config = url.parse()?;
            let prefix = std::path::Path::new(&config.prefix).join(PREFIX).display().to_string();
            let command = format!("aws s3 rm --recursive s3://{}/{prefix}/", config.bucket);
            (with("prefix", &prefix), format!("one object per election; remove them with `{command}`"))
        }
        Backend::Kubernetes => {
            let namespace = query.get("namespace").map(|name| format!(" -n {name}")).unwrap_or_default();
            let list = format!("kubectl{namespace} get lease -o name | grep -F /{PREFIX}.");
            let command = format!("{list} | xargs -r kubectl{namespace} delete");
            (url.into(), format!("one Lease per election; remove them with `{command}`"))
        }
        _ => (url.into(), "nothing".into()),
    })
}

/// Removes the benchmarks' root znode and its children, unless the URL uses a login or TLS.
///
/// The backend itself never deletes an election's znode. ZooKeeper refuses to delete a znode with children,
/// so the candidates of another benchmark run are not affected.
#[cfg(feature = "zk")]
async fn remove_znodes(config: election::zk::Config) -> Result<()> {
    use zookeeper_client::{Client, Error};
    if config.user.is_none() && config.tls.is_none() {
        let (client, root) = (Client::connect(&config.servers.join(",")).await?, config.root);
        let children = client.list_children(&root).await?;
        for path in children.iter().map(|child| format!("{root}/{child}")).chain([root.clone()]) {
            client
                .delete(&path, None)
                .await
                .or_else(|error| (error == Error::NotEmpty).then_some(()).ok_or(error))?;
        }
    }
    Ok(())
}

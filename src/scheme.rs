//! Selects a backend by the scheme of a URL.

use std::pin::Pin;
use std::str::FromStr;

use election_core::backend::{BackendConfig, ErrorExt, Revoker};
use election_core::{Coordinator, Error, Result};

/// Every scheme, and the feature that it needs. `memory` is always enabled.
const SCHEMES: [(&str, &str); 15] = [
    ("postgres", "postgres"),
    ("postgresql", "postgres"),
    ("kubernetes", "kubernetes"),
    ("etcd", "etcd"),
    ("etcds", "etcd"),
    ("zk", "zk"),
    ("zks", "zk-tls-aws-lc-rs"),
    ("raft", "raft"),
    ("rafts", "raft"),
    ("paxos", "paxos"),
    ("paxos+tls", "paxos"),
    ("redis", "redis"),
    ("rediss", "redis"),
    ("s3", "s3"),
    ("memory", "memory"),
];

pub(crate) fn backend_of(url: &str) -> Result<Functions> {
    // Error messages quote the text before "://" only if it looks like a scheme. Other text may contain a
    // password.
    let is_scheme =
        |text: &&str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte));
    let scheme = url.split_once("://").map(|(scheme, _)| scheme).filter(is_scheme).unwrap_or_default();
    let Some((_, feature)) = SCHEMES.into_iter().find(|(known, _)| *known == scheme) else {
        let known = SCHEMES.map(|(scheme, _)| format!("{scheme}://")).join(", ");
        let problem =
            if scheme.is_empty() { "no scheme".into() } else { format!("unknown scheme {scheme:?}") };
        return Err(Error::invalid_config(format!("{problem} in the URL: expected {known}")));
    };
    let enabled: &[(&str, Functions)] = &[
        #[cfg(feature = "postgres")]
        ("postgres", Functions::of::<election_postgres::Config>()),
        #[cfg(feature = "kubernetes")]
        ("kubernetes", Functions::of::<election_kubernetes::Config>()),
        #[cfg(feature = "etcd")]
        ("etcd", Functions::of::<election_etcd::Config>()),
        #[cfg(feature = "zk")]
        ("zk", Functions::of::<election_zk::Config>()),
        #[cfg(feature = "zk-tls-aws-lc-rs")]
        ("zk-tls-aws-lc-rs", Functions::of::<election_zk::Config>()),
        #[cfg(feature = "raft")]
        ("raft", Functions::of::<election_raft::Config>()),
        #[cfg(feature = "paxos")]
        ("paxos", Functions::of::<election_paxos::Config>()),
        #[cfg(feature = "redis")]
        ("redis", Functions::of::<election_store::redis::Config>()),
        #[cfg(feature = "s3")]
        ("s3", Functions::of::<election_store::s3::Config>()),
        ("memory", Functions::of::<election_core::memory::Service>()),
    ];
    enabled.iter().find(|(name, _)| *name == feature).map(|(_, functions)| *functions).ok_or_else(|| {
        Error::invalid_config(format!(
            "`{scheme}://` needs the feature `{feature}` of the crate `election`, which is disabled: rebuild this \
             binary with that feature"
        ))
    })
}

/// A boxed future, so that each backend is compiled once in this crate, not in every crate that awaits the
/// call.
type Call<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

/// The entry points of one backend, which each take a URL.
#[derive(Clone, Copy)]
pub(crate) struct Functions {
    pub(crate) connect: fn(&str) -> Call<'_, Coordinator>,
    pub(crate) revoker: fn(&str) -> Call<'_, Revoker>,
}

impl Functions {
    fn of<C: BackendConfig + FromStr<Err = Error>>() -> Self {
        Self {
            connect: |url| Box::pin(async { Coordinator::connect(url.parse::<C>()?).await }),
            revoker: |url| Box::pin(async { Revoker::new(url.parse::<C>()?).await }),
        }
    }
}

//! The heartbeat of a session whose TTL is shorter than any lease: the key `<root>/.sessions/<id>`, which each renewal
//! writes. Waiting candidates [evict](crate::eviction) the session's records when it stops changing.
//!
//! Its version is its mod revision, which never repeats, so the key may vanish and be created again. Its lease only
//! removes it in the end, and needs no proof.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use election_core::backend::{ErrorExt, Heartbeat, Mutex, TimingExt, random, should_log};
use election_core::clock::Instant;
use election_core::{ErrorKind, Operation, Result};
use etcd_client::{PutOptions, Txn, TxnOp};
use tokio::time::sleep;

use crate::config::Config;
use crate::lease::grant;
use crate::servers::{Servers, Timeouts};
use crate::shared::Etcd;
use crate::{compaction, error, record, requests};

/// A stock etcd grants no shorter lease.
const STOCK_FLOOR: Duration = Duration::from_secs(2);

/// The database's size is checked once in this many TTLs.
const TTLS_PER_SPACE_CHECK: u32 = 20;

pub(crate) fn prefix(root: &str) -> String {
    record::below(root, ".sessions/")
}

pub(crate) fn key(root: &str, session: u64) -> String {
    format!("{}{session:016x}", prefix(root))
}

/// A session's own heartbeat key.
pub(crate) struct HeartbeatKey {
    pub(crate) heartbeat: Heartbeat,
    key: String,
    /// The TTL of the key's lease. Half of it is longer than the session's records can last.
    lease_ttl: Duration,
    /// The key's lease, and when to replace it.
    lease: Mutex<Option<(i64, Instant)>>,
}

impl HeartbeatKey {
    /// Writes the first heartbeat of a session whose lease has the TTL `granted`. Returns `None` if the session must rely
    /// on its lease alone.
    pub(crate) async fn create(etcd: &Etcd, granted: Duration, attempt: Duration) -> Result<Option<Self>> {
        let (config, ttl) = (&etcd.config, etcd.config.session.ttl);
        let is_below_floor = granted > config.requested_ttl() || ttl < STOCK_FLOOR.min(granted);
        if !is_below_floor {
            return Ok(None);
        }
        let fall_back = |remedy: &str| {
            if should_log(remedy) {
                tracing::warn!(
                    "etcd: failover takes {granted:?}, the server's shortest lease, instead of {ttl:?}: {remedy}"
                );
            }
            Ok(None)
        };
        // Heartbeats write revisions, so they must be the user's choice.
        if ttl >= Config::DEFAULT_TTL {
            return fall_back("set a `ttl` below 5s to go below that minimum");
        }
        if let Err(error) = config.exact_timing().validate(0) {
            return fall_back(&error.reason());
        }
        let heartbeat = Heartbeat { session: random(), ttl };
        let key = key(&config.root, heartbeat.session);
        let own = Self { heartbeat, key, lease_ttl: granted * 4, lease: Mutex::default() };
        match tokio::join!(
            own.write(&etcd.servers, Operation::Connect, attempt),
            own.is_near_quota(etcd, attempt)
        ) {
            (_, true) => fall_back(NEAR_QUOTA),
            (Ok(()), false) => Ok(Some(own)),
            (Err(error), false) if error::is_key_forbidden(&error) || error::is_login_missing(&error) => {
                fall_back(&format!(
                    "run `{}`, and restart this process",
                    error::grant_command("readwrite", &prefix(&config.root))
                ))
            }
            (Err(error), false) => Err(error),
        }
    }

    pub(crate) async fn write(
        &self,
        servers: &Servers,
        operation: Operation,
        attempt: Duration,
    ) -> Result<()> {
        let usable = self.lease.lock().filter(|(_, until)| Instant::now() < *until);
        let lease = match usable {
            Some((lease, _)) => lease,
            None => {
                let granted = grant(servers, operation, attempt, self.lease_ttl).await?;
                self.lease.lock().insert((granted.lease.id, granted.sent + self.lease_ttl / 2)).0
            }
        };
        let put = TxnOp::put(self.key.as_str(), "", Some(PutOptions::new().with_lease(lease)));
        match requests::txn(servers, operation, Timeouts::once(attempt), Txn::new().and_then([put])).await {
            Err(error) if error.kind() == ErrorKind::SessionLost => {
                *self.lease.lock() = None;
                Err(error::new(ErrorKind::Unavailable, operation).with_source(error))
            }
            written => written.map(drop),
        }
    }

    pub(crate) fn lease(&self) -> Option<i64> {
        self.lease.lock().map(|(lease, _)| lease)
    }

    /// Returns when the heartbeats must stop, so that they never fill the database. The session must then end, because its
    /// records still allow an eviction after the short TTL.
    pub(crate) async fn until_near_quota(&self, etcd: &Etcd) {
        loop {
            sleep(self.heartbeat.ttl * TTLS_PER_SPACE_CHECK).await;
            if self.is_near_quota(etcd, etcd.config.session.timeout).await {
                return tracing::error!(
                    "etcd: ending the session and its leaderships, to continue with a longer TTL: {NEAR_QUOTA}"
                );
            }
        }
    }

    /// Checks the database's size. If that fails, returns the coordinator's previous result.
    async fn is_near_quota(&self, etcd: &Etcd, patience: Duration) -> bool {
        if let Ok(is_near_quota) = compaction::is_near_quota(etcd, self.key.as_bytes(), patience).await {
            etcd.is_near_quota.store(is_near_quota, Relaxed);
        }
        etcd.is_near_quota.load(Relaxed)
    }
}

const NEAR_QUOTA: &str = "compact etcd, whose database is filling up, start every server with \
                          `--auto-compaction-retention=10m`, and restart this process";

//! Checks whether etcd compacts its history, in order to warn and to stop heartbeats.
//!
//! Without compaction, campaigns, checkpoint saves and heartbeats
//! eventually fill etcd's database.
//!
//! etcd reports neither its compaction settings nor the time of a revision. So we count the revisions that can still be
//! read, and estimate their age from the current write rate. A burst of writes makes the history look older than it is,
//! and some clusters keep days of history on purpose. [`tolerated_age`] therefore also considers the database's size.

use std::time::Duration;

use election_core::{ElectionName, Operation, Result};
use etcd_client::{Error as EtcdError, GetOptions};
use tokio::time::sleep;
use tonic::Code;

use crate::shared::Etcd;
use crate::{error, record, servers};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_hours(1);
const MIB: i64 = 1 << 20;

/// The delay before a session's first compaction check. Short-lived sessions end earlier, and so cost no
/// extra requests.
const FIRST_CHECK: Duration = Duration::from_secs(20);

/// The write rate is measured for one TTL, but for at most this long.
const MAX_WINDOW: Duration = Duration::from_secs(20);

/// How many times the revision is read during the measurement window.
const SAMPLES: u32 = 10;

/// Periodically checks whether the cluster compacts its history, and logs a warning if it does not.
/// `election` returns one of the session's elections to read. A check is skipped if there is none.
pub(crate) async fn monitor(etcd: &Etcd, election: impl Fn() -> Option<ElectionName>) -> ! {
    sleep(FIRST_CHECK).await;
    loop {
        let mut pause = 10 * MINUTE;
        if let Some(election) = election() {
            match check(etcd, &election).await {
                Ok(None) => {}
                Ok(Some(warning)) => {
                    tracing::warn!("{warning}");
                    pause = HOUR;
                }
                Err(error) => tracing::debug!(%error, "cannot check whether etcd compacts its history"),
            }
        }
        sleep(pause).await;
    }
}

/// Returns a warning if etcd's history is too old. The only permission that the check needs is to read
/// `election`.
pub(crate) async fn check(etcd: &Etcd, election: &ElectionName) -> Result<Option<String>> {
    let key = record::prefix(&etcd.config.root, election);
    let probe = Probe { etcd, server: etcd.servers.preferred(), key, timeout: etcd.config.session.timeout };
    let space = probe.space().await?;
    if space.is_some_and(|space| space.used < space.quota / 20) {
        return Ok(None);
    }
    let oldest = probe.oldest_revision().await?;
    let start = probe.revision().await?;
    let tolerated = tolerated_age(oldest > 1, space.is_some_and(|space| space.used > space.quota / 2));
    let window = etcd.config.session.ttl.min(MAX_WINDOW);
    // The estimated age of the history, in seconds. It stays `None` if nothing is written, in which case the
    // database does not grow.
    let mut age = None;
    for _ in 0..SAMPLES {
        sleep(window / SAMPLES).await;
        let written = probe.revision().await? - start;
        age = (written > 0).then(|| window.as_secs_f64() * (start - oldest) as f64 / written as f64);
        // Further writes can only lower the estimated age, so stop measuring as soon as the age is
        // acceptable.
        if age.is_some_and(|age| age < tolerated.as_secs_f64()) {
            return Ok(None);
        }
    }
    Ok(age.map(|age| {
        let unknown = "its database will eventually be full (this etcd user has no permission to read the database's size)";
        format!(
            "etcd does not appear to compact its history: it keeps {} revisions, and {}. A full etcd rejects the \
             writes of all clients. Start every etcd server with `--auto-compaction-retention=10m`",
            start - oldest,
            space.map_or_else(|| unknown.to_owned(), |space| space.forecast(age)),
        )
    }))
}

/// Returns whether the database is half full and has never been compacted, or is three quarters full. If its size is
/// hidden from the user, the length of its history decides. `key` is one that the user may read.
pub(crate) async fn is_near_quota(etcd: &Etcd, key: &[u8], timeout: Duration) -> Result<bool> {
    /// Counts as half full if the quota is unknown, because it may be well below the default.
    const HALF_OF_SMALL_QUOTA: i64 = 128 * MIB;
    const BYTES_PER_HEARTBEAT: i64 = 256;
    /// About half of the default quota.
    const MAX_REVISIONS: i64 = 1024 * MIB / BYTES_PER_HEARTBEAT;
    let probe = Probe { etcd, server: etcd.servers.preferred(), key: key.to_vec(), timeout };
    let (is_half_full, is_almost_full) = match probe.space().await? {
        Some(Space { used, quota, is_quota_assumed }) => {
            (used >= if is_quota_assumed { HALF_OF_SMALL_QUOTA } else { quota / 2 }, used > quota / 4 * 3)
        }
        None => {
            let revision = probe.revision().await?;
            let is_long =
                revision > MAX_REVISIONS && probe.read_at(revision - MAX_REVISIONS).await?.is_some();
            (revision >= HALF_OF_SMALL_QUOTA / BYTES_PER_HEARTBEAT, is_long)
        }
    };
    Ok(is_almost_full || is_half_full && probe.read_at(1).await?.is_some())
}

/// Returns how old the history may be before we warn. The limit of four hours allows for a retention of one
/// hour: etcd then keeps up to two hours of history, and our estimate may be twice the true age.
fn tolerated_age(was_compacted: bool, is_half_full: bool) -> Duration {
    match (was_compacted, is_half_full) {
        // Warn at once: with thousands of elections, the database can fill up in less than an hour.
        (false, true) => Duration::ZERO,
        (false, false) | (true, true) => 4 * HOUR,
        // The cluster may have a deliberately long retention, and its database still has room.
        (true, false) => 7 * 24 * HOUR,
    }
}

/// The size of the database and its limit, in bytes.
#[derive(Clone, Copy)]
struct Space {
    used: i64,
    quota: i64,
    is_quota_assumed: bool,
}

impl Space {
    /// Describes when the database will be full, assuming that all of it was written in the last `age` seconds.
    fn forecast(self, age: f64) -> String {
        let minutes = age / 60.0 * (self.quota - self.used).max(0) as f64 / self.used as f64;
        let left = match minutes {
            ..120.0 => format!("{minutes:.0} minutes"),
            120.0..2880.0 => format!("{:.0} hours", minutes / 60.0),
            _ => format!("{:.0} days", minutes / 1440.0),
        };
        let (used, quota) = (self.used / MIB, self.quota / MIB);
        let which = if self.is_quota_assumed { "an assumed" } else { "its" };
        format!("its database ({used} MiB) will reach {which} quota of {quota} MiB in about {left}")
    }
}

/// Sends the requests of the compaction check. Each request goes to one server and is not retried, because a
/// retry would switch all requests, including renewals, to another server.
struct Probe<'a> {
    etcd: &'a Etcd,
    server: usize,
    /// A key that the user may read. It need not exist.
    key: Vec<u8>,
    timeout: Duration,
}

impl Probe<'_> {
    /// Reads the database's size and quota. Returns `None` if only the `root` user may read the status, as in
    /// some releases of etcd 3.5 and 3.6.
    async fn space(&self) -> Result<Option<Space>> {
        let status = self.etcd.servers.call_at(self.server, Operation::Observe, self.timeout, |client| {
            let mut maintenance = client.maintenance_client();
            async move { maintenance.status().await }
        });
        let status = match status.await {
            Err(error) if error::is_key_forbidden(&error) => return Ok(None),
            status => status?,
        };
        // Unlike the file's size, this excludes the pages that a compaction has freed.
        let used = status.raft_used_db_size();
        // etcd reports its quota from 3.6 on. For older servers, assume the default of 2 GiB, or the
        // recommended maximum of 8 GiB if the database is already larger than the default.
        let is_quota_assumed = status.db_size_quota() <= 0;
        let assumed = if used <= 2048 * MIB { 2048 * MIB } else { 8192 * MIB };
        let quota = if is_quota_assumed { assumed } else { status.db_size_quota() };
        Ok(Some(Space { used, quota, is_quota_assumed }))
    }

    /// Finds the oldest readable revision by bisection. A watch from revision 1 would report it at once, but a server
    /// that has never compacted would then load its whole history into memory.
    async fn oldest_revision(&self) -> Result<i64> {
        let (mut compacted, mut readable) = (0, self.revision().await?);
        while readable - compacted > 1 {
            let middle = compacted + (readable - compacted) / 2;
            match self.read_at(middle).await? {
                Some(_) => readable = middle,
                None => compacted = middle,
            }
        }
        Ok(readable)
    }

    async fn revision(&self) -> Result<i64> {
        self.read_at(0).await?.ok_or_else(|| servers::malformed(Operation::Observe))
    }

    /// Returns the current revision, or `None` if `revision` has been compacted.
    async fn read_at(&self, revision: i64) -> Result<Option<i64>> {
        let read = self.etcd.servers.call_at(self.server, Operation::Observe, self.timeout, |client| {
            let (mut kv, key) = (client.kv_client(), self.key.clone());
            let options = GetOptions::new().with_revision(revision).with_serializable().with_count_only();
            async move {
                match kv.get(key, Some(options)).await {
                    Err(EtcdError::GRpcStatus(status)) if status.code() == Code::OutOfRange => Ok(None),
                    read => read.map(|response| response.header().map(|header| header.revision())),
                }
            }
        });
        read.await
    }
}

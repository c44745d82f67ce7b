//! The connections to the cluster. Every request goes through [`Servers`], which adds timeouts, retries and failover,
//! and checks that all servers belong to one cluster.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use election_core::backend::{ErrorExt, RequestLimiter, Retry, ServerList, should_log};
use election_core::clock::rounded;
use election_core::{Backoff, Error, ErrorKind, Operation, Result};
use etcd_client::{
    Client, DeleteResponse, Error as EtcdError, GetResponse, LeaseGrantResponse, LeaseRevokeResponse,
    LeaseTimeToLiveResponse, ResponseHeader, TxnResponse,
};
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{Mutex, Notify, OnceCell, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::config::Config;
use crate::endpoint::Endpoint;
use crate::error;

/// The timeouts of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    /// The timeout of one attempt on one server.
    pub(crate) attempt: Duration,
    /// The timeout of all attempts together.
    pub(crate) total: Duration,
}

impl Timeouts {
    /// Divides `total` into three attempts, so that if one of three servers hangs, a later attempt reaches
    /// another.
    pub(crate) fn within(total: Duration) -> Self {
        Self { attempt: total / 3, total }
    }

    /// Allows a single attempt.
    pub(crate) const fn once(attempt: Duration) -> Self {
        Self { attempt, total: attempt }
    }
}

/// The servers of the cluster. Requests go to one server and fail over to the next.
///
/// etcd-client's balanced channel is not used: it picks a server at random and does not retry, so with one of three
/// servers paused, a third of all requests would hang.
pub(crate) struct Servers {
    endpoints: ServerList<Arc<Endpoint>>,
    /// The same addresses, with a new connection for each request. Empty if the address is not checked.
    pub(crate) probes: Vec<Arc<Endpoint>>,
    /// Whether the connections have served an earlier session.
    pub(crate) had_session: AtomicBool,
    /// Notified when a request has timed out.
    pub(crate) timed_out: Notify,
    /// Notified when all connections must be replaced.
    pub(crate) reconnected: watch::Sender<()>,
    /// How many records a renewal moves to the new lease per transaction. Lowered when a server rejects a
    /// transaction as too large.
    pub(crate) batch: AtomicUsize,
    /// The cluster that every response must come from.
    pub(crate) cluster: ClusterId,
    /// The Raft term in the latest response.
    term: AtomicU64,
    /// The highest revision in any response.
    revision: AtomicI64,
    /// Whether one of the servers has turned out to be `etcd grpc-proxy`, which can answer a keep-alive with the response
    /// to an earlier one.
    pub(crate) has_grpc_proxy: AtomicBool,
    /// Limits how many candidates join a queue concurrently. Renewals are never limited.
    pub(crate) joins: RequestLimiter,
    /// True while a lease renewal is slow or failing. Other requests then wait, to give the renewal priority.
    pub(crate) renewal_is_late: watch::Sender<bool>,
    /// Limits concurrent deletes, separately, so that a resignation does not queue behind thousands of joins.
    pub(crate) removals: RequestLimiter,
    /// Limits concurrent loads and saves of checkpoints, and requests that ask a candidate to step down or
    /// requeue.
    pub(crate) writes: RequestLimiter,
    /// Limits concurrent reads by waiting candidates and observers.
    reads: RequestLimiter,
    /// When the auth tokens were last refreshed, and whether the credentials were accepted. Locked during a refresh.
    refreshed: Mutex<Option<(Instant, bool)>>,
}

impl Servers {
    /// Validates the settings, and prepares the connections. Sends no request.
    pub(crate) async fn new(config: &Config) -> Result<Arc<Self>> {
        config.validate()?;
        let endpoints = Endpoint::all(config).await?;
        let probed = endpoints.iter().filter(|_| config.check_address);
        Ok(Arc::new(Self {
            probes: probed.filter_map(|endpoint| endpoint.with_new_connections()).collect(),
            had_session: false.into(),
            timed_out: Notify::new(),
            reconnected: watch::Sender::default(),
            endpoints: ServerList::new(endpoints),
            batch: AtomicUsize::new(MAX_TXN_OPS),
            cluster: ClusterId::default(),
            term: 0.into(),
            revision: 0.into(),
            has_grpc_proxy: false.into(),
            joins: RequestLimiter::default(),
            renewal_is_late: watch::Sender::new(false),
            removals: RequestLimiter::default(),
            writes: RequestLimiter::default(),
            reads: RequestLimiter::default(),
            refreshed: Mutex::default(),
        }))
    }

    pub(crate) fn len(&self) -> usize {
        self.endpoints.len()
    }

    /// Returns the configured address of a server.
    pub(crate) fn name(&self, index: usize) -> &str {
        &self.endpoints[index].name
    }

    /// Sends a request, failing over to the next server until one responds.
    ///
    /// An abandoned attempt may still be applied, so the request must be idempotent.
    ///
    /// # Errors
    /// `Unavailable` or `Timeout`, naming the servers, after the total timeout. Fails at once if the request itself
    /// caused the error, or if every server in turn has rejected it.
    pub(crate) async fn call<T: HasHeader, Fut: Future<Output = Result<T, EtcdError>>>(
        &self,
        operation: Operation,
        timeouts: Timeouts,
        request: impl Fn(&Client) -> Fut,
    ) -> Result<T> {
        // The number of failed attempts, and the retryable error to report.
        let failures = &Mutex::new((0, None));
        let request = &request;
        let attempt = |index, left: Duration| async move {
            let sent = Instant::now();
            let response = self.call_at(index, operation, timeouts.attempt.min(left), request).await;
            let checked =
                |response: T| self.check_header(index, response.header(), operation).map(|()| response);
            let error = match response.and_then(checked) {
                Err(error) if !error::is_request_error(&error) => error,
                answered => return Ok(answered),
            };
            if error::is_stale_token(&error) {
                Box::pin(self.refresh_tokens(timeouts.attempt, sent)).await;
            }
            let (count, relevant) = &mut *failures.lock().await;
            *count += 1;
            if !error.is_retryable() {
                return Err(error);
            }
            let error = error::most_relevant(relevant.take(), error);
            Err(relevant.insert(error).clone())
        };
        let retry =
            Retry::within(timeouts.total).with_backoff(Duration::from_millis(5), Duration::from_millis(250));
        match self.endpoints.call(retry, attempt).await {
            // The message of `retries_exhausted` names all servers, so use it only if all were tried.
            Err(error) if error.is_retryable() && failures.lock().await.0 >= self.len() => {
                Err(self.retries_exhausted(error, timeouts.total))
            }
            answered => answered?,
        }
    }

    /// Checks that a response comes from the right cluster, and notes its term and revision.
    pub(crate) fn check_header(
        &self,
        index: usize,
        header: Option<&ResponseHeader>,
        operation: Operation,
    ) -> Result<()> {
        let Some(header) = header else { return Ok(()) };
        self.check_cluster_id(index, header.cluster_id(), operation)?;
        self.term.store(header.raft_term(), Ordering::Relaxed);
        self.revision.fetch_max(header.revision(), Ordering::Relaxed);
        Ok(())
    }

    /// Returns a Raft term that the cluster has reached, or 0 before the first response.
    pub(crate) fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }

    /// Returns the highest revision that the cluster is known to have reached.
    pub(crate) fn revision(&self) -> i64 {
        self.revision.load(Ordering::Relaxed)
    }

    /// Forgets any higher revision, because the cluster may have lost it.
    pub(crate) fn set_revision(&self, revision: i64) {
        self.revision.store(revision, Ordering::Relaxed);
    }

    /// Waits while a lease renewal is late, to take load off the servers. Call this while holding a permit
    /// from one of the request limiters. The wait is bounded, because the renewal may just be stuck on a hung
    /// server.
    pub(crate) async fn yield_to_renewal(&self, patience: Duration) {
        let mut late = self.renewal_is_late.subscribe();
        let _ = timeout(patience / 3, late.wait_for(|late| !late)).await;
    }

    /// Runs a read under the read limiter: after an outage, thousands of candidates and observers read at once.
    pub(crate) async fn limited_read<T>(
        &self,
        timeouts: Timeouts,
        read: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let permit = self.reads.acquire(timeouts.total).await;
        let permit = permit.map_err(|error| self.retries_exhausted(error, timeouts.total))?;
        read.await.inspect(|_| permit.answered())
    }

    /// Sends a request like [`call`](Self::call), and also returns whether it was sent only once. If it was
    /// sent more than once, an unanswered attempt may have been applied too.
    pub(crate) async fn call_counted<T: HasHeader, Fut: Future<Output = Result<T, EtcdError>>>(
        &self,
        operation: Operation,
        timeouts: Timeouts,
        request: impl Fn(&Client) -> Fut,
    ) -> Result<(T, bool)> {
        let sent = AtomicUsize::new(0);
        let count = |client: &Client| {
            sent.fetch_add(1, Ordering::Relaxed);
            request(client)
        };
        let response = self.call(operation, timeouts, count).await?;
        Ok((response, sent.into_inner() == 1))
    }

    /// Sends a request to one server, once.
    pub(crate) async fn call_at<T, Fut: Future<Output = Result<T, EtcdError>>>(
        &self,
        index: usize,
        operation: Operation,
        timeouts: Duration,
        request: impl Fn(&Client) -> Fut,
    ) -> Result<T> {
        self.endpoints[index].call(operation, timeouts, request).await.inspect_err(|error| {
            if error.kind() == ErrorKind::Timeout {
                self.timed_out.notify_one();
            }
        })
    }

    /// Returns the server that responded last. New streams are opened on that server.
    pub(crate) fn preferred(&self) -> usize {
        self.endpoints.current()
    }

    /// Switches away from a server whose stream has broken, and reloads the credentials for the next
    /// connection to that server.
    pub(crate) fn fail_over(&self, index: usize) {
        self.endpoints.fail_over(index);
        drop(self.endpoints[index].connect());
    }

    /// Replaces all connections, and checks again that the servers belong to one cluster.
    pub(crate) fn reconnect(&self) {
        self.endpoints.iter().for_each(|endpoint| endpoint.disconnect());
        self.reconnected.send_replace(());
        self.cluster.mismatch.notify_one();
    }

    /// Logs in again on every connected server, after etcd has rejected a request that was sent at time
    /// `sent`. Skips the login if another caller has logged in since then. A change to etcd's users makes all
    /// requests in flight fail, and one refresh should serve them all, because etcd's password check is
    /// deliberately slow. Returns `false` if the credentials are no longer valid.
    pub(crate) async fn refresh_tokens(&self, timeouts: Duration, sent: Instant) -> bool {
        let Ok(mut refreshed) = timeout(timeouts, self.refreshed.lock()).await else { return true };
        if let Some((at, known)) = *refreshed
            && at > sent
        {
            return known;
        }
        // Concurrently, so that a hung server does not delay the others.
        let logins = join_all(self.endpoints.iter().map(|endpoint| endpoint.log_in_again(timeouts)));
        let refused = logins
            .await
            .into_iter()
            .any(|login| login.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied));
        *refreshed = Some((Instant::now(), !refused));
        !refused
    }

    /// Adds the server addresses and the timeout to the error's message, unless the error already has more
    /// specific advice.
    pub(crate) fn retries_exhausted(&self, error: Error, total: Duration) -> Error {
        if error::has_advice(&error) {
            return error;
        }
        let what = match error.kind() {
            ErrorKind::Timeout => "answered",
            _ => "could serve the request",
        };
        error.with_message(format!(
            "none of the servers ({self}) {what} within {:?}: check that the cluster is up and has a quorum. If it is \
             only slow, raise `timeout` and `ttl`",
            rounded(total)
        ))
    }
}

impl fmt::Display for Servers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.endpoints.iter().map(|endpoint| endpoint.name.as_str()).collect();
        f.write_str(&names.join(", "))
    }
}

/// Implemented by hand, because the connect options contain the password.
impl fmt::Debug for Servers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Servers({self})")
    }
}

/// etcd's default for `--max-txn-ops`: the maximum number of comparisons or operations in a transaction.
pub(crate) const MAX_TXN_OPS: usize = 128;

/// A response with a header, which carries the cluster id.
pub(crate) trait HasHeader {
    fn header(&self) -> Option<&ResponseHeader>;
}

macro_rules! responses {
    ($($response:ident),*) => {
        $(impl HasHeader for $response {
            fn header(&self) -> Option<&ResponseHeader> {
                $response::header(self)
            }
        })*
    };
}

responses!(
    DeleteResponse,
    GetResponse,
    LeaseGrantResponse,
    LeaseRevokeResponse,
    LeaseTimeToLiveResponse,
    TxnResponse
);

pub(crate) fn header(header: Option<&ResponseHeader>, operation: Operation) -> Result<&ResponseHeader> {
    header.ok_or_else(|| malformed(operation))
}

pub(crate) fn malformed(operation: Operation) -> election_core::Error {
    error::new(ErrorKind::Unexpected, operation)
        .with_message("the server's response is incomplete: check that the server is etcd v3")
}

/// The timeout for checking that two servers belong to one cluster. It is long, so that a request to a paused
/// server is still pending, and is answered at once, when the server resumes.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay between attempts to check that two servers belong to one cluster.
const COMPARE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The TTL, in seconds, of the probe leases that test whether two servers belong to one cluster.
const PROBE_TTL: i64 = 60;

/// The identity of the cluster, as learned from the servers that have responded so far.
#[derive(Default)]
pub(crate) struct ClusterId {
    known: watch::Sender<Known>,
    /// The servers that are confirmed to belong to one cluster. Locked during a comparison.
    compared: Mutex<Vec<Member>>,
    /// The first session waits for the check that all servers belong to one cluster. This is set when that
    /// wait is over, so that later sessions do not wait.
    waited: OnceCell<()>,
    /// Notified when a response carries another cluster id. All servers are then compared again.
    mismatch: Notify,
}

#[derive(Default)]
struct Known {
    /// etcd's cluster id; 0 before the first response.
    id: u64,
    /// The error message, if two servers belong to different clusters.
    conflict: Option<Arc<str>>,
}

/// A server that has responded.
#[derive(Clone, Copy)]
struct Member {
    /// The server's index in `endpoints`.
    index: usize,
    cluster: u64,
}

impl ClusterId {
    /// Returns the cluster id, or 0 before the first response.
    pub(crate) fn get(&self) -> u64 {
        self.known.borrow().id
    }

    /// Returns an error if the servers belong to different clusters, in which case no server may be used.
    pub(crate) fn conflict(&self, operation: Operation) -> Option<Error> {
        let conflict = self.known.borrow().conflict.clone()?;
        Some(error::new(ErrorKind::InvalidConfig, operation).with_message(&*conflict).into_final())
    }

    /// Waits until the servers turn out to belong to different clusters, or to a cluster other than `id`. An
    /// `id` of 0 matches any cluster.
    pub(crate) async fn lost(&self, id: u64, operation: Operation) -> Error {
        let mut known = self.known.subscribe();
        let lost = |known: &Known| known.conflict.is_some() || id != 0 && known.id != id;
        // Cannot fail: `self` owns the sender.
        let _ = known.wait_for(lost).await;
        self.conflict(operation).unwrap_or_else(|| {
            error::new(ErrorKind::Unavailable, operation).with_message(format!(
                "cluster {id:x} was replaced by cluster {:x}: the old elections are gone, and fencing tokens may go backwards",
                self.get()
            ))
        })
    }
}

/// Checks that all servers of a URL belong to one cluster.
///
/// Two clusters in one URL would elect two leaders, so every response must carry the same cluster id as the
/// first. A copy of a cluster has the same id, however, so the servers are also *compared*: a lease granted
/// through one server must be revocable through another. Servers that grant a lease in time are compared
/// before the first session opens. A server that is down, slow or without a leader is compared in the
/// background, as soon as it grants a lease.
///
/// A single endpoint is not compared, even if its name resolves to several servers, because they cannot be addressed
/// individually. Its responses are still checked, so a replaced cluster is detected.
impl Servers {
    /// Rejects a response whose cluster id differs from the id in the first response.
    fn check_cluster_id(&self, index: usize, id: u64, operation: Operation) -> Result<()> {
        if self.cluster.get() == id {
            return Ok(());
        }
        self.cluster.known.send_if_modified(|known| {
            let first = known.id == 0;
            if first {
                known.id = id;
            }
            first
        });
        let known = self.cluster.get();
        if known == id {
            return Ok(());
        }
        self.cluster.mismatch.notify_one();
        Err(error::new(ErrorKind::Unavailable, operation).with_message(format!(
            "{} belongs to cluster {id:x}, but other servers ({self}) belong to cluster {known:x}: list only one cluster's servers",
            self.name(index)
        )))
    }

    /// Waits until the available servers have been checked to belong to one cluster. A server that is silent
    /// for `patience` counts as down. Only the first call waits.
    ///
    /// # Errors
    /// `InvalidConfig` if the servers belong to different clusters.
    pub(crate) async fn compared(&self, patience: Duration) -> Result<()> {
        if self.len() > 1 {
            let compare = || timeout(patience, self.compare()).map(drop);
            self.cluster.waited.get_or_init(compare).await;
        }
        self.cluster.conflict(Operation::Connect).map_or(Ok(()), Err)
    }

    /// Keeps checking that the servers belong to one cluster until all have responded. Starts again whenever
    /// a response carries an unexpected cluster id.
    pub(crate) async fn keep_comparing(self: Arc<Self>) {
        if self.len() == 1 {
            // The first response supplies the cluster id. Probe the endpoint only when that id changes.
            self.cluster.mismatch.notified().await;
        }
        let mut backoff = Backoff::new(Duration::from_millis(500), COMPARE_TIMEOUT);
        loop {
            if self.compare().await {
                backoff.reset();
                self.cluster.mismatch.notified().await;
            } else {
                sleep(backoff.next_delay()).await;
                if self.cluster.mismatch.notified().now_or_never().is_none() {
                    continue;
                }
            }
            self.cluster.compared.lock().await.clear();
        }
    }

    /// Checks concurrently whether the servers that are not confirmed yet belong to the same cluster as the
    /// others. Returns `true` if all servers are now confirmed.
    async fn compare(&self) -> bool {
        let mut compared = self.cluster.compared.lock().await;
        let is_unchecked = |index: &usize| compared.iter().all(|member| member.index != *index);
        let mut grants: FuturesUnordered<_> =
            (0..self.len()).filter(is_unchecked).map(|index| self.grant_at(index)).collect();
        while let Some(granted) = grants.next().await {
            let Ok((member, lease)) = granted else { continue };
            let other = compared.first().copied().unwrap_or(member);
            // Both servers have responded before, so a failure may just be a leader election in etcd. Retry.
            let retry = Retry::within(COMPARE_TIMEOUT).with_backoff(COMPARE_RETRY_DELAY, COMPARE_RETRY_DELAY);
            let conflict = retry.retry_if(|_| true).run(|| self.conflict(other, member, lease)).await;
            match conflict {
                Ok(None) => compared.push(member),
                Ok(Some(conflict)) => {
                    if should_log(&conflict) {
                        tracing::error!("etcd: elections are suspended to avoid two leaders: {conflict}");
                    }
                    self.cluster.known.send_modify(|known| known.conflict = Some(conflict.into()));
                    compared.clear();
                    return false;
                }
                // The comparison was inconclusive. `other` may be down by now, so stop using it as the
                // reference server. It is compared again when it responds.
                Err(_) => compared.retain(|member| member.index != other.index),
            }
        }
        // Adopt a new cluster id only if all servers agree: an unresponsive server may still belong to the
        // old cluster.
        let all = compared.len() == self.len();
        if all && let Some(&Member { cluster: id, .. }) = compared.first() {
            self.cluster.known.send_if_modified(|known| {
                if known.id != id && known.id != 0 {
                    tracing::warn!(
                        "etcd: cluster {:x} was replaced by cluster {id:x}: fencing tokens may go backwards",
                        known.id
                    );
                }
                let changed = known.conflict.take().is_some() || known.id != id;
                known.id = id;
                changed
            });
        }
        all
    }

    /// Returns an error message if two servers belong to different clusters. `lease` was granted by `other`.
    ///
    /// A copy of a cluster has the same id, but does not know leases granted since the copy was made. So we test
    /// whether `one` knows `lease`, by revoking it there. Unlike a read, a revocation goes through the Raft log, so a
    /// lagging member cannot give a wrong answer.
    async fn conflict(&self, one: Member, other: Member, lease: i64) -> Result<Option<String>> {
        let names = [one, other].map(|member| self.name(member.index));
        let id = one.cluster;
        if id != other.cluster {
            return Ok(Some(format!(
                "{} belongs to cluster {id:x} and {} to cluster {:x}: list only one cluster's servers",
                names[0], names[1], other.cluster
            )));
        }
        if self.revoke_at(one.index, lease).await? {
            return Ok(None);
        }
        // If `other` does not know the lease either, it has expired, and the test is inconclusive.
        if !self.revoke_at(other.index, lease).await? {
            return Err(error::new(ErrorKind::Timeout, Operation::Connect));
        }
        Ok(Some(format!(
            "{} and {} belong to different clusters with the same id {id:x}: one cluster is a copy of the other, or both were \
             set up with etcd's default `--initial-advertise-peer-urls`. List only one cluster's servers",
            names[0], names[1]
        )))
    }

    async fn grant_at(&self, index: usize) -> Result<(Member, i64)> {
        let granted = self.call_at(index, Operation::Connect, COMPARE_TIMEOUT, |client| {
            let mut client = client.lease_client();
            async move { client.grant(PROBE_TTL, None).await }
        });
        let granted = granted.await?;
        let cluster = header(granted.header(), Operation::Connect)?.cluster_id();
        Ok((Member { index, cluster }, granted.id()))
    }

    /// Revokes a lease through one server. Returns `false` if the lease does not exist.
    async fn revoke_at(&self, index: usize, lease: i64) -> Result<bool> {
        let revoked = self.call_at(index, Operation::Connect, COMPARE_TIMEOUT, |client| {
            let mut client = client.lease_client();
            async move { client.revoke(lease).await }
        });
        match revoked.await {
            Err(error) if error.kind() == ErrorKind::SessionLost => Ok(false),
            revoked => revoked.map(|_| true),
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use testkit::etcd::{Etcd, EtcdOptions};

    use testkit::proxy::{Direction, Proxy};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_slow_server_with_two_addresses_is_one_cluster() {
        let etcd = Etcd::start(EtcdOptions::new().fast()).await.unwrap();
        let server = &etcd.endpoints()[0];
        let proxies = [Proxy::to(server).await.unwrap(), Proxy::to(server).await.unwrap()];
        for proxy in &proxies {
            proxy.delay(Direction::ToServer, Duration::from_secs(3));
        }
        let names = format!("etcd://{},{}", proxies[0].endpoint(), proxies[1].endpoint());
        let servers = Servers::new(&names.parse().unwrap()).await.unwrap();
        assert!(servers.compare().await);
        assert!(servers.cluster.conflict(Operation::Connect).is_none());
    }
}

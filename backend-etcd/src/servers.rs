//! The connections to the cluster, and the one way to send a request: bounded, retried, at a server that
//! answers and belongs to the cluster.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use election_core::backend::{RequestLimiter, RequestPermit, log_due, runtime};
use election_core::clock::rounded;
use election_core::{Backoff, Error, Kind, Operation, Result};
use etcd_client::{
    Certificate, Client, ConnectOptions, DeleteResponse, Error as EtcdError, GetResponse, Identity,
    LeaseGrantResponse, LeaseRevokeResponse, ResponseHeader, TlsOptions, TxnResponse,
};
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{Mutex, Notify, OnceCell, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;

use crate::config::{Address, Tls};
use crate::error::{self, BACKEND};

/// How long connecting may take, with the login: a server that hangs in the middle of it is connected to anew.
const CONNECTING: Duration = Duration::from_secs(30);

/// How long a request may take.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bound {
    /// One attempt, at one server.
    pub(crate) attempt: Duration,
    /// All attempts together.
    pub(crate) total: Duration,
}

impl Bound {
    /// A single attempt.
    pub(crate) const fn once(attempt: Duration) -> Self {
        Self { attempt, total: attempt }
    }
}

/// The servers of the cluster. Requests go to one of them, and to the next when it fails: etcd-client's
/// balanced channel picks at random and does not retry, so that with one server of three paused a third of
/// all requests would hang.
pub(crate) struct Servers {
    endpoints: Vec<Endpoint>,
    /// The one that answered last; staying with it keeps reads and watches at one view of the store.
    preferred: AtomicUsize,
    /// How many records they move in one transaction, as far as is known.
    pub(crate) batch: AtomicUsize,
    /// The cluster that every answer must come from.
    pub(crate) cluster: ClusterId,
    /// Campaigns that join an election. Renewals have no such limit: they never wait.
    joins: RequestLimiter,
    /// A renewal takes long, as the servers are busy.
    pub(crate) renewal_is_late: watch::Sender<bool>,
    /// Removals of records: a resignation does not wait for ten thousand campaigns.
    pub(crate) removals: RequestLimiter,
    /// Reads of waiting candidates and of observers.
    reads: RequestLimiter,
    /// When the last new authentication tokens came, or were refused; locked while they are asked for.
    refreshed: Mutex<Option<(Instant, bool)>>,
}

struct Endpoint {
    name: String,
    url: String,
    options: ConnectOptions,
    /// The connection that is being made.
    connecting: Mutex<Option<JoinHandle<Result<Client, EtcdError>>>>,
    /// Connected on first use: with a password, connecting needs an answer of the server.
    client: OnceCell<Client>,
}

impl Servers {
    /// The servers of a URL. No request is sent.
    ///
    /// # Errors
    /// `InvalidConfig` if a file for TLS cannot be read or used.
    pub(crate) async fn at(address: &Address) -> Result<Self> {
        let timeout = address.config.timeout;
        let mut options = ConnectOptions::new()
            // Without these a stream on a server that is stopped or cut off hangs for ever. etcd answers pings
            // closer than 5 s apart with GOAWAY (`grpc-keepalive-min-time`); our own heartbeat is faster.
            .with_keep_alive(Duration::from_secs(6), Duration::from_secs(3))
            .with_keep_alive_while_idle(true)
            .with_connect_timeout(timeout)
            // Else a stream on a member without a leader is silent for ever.
            .with_require_leader(true)
            .with_auto_token_refresh(true);
        if let Some((user, password)) = &address.user {
            options = options.with_user(user, password.0.clone());
        }
        let mut scheme = "http";
        if let Some(tls) = &address.tls {
            options = options.with_tls(tls_options(tls, &address.hosts).await?);
            scheme = "https";
        }
        let endpoint = |host: &String| Endpoint {
            name: host.clone(),
            url: format!("{scheme}://{host}"),
            options: options.clone(),
            connecting: Mutex::default(),
            client: OnceCell::new(),
        };
        Ok(Self::new(address.hosts.iter().map(endpoint).collect()))
    }

    /// A client that the caller has configured.
    pub(crate) fn from_client(client: Client) -> Self {
        let endpoint = Endpoint {
            name: "the given client's endpoints".to_owned(),
            url: String::new(),
            options: ConnectOptions::new(),
            connecting: Mutex::default(),
            client: OnceCell::new_with(Some(client)),
        };
        Self::new(vec![endpoint])
    }

    fn new(endpoints: Vec<Endpoint>) -> Self {
        Self {
            endpoints,
            preferred: AtomicUsize::new(0),
            batch: AtomicUsize::new(MAX_TXN_OPS),
            cluster: ClusterId::default(),
            joins: RequestLimiter::default(),
            renewal_is_late: watch::Sender::new(false),
            removals: RequestLimiter::default(),
            reads: RequestLimiter::default(),
            refreshed: Mutex::default(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.endpoints.len()
    }

    /// The address of one server, as it was given.
    pub(crate) fn name(&self, index: usize) -> &str {
        &self.endpoints[index].name
    }

    /// Sends a request until it is answered, each attempt at the next server.
    ///
    /// An attempt that is given up may still take effect: whatever is sent must be idempotent.
    ///
    /// # Errors
    /// `Unavailable` or `Timeout`, naming the servers, when the bound has passed; at once what every server would answer,
    /// and what each of them has answered.
    pub(crate) async fn call<T, F, Fut>(&self, operation: Operation, bound: Bound, request: F) -> Result<T>
    where
        T: Answer,
        F: Fn(&Client) -> Fut,
        Fut: Future<Output = Result<T, EtcdError>>,
    {
        let start = Instant::now();
        let mut backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));
        let (mut failures, mut refusals) = (0, 0);
        let mut last = None;
        loop {
            let index = self.preferred.load(Ordering::Relaxed);
            let sent = Instant::now();
            let left = bound.total.saturating_sub(sent - start);
            let attempt = self.attempt(index, &request);
            let error = match timeout(bound.attempt.min(left), attempt).await {
                Ok(Ok(answer)) => match self.recognise(index, answer.header(), operation) {
                    Ok(()) => return Ok(answer),
                    Err(error) => error,
                },
                Ok(Err(error)) => {
                    if error::wants_a_new_token(&error) {
                        self.refresh_tokens(bound.attempt, sent).await;
                    }
                    error::from_server(self.name(index), error, operation)
                }
                Err(_) => error::new(Kind::Timeout, operation)
                    .source(format!("{} did not answer", self.endpoints[index].name)),
            };
            let passes = matches!(error.kind(), Kind::Unavailable | Kind::Timeout);
            // In a row: one server may refuse what the others accept.
            refusals = if passes { 0 } else { refusals + 1 };
            if refusals == self.len() || error::is_of_the_cluster(&error) {
                return Err(error);
            }
            self.avoid(index);
            failures += 1;
            let error = error::more_telling(last, error);
            // A pause only when all of them have failed.
            let pause = if failures % self.len() == 0 { backoff.next_delay() } else { Duration::ZERO };
            if start.elapsed() + pause >= bound.total {
                // The others may be well: they were not asked.
                let all_failed = failures >= self.len();
                return Err(if all_failed { self.gave_up(error, bound.total) } else { error });
            }
            last = Some(error);
            tokio::time::sleep(pause).await;
        }
    }

    /// Waits until a campaign may join.
    pub(crate) async fn turn_to_join(&self, patience: Duration) -> Result<RequestPermit<'_>> {
        let permit = self.turn(&self.joins, patience).await?;
        self.yield_to_renewal(patience).await;
        Ok(permit)
    }

    /// Waits while a renewal is late, with a permit, so that fewer requests are sent: but not for ever, as the renewal may only
    /// wait for a server that hangs.
    pub(crate) async fn yield_to_renewal(&self, patience: Duration) {
        let mut late = self.renewal_is_late.subscribe();
        let _ = timeout(patience / 3, late.wait_for(|late| !late)).await;
    }

    /// Waits until a request may be sent, of which `limiter` lets some be under way.
    pub(crate) async fn turn<'a>(
        &self,
        limiter: &'a RequestLimiter,
        patience: Duration,
    ) -> Result<RequestPermit<'a>> {
        limiter.acquire(patience).await.map_err(|error| self.gave_up(error.backend(BACKEND), patience))
    }

    /// Reads when its turn comes: after an interruption, thousands of candidates and observers look at once.
    pub(crate) async fn read_in_turn<T>(
        &self,
        bound: Bound,
        read: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let permit = self.turn(&self.reads, bound.total).await?;
        let answer = read.await;
        if answer.is_ok() {
            permit.answered();
        }
        answer
    }

    /// The same, and whether it was sent once: no attempt that was not answered may have taken effect before.
    pub(crate) async fn call_counted<T, F, Fut>(
        &self,
        operation: Operation,
        bound: Bound,
        request: F,
    ) -> Result<(T, bool)>
    where
        T: Answer,
        F: Fn(&Client) -> Fut,
        Fut: Future<Output = Result<T, EtcdError>>,
    {
        let sent = AtomicUsize::new(0);
        let count = |client: &Client| {
            sent.fetch_add(1, Ordering::Relaxed);
            request(client)
        };
        let answer = self.call(operation, bound, count).await?;
        Ok((answer, sent.into_inner() == 1))
    }

    /// Sends a request to one server, once.
    pub(crate) async fn call_at<T, F, Fut>(
        &self,
        index: usize,
        operation: Operation,
        bound: Duration,
        request: F,
    ) -> Result<T>
    where
        F: Fn(&Client) -> Fut,
        Fut: Future<Output = Result<T, EtcdError>>,
    {
        match timeout(bound, self.attempt(index, &request)).await {
            Ok(answer) => answer.map_err(|error| error::from_server(self.name(index), error, operation)),
            Err(_) => {
                Err(error::new(Kind::Timeout, operation)
                    .source(format!("{} did not answer", self.name(index))))
            }
        }
    }

    /// The server to open a stream at: the one that answered last.
    pub(crate) fn preferred(&self) -> usize {
        self.preferred.load(Ordering::Relaxed)
    }

    /// Goes on to the next server, unless another request already has.
    pub(crate) fn avoid(&self, index: usize) {
        let next = (index + 1) % self.len();
        let _ = self.preferred.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Gets new authentication tokens, unless some have come since the refused request was sent: a change of users
    /// refuses all that are under way, and the servers make a login slow on purpose. False if they know the user no more, or
    /// the password.
    pub(crate) async fn refresh_tokens(&self, bound: Duration, sent: Instant) -> bool {
        let Ok(mut refreshed) = timeout(bound, self.refreshed.lock()).await else { return true };
        if let Some((at, known)) = *refreshed
            && at > sent
        {
            return known;
        }
        // All at once: one that hangs must not keep the others from theirs.
        let clients = self.endpoints.iter().filter_map(|endpoint| endpoint.client.get());
        let logins = join_all(clients.map(|client| timeout(bound, client.refresh_token()))).await;
        let refuses = |error| error::from_etcd(error, Operation::Connect).kind() == Kind::PermissionDenied;
        let refused = logins.into_iter().filter_map(Result::ok).any(|login| login.is_err_and(refuses));
        *refreshed = Some((Instant::now(), !refused));
        !refused
    }

    async fn attempt<T, F, Fut>(&self, index: usize, request: &F) -> Result<T, EtcdError>
    where
        F: Fn(&Client) -> Fut,
        Fut: Future<Output = Result<T, EtcdError>>,
    {
        let endpoint = &self.endpoints[index];
        let connect = async || {
            let mut connecting = endpoint.connecting.lock().await;
            // A failure of the past says nothing of now.
            if let Some(before) = connecting.take_if(|before| before.is_finished())
                && let Ok(Ok(client)) = before.await
            {
                return Ok(client);
            }
            // One that is given up goes on, and the next attempt waits for it: servers make a login slow on purpose, and begun
            // anew by every process at once it would never end.
            let connected = connecting.get_or_insert_with(|| {
                let (url, options) = (endpoint.url.clone(), endpoint.options.clone());
                runtime().spawn(async move {
                    let connected = timeout(CONNECTING, Client::connect([url], Some(options))).await;
                    connected.unwrap_or_else(|late| Err(EtcdError::IoError(late.into())))
                })
            });
            let connected = connected.await;
            *connecting = None;
            connected.unwrap_or_else(|error| Err(EtcdError::IoError(error.into())))
        };
        let client = endpoint.client.get_or_try_init(connect).await?;
        // Boxed: these futures have some kilobytes, which every layer above would move around.
        Box::pin(request(client)).await
    }

    /// Says which servers were asked, and for how long; unless the message has better advice.
    pub(crate) fn gave_up(&self, error: Error, total: Duration) -> Error {
        if error::has_advice(&error) {
            return error;
        }
        let what = match error.kind() {
            Kind::Timeout => "answered",
            _ => "could serve the request",
        };
        error.message(format!(
            "none of {self} {what} within {:?}: is the cluster up and does it have a quorum?",
            rounded(total)
        ))
    }
}

impl fmt::Display for Servers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, endpoint) in self.endpoints.iter().enumerate() {
            let comma = if index == 0 { "" } else { ", " };
            write!(f, "{comma}{}", endpoint.name)?;
        }
        Ok(())
    }
}

/// By hand: the options hold the password.
impl fmt::Debug for Servers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Servers({self})")
    }
}

async fn tls_options(tls: &Tls, hosts: &[String]) -> Result<TlsOptions> {
    let read = async |parameter: &str, path: &std::path::Path| {
        let path = path.to_owned();
        let shown = path.display().to_string();
        let content = tokio::task::spawn_blocking(move || std::fs::read(path)).await;
        content.map_err(std::io::Error::other).flatten().map_err(|error| {
            Error::invalid_config(format!("{parameter}={shown} cannot be read: give a PEM file"))
                .backend(BACKEND)
                .source(error)
        })
    };
    let mut options = TlsOptions::new().ca_certificate(Certificate::from_pem(read("ca", &tls.ca).await?));
    if let Some((cert, key)) = &tls.identity {
        options = options.identity(Identity::from_pem(read("cert", cert).await?, read("key", key).await?));
    }
    if let Some(domain) = &tls.domain {
        options = options.domain_name(domain);
    }
    // etcd-client would look into them with each connection only, and take what is wrong for a server that is down.
    for host in hosts {
        let endpoint = Channel::from_shared(format!("https://{host}"));
        let usable = endpoint
            .map_err(|error| error.to_string())
            .and_then(|endpoint| endpoint.tls_config(options.clone()).map_err(|error| error::chain(&error)));
        usable.map_err(|why| {
            Error::invalid_config(format!(
                "{tls} cannot be used for TLS with {host}: give PEM files, and the key that belongs to the certificate"
            ))
            .backend(BACKEND)
            .source(why)
        })?;
    }
    Ok(options)
}

/// etcd's default for `--max-txn-ops`: so many comparisons or operations fit in one transaction.
pub(crate) const MAX_TXN_OPS: usize = 128;

/// An answer that says which cluster it comes from.
pub(crate) trait Answer {
    fn header(&self) -> Option<&ResponseHeader>;
}

macro_rules! answers {
    ($($answer:ident),*) => {
        $(impl Answer for $answer {
            fn header(&self) -> Option<&ResponseHeader> {
                $answer::header(self)
            }
        })*
    };
}

answers!(DeleteResponse, GetResponse, LeaseGrantResponse, LeaseRevokeResponse, TxnResponse);

pub(crate) fn header(header: Option<&ResponseHeader>, operation: Operation) -> Result<&ResponseHeader> {
    header.ok_or_else(|| malformed(operation))
}

pub(crate) fn malformed(operation: Operation) -> election_core::Error {
    error::new(Kind::Unexpected, operation).message("the server's answer lacks a part: is it an etcd v3?")
}

/// How long a server may take to answer: one that was paused answers when it goes on.
const PATIENCE: Duration = Duration::from_secs(10);

/// The time between two attempts to compare two servers.
const AGAIN: Duration = Duration::from_millis(100);

/// The TTL of the leases by which servers are compared, in seconds.
const TTL: i64 = 60;

/// The cluster that the servers belong to, as far as they have answered.
#[derive(Default)]
pub(crate) struct ClusterId {
    known: watch::Sender<Known>,
    /// Those that are one cluster. Locked while others are compared with them.
    compared: Mutex<Vec<Member>>,
    /// Set when campaigns need not wait for the comparison any more.
    waited: OnceCell<()>,
    /// A server has answered for another cluster: compare all of them anew.
    doubt: Notify,
}

#[derive(Default)]
struct Known {
    /// etcd's own id of the cluster; 0 before the first answer.
    id: u64,
    /// Two servers that are not one cluster.
    conflict: Option<Arc<str>>,
}

/// A server that answers.
#[derive(Clone, Copy)]
struct Member {
    /// Its place in the list.
    index: usize,
    cluster: u64,
}

impl ClusterId {
    /// 0 before the first answer.
    pub(crate) fn get(&self) -> u64 {
        self.known.borrow().id
    }

    /// The servers are not one cluster: nothing may be done through any of them.
    pub(crate) fn conflict(&self, operation: Operation) -> Option<Error> {
        let conflict = self.known.borrow().conflict.clone()?;
        Some(error::new(Kind::InvalidConfig, operation).message(&*conflict))
    }

    /// Waits until the servers turn out to be no cluster, or another one than `id`; 0 stands for any.
    pub(crate) async fn lost(&self, id: u64, operation: Operation) -> Error {
        let mut known = self.known.subscribe();
        let lost = |known: &Known| known.conflict.is_some() || id != 0 && known.id != id;
        // The sender is in self.
        let _ = known.wait_for(lost).await;
        self.conflict(operation).unwrap_or_else(|| {
            error::new(Kind::Unavailable, operation).message(format!(
                "cluster {id:x} was replaced by cluster {:x}: its elections are gone, and tokens may start lower",
                self.get()
            ))
        })
    }
}

/// The servers of one URL must be one cluster.
///
/// Two clusters in one list would elect two leaders, each through the servers that it reaches. So every answer must come from
/// the cluster of the first one, and the servers that answer are compared before the first campaign. The others are compared in
/// the background, as soon as they answer.
impl Servers {
    /// Refuses an answer that comes from another cluster than the first one did.
    pub(crate) fn recognise(
        &self,
        index: usize,
        header: Option<&ResponseHeader>,
        operation: Operation,
    ) -> Result<()> {
        let Some(id) = header.map(ResponseHeader::cluster_id) else { return Ok(()) };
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
        self.cluster.doubt.notify_one();
        Err(error::new(Kind::Unavailable, operation).message(format!(
            "{} belongs to cluster {id:x}, and others of {self} to cluster {known:x}: give the servers of one cluster",
            self.name(index)
        )))
    }

    /// Waits until the servers that answer have been compared. One that is silent for `patience` counts as down, and only the
    /// first campaign waits for it.
    ///
    /// # Errors
    /// `InvalidConfig` if they are not one cluster.
    pub(crate) async fn compared(&self, patience: Duration) -> Result<()> {
        let compare = || timeout(patience, self.compare()).map(drop);
        self.cluster.waited.get_or_init(compare).await;
        self.cluster.conflict(Operation::Connect).map_or(Ok(()), Err)
    }

    /// Compares the servers until each has answered, and again when one of them answers for another cluster.
    pub(crate) async fn keep_comparing(&self) {
        let mut backoff = Backoff::new(Duration::from_millis(500), PATIENCE);
        loop {
            if self.compare().await {
                backoff.reset();
                self.cluster.doubt.notified().await;
            } else {
                sleep(backoff.next_delay()).await;
                if self.cluster.doubt.notified().now_or_never().is_none() {
                    continue;
                }
            }
            self.cluster.compared.lock().await.clear();
        }
    }

    /// Asks all servers at once that have not been compared. True if none is left, and all are one cluster.
    async fn compare(&self) -> bool {
        let mut compared = self.cluster.compared.lock().await;
        let is_left = |index: &usize| compared.iter().all(|member| member.index != *index);
        let mut asked: FuturesUnordered<_> =
            (0..self.len()).filter(is_left).map(|index| self.grant_at(index)).collect();
        while let Some(granted) = asked.next().await {
            let Ok((member, lease)) = granted else { continue };
            let other = compared.first().copied().unwrap_or(member);
            // Both have just answered: what fails now may only wait for a new leader of theirs.
            let until = Instant::now() + PATIENCE;
            let conflict = loop {
                let conflict = self.conflict(other, member, lease).await;
                if conflict.is_ok() || Instant::now() >= until {
                    break conflict;
                }
                sleep(AGAIN).await;
            };
            match conflict {
                Ok(None) => compared.push(member),
                Ok(Some(conflict)) => {
                    if log_due(&conflict) {
                        tracing::error!("etcd: no elections, as they would have two leaders: {conflict}");
                    }
                    self.cluster.known.send_modify(|known| known.conflict = Some(conflict.into()));
                    compared.clear();
                    return false;
                }
                // The other one may be down by now: it is compared with the rest when it answers.
                Err(_) => compared.retain(|member| member.index != other.index),
            }
        }
        // One that does not answer may still belong to the cluster that is known.
        let all = compared.len() == self.len();
        if all && let Some(&Member { cluster: id, .. }) = compared.first() {
            self.cluster.known.send_if_modified(|known| {
                if known.id != id && known.id != 0 {
                    tracing::warn!("etcd: cluster {:x} was replaced by cluster {id:x}", known.id);
                }
                let news = known.conflict.take().is_some() || known.id != id;
                known.id = id;
                news
            });
        }
        all
    }

    /// Why two servers are not one cluster. `lease` was granted by the second.
    ///
    /// Copies of a cluster have its id, but not its leases. To revoke one is an entry in the cluster's Raft log: unlike a look
    /// at the lease, it cannot be answered by a member that lags.
    async fn conflict(&self, one: Member, other: Member, lease: i64) -> Result<Option<String>> {
        let (names, id) = ([one, other].map(|member| self.name(member.index)), one.cluster);
        if id != other.cluster {
            return Ok(Some(format!(
                "{} belongs to cluster {id:x} and {} to cluster {:x}: give the servers of one cluster",
                names[0], names[1], other.cluster
            )));
        }
        if self.revoke_at(one.index, lease).await? {
            return Ok(None);
        }
        // Else it had expired before.
        if !self.revoke_at(other.index, lease).await? {
            return Err(error::new(Kind::Timeout, Operation::Connect));
        }
        Ok(Some(format!(
            "{} and {} are two clusters, though both have the id {id:x}: one is a copy of the other, or both were set up with \
             etcd's default --initial-advertise-peer-urls. Give the servers of one cluster",
            names[0], names[1]
        )))
    }

    async fn grant_at(&self, index: usize) -> Result<(Member, i64)> {
        let granted = self.call_at(index, Operation::Connect, PATIENCE, |client| {
            let mut client = client.lease_client();
            async move { client.grant(TTL, None).await }
        });
        let granted = granted.await?;
        let cluster = header(granted.header(), Operation::Connect)?.cluster_id();
        Ok((Member { index, cluster }, granted.id()))
    }

    /// False if there is no such lease.
    async fn revoke_at(&self, index: usize, lease: i64) -> Result<bool> {
        let revoked = self.call_at(index, Operation::Connect, PATIENCE, |client| {
            let mut client = client.lease_client();
            async move { client.revoke(lease).await }
        });
        match revoked.await {
            Err(error) if error.kind() == Kind::SessionLost => Ok(false),
            revoked => revoked.map(|_| true),
        }
    }
}

#[cfg(test)]
mod tests {
    use testkit::etcd::{Etcd, EtcdOptions};
    use testkit::need::{self, Tool};
    use testkit::proxy::{Direction, Proxy};

    use super::*;
    use crate::config::Address;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_slow_server_with_two_addresses_is_one_cluster() {
        if !need::has(Tool::Etcd) {
            return;
        }
        let etcd = Etcd::start(EtcdOptions::new().fast()).await.unwrap();
        let server = &etcd.endpoints()[0];
        let proxies = [Proxy::to(server).await.unwrap(), Proxy::to(server).await.unwrap()];
        for proxy in &proxies {
            proxy.delay(Direction::ToServer, Duration::from_secs(3));
        }
        let names = format!("etcd://{},{}", proxies[0].endpoint(), proxies[1].endpoint());
        let servers = Servers::at(&Address::parse(&names).unwrap()).await.unwrap();
        assert!(servers.compare().await);
        assert!(servers.cluster.conflict(Operation::Connect).is_none());
    }
}

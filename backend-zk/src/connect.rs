//! [`SessionFactory`]: connects to a server and opens a session.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{Credentials, ErrorExt, should_log};
use election_core::clock::{BootClock, Clock, rounded};
use election_core::{Backoff, Error, ErrorKind, Operation, Result};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use zookeeper_client as zk;

use crate::config::{Clients, Config, SYNTAX};
use crate::connector::Connector;
use crate::diagnosis::{connect_timeout_error, is_slow, log_outage};
use crate::ensemble_check::EnsembleCheck;
use crate::error::{ClientError, invalid, is_transient};
use crate::renewal::Committed;
use crate::server_status::check_versions;
use crate::session::Session;
use crate::session_timeouts::SessionTimeouts;
use crate::znode_name::SESSIONS;

/// How many renewal round trips must fit into a session timeout. A session's first deadline has to cover
/// opening the session, two renewals, and a pause of 0.3 timeouts before each renewal (see `proof.md`), and
/// still leave a leader time to stop.
const RENEWALS_PER_TIMEOUT: u32 = 16;

/// The largest factor by which the timeouts are raised on a slow network.
const MAX_FACTOR: u32 = 4;

/// Opens sessions, and checks that their servers are one ensemble.
pub(crate) struct SessionFactory {
    pub(crate) config: Arc<Config>,
    credentials: Credentials<Connector>,
    /// The client from [`Config::with_client`], until its session is adopted.
    pub(crate) provided: Option<zk::Client>,
    /// The multiplier for the configured session timeout and connect timeout. It is 1 unless the network is
    /// too slow for those timeouts.
    factor: u32,
    /// The timeouts to request: those for [`wanted_ttl`](Self::wanted_ttl), or the best that the servers allow.
    timeouts: SessionTimeouts,
    ensemble: EnsembleCheck,
    /// Whether a session was opened since the last outage was diagnosed. If so, a failure begins a new outage.
    was_reachable: bool,
}

/// A connected client. `opening` records when its session was requested and when the response arrived.
struct Connected {
    client: zk::Client,
    opening: Committed,
    granted: SessionTimeouts,
}

impl SessionFactory {
    pub(crate) async fn new(mut config: Config) -> Result<Self> {
        config.validate()?;
        let mut provided = None;
        if let Some(Clients::One(client)) = &config.clients {
            let why = "the provided client is already in use: create a separate client for each coordinator";
            let client = client.lock().take();
            provided = Some(client.ok_or_else(|| invalid(why))?);
            config.servers.clear();
        } else {
            config.servers = SYNTAX.addresses(&config.servers)?.iter().map(ToString::to_string).collect();
        }
        let config = Arc::new(config);
        let credentials = Connector::credentials(&config);
        credentials.check().await?;
        Ok(Self {
            factor: 1,
            timeouts: SessionTimeouts::wanted(config.session.ttl),
            config,
            credentials,
            provided,
            ensemble: EnsembleCheck::default(),
            was_reachable: false,
        })
    }

    /// Loads the current credentials, and returns a connector that uses them.
    pub(crate) async fn connector(&self) -> Result<Arc<Connector>> {
        let limit = self.config.session.timeout;
        timeout(limit, self.credentials.load()).await.map_err(|_| {
            Error::new(ErrorKind::Unavailable, Operation::Connect).with_message(format!(
                "could not load the credentials within {limit:?}: check their file or callback"
            ))
        })?
    }

    /// Opens a session, with a longer timeout if renewals are too slow for the configured one.
    pub(crate) async fn open(&mut self) -> Result<Session> {
        match self.config.clients {
            Some(Clients::One(_)) => return self.adopt().await,
            None if self.config.session.ttl >= Config::DEFAULT_TTL => {}
            // Do not raise the timeout. Either the application's clients set their own, or the user chose a
            // short TTL for fast failover.
            _ => return self.try_open().await,
        }
        let session = match self.try_open().await {
            Err(error) if is_slow(&error) => {
                self.set_factor(MAX_FACTOR);
                return Err(error);
            }
            opened => opened?,
        };
        let ttl = self.config.session.ttl;
        let enough = if session.timeouts.lags() { ttl } else { ttl * 2 } / RENEWALS_PER_TIMEOUT;
        let took = renewal_time(&session, enough).await?;
        let factor = [1, 2].into_iter().find(|&factor| took <= enough * factor);
        let factor = factor.unwrap_or(MAX_FACTOR);
        if factor > 1 {
            tracing::warn!(
                "a renewal takes {:?}, which is too slow for a `ttl` of {ttl:?}: this session requests a TTL of {:?} instead, \
                 which slows down failover. If the network is always this slow, raise `ttl`",
                rounded(took),
                ttl * factor
            );
        }
        if factor == self.factor {
            return Ok(session);
        }
        drop(session);
        self.set_factor(factor);
        self.try_open().await
    }

    fn set_factor(&mut self, factor: u32) {
        self.factor = factor;
        self.timeouts = SessionTimeouts::wanted(self.wanted_ttl());
    }

    fn wanted_ttl(&self) -> Duration {
        self.config.session.ttl * self.factor
    }

    /// Opens a session with the current timeouts. Fails if no server is reached within the connect timeout.
    /// If connecting was slow, two renewals must then prove that the session is alive, which may take up to
    /// one session timeout.
    async fn try_open(&mut self) -> Result<Session> {
        let config = self.config.clone();
        let limit = config.session.timeout * self.factor;
        let deadline = Instant::now() + limit;
        let mut connector = self.connector().await?;
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
        // The client waits a quarter of the TTL for an unresponsive server. If that leaves no
        // time to try another server within the connect timeout, start a new client early: each client picks
        // a random server. A healthy server may be slow too, so the four attempts get 1, 2, 4 and 8
        // fifteenths of the connect timeout.
        let retried = config.servers.len() > 1 && config.session.ttl > config.session.timeout * 3;
        let mut attempt = limit / if retried { 15 } else { 1 };
        // One server may be configured differently and reject us. Each attempt picks a random server, so conclude
        // that all reject us only after several attempts per server.
        let mut refusals = if config.servers.len() > 1 { config.servers.len() * 4 } else { 1 };
        loop {
            let until = deadline.min(Instant::now() + attempt);
            let opened = match timeout_at(until, self.connect(&connector)).await {
                Ok(Ok(connected)) => {
                    self.prove(connected).await.and_then(|session| check_timeout(session, &config))
                }
                Ok(Err(error)) => Err(ClientError(Operation::Connect, error).into()),
                Err(_) if until < deadline => {
                    attempt *= 2;
                    continue;
                }
                Err(_) => return Err(connect_timeout_error(&connector, limit, None).await),
            };
            let error = match opened {
                Ok(mut session) => {
                    let versions = check_versions(&connector, &session);
                    tokio::try_join!(self.ensemble.verify(connector.clone(), &session), versions)?;
                    if !session.timeouts.lags()
                        && BootClock.now() > session.state.opened() + session.timing.renew_every
                    {
                        // A silent server can delay these checks for most of a short TTL. If this fails, the earlier deadline applies.
                        let _ = timeout(session.timing.ttl, session.restart_deadline()).await;
                    }
                    self.was_reachable = true;
                    return Ok(session);
                }
                Err(error) => error,
            };
            if !error.is_retryable() {
                refusals -= 1;
                if refusals == 0 {
                    return Err(self.fatal_unless_server_down(&connector, error).await);
                }
                if Instant::now() < deadline {
                    continue;
                }
            }
            if std::mem::take(&mut self.was_reachable) {
                // Log the cause now, because a short outage is over before the connect timeout reports it. Do so
                // in the background, because diagnosing a silent server would delay the next attempt.
                tokio::spawn(log_outage(connector.clone()));
            }
            let delay = backoff.next_delay();
            if Instant::now() + delay >= deadline {
                return Err(connect_timeout_error(&connector, limit, Some(error)).await);
            }
            sleep(delay).await;
            // Reload the certificates. The client does not say why it failed, and the cause may be a
            // certificate that has since been rotated.
            if config.tls.is_some() {
                connector = self.connector().await?;
            }
        }
    }

    /// Returns `refusal` if all servers are reachable, and a retryable error otherwise. The client skips an
    /// unreachable server, so all attempts may have reached the only server that rejects us.
    async fn fatal_unless_server_down(&self, connector: &Connector, refusal: Error) -> Error {
        let servers = &self.config.servers;
        if servers.len() == 1 {
            return refusal;
        }
        let away = servers.iter().map(async |server| {
            let alone = connector.connect(std::slice::from_ref(server), self.timeouts);
            let is_away = match timeout(self.config.session.timeout / 2, alone).await {
                Ok(connected) => connected.is_err_and(|error| is_transient(&error)),
                Err(_) => true,
            };
            is_away.then_some(server)
        });
        match join_all(away).await.into_iter().flatten().next() {
            Some(away) => Error::new(ErrorKind::Unavailable, Operation::Connect).with_message(format!(
                "the server {away} does not answer, and another server rejects the connection: {}",
                refusal.reason()
            )),
            None => refusal,
        }
    }

    /// Adopts the session of the client from [`Config::with_client`], and renews it twice to establish its
    /// deadline.
    async fn adopt(&mut self) -> Result<Session> {
        let config = &self.config;
        let client = self.provided.clone().filter(|client| !client.state().is_terminated());
        let client = client.ok_or_else(|| Error::new(ErrorKind::Closed, Operation::Connect))?;
        // Adopting takes two renewals, which may exceed the connect timeout, so allow a session timeout on top.
        let bound = config.session.timeout + client.session_timeout();
        let granted = SessionTimeouts::granted(client.session_timeout(), client.session_timeout());
        let adopted = timeout(bound, Session::adopt(client, granted, config)).await;
        let adopted = adopted.map_err(|_| config.unanswered(Operation::Connect))?;
        let mut session = adopted.map_err(|error| ClientError(Operation::Connect, error))?;
        self.provided = None;
        session.may_be_shared();
        check_timeout(session, config)
    }

    /// Keeps the certificates of the session's client current, and keeps checking that all servers belong to
    /// one ensemble. Returns only if a server's address leads to another ensemble.
    pub(crate) async fn watch(&mut self, session: &Session) -> Error {
        // The client has no hook that runs before it reconnects, so reload ahead of time, and on each disconnect.
        let reload = async {
            let mut states = session.client.state_watcher();
            while self.config.tls.is_some() {
                let _ = timeout(session.timing.renew_every, states.changed()).await;
                if let Err(error) = self.credentials.load().await
                    && should_log(&error.reason())
                {
                    tracing::warn!(%error, "cannot reload the TLS certificates: continuing with the previous ones");
                }
            }
            pending().await
        };
        tokio::select! {
            error = self.ensemble.find_foreign_server(session) => error,
            never = reload => never,
        }
    }

    async fn connect(&mut self, connector: &Connector) -> Result<Connected, zk::Error> {
        let (config, ttl) = (&self.config, self.wanted_ttl());
        let mut sent = BootClock.now();
        let mut client = connector.connect(&config.servers, self.timeouts).await?;
        if client.session_timeout() != self.timeouts.session && config.clients.is_none() {
            // The servers granted another session timeout. Connect again and request exactly that, because the client
            // derives its internal timeouts from the requested value. If it would become the TTL, request no more than that.
            let granted = SessionTimeouts::granted(ttl, client.session_timeout());
            self.timeouts = if granted.ttl > ttl { SessionTimeouts::granted(ttl, ttl) } else { granted };
            drop(client);
            sent = BootClock.now();
            client = connector.connect(&config.servers, self.timeouts).await?;
        }
        let granted = SessionTimeouts::granted(ttl, client.session_timeout());
        if granted.ttl != ttl && should_log("another session timeout") {
            tracing::warn!(
                asked = ?ttl, granted = ?granted.session,
                "using the session timeout that ZooKeeper granted instead of the requested TTL: by default, servers allow 2 to 20 times their `tickTime`"
            );
        }
        if config.clients.is_some() && granted.session == ttl && should_log("short session timeout") {
            tracing::warn!(
                ?ttl,
                "the provided client's session timeout equals the TTL: request twice the TTL, so that leaders survive longer outages"
            );
        }
        Ok(Connected { client, opening: Committed { sent, answered: BootClock.now() }, granted })
    }

    async fn prove(&self, Connected { client, opening, granted }: Connected) -> Result<Session> {
        let failed = |error| Error::from(ClientError(Operation::Connect, error));
        let config = &self.config;
        if opening.took() > granted.session / 5 {
            // Connecting was slow, perhaps because of unresponsive servers. The first deadline would count
            // from the start of connecting, and could pass before it is extended. Extending it takes two
            // renewals, because a renewal shows only that the previous one reset the session's timeout. So
            // treat the session's age as unknown, and make those two renewals now.
            let proven = timeout(granted.session, Session::adopt(client, granted, config)).await;
            return proven.unwrap_or(Err(zk::Error::ConnectionLoss)).map_err(failed);
        }
        let session = timeout(granted.session / 5, Session::fresh(client, opening, granted, config)).await;
        let mut session = session.unwrap_or(Err(zk::Error::ConnectionLoss)).map_err(failed)?;
        // Check now that we may write the heartbeat znode. Otherwise a missing permission would end one
        // session after another without a clear error. If the write is slow, the first renewal repeats it.
        match timeout(session.timeouts.proof_gap(), session.restart_deadline()).await {
            Ok(Err(zk::Error::NoAuth)) => Err(root_denied(&session, config).await),
            Ok(Err(error)) => Err(failed(error)),
            Ok(Ok(_)) | Err(_) => Ok(session),
        }
    }
}

/// Measures how long a renewal of a new session takes. One slow response may be a brief stall, so the result
/// is the fastest of up to three samples. Sampling stops as soon as one takes at most `enough`.
async fn renewal_time(session: &Session, enough: Duration) -> Result<Duration> {
    let mut fastest = session.renewals.lock().last().took();
    for _ in 0..2 {
        if fastest > enough {
            let renewed = timeout(session.timing.ttl, session.renew()).await;
            let renewed = renewed.unwrap_or(Err(zk::Error::ConnectionLoss));
            fastest = fastest.min(renewed.map_err(|error| ClientError(Operation::Connect, error))?.took());
        }
    }
    Ok(fastest)
}

/// Explains why these credentials may not write under the root.
async fn root_denied(session: &Session, config: &Config) -> Error {
    let refused = Error::from(ClientError(Operation::Connect, zk::Error::NoAuth));
    match session.client.check_stat(&config.root).await {
        Ok(None) => refused.with_message(format!(
            "the root znode {} does not exist, and these credentials may not create it: create the znode with an ACL that \
             lets them create children, or set another `root`",
            config.root
        )),
        _ => refused.with_message(format!(
            "these credentials may not create znodes in {root} or {root}/{SESSIONS}: check the login. To share a root between \
             users, give each of them all permissions on {root}, {root}/{SESSIONS} and {root}/.checkpoints",
            root = config.root
        )),
    }
}

/// Rejects a session if the servers granted a timeout that is too short for the other timing settings. Such a
/// session would reach its deadline before a renewal could extend it.
fn check_timeout(session: Session, config: &Config) -> Result<Session> {
    if let Err(error) = session.timeouts.validate(&config.session) {
        let (granted, asked) =
            (session.timeouts.session, SessionTimeouts::wanted(config.session.ttl).session);
        return Err(invalid(format!(
            "the servers granted a session timeout of {granted:?} instead of {asked:?}: {error}"
        )));
    }
    Ok(session)
}

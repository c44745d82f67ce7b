//! Opens, renews and closes sessions, and diagnoses servers that do not open one.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use election_core::backend::{SessionService, log_due};
use election_core::clock::{Clock, rounded};
use election_core::session_file::SessionFile;
use election_core::{Backoff, Error, Kind, Loss, Operation, Result};
use futures::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{Instant, interval, sleep, timeout, timeout_at};
use zookeeper_client as zk;

use crate::config::Config;
use crate::ensemble_check::{Clients, EnsembleCheck, connector};
use crate::error::{BACKEND, ClientError, invalid, kind};
use crate::session::{Committed, Session};

/// Opens sessions, and checks that their servers are one ensemble.
pub(crate) struct SessionFactory {
    config: Arc<Config>,
    clock: Arc<dyn Clock>,
    source: ClientSource,
    ensemble: EnsembleCheck,
}

pub(crate) enum ClientSource {
    /// We connect to the configured endpoints.
    Servers {
        /// The last granted session timeout, if it differs from the requested one.
        granted: Option<Duration>,
    },
    /// The application's callback creates each client.
    Clients(Clients),
    /// The application has provided a single client, so there is only one session.
    Provided(Option<zk::Client>),
}

/// Opens, renews and closes the sessions of a coordinator.
pub(crate) struct ZkSessions {
    /// Locked while a session is being opened, and then by `watch` for as long as that session lasts.
    factory: tokio::sync::Mutex<SessionFactory>,
    /// A session that was opened before the session task started.
    first: Mutex<Option<Session>>,
    /// Set once the first attempt to open a session has finished.
    attempted: AtomicBool,
    /// Whether opening a session will keep failing until the servers or the credentials are fixed.
    outage_is_permanent: Arc<AtomicBool>,
    session_file: Option<SessionFile>,
}

impl ZkSessions {
    pub(crate) fn new(factory: SessionFactory, first: Option<Session>) -> Self {
        Self {
            session_file: factory.config.session_file.clone(),
            factory: tokio::sync::Mutex::new(factory),
            first: Mutex::new(first),
            attempted: AtomicBool::new(false),
            outage_is_permanent: Arc::default(),
        }
    }

    pub(crate) fn outage_is_permanent(&self) -> Arc<AtomicBool> {
        self.outage_is_permanent.clone()
    }
}

impl SessionService for ZkSessions {
    const BACKEND: &'static str = BACKEND;

    type Session = Session;

    async fn open(&self) -> Result<Session> {
        let first = self.first.lock().unwrap_or_else(PoisonError::into_inner).take();
        let opened = match first {
            Some(session) => Ok(session),
            None => self.factory.lock().await.open().await,
        };
        let again = self.attempted.swap(true, Ordering::SeqCst);
        let is_permanent = |error: &Error| !error.is_retryable() || requires_tls(error);
        self.outage_is_permanent.store(opened.as_ref().is_err_and(is_permanent), Ordering::SeqCst);
        match opened {
            Ok(session) => {
                let (id, timeout) = (session.client.session_id(), session.timing.ttl);
                tracing::info!(session = %id, ?timeout, "ZooKeeper session opened");
                Ok(session)
            }
            // The first attempt did not reject our settings, so the servers must have changed since. They may change
            // back, so make the error retryable.
            Err(error) if again && error.kind() == Kind::InvalidConfig => {
                Err(Error::new(Kind::Unavailable, Operation::Connect).message(error.reason()))
            }
            Err(error) => Err(error),
        }
    }

    async fn renew(&self, session: &Session) -> Result<()> {
        let last = session.last_renewal();
        // Give the ensemble's leader time to learn of the previous renewal from our server: see `proof.md`.
        let earliest = last.answered + session.renewal_gap();
        while session.state.clock().now() < earliest {
            sleep(earliest.saturating_duration_since(session.state.clock().now())).await;
        }
        let committed = session.renew().await.map_err(|error| {
            if kind(&error) == Kind::SessionLost {
                session.state.end(Loss::SessionExpired);
            }
            Error::from(ClientError(Operation::Renew, error))
        })?;
        session.set_last_renewal(committed);
        // The proof is one renewal behind: this write shows that the previous renewal has reset the session's timeout
        // at the ensemble's leader. So the deadline counts from when that one was sent.
        session.state.prove(last.sent).map(drop).map_err(|loss| loss.during(Operation::Renew))
    }

    async fn watch(&self, session: &Arc<Session>) {
        let mut factory = self.factory.lock().await;
        let mut states = session.client.state_watcher();
        let foreign = factory.ensemble.find_foreign_server(session);
        tokio::pin!(foreign);
        let (mut renewal, mut ttl) = (interval(session.timing.renew_every), interval(session.timing.ttl));
        loop {
            tokio::select! {
                error = &mut foreign => {
                    tracing::error!(session = %session.client.session_id(), %error, "closing the ZooKeeper session");
                    return session.state.end(Loss::SessionExpired);
                }
                state = states.changed() => match state {
                    zk::SessionState::SyncConnected => drop(tokio::spawn(session.clone().remove_stale_records())),
                    state if is_terminal(state) => return session.state.end(Loss::SessionExpired),
                    _ => {}
                },
                _ = renewal.tick() => drop(tokio::spawn(session.clone().check_unwatched_records())),
                _ = ttl.tick() => drop(tokio::spawn(session.clone().warn_foreign_records())),
            }
        }
    }

    /// Dropping the last reference drops the client, which closes the session and thereby deletes its records.
    async fn close(&self, session: Arc<Session>) -> Result<()> {
        let mut states = session.client.state_watcher();
        // After this long without contact, the client reports `Expired` on its own, which confirms nothing.
        let given_up = session.last_renewal().answered + session.timing.ttl * 7 / 5;
        let clock = session.state.clock().clone();
        drop(session);
        let mut state = states.state();
        while !is_terminal(state) {
            state = states.changed().await;
        }
        let confirmed = state == zk::SessionState::Expired && clock.now() < given_up;
        if confirmed || state == zk::SessionState::Closed {
            return Ok(());
        }
        Err(Error::new(Kind::Unavailable, Operation::Close).message(
            "no server has confirmed the end of the session: its records expire one timeout after the servers are back",
        ))
    }

    fn session_file(&self) -> Option<&SessionFile> {
        self.session_file.as_ref()
    }

    fn handle(session: &Session) -> String {
        session.client.session_id().0.to_string()
    }
}

fn is_terminal(state: zk::SessionState) -> bool {
    matches!(state, zk::SessionState::Expired | zk::SessionState::AuthFailed | zk::SessionState::Closed)
}

/// A connected client. Its session was requested and created during `opening`.
struct Connected {
    client: zk::Client,
    opening: Committed,
}

impl SessionFactory {
    pub(crate) fn new(config: Arc<Config>, clock: Arc<dyn Clock>, source: ClientSource) -> Self {
        let (clients, servers) = match &source {
            ClientSource::Servers { .. } => (None, config.endpoints.clone()),
            ClientSource::Clients(clients) => (Some(clients.clone()), config.endpoints.clone()),
            ClientSource::Provided(_) => (None, Vec::new()),
        };
        let ensemble = EnsembleCheck::new(config.clone(), clients, servers);
        Self { config, clock, source, ensemble }
    }

    /// Opens a session. Fails if no server is reached within the connect timeout. If connecting was slow, the session
    /// is then proven by renewals, which may take up to one session timeout.
    pub(crate) async fn open(&mut self) -> Result<Session> {
        let config = self.config.clone();
        if let ClientSource::Provided(client) = &mut self.source {
            let client = client.take().ok_or_else(|| {
                Error::new(Kind::Closed, Operation::Connect)
                    .message("the session of the provided client has ended: connect a new coordinator")
            })?;
            // Adopting takes two renewals, which may exceed the connect timeout, so allow a session timeout on top.
            let bound = config.timeout + client.session_timeout();
            let Ok(adopted) = timeout(bound, Session::adopt(client, self.clock.clone(), &config)).await
            else {
                return Err(connect_timeout_error(&config, None).await);
            };
            let mut session = adopted.map_err(|error| Error::from(ClientError(Operation::Connect, error)))?;
            session.may_be_shared();
            return check_timeout(session, &config);
        }
        let deadline = Instant::now() + config.timeout;
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
        // The client waits a quarter of the session timeout for a silent server. If that leaves no time to try another
        // within the connect timeout, start a new client early: each picks a random server. A healthy server may be
        // slow too, so the four attempts get 1, 2, 4 and 8 fifteenths of the connect timeout.
        let retried = config.endpoints.len() > 1 && config.ttl > config.timeout * 3;
        let mut attempt = config.timeout / if retried { 15 } else { 1 };
        // One server may be configured differently and reject us. Each attempt picks a random server, so conclude
        // that all reject us only after several attempts per server.
        let mut refusals = if config.endpoints.len() > 1 { config.endpoints.len() * 4 } else { 1 };
        loop {
            let until = deadline.min(Instant::now() + attempt);
            let opened = match timeout_at(until, self.connect()).await {
                Ok(Ok(connected)) => {
                    self.prove(connected).await.and_then(|session| check_timeout(session, &config))
                }
                Ok(Err(error)) => Err(ClientError(Operation::Connect, error).into()),
                Err(_) if until < deadline => {
                    attempt *= 2;
                    continue;
                }
                Err(_) => return Err(connect_timeout_error(&config, None).await),
            };
            let error = match opened {
                Ok(session) => {
                    self.ensemble.verify(&session).await?;
                    return Ok(session);
                }
                Err(error) => error,
            };
            if !error.is_retryable() {
                refusals -= 1;
                if refusals == 0 {
                    return Err(error);
                }
                if Instant::now() < deadline {
                    continue;
                }
            }
            let delay = backoff.next_delay();
            if Instant::now() + delay >= deadline {
                return Err(connect_timeout_error(&config, Some(error)).await);
            }
            sleep(delay).await;
        }
    }

    async fn connect(&mut self) -> Result<Connected, zk::Error> {
        let Self { config, clock, source, .. } = self;
        let mut sent = clock.now();
        let servers = config.endpoints.join(",");
        let client = match source {
            ClientSource::Clients(clients) => clients(servers).await?,
            // Unreachable: `open` handles this case.
            ClientSource::Provided(_) => return Err(zk::Error::ClientClosed),
            ClientSource::Servers { granted } => {
                let asked = granted.unwrap_or(config.ttl);
                let client = connector(config, asked).connect(&servers).await?;
                if client.session_timeout() == asked {
                    client
                } else {
                    // The servers granted another session timeout. Connect again and request exactly that, because the
                    // client derives its internal timeouts from the requested value.
                    let fitting = *granted.insert(client.session_timeout());
                    drop(client);
                    sent = clock.now();
                    connector(config, fitting).connect(&servers).await?
                }
            }
        };
        if client.session_timeout() != config.ttl && log_due("another session timeout") {
            tracing::warn!(
                asked = ?config.ttl, granted = ?client.session_timeout(),
                "using the session timeout that the servers granted: they allow 2 to 20 ticks"
            );
        }
        Ok(Connected { client, opening: Committed { sent, answered: clock.now() } })
    }

    async fn prove(&self, Connected { client, opening }: Connected) -> Result<Session> {
        let failed = |error| Error::from(ClientError(Operation::Connect, error));
        let Self { config, clock, .. } = self;
        let ttl = client.session_timeout();
        if opening.answered.saturating_duration_since(opening.sent) > ttl / 5 {
            // Connecting was slow, perhaps because of silent servers. The first deadline would count from the start of
            // connecting, and only the second renewal extends it (the proof is one renewal behind), which would be too
            // late. So treat the session as one of unknown age, and prove it by two renewals now.
            let proven = timeout(ttl, Session::adopt(client, clock.clone(), config)).await;
            return proven.unwrap_or(Err(zk::Error::ConnectionLoss)).map_err(failed);
        }
        let session = Session::fresh(client, opening, clock.clone(), config);
        // Check now that we may write the heartbeat znode, or one session after another would be lost without a clear
        // error. Waiting for this write costs nothing, because the first renewal is not due any earlier.
        match timeout(session.renewal_gap(), session.write_heartbeat()).await {
            Ok(Err(zk::Error::NoAuth)) => Err(root_denied(&session, config).await),
            Ok(Err(error)) => Err(failed(error)),
            Ok(Ok(_)) | Err(_) => Ok(session),
        }
    }
}

/// Explains why these credentials may not write under the root.
async fn root_denied(session: &Session, config: &Config) -> Error {
    let refused = Error::from(ClientError(Operation::Connect, zk::Error::NoAuth));
    match session.client.check_stat(&config.root).await {
        Ok(None) => refused.message(format!(
            "the root {} does not exist, and these credentials may not create it: create it and let them create znodes in it, \
             or give another root",
            config.root
        )),
        _ => refused,
    }
}

/// Rejects a session whose granted timeout is too short for the settings: it could never be proven.
fn check_timeout(session: Session, config: &Config) -> Result<Session> {
    let granted = session.client.session_timeout();
    if granted != config.ttl
        && let Err(error) = config.timing(granted).validate(Config::PROOF_LAG)
    {
        let asked = config.ttl;
        return Err(invalid(format!(
            "the servers granted a timeout of {granted:?} instead of {asked:?}: {error}"
        )));
    }
    Ok(session)
}

/// The timeout for diagnosing one server.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(1);

/// A server at its connection limit closes a new connection within this time, before any request.
const IMMEDIATE_CLOSE: Duration = Duration::from_millis(100);

const TLS_HINT: &str = "if this is its TLS port, it needs clients from ZkCoordinator::with_clients, certificates that \
                           have not expired, and a quorum";

/// Whether a server appears to require TLS, and so may reject our clients until a setting is changed. The client
/// library does not report why it got no session.
pub(crate) fn requires_tls(error: &Error) -> bool {
    error.reason().contains(TLS_HINT)
}

/// The error for a connect timeout, with a diagnosis of each server.
pub(crate) async fn connect_timeout_error(config: &Config, error: Option<Error>) -> Error {
    let found = join_all(config.endpoints.iter().map(async |server| {
        let found = timeout(DIAGNOSIS_TIMEOUT, diagnose(server)).await.unwrap_or("does not answer".into());
        format!("{server} {found}")
    }));
    let mut message =
        format!("no server of {} opened a session within {:?}", config.servers(), rounded(config.timeout));
    let found = found.await;
    if found.is_empty() {
        message
            .push_str(": does ZooKeeper run there, with a quorum, and do client and port agree about TLS?");
    } else {
        message = format!("{message}: {}", found.join("; "));
    }
    let unavailable = Error::new(Kind::Unavailable, Operation::Connect).backend(BACKEND).message(message);
    match error {
        Some(error) if !error.is_retryable() => unavailable.source(error),
        _ => unavailable,
    }
}

async fn diagnose(server: &str) -> String {
    let addresses = lookup_host(server).await.map(Iterator::count);
    if !matches!(addresses, Ok(1..)) {
        return "has a name that cannot be resolved".into();
    }
    let answer = match TcpStream::connect(server).await {
        Ok(stream) => status(stream).await,
        Err(error) => return format!("cannot be reached ({error})"),
    };
    let answer = match &answer {
        Ok(Some(answer)) => answer.as_slice(),
        Ok(None) => {
            return "closes every connection at once: has this host reached its maxClientCnxns (60 by default)?"
                .into();
        }
        Err(_) => b"",
    };
    let says = |text: &str| answer.windows(text.len()).any(|part| part == text.as_bytes());
    if says("not currently serving") {
        "has no quorum".into()
    } else if says("Zookeeper version") || says("whitelist") {
        "answers, but opened no session in time".into()
    } else if answer.first() == Some(&TLS_ALERT) || answer.is_empty() && speaks_tls(server).await {
        format!("does not answer in plain text: {TLS_HINT}")
    } else if answer.is_empty() {
        "closes the connection without an answer".into()
    } else {
        "is not a ZooKeeper server: check the port".into()
    }
}

/// The first byte of a TLS alert, which a TLS port may send in response to plain text.
const TLS_ALERT: u8 = 0x15;

/// Whether the server answers an empty TLS `ClientHello` with an alert. Closing without an answer is no sign of TLS: a
/// proxy whose server is down does that too, and taking it for TLS would end observations with an error.
async fn speaks_tls(server: &str) -> bool {
    let first_byte = async {
        let mut stream = TcpStream::connect(server).await?;
        stream.write_all(&[0x16, 3, 3, 0, 4, 1, 0, 0, 0]).await?;
        stream.read_u8().await
    };
    first_byte.await.is_ok_and(|byte| byte == TLS_ALERT)
}

/// Sends the `srvr` command and returns the response. `None` if the server closes the connection before that.
async fn status(mut stream: TcpStream) -> io::Result<Option<Vec<u8>>> {
    let mut answer = vec![0; 1024];
    if let Ok(closed) = timeout(IMMEDIATE_CLOSE, stream.read(&mut answer)).await
        && !matches!(closed, Ok(1..))
    {
        return Ok(None);
    }
    // The newline is for TLS ports, which stay silent until they have five bytes.
    stream.write_all(b"srvr\n").await?;
    let length = stream.read(&mut answer).await?;
    answer.truncate(length);
    Ok(Some(answer))
}

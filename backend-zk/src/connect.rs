//! [`SessionFactory`]: connects to a server and opens a session.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::log_due;
use election_core::clock::Clock;
use election_core::{Backoff, Error, Kind, Operation, Result};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use zookeeper_client as zk;

use crate::config::Config;
use crate::diagnosis::connect_timeout_error;
use crate::ensemble_check::{Clients, EnsembleCheck, connector};
use crate::error::{ClientError, invalid};
use crate::session::{Committed, Session};

/// Opens sessions, and checks that their servers are one ensemble.
pub(crate) struct SessionFactory {
    pub(crate) config: Arc<Config>,
    clock: Arc<dyn Clock>,
    source: ClientSource,
    pub(crate) ensemble: EnsembleCheck,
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
                    .with_message("the session of the provided client has ended: connect a new coordinator")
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
        Ok(None) => refused.with_message(format!(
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

//! [`Connector`]: builds etcd clients from one snapshot of the password and certificates.
//!
//! The connector performs the TLS handshake itself, because tonic's TLS support requires a Cargo feature that
//! selects a crypto provider.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{ErrorExt, Secrets, should_log};
use election_core::{Error, Result};
use etcd_client::{Channel, Client, ConnectOptions, Error as EtcdError};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::transport::{self, Endpoint};
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceExt, service_fn};

use crate::config::{Config, SYNTAX};
use crate::error::AUTH_IS_OFF;

/// Whether a client has logged in as its configuration says.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Login {
    #[default]
    AsConfigured,
    /// The configuration has a login, but etcd's authentication was off.
    Skipped,
}

/// How a client uses its connections.
#[derive(Clone, Copy)]
pub(crate) enum Connections {
    /// One connection serves all requests.
    Reused,
    /// Each request opens a connection, and so reaches the server to which the address leads now. The client still
    /// logs in only once, because etcd's password check is deliberately slow.
    PerRequest,
}

pub(crate) struct Connector {
    /// The user and the password.
    login: Option<(String, String)>,
    timeout: Duration,
    /// The TLS connector for each server, and the name that its certificate must have. Empty without TLS.
    tls: HashMap<String, (TlsConnector, ServerName<'static>)>,
}

impl Connector {
    pub(crate) fn new(config: &Config, servers: &[String], secrets: &Secrets) -> Result<Self> {
        let login = match (&config.user, &secrets.password) {
            (Some(user), Some(password)) => Some((user.clone(), password.text()?.to_owned())),
            _ => None,
        };
        let mut tls = HashMap::new();
        if let Some(mut client) = secrets.tls_client()? {
            client.alpn_protocols = vec![b"h2".into()];
            let client = TlsConnector::from(Arc::new(client));
            for server in servers {
                let name = config.domain.clone().unwrap_or(SYNTAX.address(server)?.host);
                let name = ServerName::try_from(name.clone()).map_err(|_| {
                    Error::invalid_config(format!(
                        "{name:?} is not a valid TLS server name: set `domain` to a DNS name or an IP address"
                    ))
                })?;
                tls.insert(server.clone(), (client.clone(), name));
            }
        }
        Ok(Self { login, timeout: config.session.timeout, tls })
    }

    /// Returns a function that creates channels to `server`. Each channel connects on its first request.
    fn channels(&self, server: &str) -> Result<impl Fn() -> transport::Channel + Clone + use<>, EtcdError> {
        // Without HTTP/2 pings, a stream to a stopped or partitioned server hangs forever. We cannot ping much more
        // often: etcd answers pings less than 5 s apart with GOAWAY (`grpc-keepalive-min-time`). The watch stream has
        // its own heartbeat, which detects a failure sooner.
        let endpoint = Endpoint::from_shared(format!("http://{server}"))?
            .http2_keep_alive_interval(Duration::from_secs(6))
            .keep_alive_timeout(Duration::from_secs(3))
            .keep_alive_while_idle(true)
            .connect_timeout(self.timeout);
        let (tls, timeout) = (self.tls.get(server).cloned(), self.timeout);
        let origin = format!("https://{server}").parse()?;
        let endpoint = if tls.is_some() { endpoint.origin(origin) } else { endpoint };
        Ok(move || {
            let Some((tls, name)) = tls.clone() else { return endpoint.connect_lazy() };
            let mut tcp = HttpConnector::new();
            tcp.set_nodelay(true);
            tcp.set_connect_timeout(Some(timeout));
            let handshake = move |stream: TokioIo<TcpStream>| async move {
                Ok::<_, BoxError>(TokioIo::new(tls.connect(name, stream.into_inner()).await?))
            };
            endpoint.connect_with_connector_lazy(tcp.map_err(BoxError::from).and_then(handshake))
        })
    }

    /// Creates a client for `server`. The connection is lazy: no request is sent, except to log in.
    ///
    /// Like `etcdctl`, this continues without the login if etcd's authentication is off. Operators can then
    /// give every client its login before they switch authentication on.
    pub(crate) async fn connect(
        &self,
        server: &str,
        connections: Connections,
    ) -> Result<(Client, Login), EtcdError> {
        let channels = self.channels(server)?;
        let channel = match connections {
            Connections::Reused => Channel::Tonic(channels()),
            Connections::PerRequest => {
                let send = service_fn(move |request| channels().oneshot(request));
                Channel::Custom(BoxCloneSyncService::new(send.map_err(BoxError::from)))
            }
        };
        let client = |options| Client::from_channel(channel.clone(), Some(options));
        // Require an etcd leader. Otherwise a stream on a member without a leader would stay silent forever.
        let options = ConnectOptions::new().with_require_leader(true).with_auto_token_refresh(true);
        let Some((user, password)) = &self.login else {
            return Ok((client(options).await?, Login::AsConfigured));
        };
        match client(options.clone().with_user(user, password)).await {
            Err(error) if error.to_string().contains(AUTH_IS_OFF) => {
                if should_log(AUTH_IS_OFF) {
                    tracing::warn!(
                        user,
                        "etcd's authentication is off: continuing without the login until etcd asks for it"
                    );
                }
                Ok((client(options).await?, Login::Skipped))
            }
            connected => Ok((connected?, Login::AsConfigured)),
        }
    }
}

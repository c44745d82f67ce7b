//! [`Connector`]: logs in to one server, trying TLS and plain text in the same order as libpq.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use election_core::backend::url::Address;
use election_core::backend::{Credentials, ErrorExt, crypto_provider};
use election_core::{BoxError, Error, Operation, Result};
use tokio::net::lookup_host;
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation, TargetSessionAttrs};
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::{NoTls, Socket};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::adapter::Notifications;
use crate::adapter::tokio_postgres::Client;
use crate::config::Config;
use crate::error::{BACKEND, from_client, has_code, invalid, log_pooler};
use crate::libpq::SYNTAX;
use crate::passfile;
use crate::tls::{Mode, Tls};

/// The settings and credentials that the connections of a coordinator share.
pub(crate) struct Connector {
    pub(crate) config: Arc<Config>,
    pub(crate) addresses: Vec<Address>,
    /// The connection settings, except for the server address and the password.
    settings: tokio_postgres::Config,
    tls: Tls,
    credentials: Credentials<Login>,
    has_warned: AtomicBool,
}

/// The passwords and the TLS connector that are derived from the current credentials.
struct Login {
    /// One entry per server.
    passwords: Vec<Option<Vec<u8>>>,
    /// An error if the binary has no TLS support. The error is fatal only if TLS is required.
    tls: Result<MakeRustlsConnect>,
}

impl Connector {
    pub(crate) async fn new(config: Arc<Config>) -> Result<Arc<Self>> {
        let addresses = SYNTAX.addresses(&config.servers)?;
        let mut settings = config.connection.clone();
        let user = match config.user.as_deref().or(settings.get_user()) {
            Some(user) => user.to_owned(),
            None => whoami::username().map_err(|_| invalid("cannot find the OS user name: set `user`"))?,
        };
        settings.user(&user);
        if settings.get_application_name().is_none() {
            settings.application_name("election");
        }
        if !config.libpq.location_outside_url.is_empty() {
            tracing::warn!(
                "settings outside the URL decide where the election is stored ({}): make sure that all candidates use \
                 the same settings, preferably by putting them in the URL",
                config.libpq.location_outside_url.join(" and ")
            );
        }
        if !config.libpq.ignored.is_empty() {
            tracing::warn!(parameters = ?config.libpq.ignored, "ignoring unknown parameters of the URL, as sqlx does");
        }
        let mut tls = match &config.tls {
            _ if addresses.iter().all(is_socket) => Tls::default(),
            Some(files) => config.libpq.tls.clone().verified_by(files.clone()),
            None => config.libpq.tls.clone(),
        };
        if settings.get_ssl_mode() == SslMode::Require {
            tls.mode = tls.mode.max(Mode::Require);
        }
        let needs_tls =
            tls.mode >= Mode::Require || settings.get_channel_binding() == ChannelBinding::Require;
        let has_password = config.password.is_some() || settings.get_password().is_some();
        let database = settings.get_dbname().unwrap_or(&user).to_owned();
        let credentials = Credentials::new(
            if has_password { &config.password } else { &config.libpq.passfile }.as_ref(),
            Some(&tls.files),
            {
                let (tls, addresses) = (tls.clone(), addresses.clone());
                move |secrets| {
                    let password = |server| {
                        let secret = secrets.password.as_ref()?.bytes();
                        if has_password {
                            Some(secret.into())
                        } else {
                            passfile::look_up(secret, server, &database, &user)
                        }
                    };
                    let tls = match crypto_provider() {
                        Ok(provider) => Ok(MakeRustlsConnect::new(tls.client(provider, secrets)?)),
                        Err(error) if needs_tls => return Err(error),
                        Err(error) => Err(error),
                    };
                    Ok(Login { passwords: addresses.iter().map(password).collect(), tls })
                }
            },
        );
        credentials.check().await?;
        Ok(Arc::new(Self { config, addresses, settings, tls, credentials, has_warned: false.into() }))
    }

    /// Tries each IP address of one server, until one accepts or rejects the login. `max_wait` limits each TCP
    /// connection attempt.
    pub(crate) async fn connect(
        &self,
        server: usize,
        role: TargetSessionAttrs,
        max_wait: Duration,
        notifications: &Notifications,
    ) -> Result<Client, BoxError> {
        let login = self.credentials.load().await?;
        let address = &self.addresses[server];
        let mut settings = self.settings.clone();
        settings.host(&address.host).port(address.port).target_session_attrs(role);
        if let Some(password) = &login.passwords[server] {
            settings.password(password);
        }
        settings.connect_timeout(
            self.settings.get_connect_timeout().map_or(max_wait, |given| max_wait.min(*given)),
        );
        // Resolve the name here, because tokio-postgres would hide a rejected login behind the last address's error.
        let ips = match self.config.libpq.hostaddrs.get(server) {
            _ if is_socket(address) => {
                settings.ssl_mode(SslMode::Disable).ssl_negotiation(SslNegotiation::Postgres);
                return Ok(Client::drive(settings.connect(NoTls).await?, notifications.clone()));
            }
            Some(Some(ip)) => vec![*ip],
            _ => lookup_host((&*address.host, address.port)).await?.map(|found| found.ip()).collect(),
        };
        let mut failure = "the host name resolves to no address".into();
        for ip in ips {
            let mut settings = settings.clone();
            settings.hostaddr(ip);
            let connected = match &login.tls {
                Ok(tls) => self.negotiate(settings, ip, tls, notifications).await,
                Err(no_tls) => self.connect_without_tls(settings, ip, no_tls, notifications).await,
            };
            match connected {
                Ok(connected) => return Ok(connected),
                Err(error) if error.is_retryable() => failure = error.into(),
                Err(error) => return Err(error.into()),
            }
        }
        Err(failure)
    }

    /// Connects in plain text, because the binary has no TLS support. `no_tls` explains how to enable TLS.
    async fn connect_without_tls(
        &self,
        mut settings: tokio_postgres::Config,
        ip: IpAddr,
        no_tls: &Error,
        notifications: &Notifications,
    ) -> Result<Client> {
        let is_asked_for = self.tls.mode == Mode::Disable;
        let connected = settings.ssl_mode(SslMode::Disable).connect(NoTls).await.map_err(|error| {
            let error = from_client(error.into(), Operation::Connect);
            // These codes can mean that the server or PgBouncer refuses unencrypted connections, but they
            // have other causes too.
            if is_asked_for || error.is_retryable() || !has_code(&error, &["28000", "08P01"]) {
                return error;
            }
            let why = format!("{}. If the server requires TLS: {}", error.reason(), no_tls.reason());
            error.with_message(why)
        })?;
        if !is_asked_for && !ip.is_loopback() && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                address = %ip,
                "the connection is not encrypted: {}. On a trusted network, set `sslmode=disable`",
                no_tls.reason()
            );
        }
        Ok(Client::drive(connected, notifications.clone()))
    }

    /// Connects according to `sslmode`. If the handshake fails or the server rejects the login, `prefer` retries
    /// without TLS, and `allow` retries with TLS.
    async fn negotiate(
        &self,
        settings: tokio_postgres::Config,
        ip: IpAddr,
        tls: &MakeRustlsConnect,
        notifications: &Notifications,
    ) -> Result<Client> {
        let attempt = |mode| {
            let mut settings = settings.clone();
            async move {
                let began = Arc::<AtomicBool>::default();
                let connected =
                    settings.ssl_mode(mode).connect(Noted { tls: tls.clone(), began: began.clone() }).await;
                let is_encrypted = began.load(Ordering::Relaxed);
                if connected.is_ok() {
                    self.warn_unless_verified(ip, is_encrypted);
                }
                (connected.map(|connected| Client::drive(connected, notifications.clone())), is_encrypted)
            }
        };
        let (first, is_encrypted) = attempt(match self.tls.mode {
            Mode::Disable | Mode::Allow => SslMode::Disable,
            Mode::Prefer => SslMode::Prefer,
            Mode::Require | Mode::VerifyCa | Mode::VerifyFull => SslMode::Require,
        })
        .await;
        let translate = |error: tokio_postgres::Error| from_client(error.into(), Operation::Connect);
        let (first, other_way) = match (first, self.tls.mode) {
            (Err(error), Mode::Allow) if is_rejection(&error) => (translate(error), SslMode::Prefer),
            (Err(error), Mode::Prefer) if is_encrypted && is_rejection(&error) => {
                (translate(error), SslMode::Disable)
            }
            (outcome, _) => return outcome.map_err(translate),
        };
        attempt(other_way).await.0.map_err(translate).map_err(|second| {
            if first.reason() == second.reason() {
                return second;
            }
            // An interrupted handshake stays retryable, even if the server then refuses plain text.
            let kind = if first.is_retryable() { first.kind() } else { second.kind() };
            let way = if is_encrypted { "without" } else { "with" };
            let both = format!("{}; then {way} TLS: {}", first.reason(), second.reason());
            Error::new(kind, Operation::Connect).with_backend(BACKEND).with_message(both)
        })
    }

    /// Warns once if the server's identity was not verified. There is no warning with `sslmode=disable`, or for a
    /// loopback address unless TLS is required.
    fn warn_unless_verified(&self, address: IpAddr, is_encrypted: bool) {
        let is_bound = self.settings.get_channel_binding() == ChannelBinding::Require;
        let is_verified = is_encrypted && (self.tls.has_roots() || is_bound);
        let is_expected =
            self.tls.mode == Mode::Disable || address.is_loopback() && self.tls.mode < Mode::Require;
        if !is_verified && !is_expected && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                %address,
                is_encrypted,
                "the server is not verified, so it could be impersonated: set `sslmode=verify-full` and `sslrootcert`, or `sslmode=disable` on a trusted network"
            );
        }
    }

    /// Returns whether `client` can use `LISTEN`. A pooler would leave the `LISTEN` on a server connection that it
    /// lends to other clients.
    ///
    /// The test is whether the server received our `application_name` in the startup message. That happens
    /// only on a direct connection, because a pooler opens its server connections before it knows their
    /// clients.
    pub(crate) async fn may_listen(&self, client: &Client) -> bool {
        if self.config.listen == Some(true) {
            return true;
        }
        let sql = "SELECT setting FROM pg_catalog.pg_settings WHERE name = 'application_name' AND source = 'client'";
        let ours = self.settings.get_application_name().unwrap_or_default();
        // The server truncates a long name, and replaces non-ASCII characters.
        let is_ours = |name: &String| ours.starts_with(name) || !ours.is_ascii();
        // The role may lack access to this view. Then assume a pooler, because polling always works.
        let is_direct = client.query(sql).await.is_ok_and(|rows| rows.iter().any(is_ours));
        if !is_direct {
            log_pooler();
        }
        is_direct
    }
}

fn is_socket(address: &Address) -> bool {
    address.host.starts_with('/')
}

/// Returns whether the handshake failed, or the server or its pooler refused the login.
fn is_rejection(error: &tokio_postgres::Error) -> bool {
    match error.code() {
        Some(state) => state.code().starts_with("28") || state.code() == "08P01",
        None => error.to_string().contains("TLS handshake"),
    }
}

/// Wraps a TLS connector to record whether a handshake began, which tokio-postgres does not report.
struct Noted<T> {
    tls: T,
    began: Arc<AtomicBool>,
}

impl<T: MakeTlsConnect<Socket>> MakeTlsConnect<Socket> for Noted<T> {
    type Stream = T::Stream;
    type TlsConnect = Noted<T::TlsConnect>;
    type Error = T::Error;

    fn make_tls_connect(&mut self, domain: &str) -> Result<Self::TlsConnect, T::Error> {
        Ok(Noted { tls: self.tls.make_tls_connect(domain)?, began: self.began.clone() })
    }
}

impl<T: TlsConnect<Socket>> TlsConnect<Socket> for Noted<T> {
    type Stream = T::Stream;
    type Error = T::Error;
    type Future = T::Future;

    fn connect(self, socket: Socket) -> T::Future {
        self.began.store(true, Ordering::Relaxed);
        self.tls.connect(socket)
    }
}

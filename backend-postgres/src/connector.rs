//! [`Connector`]: logs in to one server, with TLS or without, in the order in which libpq tries them.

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

/// What the connections of a coordinator share.
pub(crate) struct Connector {
    pub(crate) config: Arc<Config>,
    pub(crate) addresses: Vec<Address>,
    /// Without a server and a password.
    settings: tokio_postgres::Config,
    tls: Tls,
    credentials: Credentials<Login>,
    has_warned: AtomicBool,
}

/// What the current credentials amount to.
struct Login {
    /// For each server.
    passwords: Vec<Option<Vec<u8>>>,
    /// The error says that the program has no TLS. That is fatal only where TLS is required.
    tls: Result<MakeRustlsConnect>,
}

impl Connector {
    pub(crate) async fn new(config: Arc<Config>) -> Result<Arc<Self>> {
        let addresses = SYNTAX.addresses(&config.servers)?;
        let mut settings = config.connection.clone();
        let user = match config.user.as_deref().or(settings.get_user()) {
            Some(user) => user.to_owned(),
            None => whoami::username().map_err(|_| invalid("this process's user has no name: give user@"))?,
        };
        settings.user(&user);
        if settings.get_application_name().is_none() {
            settings.application_name("election");
        }
        if !config.libpq.location_outside_url.is_empty() {
            tracing::warn!(
                "the URL alone does not say where the election is, because {}: give all candidates the same \
                 settings, best in the URL",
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

    /// Tries the addresses of one server, until one accepts or rejects us. Each has at most `patience` to be reached.
    pub(crate) async fn connect(
        &self,
        server: usize,
        role: TargetSessionAttrs,
        patience: Duration,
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
            self.settings.get_connect_timeout().map_or(patience, |given| patience.min(*given)),
        );
        // Not left to tokio-postgres, which would hide a rejection behind the error of the last address.
        let ips = match self.config.libpq.hostaddrs.get(server) {
            _ if is_socket(address) => {
                settings.ssl_mode(SslMode::Disable).ssl_negotiation(SslNegotiation::Postgres);
                return Ok(Client::drive(settings.connect(NoTls).await?, notifications.clone()));
            }
            Some(Some(ip)) => vec![*ip],
            _ => lookup_host((&*address.host, address.port)).await?.map(|found| found.ip()).collect(),
        };
        let mut failure = "the name has no address".into();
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

    /// For a program that has no TLS, which `no_tls` says how to get.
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
            // How the server and PgBouncer refuse plain text, among other things.
            if is_asked_for || error.is_retryable() || !has_code(&error, &["28000", "08P01"]) {
                return error;
            }
            let why = format!("{}. If the server requires it: {}", error.reason(), no_tls.reason());
            error.with_message(why)
        })?;
        if !is_asked_for && !ip.is_loopback() && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                address = %ip,
                "the connection is not encrypted: {}. On a trusted network, give sslmode=disable",
                no_tls.reason()
            );
        }
        Ok(Client::drive(connected, notifications.clone()))
    }

    /// `prefer` tries again without TLS if the handshake fails or the server rejects us, and `allow` the other way round.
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
            // A handshake that was cut is not final, although the server refuses plain text.
            let kind = if first.is_retryable() { first.kind() } else { second.kind() };
            let way = if is_encrypted { "without" } else { "with" };
            let both = format!("{}; then {way} TLS: {}", first.reason(), second.reason());
            Error::new(kind, Operation::Connect).with_backend(BACKEND).with_message(both)
        })
    }

    /// Not where plain text was asked for, nor within this machine unless TLS was.
    fn warn_unless_verified(&self, address: IpAddr, is_encrypted: bool) {
        let is_bound = self.settings.get_channel_binding() == ChannelBinding::Require;
        let is_verified = is_encrypted && (self.tls.has_roots() || is_bound);
        let is_expected =
            self.tls.mode == Mode::Disable || address.is_loopback() && self.tls.mode < Mode::Require;
        if !is_verified && !is_expected && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                %address,
                is_encrypted,
                "the server is not verified: give sslmode=verify-full and sslrootcert, or sslmode=disable on a trusted network"
            );
        }
    }

    /// Whether `LISTEN` would stay with `client`. A pooler would leave it on a connection that it lends to others.
    ///
    /// A pooler opens its connections before it knows their clients. So the server has our `application_name` from the
    /// startup message only if there is none.
    pub(crate) async fn may_listen(&self, client: &Client) -> bool {
        if self.config.listen == Some(true) {
            return true;
        }
        let sql = "SELECT setting FROM pg_catalog.pg_settings WHERE name = 'application_name' AND source = 'client'";
        let ours = self.settings.get_application_name().unwrap_or_default();
        // The server shortens a name, and replaces what is not ASCII.
        let is_ours = |name: &String| ours.starts_with(name) || !ours.is_ascii();
        // The view may be denied to us. Polls work in any case.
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

/// Whether the handshake failed, or the server or its pooler refused the login.
fn is_rejection(error: &tokio_postgres::Error) -> bool {
    match error.code() {
        Some(state) => state.code().starts_with("28") || state.code() == "08P01",
        None => error.to_string().contains("TLS handshake"),
    }
}

/// Notes whether a handshake began, which tokio-postgres does not tell.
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

//! [`Connector`]: the library's own client, which is replaced after a failure by one with the current credentials.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use election_core::backend::{Credentials, Secrets, crypto_provider};
use election_core::clock::rounded;
use election_core::{BoxError, Kind, Result};
use http::Uri;
use http_body_util::Full;
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use kube::client::ConfigExt;
use kube::client::middleware::AuthLayer;
use kube::config::AuthInfo;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tower::{Service, ServiceBuilder, ServiceExt};

use crate::client::{Client, Request};
use crate::config::Config;
use crate::error::{error, invalid, with_causes};
use crate::kubeconfig::Cluster;
use crate::proxy::Proxy;
use crate::tls::Tls;

pub(crate) struct Connector {
    /// The URL of each API server.
    servers: Vec<Uri>,
    credentials: Credentials<Overrides>,
    timeout: Duration,
    /// The generation of the client to use: the number of failures so far.
    wanted: AtomicUsize,
    /// What the last client was built from, and that client with its generation.
    current: Mutex<(Cluster, Option<(usize, Client)>)>,
}

/// What the settings `token` and `tls` replace of a kubeconfig or a service account.
struct Overrides {
    user: Option<AuthInfo>,
    roots: Option<Vec<Vec<u8>>>,
}

impl Connector {
    /// Returns the connector and its default namespace. This sends no request.
    pub(crate) fn new(config: &Config) -> Result<(Self, String)> {
        crypto_provider()?;
        let cluster = Cluster::find(config)?;
        let url = &cluster.settings.cluster_url;
        if config.tls.is_some() && url.scheme_str() != Some("https") {
            return Err(invalid("ca, cert and key are for TLS: give the kubeconfig's server as https://"));
        }
        let mut servers = config.servers.iter().map(|server| at(url, server)).collect::<Result<Vec<_>>>()?;
        if servers.is_empty() {
            servers.push(url.clone());
        }
        let namespace = cluster.settings.default_namespace.clone();
        let connector = Self {
            servers,
            credentials: Credentials::new(config.token.as_ref(), config.tls.as_ref(), Overrides::new),
            timeout: config.session.timeout,
            wanted: 0.into(),
            current: Mutex::new((cluster, None)),
        };
        Ok((connector, namespace))
    }

    /// Makes later requests use a new client, unless the one of this generation was already replaced.
    ///
    /// The new one goes to the next server and reads all credentials again. It also has none of the old one's pooled
    /// connections, each of which would cost another timeout if their server is cut off.
    pub(crate) fn replace(&self, generation: usize) {
        self.wanted.fetch_max(generation + 1, Ordering::Relaxed);
    }

    /// Returns the client and its generation.
    pub(crate) async fn client(&self) -> Result<(usize, Client)> {
        let late = |_| {
            let why =
                format!("no credentials within {:?}: check their callback or plugin", rounded(self.timeout));
            error(Kind::Timeout, why)
        };
        let mut current = timeout(self.timeout, self.current.lock()).await.map_err(late)?;
        let wanted = self.wanted.load(Ordering::Relaxed);
        let kind = match &current.1 {
            Some((generation, client)) if *generation == wanted => return Ok((wanted, client.clone())),
            Some(_) => Kind::Unavailable,
            None => Kind::InvalidConfig,
        };
        let overrides = timeout(self.timeout, self.credentials.load()).await.map_err(late)??;
        let server = self.servers[wanted % self.servers.len()].clone();
        let mut cluster = current.0.clone();
        // It reads files, and may run a credential plugin. No timeout: a slow plugin would never finish.
        let built = spawn_blocking(move || {
            cluster.reload();
            let proxy = Proxy::to(&server, cluster.proxy_url.as_deref())?;
            let built = client(overrides.apply(cluster.settings.clone(), server), proxy);
            built.map(|client| (cluster, client)).map_err(|cause| {
                format!("cannot use the certificates or the credentials: {}", with_causes(&*cause))
            })
        });
        let (cluster, client) =
            built.await.unwrap_or_else(|cause| Err(cause.to_string())).map_err(|why| error(kind, why))?;
        *current = (cluster, Some((wanted, client.clone())));
        Ok((wanted, client))
    }
}

impl Overrides {
    fn new(secrets: &Secrets) -> Result<Self> {
        secrets.tls_client()?;
        let mut user = AuthInfo::default();
        if let Some(token) = &secrets.password {
            let text = token.text()?.trim();
            if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
                return Err(token.invalid("it is not a bearer token: give one word of printable ASCII"));
            }
            user.token = Some(text.into());
        }
        if let Some((cert, key)) = &secrets.identity {
            cert.certificates().and(key.private_key())?;
            user.client_certificate_data = Some(BASE64_STANDARD.encode(cert.bytes()));
            user.client_key_data = Some(BASE64_STANDARD.encode(key.bytes()).into());
        }
        let roots = secrets.ca.as_ref().map(|ca| ca.certificates()).transpose()?;
        Ok(Self {
            // The whole user: the server would prefer the kubeconfig's certificate to our token.
            user: (secrets.password.is_some() || secrets.identity.is_some()).then_some(user),
            roots: roots.map(|roots| roots.iter().map(|root| root.to_vec()).collect()),
        })
    }

    fn apply(&self, mut config: kube::Config, server: Uri) -> kube::Config {
        config.cluster_url = server;
        if let Some(user) = &self.user {
            config.auth_info = user.clone();
        }
        if self.roots.is_some() {
            config.root_cert.clone_from(&self.roots);
            config.root_cert_file = None;
            config.accept_invalid_certs = false;
        }
        config
    }
}

/// Returns the same URL for another server.
fn at(url: &Uri, server: &str) -> Result<Uri> {
    let mut parts = url.clone().into_parts();
    parts.authority = server.parse().ok();
    Uri::from_parts(parts).map_err(|cause| invalid(format!("cannot use the server {server}: {cause}")))
}

/// Like kube's own client, but with [`Tls`], and with `TCP_NODELAY`. Without that, the first request on each connection
/// waits some 40 ms for the acknowledgement of the TLS handshake (the bench "crash under elect revoke").
fn client(config: kube::Config, proxy: Option<Proxy>) -> Result<Client, BoxError> {
    let auth = config.auth_layer()?;
    let tls = Tls::new(&config, auth.is_some())?;
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(config.connect_timeout);
    let Some(proxy) = proxy else { return client_on(&config, auth, tls.over(tcp)) };
    let named = proxy.clone();
    let blame = move |cause: BoxError| named.blame(&cause);
    if proxy.url.scheme_str() == Some("socks5") {
        return client_on(&config, auth, tls.over(proxy.socks(tcp).map_err(BoxError::from).map_err(blame)));
    }
    // As for `kubectl`, an `https` proxy needs a certificate of the cluster's authority.
    let tunnel = proxy.tunnel(tls.over(tcp));
    client_on(&config, auth, tls.over(tunnel.map_err(BoxError::from).map_err(blame)))
}

fn client_on<C>(config: &kube::Config, auth: Option<AuthLayer>, connector: C) -> Result<Client, BoxError>
where
    C: Service<Uri, Future: Send + Unpin, Error: Into<BoxError>> + Clone + Send + Sync + 'static,
    C::Response: legacy::connect::Connection + hyper::rt::Read + hyper::rt::Write + Send + Unpin,
{
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(auth)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(legacy::Client::builder(TokioExecutor::new()).build::<_, Full<Bytes>>(connector));
    Ok(Client::new(service, |service, request: Request| service.oneshot(request.map(Full::from))))
}

//! [`Connector`]: creates the library's built-in clients, each with the current credentials.

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use election_core::backend::{Credentials, Mutex, Secrets, crypto_provider};
use election_core::{BoxError, Result};
use http::header::USER_AGENT;
use http::{HeaderValue, Uri};
use http_body_util::Full;
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use kube::client::ConfigExt;
use kube::client::middleware::AuthLayer;
use kube::config::AuthInfo;
use tower::{Service, ServiceBuilder, ServiceExt};

use crate::client::{Client, NewConnection, Opener, Request};
use crate::config::Config;
use crate::error::{invalid, with_causes};
use crate::kubeconfig::Cluster;
use crate::proxy::Proxy;
use crate::tls::Tls;

/// The `User-Agent` header. It identifies this library in the audit log.
const PRODUCT: &str = concat!(env!("CARGO_PKG_NAME"), "/", env!("CARGO_PKG_VERSION"));

pub(crate) struct Connector {
    /// The URL of each API server.
    servers: Vec<Uri>,
    credentials: Credentials<Overrides>,
    /// The settings from which the last client was built.
    cluster: Arc<Mutex<Cluster>>,
}

/// The credentials from `token` and `tls`, which override those of the kubeconfig or the service account.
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
            return Err(invalid("`ca`, `cert` and `key` require an `https://` server in the kubeconfig"));
        }
        let mut servers = config.servers.iter().map(|server| at(url, server)).collect::<Result<Vec<_>>>()?;
        if servers.is_empty() {
            servers.push(url.clone());
        }
        let namespace = cluster.settings.default_namespace.clone();
        let connector = Self {
            servers,
            credentials: Credentials::new(config.token.as_ref(), config.tls.as_ref(), Overrides::new),
            cluster: Arc::new(Mutex::new(cluster)),
        };
        Ok((connector, namespace))
    }

    /// Returns a factory for a client. `generation` counts how often the client has been replaced, and each
    /// replacement connects to the next server in the list.
    pub(crate) async fn opener(&self, generation: usize) -> Result<Opener> {
        let overrides = self.credentials.load().await?;
        let (server, last) = (self.servers[generation % self.servers.len()].clone(), self.cluster.clone());
        Ok(Opener::new(move || {
            let mut cluster = last.lock().clone();
            cluster.reload();
            let proxy = Proxy::to(&server, cluster.proxy_url.as_deref())?;
            let client = client(overrides.apply(cluster.settings.clone(), server.clone()), proxy).map_err(
                |cause| format!("cannot use the certificates or the credentials: {}", with_causes(&*cause)),
            )?;
            *last.lock() = cluster;
            Ok(client)
        }))
    }
}

impl Overrides {
    fn new(secrets: &Secrets) -> Result<Self> {
        secrets.tls_client()?;
        let mut user = AuthInfo::default();
        if let Some(token) = &secrets.password {
            let text = token.text()?.trim();
            if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
                return Err(token.invalid("it is not a bearer token: expected printable ASCII, no spaces"));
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
            // Replace all user credentials, because the server would prefer the kubeconfig's certificate to our token.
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

/// Builds a client like kube's own, but with [`Tls`] and `TCP_NODELAY`. Without `TCP_NODELAY`, the first request on
/// each connection waits about 40 ms for the TLS handshake to be acknowledged. The benchmark "crash under elect
/// revoke" shows this delay.
fn client(mut config: kube::Config, proxy: Option<Proxy>) -> Result<Client, BoxError> {
    config.headers.push((USER_AGENT, HeaderValue::from_static(PRODUCT)));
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
    // As with `kubectl`, an `https` proxy needs a certificate from the cluster's CA.
    let tunnel = proxy.tunnel(tls.over(tcp));
    client_on(&config, auth, tls.over(tunnel.map_err(BoxError::from).map_err(blame)))
}

fn client_on<C>(config: &kube::Config, auth: Option<AuthLayer>, connector: C) -> Result<Client, BoxError>
where
    C: Service<Uri, Future: Send + Unpin, Error: Into<BoxError>> + Clone + Send + Sync + 'static,
    C::Response: legacy::connect::Connection + hyper::rt::Read + hyper::rt::Write + Send + Unpin,
{
    let mut builder = legacy::Client::builder(TokioExecutor::new());
    let pooled = builder.build(connector.clone());
    let unpooled = builder.pool_max_idle_per_host(0).build(connector);
    let send = move |request: http::Request<Full<Bytes>>| match request.extensions().get() {
        Some(NewConnection) => unpooled.request(request),
        None => pooled.request(request),
    };
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(auth)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service_fn(send);
    Ok(Client::new(service, |service, request: Request| service.oneshot(request.map(Full::from))))
}

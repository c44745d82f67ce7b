//! [`Connection`]: kube's client, built from a kubeconfig or the pod's service account, and replaced after a failure.

use std::sync::atomic::{AtomicUsize, Ordering};

use election_core::{Kind, Result};
use http::Uri;
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use kube::Client;
use kube::client::ConfigExt;
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use tokio::sync::Mutex;
use tokio_rustls::rustls::crypto::ring;
use tower::{BoxError, ServiceBuilder};

use crate::config::Config;
use crate::error::{error, invalid, with_causes};

pub(crate) struct Connection {
    /// One entry for each API server. Empty for the application's own client, which is never replaced.
    servers: Vec<kube::Config>,
    /// The generation of the client to use: the number of failures so far.
    wanted: AtomicUsize,
    current: Mutex<(usize, Client)>,
}

impl Connection {
    /// Loads the configuration and builds the first client. This sends no request.
    pub(crate) async fn load(config: &Config) -> Result<Self> {
        let mut first = load_kubeconfig(config).await?;
        // kube's own retries would hide an overloaded server until the request times out.
        first.default_retry = false;
        let mut servers =
            config.servers.iter().map(|server| at(&first, server)).collect::<Result<Vec<_>>>()?;
        if servers.is_empty() {
            servers.push(first);
        }
        let client = build(servers[0].clone(), Kind::InvalidConfig).await?;
        Ok(Self { servers, ..Self::of(client) })
    }

    pub(crate) fn of(client: Client) -> Self {
        Self { servers: Vec::new(), wanted: 0.into(), current: Mutex::new((0, client)) }
    }

    /// Returns the client and its generation.
    pub(crate) async fn client(&self) -> Result<(usize, Client)> {
        let mut current = self.current.lock().await;
        let wanted = self.wanted.load(Ordering::Relaxed);
        if current.0 != wanted && !self.servers.is_empty() {
            let server = self.servers[wanted % self.servers.len()].clone();
            *current = (wanted, build(server, Kind::Unavailable).await?);
        }
        Ok(current.clone())
    }

    /// Makes later requests use a new client, unless the one of this generation was already replaced.
    ///
    /// The new one goes to the next server and reads the token file again. It also has none of the old one's pooled
    /// connections, each of which would cost another timeout if their server is cut off.
    pub(crate) fn replace(&self, generation: usize) {
        self.wanted.fetch_max(generation + 1, Ordering::Relaxed);
    }
}

async fn load_kubeconfig(config: &Config) -> Result<kube::Config> {
    let options = KubeConfigOptions { context: config.context.clone(), ..Default::default() };
    let file = match &config.kubeconfig {
        Some(path) => Kubeconfig::read_from(path),
        None => Kubeconfig::read(),
    };
    let loaded = match file {
        Ok(file) => kube::Config::from_custom_kubeconfig(file, &options).await,
        Err(cause) => Err(cause),
    };
    let why = match loaded {
        Ok(loaded) => return Ok(loaded),
        // The parser's message quotes the file, which contains credentials.
        Err(KubeconfigError::Parse(_)) => "it is not valid YAML, or not a kubeconfig".to_owned(),
        Err(cause) => with_causes(&cause),
    };
    if config.kubeconfig.is_some() || config.context.is_some() {
        return Err(invalid(format!("cannot use the kubeconfig: {why}")));
    }
    kube::Config::incluster().map_err(|cause| {
        invalid(format!(
            "found neither a kubeconfig ({why}) nor a pod's service account ({cause}): give kubeconfig=FILE, or run \
             in a pod that mounts its token"
        ))
    })
}

/// Returns the same configuration for another server.
fn at(config: &kube::Config, server: &str) -> Result<kube::Config> {
    let (mut config, mut parts) = (config.clone(), config.cluster_url.clone().into_parts());
    parts.authority = server.parse().ok();
    config.cluster_url = Uri::from_parts(parts)
        .map_err(|cause| invalid(format!("cannot use the server {server}: {cause}")))?;
    Ok(config)
}

async fn build(config: kube::Config, kind: Kind) -> Result<Client> {
    // kube uses the process's default provider, and rustls panics if there is none and two are compiled in. This fails,
    // and changes nothing, if the application has installed one.
    let _ = ring::default_provider().install_default();
    // It reads files, and may run a credential plugin.
    let built = tokio::task::spawn_blocking(|| client(config).map_err(|cause| with_causes(&cause)));
    let built = built.await.unwrap_or_else(|cause| Err(cause.to_string()));
    built.map_err(|cause| error(kind, format!("cannot use the certificates or the credentials: {cause}")))
}

/// Like kube's own client, but with `TCP_NODELAY`. Without it, the first request on each connection waits some 40 ms for
/// the acknowledgement of the TLS handshake (the bench "crash under elect revoke").
fn client(config: kube::Config) -> kube::Result<Client> {
    if config.proxy_url.is_some() {
        return Client::try_from(config);
    }
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(config.connect_timeout);
    let tls = config.rustls_https_connector_with_connector(tcp)?;
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(legacy::Client::builder(TokioExecutor::new()).build(tls));
    Ok(Client::new(service, config.default_namespace))
}

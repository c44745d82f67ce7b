//! [`Config`] and its URL.

use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use election_core::backend::url::{Syntax, Url};
use election_core::backend::{SessionOptionsExt, TimingExt, TlsOptionsExt};
use election_core::{BoxError, Credential, Error, Result, SessionOptions, Timing, TlsOptions};
use serde::{Deserialize, Deserializer};

use crate::client::{Client, Opener};
use crate::error::{BACKEND, invalid, with_causes};
use crate::names::is_object_name;

const SYNTAX: Syntax = Syntax::new(BACKEND, &["kubernetes"]).with_default_port(443);

/// The settings of a [`Coordinator`](election_core::Coordinator). Parse them from a URL, deserialise them
/// from a URL or a map of its parameters, or set the fields of `Config::default()`.
///
/// In a pod, `kubernetes://` is a complete URL. Elsewhere, the same URL uses the kubeconfig that `kubectl` would
/// use. URLs require a TLS feature and the `url` feature, which the `kubernetes` feature of `election` enables.
/// Without these features, pass your existing [client](Self::with_client).
///
/// | URL | field | default |
/// | --- | --- | --- |
/// | `h1:6443,h2:6443` | [`servers`](Self::servers) | the server of the kubeconfig or the pod |
/// | `token_file=FILE` | [`token`](Self::token) | from the kubeconfig or the pod |
/// | `ca`, `cert`, `key` | [`tls`](Self::tls) | from the kubeconfig or the pod |
/// | `ttl`, `timeout`, `drift`, `margin`, `lock_dir`, `lock_linger`, `accept_data_loss`, `session_file` | [`session`](Self::session) | a TTL of 15 s, a timeout of 4 s |
/// | `namespace=jobs` | [`namespace`](Self::namespace) | from the pod or the kubeconfig's context, or else `default` |
/// | `kubeconfig=FILE` | [`kubeconfig`](Self::kubeconfig) | `$KUBECONFIG`, `~/.kube/config`, or the pod's service account |
/// | `context=NAME` | [`context`](Self::context) | the kubeconfig's current context |
/// | `label=yes` | [`label`](Self::label) | `no` |
/// | `pod=billing-0` | [`pod`](Self::pod) | the pod that the process runs in |
/// | `check_address=no` | [`check_address`](Self::check_address) | `yes` |
///
/// With `servers` and `ca`, neither a kubeconfig nor the pod's service account is used, unless `kubeconfig` or `context`
/// is given: `kubernetes://h1:6443?ca=ca.pem&token_file=token&namespace=jobs`.
///
/// The pod's service account is used only if `$KUBECONFIG` is not set and `~/.kube/config` does not exist. A kubeconfig
/// that is empty or damaged is an error, because falling back to the pod could select a different namespace.
///
/// Proxies (`http`, `https`, `socks5`) are chosen as in `kubectl`, even in a pod. The kubeconfig's `proxy-url` is
/// used if it is set. Otherwise `$HTTPS_PROXY` is used, unless the server is on loopback or `$NO_PROXY` lists it.
///
/// Credentials can rotate. When a connection fails or the server rejects the credentials, all credentials and the
/// kubeconfig are read again. The process keeps the context, the server and the namespace that it started with. If
/// the kubeconfig now specifies different ones, or cannot be read, the process only logs a warning.
///
/// # Connecting
/// Connecting writes nothing, but checks the permissions. If they do not even allow observing, it fails with
/// [`PermissionDenied`](election_core::ErrorKind::PermissionDenied), and the error lists the missing verbs.
/// If the API server throttles the check, the coordinator logs a warning and continues without it.
/// <!-- tested by `a_rejected_permission_check_does_not_block_a_campaign`,
/// `a_queued_permission_check_does_not_block_a_campaign` -->
///
/// The session's id is part of `holderIdentity`; a coordinator that has no candidates may not have opened a
/// session.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// The API servers of one cluster as `host:port`, if no load balancer is in front of them. The next one is used
    /// when one fails. Their certificates must be valid for these hosts.
    pub servers: Vec<String>,
    /// A bearer token. It replaces all user credentials from the kubeconfig or the pod's service account.
    pub token: Option<Credential>,
    /// The TLS files. `ca` is optional, and replaces the CA certificate of the kubeconfig or the pod. `cert` and
    /// `key` replace the user credentials, as a [`token`](Self::token) does.
    pub tls: Option<TlsOptions>,
    /// The TTL of the session, and the other settings that all backends have.
    ///
    /// `leaseDurationSeconds` is the TTL, rounded up. In an election with client-go's candidates it must not exceed their
    /// `LeaseDuration`: see the [crate's documentation](crate).
    pub session: SessionOptions,
    /// The namespace of the Leases. All candidates of an election must use the same namespace.
    pub namespace: Option<String>,
    /// The file with the cluster's address and the credentials.
    pub kubeconfig: Option<PathBuf>,
    /// The kubeconfig context to use.
    pub context: Option<String>,
    /// Whether the leader's pod gets the label `leader.election/<name of the Lease>: "true"`, for a Service to select.
    pub label: bool,
    /// The pod to [`label`](Self::label), in [`namespace`](Self::namespace).
    pub pod: Option<String>,
    /// Whether each session opens an extra connection twice per TTL, to detect that the server's address now leads to
    /// another cluster. The session and its leaderships then end. This does not apply to a [client](Self::with_client)
    /// that the application provides.
    pub check_address: bool,
    /// The application's client, and its namespace.
    pub(crate) client: Option<(Opener, String)>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            servers: Vec::new(),
            token: None,
            tls: None,
            session: SessionOptions::new(Duration::from_secs(15), Duration::from_secs(4)),
            namespace: None,
            kubeconfig: None,
            context: None,
            label: false,
            pod: None,
            check_address: true,
            client: None,
        }
    }
}

impl FromStr for Config {
    type Err = Error;

    fn from_str(url: &str) -> Result<Self> {
        // An '@' outside a parameter's value suggests that the URL contains a password. Reject the URL here,
        // because a later error could quote the password as a path or a parameter name.
        if url.split('&').any(|part| part.split('=').next().is_some_and(|name| name.contains('@'))) {
            return Err(invalid_server());
        }
        SYNTAX.parse(url, Self::read)
    }
}

impl<'de> Deserialize<'de> for Config {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        SYNTAX.deserialize(deserializer)
    }
}

impl Config {
    fn read(url: &mut Url<'_>) -> Result<Self> {
        let mut config = Self {
            servers: url.servers(),
            token: url.take("token_file")?,
            tls: url.tls()?,
            namespace: url.take("namespace")?,
            kubeconfig: url.take("kubeconfig")?,
            context: url.take("context")?,
            pod: url.take("pod")?,
            ..Self::default()
        };
        url.read("label", &mut config.label)?;
        url.read("check_address", &mut config.check_address)?;
        url.read_session(&mut config.session)?;
        // Require a port. `kubernetes://jobs` most likely means a namespace, and treating it as a host name would
        // retry for ever.
        if !url.path().is_empty() || config.servers.iter().any(|server| !server.contains(':')) {
            return Err(invalid_server());
        }
        url.defer(config.validate());
        Ok(config)
    }

    /// Sends all requests through the application's client, instead of using the servers, credentials and kubeconfig of
    /// this `Config`. The Leases are in `namespace`, unless the [field](Self::namespace) is set.
    ///
    /// - `open` creates a new client, always for the same cluster. It is called when the coordinator connects, and
    ///   after a failure that a new client may fix, such as a timeout or a rejected token. It runs on the library's
    ///   own runtime, and may block. While `open` fails, the previous client remains in use.
    /// - `send` receives a clone of that client, and a request whose URI has only a path and a query. It must return
    ///   the response regardless of its status, without waiting for the body.
    ///
    /// The following code works with every version of kube that uses `http` 1:
    ///
    /// ```no_run
    /// # async fn connect() -> Result<(), election_core::BoxError> {
    /// use election_core::Coordinator;
    /// use election_kubernetes::Config;
    ///
    /// let cluster = kube::Config::infer().await?;
    /// let namespace = cluster.default_namespace.clone();
    /// let open = move || kube::Client::try_from(cluster.clone());
    /// let config = Config::default()
    ///     .with_client(&namespace, open, async |client, request| client.send(request.map(Into::into)).await);
    /// let coordinator = Coordinator::connect(config).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// `open` may also return a clone of your existing client. But then a blocked runtime, a revoked token or broken
    /// pooled connections can make the process lose its leadership.
    #[must_use]
    pub fn with_client<C, O, F, B, E>(
        self,
        namespace: &str,
        open: impl Fn() -> Result<C, O> + Send + Sync + 'static,
        send: impl Fn(C, http::Request<Vec<u8>>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        C: Clone + Send + Sync + 'static,
        O: Into<BoxError>,
        F: Future<Output = Result<http::Response<B>, E>> + Send + 'static,
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
        E: Into<BoxError>,
    {
        let send = Arc::new(send);
        let opener = Opener::new(move || {
            let client =
                open().map_err(|cause| format!("cannot open a client: {}", with_causes(&*cause.into())))?;
            let send = send.clone();
            Ok(Client::new(client, move |client, request| Box::pin(send(client, request))))
        });
        Self { client: Some((opener, namespace.trim().into())), ..self }
    }

    /// Checks that the settings are in range and consistent with each other. Parsing and connecting do so too.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::ErrorKind::InvalidConfig), naming the setting and its limit.
    pub fn validate(&self) -> Result<()> {
        if self.servers.iter().any(|server| SYNTAX.address(server).is_err()) {
            return Err(invalid_server());
        }
        self.tls.iter().try_for_each(TlsOptions::validate_identity)?;
        self.session.validate()?;
        self.timing().validate(0)?;
        if let Some(name) = self.namespace.as_ref().or(self.client.as_ref().map(|(_, namespace)| namespace))
            && (!is_object_name(name) || name.len() > 63 || name.contains('.'))
        {
            return Err(invalid(format!(
                "`namespace` is {name:?}: use 1 to 63 characters from `a-z`, `0-9` and `-`, with no `-` at either end"
            )));
        }
        if let Some(name) = self.pod.as_ref().filter(|name| !is_object_name(name)) {
            return Err(invalid(format!("`pod` is {name:?}: use the name that `kubectl get pods` shows")));
        }
        Ok(())
    }

    pub(crate) fn timing(&self) -> Timing {
        self.session.adjust(Timing::for_ttl(self.session.ttl), 0)
    }
}

/// Returns the error for an invalid server address. It does not quote the address, which may contain a secret.
fn invalid_server() -> Error {
    invalid(
        "a server address is invalid: specify a comma-separated list of `host:port`, or no server at all. Credentials \
         belong in a kubeconfig or `?token_file=FILE`, and the namespace in `?namespace=NAME`",
    )
}

#[cfg(test)]
mod tests;

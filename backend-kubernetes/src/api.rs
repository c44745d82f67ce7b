//! [`Api`]: sends requests to the API server. Each request has a timeout and respects `Retry-After`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use election_core::backend::url::encode;
use election_core::backend::{ErrorExt, Mutex, Retry};
use election_core::clock::rounded;
use election_core::{ErrorKind, Result};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, future};
use http::Method;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http_body_util::BodyExt;
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until, timeout};

use crate::client::{Client, NewConnection, Response};
use crate::config::Config;
use crate::connection::Connection;
use crate::error::{Failure, error, from_status, is_transient};
use crate::object::{Lease, List, WatchEvent};

/// A request that is being built.
pub(crate) type Request = http::Result<crate::client::Request>;

/// The Leases that a list or a watch covers.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Selector<'a> {
    Name(&'a str),
    Labels(&'a str),
}

#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) namespace: Arc<str>,
    pub(crate) timeout: Duration,
    connection: Arc<Connection>,
    /// No request is sent before this instant, which `Retry-After` sets.
    resumes: Arc<Mutex<Instant>>,
    /// The longest wait for `Retry-After`, so that one throttled request cannot cause the loss of a leadership.
    longest_pause: Duration,
    namespace_existed: Arc<AtomicBool>,
    uses_new_connections: bool,
}

impl Api {
    /// Validates the settings, and finds the cluster. This sends no request.
    pub(crate) fn new(config: &Config) -> Result<Self> {
        config.validate()?;
        let (connection, namespace) = Connection::new(config)?;
        Ok(Self {
            namespace: config.namespace.as_deref().unwrap_or(namespace.trim()).into(),
            timeout: config.session.timeout,
            connection: Arc::new(connection),
            resumes: Arc::new(Mutex::new(Instant::now())),
            longest_pause: config.timing().attempt_timeout,
            namespace_existed: Arc::default(),
            uses_new_connections: false,
        })
    }

    /// Returns whether a write has shown that the namespace existed. A list also succeeds in a missing namespace.
    pub(crate) fn namespace_existed(&self) -> bool {
        self.namespace_existed.load(Relaxed)
    }

    pub(crate) fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns an `Api` that opens a connection for each request. If that fails, the open connections stay in use,
    /// unless a certificate or the login is rejected: the address may then lead to a cluster with another CA.
    pub(crate) fn on_new_connections(&self) -> Self {
        // Another server may answer, whose `Retry-After` must not delay renewals.
        Self { uses_new_connections: true, resumes: Arc::new(Mutex::new(Instant::now())), ..self.clone() }
    }

    /// Lists Leases with a linearizable read. Returns the Leases, and the revision at which they were read.
    ///
    /// Single Leases are read this way too, because a `get` of a missing Lease returns no revision.
    pub(crate) async fn list(&self, selector: Selector<'_>) -> Result<(Vec<Lease>, u64)> {
        let request = http::Request::get(self.leases(&format!("?{}", selector.query()))).body(Vec::new());
        let list: List<Lease> = self.send(&self.action("list"), request).await?;
        Ok((list.items.unwrap_or_default(), revision(list.metadata.resource_version.as_deref())?))
    }

    pub(crate) async fn read(&self, name: &str) -> Result<Option<Lease>> {
        Ok(self.list(Selector::Name(name)).await?.0.pop())
    }

    /// Creates a Lease. Returns `None` if the Lease already exists.
    pub(crate) async fn create(&self, lease: &Lease) -> Result<Option<Lease>> {
        let request = with_json(Method::POST, &self.leases(""), lease);
        self.write(&[409], "create", request).await
    }

    /// Replaces a Lease with a compare-and-swap on its `resourceVersion` and `uid`. Returns `None` if either has
    /// changed.
    ///
    /// Without the `uid`, the server would recreate a deleted Lease unconditionally.
    pub(crate) async fn replace(&self, lease: Lease) -> Result<Option<Lease>> {
        let request = with_json(Method::PUT, &self.leases(&format!("/{}", lease.metadata.name)), &lease);
        self.write(&[404, 409], "update", request).await
    }

    async fn write(&self, conflicts: &[u16], verb: &str, request: Request) -> Result<Option<Lease>> {
        let stored = self.send_unless(conflicts, &self.action(verb), request).await?;
        self.namespace_existed.fetch_or(stored.is_some(), Relaxed);
        Ok(stored)
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<()> {
        let request = with_json(Method::DELETE, &self.leases(&format!("/{name}")), &json!({}));
        self.send_unless::<IgnoredAny>(&[404], &self.action("delete"), request).await.map(drop)
    }

    /// Like `delete`, but also succeeds if the deletion is forbidden.
    pub(crate) async fn delete_if_permitted(&self, name: &str) -> Result<()> {
        let request = with_json(Method::DELETE, &self.leases(&format!("/{name}")), &json!({}));
        self.send_unless::<IgnoredAny>(&[403, 404], &self.action("delete"), request).await.map(drop)
    }

    /// Deletes a Lease, unless it has changed since `version`.
    pub(crate) async fn delete_version(&self, name: &str, version: u64) -> Result<()> {
        let unchanged = json!({ "preconditions": { "resourceVersion": version.to_string() } });
        let request = with_json(Method::DELETE, &self.leases(&format!("/{name}")), &unchanged);
        self.send_unless::<IgnoredAny>(&[404, 409], &self.action("delete"), request).await.map(drop)
    }

    /// Watches the changes after a revision. The stream ends when the watch ends, for whatever reason.
    pub(crate) async fn watch(
        &self,
        selector: Selector<'_>,
        after: u64,
    ) -> Result<BoxStream<'static, WatchEvent>> {
        // `timeoutSeconds` is shorter than the time after which kube closes an idle connection.
        let query = format!("?watch=true&timeoutSeconds=290&resourceVersion={after}&{}", selector.query());
        let request = http::Request::get(self.leases(&query)).body(Vec::new());
        let open =
            |client: Client, request| async move { self.successful(client.send(request).await?).await };
        Ok(events(self.call(&self.action("watch"), request, open).await?))
    }

    /// Sends a request. `action` describes it in errors.
    pub(crate) async fn send<T: DeserializeOwned>(&self, action: &str, request: Request) -> Result<T> {
        let response = self.send_unless(&[], action, request).await?;
        response.ok_or_else(|| error(ErrorKind::Unexpected, format!("cannot {action}: no response")))
    }

    /// Like `send`, but returns `None` for these statuses.
    pub(crate) async fn send_unless<T: DeserializeOwned>(
        &self,
        statuses: &[u16],
        action: &str,
        request: Request,
    ) -> Result<Option<T>> {
        let body = self.call(action, request, |client, request| async move {
            let body = match self.successful(client.send(request).await?).await {
                Err(Failure::Status { code, .. }) if statuses.contains(&code) => return Ok(None),
                response => response?.into_body().collect().await?.to_bytes(),
            };
            serde_json::from_slice(&body).map(Some).map_err(|why| Failure::Foreign(why.into()))
        });
        body.await
    }

    /// Turns a response with an error status into a failure, and obeys its `Retry-After`.
    async fn successful(&self, response: Response) -> Result<Response, Failure> {
        if response.status().is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = body.collect().await?.to_bytes();
        if let Some(seconds) = head.headers.get(RETRY_AFTER).and_then(|text| text.to_str().ok()?.parse().ok())
        {
            *self.resumes.lock() = Instant::now() + Duration::from_secs(seconds).min(self.longest_pause);
        }
        let status = serde_json::from_slice::<Value>(&body).unwrap_or_default();
        // A redirect, 404 or 405 without a Kubernetes `Status` body comes from a gateway that temporarily has
        // no route to the API server. A gateway's other error statuses are treated like the API server's.
        if status["kind"] != "Status" && matches!(head.status.as_u16(), 300..400 | 404 | 405) {
            return Err(Failure::Foreign(head.status.to_string().into()));
        }
        let message = status["message"].as_str().map_or_else(|| String::from_utf8_lossy(&body), Into::into);
        Err(Failure::Status { code: head.status.as_u16(), message: message.into() })
    }

    /// Checks that the server is ready. A server that is still starting has not loaded the RBAC Roles yet, so
    /// it denies every request.
    pub(crate) async fn check_ready(&self) -> Result<()> {
        let (generation, client) = self.connection.client().await?;
        let mut request = http::Request::new(Vec::new());
        *request.uri_mut() = http::Uri::from_static("/readyz");
        match timeout(self.timeout, client.send(request)).await {
            Ok(Ok(response)) if response.status().is_success() => Ok(()),
            _ => {
                self.connection.replace(generation);
                Err(error(
                    ErrorKind::Unavailable,
                    "the API server is not ready (its `/readyz` check fails), and may deny permitted requests while it starts: retry later",
                ))
            }
        }
    }

    /// Runs an exchange with the server. If the credentials or the server's certificate are rejected, they may have
    /// been rotated. The request has then had no effect, so it is sent once more through a new client.
    async fn call<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        action: &str,
        request: Request,
        exchange: impl Fn(Client, crate::client::Request) -> F,
    ) -> Result<T> {
        let mut request = request.map_err(|cause| Failure::Malformed(cause.into()).during(action))?;
        if self.uses_new_connections {
            request.extensions_mut().insert(NewConnection);
        }
        let outcome = match self.attempt(action, |client| exchange(client, request.clone())).await? {
            Err(cause) if cause.is_unauthenticated() => {
                self.attempt(action, |client| exchange(client, request)).await?
            }
            outcome => outcome,
        };
        outcome.map_err(|cause| cause.during(action))
    }

    /// Runs one exchange, and replaces the client after a failure that a new client may fix.
    async fn attempt<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        action: &str,
        exchange: impl FnOnce(Client) -> F,
    ) -> Result<Result<T, Failure>> {
        let resumes = *self.resumes.lock();
        if resumes > Instant::now() {
            sleep_until(resumes).await;
        }
        let (generation, client) = self.connection.client().await?;
        let replace_client = || {
            if !self.uses_new_connections {
                self.connection.replace(generation);
            }
        };
        let cause = match timeout(self.timeout, exchange(client)).await {
            Ok(Ok(response)) => return Ok(Ok(response)),
            Ok(Err(cause)) => cause,
            Err(_) => {
                replace_client();
                let why = format!("no response within {:?}", rounded(self.timeout));
                return Err(error(
                    ErrorKind::Timeout,
                    format!("cannot {action}: {why}: check the API server"),
                ));
            }
        };
        match cause.is_unauthenticated() {
            true if self.uses_new_connections => self.connection.replace(generation),
            true => self.connection.discard(generation),
            false => {}
        }
        match &cause {
            Failure::Status { code: 403, message } => {
                let forbidden = from_status(action, 403, message);
                self.check_ready().await.map_err(|error| error.with_source(forbidden.reason()))?;
            }
            Failure::Status { code: 401..500, .. } => {}
            _ => replace_client(),
        }
        Ok(Err(cause))
    }

    /// Makes the next request use a new connection, which a load balancer may send to another server.
    pub(crate) fn reconnect(&self) {
        self.connection.generation().into_iter().for_each(|generation| self.connection.replace(generation));
    }

    /// Like [`reconnect`](Self::reconnect), but does not use the open connections even while no new client is available.
    pub(crate) fn disconnect(&self) {
        self.connection.generation().into_iter().for_each(|generation| self.connection.discard(generation));
    }

    /// Returns the path of the Leases, followed by `rest`.
    fn leases(&self, rest: &str) -> String {
        format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases{rest}", self.namespace)
    }

    fn action(&self, verb: &str) -> String {
        format!("{verb} leases in namespace {}", self.namespace)
    }
}

impl Selector<'_> {
    pub(crate) fn query(self) -> String {
        match self {
            Self::Name(name) => format!("fieldSelector={}", encode(&format!("metadata.name={name}"))),
            Self::Labels(labels) => format!("labelSelector={}", encode(labels)),
        }
    }
}

/// Parses a watch response, which has one JSON event per line. The stream ends at the first error.
fn events(response: Response) -> BoxStream<'static, WatchEvent> {
    let chunks = response.into_body().into_data_stream();
    let lines = chunks.scan(Vec::new(), |line, chunk| {
        let lines = chunk.ok().map(|chunk| {
            let complete = chunk.split_inclusive(|byte| *byte == b'\n').filter_map(|part| {
                line.extend_from_slice(part);
                part.ends_with(b"\n").then(|| std::mem::take(line))
            });
            stream::iter(complete.collect::<Vec<_>>())
        });
        future::ready(lines)
    });
    lines.flatten().scan((), |(), line| future::ready(serde_json::from_slice(&line).ok())).boxed()
}

/// Returns a policy that retries transient errors until `limit` has passed.
pub(crate) fn retry(limit: Duration) -> Retry {
    Retry::within(limit).retry_if(is_transient)
}

/// Parses a `resourceVersion`. It is a revision of the cluster's etcd, so it grows with every write.
pub(crate) fn revision(version: Option<&str>) -> Result<u64> {
    version.and_then(|version| version.parse().ok()).ok_or_else(|| {
        error(
            ErrorKind::Unexpected,
            format!(
                "the `resourceVersion` {version:?} is not a number, so it cannot serve as a fencing token"
            ),
        )
    })
}

pub(crate) fn with_json(method: Method, uri: &str, body: &impl Serialize) -> Request {
    let body = serde_json::to_vec(body).expect("an object has only strings as keys");
    http::Request::builder().method(method).uri(uri).header(CONTENT_TYPE, "application/json").body(body)
}

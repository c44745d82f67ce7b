//! [`Api`]: requests to the API server, each bounded by a timeout and held back while the server asks for that.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{Mutex, Retry};
use election_core::clock::rounded;
use election_core::{Kind, Result};
use futures::StreamExt;
use futures::stream::BoxStream;
use http::header::RETRY_AFTER;
use kube::api::{DeleteParams, ListParams, ObjectList, PostParams, Preconditions, WatchEvent, WatchParams};
use kube::client::Body;
use kube::core::request;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use tokio::time::{Instant, sleep_until, timeout};

use crate::config::Config;
use crate::connection::Connection;
use crate::error::{error, from_client, from_status, is_transient, is_unauthenticated};
use crate::object::Lease;

/// A request as kube's builder returns it.
pub(crate) type Request = Result<http::Request<Vec<u8>>, request::Error>;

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
    /// The limit of that wait, so that one rejected request cannot cost the leadership.
    longest_pause: Duration,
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
        })
    }

    pub(crate) fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// A linearizable read. Returns the Leases, and the revision at which they were read.
    ///
    /// Single Leases are read this way too, because the response to a `get` does not say when a Lease was absent.
    pub(crate) async fn list(&self, selector: Selector<'_>) -> Result<(Vec<Lease>, u64)> {
        let (field_selector, label_selector) = selector.fields_and_labels();
        let request =
            self.leases().list(&ListParams { field_selector, label_selector, ..Default::default() });
        let list: ObjectList<Lease> = self.send(&self.action("list"), request).await?;
        Ok((list.items, revision(list.metadata.resource_version.as_deref())?))
    }

    pub(crate) async fn read(&self, name: &str) -> Result<Option<Lease>> {
        Ok(self.list(Selector::Name(name)).await?.0.pop())
    }

    /// Returns `None` if the Lease already exists.
    pub(crate) async fn create(&self, lease: &Lease) -> Result<Option<Lease>> {
        let request = json(lease).and_then(|body| self.leases().create(&PostParams::default(), body));
        self.send_unless(&[409], &self.action("create"), request).await
    }

    /// A compare-and-swap on the Lease's `resourceVersion` and `uid`. Returns `None` if either has changed.
    ///
    /// Without the `uid`, the server would create a deleted Lease anew and compare nothing.
    pub(crate) async fn replace(&self, lease: Lease) -> Result<Option<Lease>> {
        let name = lease.metadata.name.as_deref().unwrap_or_default();
        let request = json(&lease).and_then(|body| self.leases().replace(name, &PostParams::default(), body));
        self.send_unless(&[404, 409], &self.action("update"), request).await
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<()> {
        let request = self.leases().delete(name, &DeleteParams::default());
        self.send_unless::<IgnoredAny>(&[404], &self.action("delete"), request).await.map(drop)
    }

    /// Deletes a Lease, unless it has changed since `version`.
    pub(crate) async fn delete_version(&self, name: &str, version: u64) -> Result<()> {
        let unchanged = Preconditions { resource_version: Some(version.to_string()), uid: None };
        let request = self.leases().delete(name, &DeleteParams::default().preconditions(unchanged));
        self.send_unless::<IgnoredAny>(&[404, 409], &self.action("delete"), request).await.map(drop)
    }

    /// Watches the changes after a revision. The stream ends with the watch, for whatever reason.
    pub(crate) async fn watch(
        &self,
        selector: Selector<'_>,
        after: u64,
    ) -> Result<BoxStream<'static, WatchEvent<Lease>>> {
        let (field_selector, label_selector) = selector.fields_and_labels();
        let parameters =
            WatchParams { field_selector, label_selector, bookmarks: false, ..Default::default() };
        let request = self.leases().watch(&parameters, &after.to_string());
        let open =
            |client: kube::Client, request| async move { client.request_events::<Lease>(request).await };
        let events = self.call(&self.action("watch"), request, open).await?;
        Ok(events.scan((), |(), event| std::future::ready(event.ok())).boxed())
    }

    /// Sends a request. `action` describes it in errors.
    pub(crate) async fn send<T: DeserializeOwned>(&self, action: &str, request: Request) -> Result<T> {
        let response = self.send_unless(&[], action, request).await?;
        response.ok_or_else(|| error(Kind::Unexpected, format!("cannot {action}: no response")))
    }

    /// Like `send`, but returns `None` for these statuses.
    pub(crate) async fn send_unless<T: DeserializeOwned>(
        &self,
        statuses: &[u16],
        action: &str,
        request: Request,
    ) -> Result<Option<T>> {
        let body = self.call(action, request, |client, request| async move {
            let response = client.send(request.map(Body::from)).await?;
            let (head, body) = response.into_parts();
            let code = head.status.as_u16();
            let body = body.collect_bytes().await?;
            if head.status.is_success() {
                return serde_json::from_slice(&body).map(Some).map_err(kube::Error::SerdeError);
            }
            if statuses.contains(&code) {
                return Ok(None);
            }
            if let Some(seconds) =
                head.headers.get(RETRY_AFTER).and_then(|text| text.to_str().ok()?.parse().ok())
            {
                let pause = Duration::from_secs(seconds).min(self.longest_pause);
                *self.resumes.lock() = Instant::now() + pause;
            }
            let status = serde_json::from_slice::<Value>(&body).unwrap_or_default();
            let message =
                status["message"].as_str().map_or_else(|| String::from_utf8_lossy(&body), Into::into);
            Err(kube::Error::Api(kube::core::Status::failure(&message, "").with_code(code).boxed()))
        });
        body.await
    }

    /// Checks that the server has started. Until then it has not loaded the Roles, and forbids everything.
    pub(crate) async fn check_ready(&self) -> Result<()> {
        let (generation, client) = self.connection.client().await?;
        let mut request = http::Request::new(Body::empty());
        *request.uri_mut() = http::Uri::from_static("/readyz");
        match timeout(self.timeout, client.send(request)).await {
            Ok(Ok(response)) if response.status().is_success() => Ok(()),
            _ => {
                self.connection.replace(generation);
                Err(error(Kind::Unavailable, "the API server refuses the request, and /readyz is not ok"))
            }
        }
    }

    /// Runs an exchange with the server. If the credentials or the server's certificate are rejected, the request has had
    /// no effect, and is sent once more by a new client: they may have been rotated.
    async fn call<T, F: Future<Output = kube::Result<T>>>(
        &self,
        action: &str,
        request: Request,
        exchange: impl Fn(kube::Client, http::Request<Vec<u8>>) -> F,
    ) -> Result<T> {
        let request = request.map_err(|cause| from_client(action, &kube::Error::BuildRequest(cause)))?;
        let outcome = match self.attempt(action, |client| exchange(client, request.clone())).await? {
            Err(cause) if is_unauthenticated(&cause) => {
                self.attempt(action, |client| exchange(client, request)).await?
            }
            outcome => outcome,
        };
        outcome.map_err(|cause| from_client(action, &cause))
    }

    /// Runs one exchange, and replaces the client if another one may do better.
    async fn attempt<T, F: Future<Output = kube::Result<T>>>(
        &self,
        action: &str,
        exchange: impl FnOnce(kube::Client) -> F,
    ) -> Result<kube::Result<T>> {
        let resumes = *self.resumes.lock();
        if resumes > Instant::now() {
            sleep_until(resumes).await;
        }
        let (generation, client) = self.connection.client().await?;
        let cause = match timeout(self.timeout, exchange(client)).await {
            Ok(Ok(response)) => return Ok(Ok(response)),
            Ok(Err(cause)) => cause,
            Err(_) => {
                self.connection.replace(generation);
                let why = format!("no response within {:?}", rounded(self.timeout));
                return Err(error(Kind::Timeout, format!("cannot {action}: {why}: check the API server")));
            }
        };
        if is_unauthenticated(&cause) {
            self.connection.replace(generation);
        }
        match &cause {
            kube::Error::Api(status) if status.code == 403 => {
                let forbidden = from_status(action, 403, &status.message);
                self.check_ready().await.map_err(|error| error.with_source(forbidden.reason()))?;
            }
            kube::Error::Api(status) if (401..500).contains(&status.code) => {}
            _ => self.connection.replace(generation),
        }
        Ok(Err(cause))
    }

    fn leases(&self) -> request::Request {
        request::Request::new(format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases", self.namespace))
    }

    fn action(&self, verb: &str) -> String {
        format!("{verb} leases in namespace {}", self.namespace)
    }
}

impl Selector<'_> {
    fn fields_and_labels(self) -> (Option<String>, Option<String>) {
        match self {
            Self::Name(name) => (Some(format!("metadata.name={name}")), None),
            Self::Labels(labels) => (None, Some(labels.into())),
        }
    }
}

/// Repeats failed attempts, until `limit` has passed.
pub(crate) fn retry(limit: Duration) -> Retry {
    Retry::within(limit).retry_if(is_transient)
}

/// Parses a `resourceVersion`. It is a revision of the cluster's etcd, so it grows with every write.
pub(crate) fn revision(version: Option<&str>) -> Result<u64> {
    version.and_then(|version| version.parse().ok()).ok_or_else(|| {
        error(
            Kind::Unexpected,
            format!("the resourceVersion {version:?} is not a number, so it cannot be a token"),
        )
    })
}

pub(crate) fn json(object: &impl serde::Serialize) -> Result<Vec<u8>, request::Error> {
    serde_json::to_vec(object).map_err(request::Error::SerializeBody)
}

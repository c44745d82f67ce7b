//! Middleware for [axum] 0.8 that restricts routes to the leader. Other processes reject the request, redirect it or,
//! with the feature `axum-forward`, forward it.
//!
//! ```no_run
//! use std::{future::pending, time::Duration};
//!
//! use axum::{Extension, Router, routing::post};
//! use election::axum::{LeaderLayer, NotLeader};
//! use election::{Candidate, ElectorExt, LeadershipGuard, LeadershipHandle, shutdown_signal};
//!
//! /// Runs only on the leader. Send the token with every write: see `election::fencing`.
//! async fn charge(Extension(leadership): Extension<LeadershipGuard>) -> String {
//!     format!("charged under token {}\n", leadership.token())
//! }
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let coordinator = election::connect("etcd://127.0.0.1:2379").await?;
//! let elector = coordinator.elector("billing")?;
//! // The value is the address at which clients and other processes can reach this process.
//! let me = Candidate::new("worker-1")?.with_value("10.0.0.7:8080")?;
//! // All work is done by request handlers: the worker only holds the leadership.
//! let worker = elector.lead_until(shutdown_signal(), me, async |leadership: LeadershipHandle| {
//!     leadership.restart_watchdog(Duration::from_secs(30));
//!     leadership.idle(pending::<()>()).await.ok();
//!     Ok::<_, election::Error>(())
//! });
//! let layer = LeaderLayer::new(elector.clone(), NotLeader::Redirect);
//! let app = Router::new().route("/charge", post(charge).route_layer(layer));
//!
//! let listener = tokio::net::TcpListener::bind("0.0.0.0:8080").await?;
//! let server = axum::serve(listener, app).with_graceful_shutdown(shutdown_signal());
//! let server = tokio::spawn(server.into_future());
//! worker.await?; // returns after SIGTERM, once the last response is sent
//! // A client that never finishes its request must not keep the process from exiting.
//! if let Ok(served) = tokio::time::timeout(Duration::from_secs(10), server).await {
//!     served??;
//! }
//! coordinator.close().await?;
//! # Ok(()) }
//! ```

#[cfg(feature = "axum-forward")]
mod forward;

use std::fmt;
use std::sync::Arc;

use axum::extract::{OriginalUri, Request, State};
use axum::http::header::{HOST, RETRY_AFTER};
use axum::http::{StatusCode, Uri};
use axum::middleware::{FromFn, Next, from_fn_with_state};
use axum::response::{IntoResponse, Redirect, Response};
use election_core::Backoff;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use tokio::sync::watch;
use tower_layer::Layer;

use crate::{Elector, Leader, LeaderEvent, LeaderStatus};

/// How a process that is not the leader handles a request.
///
/// `Redirect` and `Forward` fall back to [`Refuse`](Self::Refuse) if the leader's address is unknown. So does `Forward`
/// if the leader is unreachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum NotLeader {
    /// Call the handler without a [`LeadershipGuard`](crate::LeadershipGuard). The handler should extract
    /// `Option<Extension<LeadershipGuard>>`.
    Pass,
    /// Respond with 503 and `retry-after: 1`. The `election-leader` header and the body contain the leader's address.
    Refuse,
    /// Respond with a 307 redirect to the same path and query on the leader. Clients must be able to reach its address.
    Redirect,
    /// Forward the request to the leader as a reverse proxy, over plain HTTP. Needs the feature `axum-forward`.
    ///
    /// A request is forwarded at most once. If it is unknown whether the leader processed it, the response is 502.
    ///
    /// Add the layer to a route, as in `post(handler).route_layer(layer)`, which forwards only that path and method.
    ///
    /// Only requests that match a route are forwarded, because the leader's address may serve paths that this port
    /// should not expose. Requests for a fallback or a nested service get 404. If the layer wraps the router from
    /// outside, no route has matched yet, so it responds with 404 instead of forwarding.
    #[cfg(feature = "axum-forward")]
    Forward,
}

/// A layer that passes requests through on the leader, and applies a [`NotLeader`] policy on other processes.
///
/// On the leader, the handler receives a [`LeadershipGuard`](crate::LeadershipGuard) as an
/// [`Extension`](axum::Extension). The process does not resign until the handler has returned its response. If a
/// streamed body acts as the leader, move the guard into it. If the leadership is lost, the handler is dropped and the
/// response is 503 without `retry-after`, because the request may have been partly processed.
///
/// The leader's address is its candidate's [value](crate::Candidate::with_value): `10.0.0.7:8080`, or a URL that starts
/// with `http://`. A process that does not lead never names its own address as the leader's.
#[derive(Clone)]
pub struct LeaderLayer {
    status: LeaderStatus,
    route: watch::Receiver<Option<Arc<Route>>>,
    not_leader: NotLeader,
    #[cfg(feature = "axum-forward")]
    forwarder: forward::Forwarder,
}

impl LeaderLayer {
    /// Creates a layer for routes that only the leader of `elector`'s election may handle.
    ///
    /// It follows the elector's [status](Elector::status), so it may be created before or after the worker, or in a
    /// process that never leads. The layer observes the election until its last clone is dropped.
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    #[must_use]
    pub fn new(elector: Arc<dyn Elector>, not_leader: NotLeader) -> Self {
        let (sender, route) = watch::channel(None);
        let layer = Self {
            status: elector.status(),
            route,
            not_leader,
            #[cfg(feature = "axum-forward")]
            forwarder: forward::Forwarder::new(elector.election()),
        };
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = follow(&*elector, &sender) => {}
            }
        });
        layer
    }

    async fn respond(self, mut request: Request, next: Next) -> Response {
        if let Some(leadership) = self.status.leadership() {
            request.extensions_mut().insert(leadership.clone());
            return leadership.run_until_lost(next.run(request)).await.unwrap_or_else(|error| {
                let body = format!("{error}; the request may have been partly processed\n");
                (StatusCode::SERVICE_UNAVAILABLE, body).into_response()
            });
        }
        // `Router::nest` strips its prefix from the request's URI.
        if let Some(OriginalUri(uri)) = request.extensions().get().cloned() {
            *request.uri_mut() = uri;
        }
        // This process's record can be first although its leadership has ended or not yet begun.
        let route = self.route.borrow().clone();
        let route =
            route.filter(|route| !self.status.is_self(&route.leader) && !route.points_to_host_of(&request));
        match (self.not_leader, route) {
            (NotLeader::Pass, _) => next.run(request).await,
            (NotLeader::Redirect, Some(route)) => {
                let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
                Redirect::temporary(&format!("{}{path}", route.url)).into_response()
            }
            #[cfg(feature = "axum-forward")]
            (NotLeader::Forward, Some(route)) => self.forwarder.forward(request, &route, self.route).await,
            (_, route) => refuse(route.as_deref()),
        }
    }
}

impl fmt::Debug for LeaderLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaderLayer")
            .field("status", &self.status)
            .field("not_leader", &self.not_leader)
            .finish_non_exhaustive()
    }
}

type Respond = fn(State<LeaderLayer>, Request, Next) -> BoxFuture<'static, Response>;

impl<S> Layer<S> for LeaderLayer {
    type Service = FromFn<Respond, Self, S, (State<Self>, Request)>;

    fn layer(&self, inner: S) -> Self::Service {
        let respond: Respond = |State(layer), request, next| layer.respond(request, next).boxed();
        from_fn_with_state(self.clone(), respond).layer(inner)
    }
}

/// The leader, and its address.
struct Route {
    leader: Leader,
    /// Without a trailing slash.
    url: String,
}

impl Route {
    /// Returns `None` if the leader's value is not an address.
    fn to(leader: &Leader) -> Option<Self> {
        let value = str::from_utf8(&leader.value).ok()?.trim_end_matches('/');
        let url = if value.contains("://") { value.to_owned() } else { format!("http://{value}") };
        let uri: Uri = url.parse().ok()?;
        uri.authority()?;
        Some(Self { leader: leader.clone(), url })
    }

    /// Whether the request was already sent to the leader's address, which is then one of this process.
    fn points_to_host_of(&self, request: &Request) -> bool {
        let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
        let host = host.or_else(|| request.uri().authority().map(|host| host.as_str()));
        host.is_some_and(|host| self.url.ends_with(&format!("://{host}")))
    }
}

/// Keeps the route up to date.
async fn follow(elector: &dyn Elector, route: &watch::Sender<Option<Arc<Route>>>) {
    let election = elector.election();
    let mut backoff = Backoff::default();
    loop {
        let mut events = elector.observe();
        while let Some(event) = events.next().await {
            match event {
                Ok(LeaderEvent::Elected(leader)) => {
                    backoff.reset();
                    let to_leader = Route::to(&leader);
                    if to_leader.is_none() {
                        tracing::warn!(
                            %election, leader = leader.id, value = %leader.value.escape_ascii(),
                            "the leader's value is not an address: set it to one such as 10.0.0.7:8080"
                        );
                    }
                    route.send_replace(to_leader.map(Arc::new));
                }
                Ok(LeaderEvent::Vacant) => drop(route.send_replace(None)),
                // Keep the route: the last leader may still lead, and checks that itself.
                Ok(LeaderEvent::Disconnected { .. }) => {}
                Err(error) if error.is_retryable() => break,
                Err(error) => {
                    tracing::warn!(%election, %error, "stopped observing the leader");
                    route.send_replace(None);
                    return;
                }
            }
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

fn refuse(route: Option<&Route>) -> Response {
    let status = StatusCode::SERVICE_UNAVAILABLE;
    let retry = [(RETRY_AFTER, "1")];
    match route {
        Some(Route { url, .. }) => {
            let body = format!("this process is not the leader; the leader is at {url}\n");
            (status, retry, [("election-leader", url.as_str())], body).into_response()
        }
        None => (status, retry, "this process is not the leader, and the leader's address is unknown\n")
            .into_response(),
    }
}

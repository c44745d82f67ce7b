//! Middleware for axum 0.8 that restricts routes to the leader. Other processes reject the request, redirect it or,
//! with the feature `axum-forward`, forward it.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use axum::{Extension, Router, routing::post};
//! use election::axum::{LeaderLayer, NotLeader};
//! use election::{Candidate, LeadershipGuard};
//!
//! /// Runs only on the leader. Send the token with every write: see `election::fencing`.
//! async fn refresh(Extension(leadership): Extension<LeadershipGuard>) -> String {
//!     format!("refreshed under token {}\n", leadership.token())
//! }
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let coordinator = election::connect("etcd://127.0.0.1:2379").await?;
//! // The value is the address at which clients and other processes can reach this process.
//! let me = Candidate::default().with_value("10.0.0.7:8080")?;
//! // No pause is needed, because the layer holds a guard for each request.
//! let worker = coordinator.worker("billing").candidate(me).flag_pause(Duration::ZERO).spawn_flag()?;
//! let layer = LeaderLayer::new(&worker, NotLeader::Redirect);
//! let app = Router::new().route("/refresh", post(refresh).route_layer(layer));
//!
//! let listener = tokio::net::TcpListener::bind("0.0.0.0:8080").await?;
//! axum::serve(listener, app).with_graceful_shutdown(worker.stopping_on_signal()).await?;
//! worker.shutdown().await?;
//! coordinator.close().await?;
//! # Ok(()) }
//! ```

mod body;
#[cfg(feature = "axum-forward")]
mod forward;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{OriginalUri, Request, State};
use axum::http::header::{HOST, RETRY_AFTER};
use axum::http::{StatusCode, Uri};
use axum::middleware::{FromFn, Next, from_fn_with_state};
use axum::response::{IntoResponse, Redirect, Response};
use election_core::Backoff;
use election_core::recipe::{should_log, status_in};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use tokio::sync::watch;
use tower_layer::Layer;

use self::body::Abortable;
use crate::{
    Elector, Error, ErrorKind, Leader, LeaderEvent, LeaderStatus, LeadershipGuard, LeadershipHandle, Loss,
    Worker,
};

/// How a process that is not the leader handles a request.
///
/// `Redirect` and `Forward` fall back to [`Refuse`](Self::Refuse) if the leader's address is unknown.
/// `Forward` also falls back if the leader is unreachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum NotLeader {
    /// Call the handler without a [`LeadershipGuard`]. The handler should extract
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
    /// Only requests that match a route are forwarded, because the leader's address may serve paths that this
    /// port should not expose. Requests for a fallback or a nested service get 404. If the layer wraps the
    /// whole router from outside, it runs before any route has matched, and so responds with 404 instead of
    /// forwarding.
    #[cfg(feature = "axum-forward")]
    Forward,
}

/// A layer that passes requests through on the leader, and applies a [`NotLeader`] policy on other processes.
///
/// On the leader, the handler receives a [`LeadershipGuard`] as an [`Extension`](axum::Extension).
///
/// The leader's address is its candidate's [value](crate::Candidate::with_value): `10.0.0.7:8080`, or a URL that starts
/// with `http://`. A process that does not lead never reports its own address as the leader's address.
///
/// # When the leadership ends
/// At a shutdown or a transfer, requests in progress have the [drain time](Self::drain) to finish. The
/// layer then drops their handlers and aborts their response bodies, and only then does the process resign.
/// If the leadership is lost, the layer aborts the requests immediately.
///
/// If a handler is dropped, the client gets 503 without `retry-after`, because the request may have been
/// partly processed. A streamed body, such as server-sent events, ends with an error, which closes the
/// client's connection.
///
/// The layer cannot close an upgraded connection, such as a WebSocket. Move the guard into the connection's
/// task, and end the task when [`cancelled`](crate::LeadershipHandle::cancelled) returns. The guide's page on
/// routing has an example.
#[derive(Clone)]
pub struct LeaderLayer {
    status: LeaderStatus,
    route: watch::Receiver<Option<Arc<Route>>>,
    not_leader: NotLeader,
    drain: Duration,
    #[cfg(feature = "axum-forward")]
    forwarder: forward::Forwarder,
}

impl LeaderLayer {
    /// Creates a layer for routes that this process may handle only while `worker` leads. If the routes are the
    /// leader's only work, start the worker with [`spawn_flag`](crate::WorkerBuilder::spawn_flag).
    ///
    /// The layer uses the worker's [status](Worker::status), and observes the election until its last clone is
    /// dropped. Once the worker has ended, the layer applies `not_leader` to every request.
    ///
    /// The layer does not know a request's shard, so it never treats the worker of a shard group as the leader.
    /// Call [`ShardGroup::status`](crate::shards::ShardGroup::status) in the handler instead.
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    #[must_use]
    pub fn new(worker: &Worker, not_leader: NotLeader) -> Self {
        let elector = worker.elector();
        let (sender, route) = watch::channel(None);
        let layer = Self {
            status: status_in(&worker.status(), elector.election()),
            route,
            not_leader,
            drain: Duration::from_secs(2),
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

    /// Sets the *drain time*: how long requests in progress may continue at a shutdown or a transfer. The default is 2 s.
    ///
    /// No process accepts new requests while the leader drains, so one slow client can cause 503 responses
    /// for all other clients for this long. If you have set a [watchdog](LeadershipHandle::restart_watchdog),
    /// it also limits the drain time.
    #[must_use]
    pub fn drain(self, drain: Duration) -> Self {
        Self { drain, ..self }
    }

    async fn respond(self, mut request: Request, next: Next) -> Response {
        if let Some(leadership) = self.status.leadership() {
            return respond_as_leader(leadership, self.drain, request, next).await;
        }
        // `Router::nest` strips its prefix from the request's URI.
        if let Some(OriginalUri(uri)) = request.extensions().get().cloned() {
            *request.uri_mut() = uri;
        }
        // Never send a client back to this process. Observers can see this process as the leader although its
        // leadership has ended or has not yet begun.
        let mut route = self.route.borrow().clone();
        let own =
            route.take_if(|route| self.status.is_self(&route.leader) || route.points_to_host_of(&request));
        if let Some(own) = own.filter(|_| !matches!(self.not_leader, NotLeader::Pass | NotLeader::Refuse)) {
            // Warn only if another leader announces this process's address, not while this process is
            // stepping down. With the value cleared, `is_self` compares only the token.
            let mut leader = own.leader.clone();
            leader.value.clear();
            if !self.status.is_self(&leader) {
                own.warn(
                    "responding with 503, because another candidate leads but announces this process's address",
                );
            }
        }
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

/// Runs the handler and then streams its response body, holding `guard` throughout. Both share one drain
/// time.
async fn respond_as_leader(
    guard: LeadershipGuard,
    drain: Duration,
    mut request: Request,
    next: Next,
) -> Response {
    request.extensions_mut().insert(guard.clone());
    let mut drained = Box::pin(drained(LeadershipHandle::clone(&guard), drain));
    let response = tokio::select! {
        biased;
        loss = &mut drained => Err(Error::from(loss)),
        response = guard.run_until_lost(next.run(request)) => response,
    };
    match response {
        Ok(response) => response.map(|body| Abortable::wrap(body, Some(guard), drained)),
        Err(error) => {
            let body = format!("{error}; the request may have been partly processed\n");
            (StatusCode::SERVICE_UNAVAILABLE, body).into_response()
        }
    }
}

/// Waits until a request has to end: `drain` after the leader was told to stop, or when the leadership has ended.
async fn drained(leadership: LeadershipHandle, drain: Duration) -> Loss {
    let loss = leadership.cancelled().await;
    if tokio::time::timeout(drain, leadership.ended()).await.is_err() && should_log("drain time is over") {
        tracing::warn!(
            election = %leadership.election(), ?drain,
            "the drain time has expired: aborting the requests in progress, so that this leader can resign. To give requests \
             more time, use `LeaderLayer::drain`"
        );
    }
    loss
}

impl fmt::Debug for LeaderLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaderLayer")
            .field("status", &self.status)
            .field("not_leader", &self.not_leader)
            .field("drain", &self.drain)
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
    /// The leader's base URL, without a trailing slash.
    url: String,
}

impl Route {
    /// Returns the route to `leader`, or `None` if its value is not an address. A wildcard address only
    /// causes a warning, because it can work between processes on the same host.
    fn to(leader: &Leader) -> Option<Self> {
        let value = str::from_utf8(&leader.value).ok()?.trim_end_matches('/');
        let url = if value.contains("://") { value.to_owned() } else { format!("http://{value}") };
        let uri: Uri = url.parse().ok()?;
        // A URI's host may contain characters that no host name does, such as `=` and `&`.
        let is_valid = |host: &&str| host.chars().all(|c| c.is_ascii_alphanumeric() || "-._:%".contains(c));
        let host = Some(uri.host()?.trim_matches(['[', ']'])).filter(is_valid)?;
        let route = Self { leader: leader.clone(), url };
        let is_any_host = host.is_empty() || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
        if is_any_host || uri.port_u16() == Some(0) {
            route.warn("the leader announces a wildcard address, which other hosts cannot connect to");
        }
        Some(route)
    }

    /// Logs a problem with the address, at most once a minute.
    fn warn(&self, problem: &str) {
        if should_log(&format!("{problem} {}", self.url)) {
            tracing::warn!(
                leader = self.leader.id,
                address = self.url,
                "{problem}. Check that each process passes its own reachable HTTP address, such as `10.0.0.7:8080`, to \
                 `Candidate::with_value`"
            );
        }
    }

    /// Returns whether the request's `Host` is the leader's address. Because this process received the request,
    /// that address then points to this process.
    fn points_to_host_of(&self, request: &Request) -> bool {
        let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
        let host = host.or_else(|| request.uri().authority().map(|host| host.as_str()));
        host.is_some_and(|host| self.url.ends_with(&format!("://{host}")))
    }
}

/// Observes the election, and updates `route` whenever the leader changes.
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
                            "the leader's value is not an address: pass one such as `10.0.0.7:8080` to `Candidate::with_value`"
                        );
                    }
                    route.send_replace(to_leader.map(Arc::new));
                }
                Ok(LeaderEvent::Vacant) => drop(route.send_replace(None)),
                // Keep the route. The last known leader may still lead, and checks its own leadership for
                // each request.
                Ok(LeaderEvent::Disconnected { .. }) => {}
                Err(error) if error.is_retryable() => break,
                Err(error) => {
                    if error.kind() != ErrorKind::Closed {
                        tracing::warn!(%election, %error, "cannot observe the election: the leader's address is unknown from now on");
                    }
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

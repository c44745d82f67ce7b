//! [`Forwarder`]: a reverse proxy to the leader.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{MatchedPath, Request};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum_reverse_proxy::{HostBehaviour, ProxyError, ProxyPolicy, ReverseProxy};
use election_core::backend::should_log;
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use tokio::sync::watch;

use super::body::Abortable;
use super::{Route, refuse};
use crate::ElectionName;

/// The timeout for connecting to the leader, whose host may be down.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait for a former leader's response after a new leader is elected.
const RESPONSE_GRACE: Duration = Duration::from_secs(1);

/// Forwards requests to the leader. Clones share one connection pool, and must be cheap, because the layer is
/// cloned for each request.
#[derive(Clone)]
pub(super) struct Forwarder {
    client: Arc<Client<HttpConnector, Body>>,
    election: ElectionName,
}

impl Forwarder {
    pub(super) fn new(election: &ElectionName) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector.set_nodelay(true);
        let client = Client::builder(TokioExecutor::new()).build(connector);
        Self { client: Arc::new(client), election: election.clone() }
    }

    /// Forwards `request` to the leader in `route`. If `routes` reports a newer leader, gives up after
    /// [`RESPONSE_GRACE`], even while streaming the response body.
    pub(super) async fn forward(
        &self,
        request: Request,
        route: &Route,
        mut routes: watch::Receiver<Option<Arc<Route>>>,
    ) -> Response {
        // `Router::layer` also wraps the fallback. Forwarding unmatched requests would expose every path that
        // the leader's port serves.
        if request.extensions().get::<MatchedPath>().is_none() {
            if should_log("no route to forward") {
                tracing::warn!(
                    election = %self.election, path = request.uri().path(),
                    "not forwarding a request that matched no route: if this path has a route, add the layer to that route \
                     instead of wrapping the router"
                );
            }
            return (
                StatusCode::NOT_FOUND,
                "no route matches this path, so it is not forwarded to the leader\n",
            )
                .into_response();
        }
        let policy = ProxyPolicy::new()
            .with_host_behaviour(HostBehaviour::Preserve)
            .with_via(format!("election-{}", self.election));
        let proxy =
            ReverseProxy::new_with_client("", &route.url, Client::clone(&self.client)).with_policy(policy);
        let token = route.leader.token;
        let mut replaced = Box::pin(async move {
            let newer = |now: &Option<Arc<Route>>| now.as_ref().is_some_and(|now| now.leader.token > token);
            drop(routes.wait_for(newer).await);
            tokio::time::sleep(RESPONSE_GRACE).await;
        });
        let Ok(response) = tokio::select! {
            response = proxy.proxy_request(request) => response,
            // A leader that is paused or partitioned may never respond.
            () = &mut replaced => {
                let body = "the leader has changed; the request may have been processed\n";
                return (StatusCode::BAD_GATEWAY, body).into_response();
            }
        };
        if response.extensions().get().is_some_and(ProxyError::is_connect) {
            route.warn(
                "cannot connect to the leader over plain HTTP: the leader is down, or its address is wrong",
            );
            return refuse(Some(route));
        }
        // The process at the leader's address does not lead either. It may even be this process.
        if response.status() == StatusCode::LOOP_DETECTED {
            route.warn("responding with 503, because the process at the leader's address is not the leader");
            return refuse(None);
        }
        response.map(|body| Abortable::wrap(body, None, replaced))
    }
}

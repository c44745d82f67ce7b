//! A third-party service that charges cards and sends mail over HTTP. It knows nothing of leaders or fencing tokens.
//!
//! | request | JSON body | idempotency key |
//! | --- | --- | --- |
//! | `POST /charges` | `reference`, `cents` | the header `Idempotency-Key` |
//! | `POST /messages` | `reference`, `to` | not supported |
//!
//! Like a real provider, it finishes a request even if the client has gone. These are the responses:
//!
//! | status | meaning |
//! | --- | --- |
//! | 201 | Done. The body has the `id` of the charge or message. |
//! | 402 | The card was declined, which happens above [`CARD_LIMIT`]. |
//! | 409 | A request with the same key is still in progress. |
//! | 422 | The body is invalid, or differs from that of an earlier request with the same key. |
//! | 500 | The provider has failed, possibly after it executed the request. See [`Request::fail`]. |
//!
//! Once a request has finished, every request with the same key gets the same response, even a 500, and has no
//! effect. The provider forgets a key 24 hours after its first use, and then executes the request again.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::routing::post;
use axum::{Json, Router};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// The largest amount that is not declined, in cents.
pub const CARD_LIMIT: i64 = 1_000_000;

const KEY_LIFETIME: Duration = Duration::from_hours(24);

/// How the provider behaves.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// How long a new charge or message takes.
    pub latency: Duration,
    /// If `false`, the provider treats every request as if the client had sent no idempotency key.
    pub honours_keys: bool,
}

/// A running provider.
#[derive(Debug, Clone)]
pub struct Provider {
    address: SocketAddr,
    options: Options,
    records: Arc<Mutex<Records>>,
}

#[derive(Debug, Default)]
struct Records {
    /// How often each reference was charged or sent.
    counts: BTreeMap<String, u32>,
    last_id: u64,
    keys: HashMap<HeaderValue, FirstRequest>,
    interceptor: Option<mpsc::UnboundedSender<Request>>,
}

/// The first request with a key.
#[derive(Debug)]
struct FirstRequest {
    body: Body,
    /// `None` while the request is in progress.
    response: Option<Response>,
    arrived: Instant,
    lifetime: Duration,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
struct Body {
    reference: String,
    cents: Option<i64>,
    to: Option<String>,
}

type Response = (StatusCode, Json<Value>);

/// A request that the provider has acted on, but not answered. It stays in progress until this value is dropped.
#[derive(Debug)]
pub struct Request {
    /// The name that was passed to [`Provider::url`].
    pub client: String,
    /// What was to be charged or sent, such as `invoice-7`.
    pub reference: String,
    /// What the provider did.
    pub outcome: Outcome,
    fail: oneshot::Sender<()>,
}

impl Request {
    /// Answers with a server error, whatever the outcome was.
    pub fn fail(self) {
        self.fail.send(()).ok();
    }
}

/// What the provider did with a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// It charged the card or sent the message. The number counts such requests with this reference, from 1.
    Executed(u32),
    /// It declined the card, or the recipient.
    Declined,
    /// It knew the key, and repeated the earlier response.
    Replayed,
    /// It rejected the request, because an earlier request with the same key was in progress.
    InProgress,
    /// It rejected the request, because the key was used for a different request.
    KeyReused,
}

impl Provider {
    /// Starts a provider on the current runtime.
    pub async fn start(address: &str, options: Options) -> Result<Self> {
        let listener =
            TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address}"))?;
        let provider = Self { address: listener.local_addr()?, options, records: Arc::default() };
        let app = Router::new().route("/{*path}", post(respond)).with_state(provider.clone());
        tokio::spawn(axum::serve(listener, app).into_future());
        Ok(provider)
    }

    /// Returns a base URL for the client with this name. The name appears in each [`Request`].
    pub fn url(&self, client: &str) -> String {
        format!("http://{}/{client}", self.address)
    }

    /// Returns how often each reference was charged or sent.
    pub fn counts(&self) -> BTreeMap<String, u32> {
        self.records().counts.clone()
    }

    /// Returns how many different references were charged or sent.
    pub fn references(&self) -> usize {
        self.records().counts.len()
    }

    /// Ages the stored keys, as if `time` had passed.
    pub fn age_keys(&self, time: Duration) {
        for first in self.records().keys.values_mut() {
            first.lifetime = first.lifetime.saturating_sub(time);
        }
    }

    /// Passes every request to the returned channel before answering it, until the channel is dropped.
    pub fn intercept(&self) -> mpsc::UnboundedReceiver<Request> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.records().interceptor = Some(sender);
        receiver
    }

    fn records(&self) -> MutexGuard<'_, Records> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn process(self, client: String, key: Option<HeaderValue>, body: Body) -> Response {
        let (outcome, mut response) = self.records().execute(key.as_ref(), &body);
        let is_new = matches!(outcome, Outcome::Executed(_) | Outcome::Declined);
        if is_new {
            tokio::time::sleep(self.options.latency).await;
        }
        let (fail, has_failed) = oneshot::channel();
        let request = Request { client, reference: body.reference, outcome, fail };
        // Without an interceptor, this drops the request.
        self.records().interceptor.as_ref().map(move |interceptor| interceptor.send(request));
        if has_failed.await.is_ok() {
            response = error(StatusCode::INTERNAL_SERVER_ERROR, "the provider has failed");
        }
        if let Some(key) = key.filter(|_| is_new) {
            self.records().keys.entry(key).and_modify(|first| first.response = Some(response.clone()));
        }
        response
    }
}

impl Records {
    fn execute(&mut self, key: Option<&HeaderValue>, body: &Body) -> (Outcome, Response) {
        if let Some(key) = key {
            match self.keys.get(key).filter(|first| first.arrived.elapsed() < first.lifetime) {
                Some(first) if first.body != *body => {
                    let why = "this key was used for a different request";
                    return (Outcome::KeyReused, error(StatusCode::UNPROCESSABLE_ENTITY, why));
                }
                Some(FirstRequest { response: Some(response), .. }) => {
                    return (Outcome::Replayed, response.clone());
                }
                Some(_) => {
                    let why = "a request with this key is in progress";
                    return (Outcome::InProgress, error(StatusCode::CONFLICT, why));
                }
                None => {
                    let first = FirstRequest {
                        body: body.clone(),
                        response: None,
                        arrived: Instant::now(),
                        lifetime: KEY_LIFETIME,
                    };
                    self.keys.insert(key.clone(), first);
                }
            }
        }
        if body.cents > Some(CARD_LIMIT) {
            return (Outcome::Declined, error(StatusCode::PAYMENT_REQUIRED, "the card was declined"));
        }
        if body.to.as_ref().is_some_and(|to| !to.contains('@')) {
            return (Outcome::Declined, error(StatusCode::UNPROCESSABLE_ENTITY, "`to` is not an address"));
        }
        let count = self.counts.entry(body.reference.clone()).or_default();
        *count += 1;
        self.last_id += 1;
        (
            Outcome::Executed(*count),
            (StatusCode::CREATED, Json(json!({ "id": format!("id_{}", self.last_id) }))),
        )
    }
}

async fn respond(
    State(provider): State<Provider>,
    Path(path): Path<String>,
    headers: HeaderMap,
    Json(body): Json<Body>,
) -> Response {
    let (client, resource) = path.rsplit_once('/').unwrap_or(("", &path));
    let key = match resource {
        "charges" if provider.options.honours_keys => headers.get("idempotency-key").cloned(),
        "charges" | "messages" => None,
        _ => return error(StatusCode::NOT_FOUND, "the resources are `/charges` and `/messages`"),
    };
    // Use a separate task, because axum drops this future when the client disconnects.
    let response = tokio::spawn(provider.process(client.to_owned(), key, body)).await;
    response.unwrap_or_else(|_| error(StatusCode::INTERNAL_SERVER_ERROR, "the provider has failed"))
}

fn error(status: StatusCode, why: &str) -> Response {
    (status, Json(json!({ "error": why })))
}

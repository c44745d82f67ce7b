//! The HTTP routes of `elect serve`.

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::{Path, State},
    http::{HeaderValue, StatusCode, header},
    middleware::map_response,
    response::{
        Html, IntoResponse, Response,
        sse::{Event, Sse},
    },
    routing::get,
};
use futures::{
    Stream, StreamExt,
    future::ready,
    stream::{self, select, select_all},
};
use metrics::{describe_counter, describe_gauge, gauge};
use metrics_exporter_prometheus::PrometheusHandle;
use serde_json::json;
use tokio::sync::watch;

use super::tracker::{Report, Tracker};
use crate::{clock::Timestamp, state};

/// Interval between `heartbeat` events. The page reconnects after three intervals without a heartbeat.
const HEARTBEAT: Duration = Duration::from_secs(2);

const NO_JOB: &str = "no scheduled job has been found";

/// The page's content security policy: it loads no external resources, and connects only to this server.
const PAGE_POLICY: &str = "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; connect-src 'self'; img-src data:";

/// The served elections, in command-line order. If no names were given, the list can change and can be empty.
type Served = watch::Receiver<Vec<Arc<Tracker>>>;

type Trackers = State<Served>;

pub(super) fn routes(trackers: Served, recorder: PrometheusHandle) -> Router {
    describe_gauge!("elect_leading", "1 if this process leads the election");
    describe_gauge!("elect_ready", "1 if this process is able to lead the election");
    describe_gauge!(
        "elect_candidates",
        "Number of candidates including the leader, or number of members of a shard group; NaN while unknown"
    );
    describe_counter!("elect_leaders_total", "Number of leaderships that this process has seen");
    let page = ([(header::CONTENT_SECURITY_POLICY, PAGE_POLICY)], Html(include_str!("page.html")));
    Router::new()
        .route("/", get(page))
        .route("/leader", get(first_leader))
        .route("/leader/{election}", get(leader_of))
        .route("/events", get(events))
        .route("/readyz", get(readiness))
        .route("/metrics", get(move |trackers| ready(metrics(trackers, &recorder))))
        .layer(map_response(uncached))
        .with_state(trackers)
}

/// Disables caching, because a cached response could name a former leader.
async fn uncached(mut response: Response) -> Response {
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

fn leader(tracker: &Tracker) -> Response {
    let answer = tracker.answer();
    (if answer.leading { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, Json(answer))
        .into_response()
}

async fn first_leader(trackers: Trackers) -> Response {
    let none = || (StatusCode::SERVICE_UNAVAILABLE, Json(json!({ "error": NO_JOB }))).into_response();
    trackers.borrow().first().map_or_else(none, |tracker| leader(tracker))
}

async fn leader_of(trackers: Trackers, Path(election): Path<String>) -> Response {
    let trackers = trackers.borrow();
    if let Some(tracker) = trackers.iter().find(|tracker| tracker.election() == election) {
        return leader(tracker);
    }
    let served: Vec<&str> = trackers.iter().map(|tracker| tracker.election()).collect();
    let error =
        format!("the election {election:?} is not served here; this process serves: {}", served.join(", "));
    (StatusCode::NOT_FOUND, Json(json!({ "error": error }))).into_response()
}

/// Handles `/readyz`. Ignores failed elections unless all have failed, because an unready process would get
/// no requests for its healthy elections either.
async fn readiness(trackers: Trackers) -> (StatusCode, String) {
    let trackers = trackers.borrow();
    let all_failed = trackers.iter().all(|tracker| tracker.has_failed());
    let mut counted = trackers.iter().filter(|tracker| all_failed || !tracker.has_failed());
    match counted.find_map(|tracker| Some((tracker.election(), tracker.obstacle()?))) {
        None if trackers.is_empty() => (StatusCode::SERVICE_UNAVAILABLE, format!("{NO_JOB}\n")),
        None => (StatusCode::OK, "ready\n".to_owned()),
        Some((election, obstacle)) => (StatusCode::SERVICE_UNAVAILABLE, format!("{election}: {obstacle}\n")),
    }
}

/// Handles `/events`. Sends a heartbeat, a report for every election, and then each changed report. A slow
/// client skips reports instead of queueing them. The sequence restarts when the set of elections changes.
async fn events(State(served): Trackers) -> impl IntoResponse {
    let events = stream::repeat(served).take_while(|served| ready(served.has_changed().is_ok())).flat_map(
        |mut served| {
            let events = events_of(&served.borrow_and_update());
            events.take_until(async move { served.changed().await })
        },
    );
    // This header stops nginx from buffering the events.
    ([("x-accel-buffering", "no")], Sse::new(events))
}

fn events_of(trackers: &[Arc<Tracker>]) -> impl Stream<Item = Result<Event, axum::Error>> + use<> {
    let reports = select_all(trackers.iter().map(|tracker| {
        let tracker = tracker.clone();
        let mut sent = None;
        let changed = stream::once(ready(())).chain(tracker.updates()).filter_map(move |()| {
            let report = Some(tracker.report());
            let event = (report != sent).then(|| Event::default().json_data(&report));
            sent = report;
            ready(event)
        });
        changed.boxed()
    }));
    let elections: Vec<String> = trackers.iter().map(|tracker| tracker.election().to_owned()).collect();
    let heartbeat = move |()| {
        Event::default()
            .event("heartbeat")
            .json_data(json!({ "at": Timestamp::now(), "elections": elections }))
    };
    let first = stream::once(ready(heartbeat(())));
    let later = stream::repeat(HEARTBEAT).then(tokio::time::sleep).map(heartbeat);
    first.chain(select(reports, later))
}

fn metrics(trackers: Trackers, recorder: &PrometheusHandle) -> String {
    for tracker in trackers.borrow().iter() {
        let Report { election, queue, leading, group, .. } = tracker.report();
        let candidates = match queue.state {
            state::State::Elected(_) => (queue.waiting.len() + 1) as f64,
            state::State::Vacant => queue.waiting.len() as f64,
            state::State::Group => group.flatten().map_or(f64::NAN, |shares| shares.members.len() as f64),
            state::State::Unknown => f64::NAN,
        };
        let labels = [("election", election)];
        gauge!("elect_leading", &labels).set(u8::from(leading));
        gauge!("elect_ready", &labels).set(u8::from(tracker.obstacle().is_none()));
        gauge!("elect_candidates", &labels).set(candidates);
    }
    recorder.render()
}

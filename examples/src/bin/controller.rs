//! A Kubernetes controller with kube-rs, of which only the leader reconciles. See `docs/guide/kubernetes.md`.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use election::{Candidate, ElectorExt, LeadershipHandle, shutdown_signal};
use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::runtime::controller::{Action, Controller};
use kube::runtime::watcher;
use kube::{Api, ResourceExt};

const LABEL: &str = "example.com/count";
const KEYS: &str = "example.com/keys";
const TOKEN: &str = "example.com/fencing-token";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let mut args = std::env::args().skip(1);
    let url = args.next().context("usage: controller URL [ADDRESS]")?;
    let address = args.next().unwrap_or_else(|| "0.0.0.0:8080".to_owned());
    let listener = tokio::net::TcpListener::bind(&address).await.context("cannot listen")?;

    // The election has a connection of its own, so that its renewals never queue behind the controller's requests.
    let coordinator = election::connect(&url).await?;
    let elector = coordinator.elector("controller")?;
    let maps = Api::<ConfigMap>::default_namespaced(kube::Client::try_default().await?);
    // In a Pod, this is the Pod's name.
    let name = std::env::var("HOSTNAME").unwrap_or_else(|_| format!("controller-{}", std::process::id()));
    let work = |leadership| control(maps.clone(), leadership);
    let worker = elector.lead_until(shutdown_signal(), Candidate::new(name.clone())?, work);

    // The label that the Service routes by follows the leadership a moment late, so check each request as well.
    let status = elector.status();
    let serve = async move || match status.is_leader() {
        true => (StatusCode::OK, format!("{name} leads\n")),
        false => (StatusCode::SERVICE_UNAVAILABLE, format!("{name} does not lead\n")),
    };
    let app = Router::new()
        .route("/", get(serve))
        // Ready means able to take over, not leading: see the Deployment.
        .route("/readyz", get(async || "ok\n"));
    tokio::spawn(axum::serve(listener, app).into_future());

    worker.await?;
    coordinator.close().await.ok(); // if this fails, the Lease expires by itself
    Ok(())
}

/// The leader's work. Each leadership gets a new controller, which lists all objects afresh.
async fn control(maps: Api<ConfigMap>, leadership: LeadershipHandle) -> anyhow::Result<()> {
    let waiting = leadership.clone();
    // `idle` pauses the watchdog. It still fires if the runtime or the shutdown hangs.
    waiting.restart_watchdog(Duration::from_secs(30));
    let retry = |_, _: &kube::Error, _| Action::requeue(Duration::from_secs(5));
    Controller::new(maps.clone(), watcher::Config::default().labels(LABEL))
        // Lets the running reconciliations finish. The next leader starts after this function has returned.
        .graceful_shutdown_on(async move { _ = waiting.idle(pending::<()>()).await })
        .run(reconcile_with_timeout, retry, Arc::new((maps, leadership)))
        .for_each(async |outcome| outcome.map_or_else(|error| tracing::warn!("{error}"), drop))
        .await;
    Ok(())
}

/// By default kube waits forever for a response, and does not reconcile that object meanwhile.
async fn reconcile_with_timeout(
    map: Arc<ConfigMap>,
    context: Arc<(Api<ConfigMap>, LeadershipHandle)>,
) -> kube::Result<Action> {
    let outcome = tokio::time::timeout(Duration::from_secs(20), reconcile(map, context)).await;
    outcome.unwrap_or_else(|elapsed| Err(kube::Error::Service(elapsed.into())))
}

async fn reconcile(
    map: Arc<ConfigMap>,
    context: Arc<(Api<ConfigMap>, LeadershipHandle)>,
) -> kube::Result<Action> {
    let (maps, leadership) = &*context;
    let keys = map.data.as_ref().map_or(0, |data| data.len()).to_string();
    // Check before every write, as late as possible.
    let Ok(token) = leadership.check() else { return Ok(Action::await_change()) };
    // The fence: leave alone what a later leader has written. `replace` fails if the object has changed since it was read,
    // so this also holds for a process that is paused right here.
    let highest = map.annotations().get(TOKEN).and_then(|token| token.parse::<u64>().ok());
    if highest > Some(token.get()) {
        tracing::warn!("skipping {}: its {TOKEN} is higher than this leader's", map.name_any());
    } else if map.annotations().get(KEYS) != Some(&keys) {
        let mut map = Arc::unwrap_or_clone(map);
        map.annotations_mut().extend([(KEYS.to_owned(), keys), (TOKEN.to_owned(), token.get().to_string())]);
        maps.replace(&map.name_any(), &Default::default(), &map).await?;
    }
    Ok(Action::await_change())
}

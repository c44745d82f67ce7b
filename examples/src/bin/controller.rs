//! A kube-rs controller in which only the leading replica reconciles. See `docs/guide/kubernetes.md`.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use election::kubernetes::Config;
use election::{Coordinator, LeaderStatus, LeadershipHandle};
use futures::{FutureExt, StreamExt};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::runtime::controller::{Action, Controller};
use kube::runtime::watcher;
use kube::{Api, ResourceExt};

const LABEL: &str = "example.com/count";
const KEYS: &str = "example.com/keys";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    drop(election::shutdown_signal()); // PID 1 misses SIGTERM until a handler is installed
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let mut args = std::env::args().skip(1);
    let url = args.next().context("usage: controller URL [ADDRESS]")?;
    let address = args.next().unwrap_or_else(|| "0.0.0.0:8080".to_owned());
    let listener = tokio::net::TcpListener::bind(&address).await.context("cannot listen")?;
    let cluster = kube::Config::infer().await?;
    let open = move || kube::Client::try_from(cluster.clone());
    let client = open()?;
    let maps = Api::<ConfigMap>::default_namespaced(client.clone());

    let config: Config = url.parse()?; // or Config::default()
    let config = config.with_client(client.default_namespace(), open, async |client, request| {
        client.send(request.map(Into::into)).await
    });
    let coordinator = Coordinator::connect(config).await?;
    let worker = coordinator.spawn("controller", move |leadership| control(maps.clone(), leadership))?;
    let probe = |test: fn(&LeaderStatus) -> bool| {
        let status = worker.status();
        get(async move || if test(&status) { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE })
    };
    let app = Router::new()
        .route("/readyz", probe(LeaderStatus::is_ready)) // the leader, or a healthy standby
        .route("/leader", probe(LeaderStatus::is_leader));
    tokio::spawn(axum::serve(listener, app).into_future());
    worker.stopping_on_signal().await; // Ctrl-C, SIGTERM or a fatal error
    worker.shutdown().await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

/// Runs a new controller each time this process is elected.
async fn control(maps: Api<ConfigMap>, leadership: LeadershipHandle) -> anyhow::Result<()> {
    let context = Arc::new((maps.clone(), leadership.clone()));
    // `idle` (below) pauses this watchdog timer, so it fires only if the runtime or the shutdown hangs.
    leadership.restart_watchdog(Duration::from_secs(30));
    let retry = |_, _: &kube::Error, _| Action::requeue(Duration::from_secs(5));
    let controller = Controller::new(maps, watcher::Config::default().labels(LABEL));
    let (store, stop) = (controller.store(), leadership.clone());
    let run = controller
        // Let running reconciliations finish. The next leader starts after this function returns.
        .graceful_shutdown_on(async move { _ = leadership.idle(pending::<()>()).await })
        .run(reconcile, retry, context)
        .for_each(async |outcome| outcome.map_or_else(|error| tracing::warn!("{error}"), drop));
    tokio::select! {
        () = run => {}
        // kube's graceful shutdown hangs until the initial list arrives. Nothing runs yet, so just return.
        None = stop.cancelled().map(|_| store.wait_until_ready().now_or_never()) => {}
    }
    Ok(())
}

async fn reconcile(
    map: Arc<ConfigMap>,
    context: Arc<(Api<ConfigMap>, LeadershipHandle)>,
) -> kube::Result<Action> {
    let (maps, leadership) = &*context;
    let keys = map.data.as_ref().map_or(0, |data| data.len()).to_string();
    // One reconciliation is one unit of work, so check once, just before its write.
    if map.annotations().get(KEYS) != Some(&keys) && leadership.check().is_ok() {
        let mut map = Arc::unwrap_or_clone(map);
        map.annotations_mut().insert(KEYS.to_owned(), keys);
        let write = async { maps.replace(&map.name_any(), &Default::default(), &map).await };
        // Without a timeout, a lost response would block this object's reconciliation forever.
        let written = tokio::time::timeout(Duration::from_secs(20), write).await;
        written.map_err(|elapsed| kube::Error::Service(elapsed.into()))??;
    }
    Ok(Action::await_change())
}

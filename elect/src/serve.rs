//! `elect serve`.

mod all_jobs;
mod connections;
mod host;
mod http;
mod tracker;

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use axum::middleware::from_fn_with_state;
use clap::Args;
use election::{Coordinator, ElectionName};
use futures::future::{FutureExt, join_all};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::{net::TcpListener, sync::watch};

use crate::{
    candidacy::Candidacy,
    exit,
    options::{Global, Role, Shutdown, positive},
};
use tracker::Tracker;

/// Delay before retrying an election that has failed.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// Reports the leader over HTTP, and shows it on a live web page
///
/// With --campaign, it is a sidecar that leads on behalf of a program. That program requests /leader before
/// each unit of work. Without --campaign, it only observes. The server has no authentication and no TLS.
#[derive(Debug, Args)]
#[command(after_help = "\
Paths:
  /                 live web page
  /leader           200 if this process leads the first ELECTION, otherwise 503; both responses name the leader
  /leader/ELECTION  the same, for the named election
  /events           every change, as server-sent events
  /readyz           200 if this process is able to lead, even if it is waiting; ignores an ELECTION that has failed
  /metrics          Prometheus metrics, including those of scheduled jobs")]
pub(crate) struct Serve {
    /// Names of elections or, without --campaign, of shard groups [default: all scheduled jobs]
    #[arg(value_name = "ELECTION")]
    elections: Vec<ElectionName>,
    /// Address to listen on. Use 0.0.0.0:4040 to accept connections from other machines
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:4040")]
    listen: String,
    /// A host name that requests may use, as through a proxy. Can be repeated
    ///
    /// On a loopback address, or if this option is passed, the server answers only to these names, `localhost` and IP
    /// addresses. This keeps web pages from reading it through DNS rebinding.
    #[arg(long, value_name = "NAME", value_parser = host::name)]
    allow_host: Vec<String>,
    /// Campaigns in every ELECTION, and leads until this process is told to stop or to step down
    #[arg(long, requires = "elections")]
    campaign: bool,
    #[command(flatten)]
    candidacy: Candidacy,
    /// Maximum valid_for_ms in responses from /leader, which is how long the caller may act as the leader
    ///
    /// Before this process resigns, it waits until the responses that it has sent have expired.
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = positive, requires = "campaign")]
    valid_for: Duration,
    /// How often to poll shard ownership, and scheduled jobs while a tick is due
    ///
    /// An idle job is polled less and less often, but at least once a minute. Leaders and candidates are watched, not polled.
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = positive)]
    refresh: Duration,
}

impl Serve {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        let candidate = self.campaign.then(|| self.candidacy.candidate(global)).transpose()?;
        let mut trackers: Vec<Arc<Tracker>> = Vec::new();
        for election in &self.elections {
            if trackers.iter().all(|tracker| tracker.election() != election.as_str()) {
                trackers.push(Arc::new(Tracker::new(election.clone(), candidate.clone(), self.valid_for)));
            }
        }
        // Install the recorder before the library sets any metric.
        let metrics = PrometheusBuilder::new().install_recorder()?;
        tokio::spawn(keep_up(metrics.clone()));
        // Listen before connecting, which may be slow, so that health probes get a 503 in the meantime.
        let listener = TcpListener::bind(&self.listen).await;
        let listener = listener.with_context(|| {
            format!("cannot listen on {:?} (set another address with `--listen`)", self.listen)
        })?;
        tracing::info!("listening on http://{}", listener.local_addr()?);
        let served = watch::Sender::new(trackers.clone());
        let mut routes = http::routes(served.subscribe(), metrics);
        if listener.local_addr()?.ip().to_canonical().is_loopback() || !self.allow_host.is_empty() {
            let allowed = self.allow_host.iter().cloned().chain(host::name(&self.listen));
            routes = routes.layer(from_fn_with_state(allowed.collect::<Arc<[_]>>(), host::check));
        }
        tokio::spawn(connections::serve(listener, routes));
        let work = async |coordinator: &Coordinator, shutdown: Shutdown| {
            if !trackers.is_empty() {
                return run_all(&trackers, coordinator, self.refresh, shutdown).await;
            }
            tokio::select! {
                () = shutdown => Ok(()),
                failed = all_jobs::follow(coordinator, self.refresh, &served) => failed.map(drop),
            }
        };
        let role = if self.campaign { Role::Candidate(self.valid_for) } else { Role::Observer };
        global.until_shutdown(role, work).await?;
        Ok(exit::SUCCESS)
    }
}

/// Runs the trackers until `shutdown`, or until all have failed.
async fn run_all(
    trackers: &[Arc<Tracker>],
    coordinator: &Coordinator,
    refresh: Duration,
    shutdown: Shutdown,
) -> Result<()> {
    let all_failed = watch::Sender::new(false);
    let stop = || shutdown_or(shutdown.clone(), &all_failed);
    let serve = async |tracker: &Tracker| -> Result<()> {
        while let Err(error) = tracker.run(coordinator, refresh, stop()).await {
            if trackers.iter().all(|tracker| tracker.has_failed()) {
                all_failed.send_replace(true);
                return Err(error);
            }
            tracing::error!(election = tracker.election(), error = %format!("{error:#}"), "cannot serve this election");
            if shutdown.peek().is_some() {
                return Err(error);
            }
            if tokio::time::timeout(RETRY_AFTER, stop()).await.is_ok() {
                break;
            }
        }
        Ok(())
    };
    // Let every tracker finish. Dropping one would resign while its `/leader` responses are still valid.
    join_all(trackers.iter().map(|tracker| serve(tracker.as_ref()))).await.into_iter().collect()
}

/// Waits for `shutdown`, or until `failed` is set.
async fn shutdown_or(shutdown: impl Future<Output = ()>, failed: &watch::Sender<bool>) {
    let mut failed = failed.subscribe();
    tokio::select! {
        () = shutdown => {}
        () = failed.wait_for(|failed| *failed).map(drop) => {}
    }
}

/// Runs the recorder's upkeep. Otherwise a Raft member's histogram samples accumulate until `/metrics` is
/// scraped.
async fn keep_up(metrics: PrometheusHandle) -> ! {
    loop {
        tokio::time::sleep(Duration::from_secs(5)).await;
        metrics.run_upkeep();
    }
}

#[cfg(test)]
mod tests {
    use election::{Candidate, ErrorKind, memory::Service};
    use futures::StreamExt;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_loss_during_the_shutdown_is_an_error_also_with_several_elections() -> Result<()> {
        let ttl = Duration::from_secs(5);
        let service = Service::builder().ttl(ttl).build()?;
        let coordinator = service.connect();
        let leader = Arc::new(Tracker::new("a".parse()?, Some(Candidate::new("own")?), ttl));
        let trackers = [leader.clone(), Arc::new(Tracker::new("b".parse()?, None, ttl))];
        let (stop, stopped) = oneshot::channel::<()>();
        let lose = async {
            let mut updates = leader.updates().boxed();
            // A `leading` answer makes the tracker delay its resignation.
            while !leader.answer().leading {
                updates.next().await;
            }
            drop(stop);
            while leader.obstacle() != Some("shutting down") {
                updates.next().await;
            }
            assert!(election::memory::expire(&coordinator));
        };
        let shutdown = stopped.map(drop).boxed().shared();
        let (served, ()) = tokio::join!(run_all(&trackers, &coordinator, ttl, shutdown), lose);
        let error = served.err().context("the loss is not reported")?;
        assert_eq!(error.downcast::<election::Error>()?.kind(), ErrorKind::SessionLost);
        Ok(())
    }
}

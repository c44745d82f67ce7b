//! [`Member`]: starts and stops one member of the group.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use election_core::backend::{ErrorExt, align_nearest};
use election_core::clock::RawInstant;
use election_core::{Error, ErrorKind, Operation, Result};
use election_embedded::host::{MemberRuntime, host};
use election_embedded::network::{LocalNode, Security, warn_while_slow};
use election_embedded::server::{ConnectionLimiter, ConnectionLimits, ServerContext, serve};
use election_embedded::spawn;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::config::{BACKEND, Config, MAX_TTL, NodeConfig, invalid};
use crate::context::Context;
use crate::engine::PaxosEngine;
use crate::service::PaxosService;
use crate::{founding, metrics, takeover};

const GAUGE_INTERVAL: Duration = Duration::from_secs(1);

/// A member of the group that does not campaign: it only votes, holds the state and answers requests.
///
/// In a process that also campaigns, use [`Coordinator`](election_core::Coordinator), which embeds a member. Dropping
/// a `Member` stops it. If it was the proposer, another member takes over as soon as the connections close.
pub struct Member {
    pub(crate) service: Arc<PaxosService>,
    /// Receives the error if the member permanently fails to bind its port.
    failure: watch::Receiver<Option<Error>>,
    stop: DropGuard,
    task: JoinHandle<()>,
    /// Declared last, so that it is dropped last.
    _runtime: MemberRuntime,
}

impl Member {
    /// Starts the member described by [`Config::node`], without waiting for the other members.
    ///
    /// If the member's host name does not resolve, its address is not assigned or its port is in use, the
    /// member logs the reason and keeps retrying. This method then returns after
    /// [`SessionOptions::timeout`](election_core::SessionOptions::timeout), and the retries continue in the
    /// background.
    ///
    /// # Errors
    /// Returns `InvalidConfig` if the configuration or a certificate file is invalid, or if the member is not
    /// allowed to listen at its address.
    ///
    /// # Cancel safety
    /// Dropping the future stops the partially started member.
    pub async fn start(config: &Config) -> Result<Self> {
        config.validate()?;
        let Some(own) = &config.node else {
            return invalid("`node` is missing: set it to the id of the member to start".into());
        };
        Self::start_with(config.clone(), own.clone(), config.group().security().await?).await
    }

    pub(crate) async fn start_with(config: Config, own: NodeConfig, security: Security) -> Result<Self> {
        let failed = |error: std::io::Error| {
            let why = format!("cannot start the member: {error}");
            Error::new(ErrorKind::Unavailable, Operation::Connect).with_backend(BACKEND).with_message(why)
        };
        let runtime = host().member_runtime("paxos").map_err(failed)?;
        let stop = CancellationToken::new();
        let (refused, mut failure) = watch::channel(None);
        let guard = stop.clone().drop_guard();
        let within = config.session.timeout;
        let start = async move {
            let ctx = Arc::new(Context::new(config, &own, &security));
            let engine = Arc::new(PaxosEngine::new(ctx.clone()));
            let service = Arc::new(PaxosService::new(ctx, engine.clone(), &security));
            let running = run(service.clone(), engine, security, refused);
            (service, spawn(async move { stop.run_until_cancelled(running).await.unwrap_or_default() }))
        };
        let (service, task) = runtime.run(start).await.map_err(failed)?;
        if let Ok(Ok(error)) = timeout(within, failure.wait_for(Option::is_some)).await
            && let Some(error) = error.clone()
        {
            return Err(error);
        }
        Ok(Self { service, failure, stop: guard, task, _runtime: runtime })
    }

    /// Returns a future that yields the error if the member fails, or `None` once the member is listening or
    /// has been shut down.
    pub(crate) fn failure(&self) -> impl Future<Output = Option<Error>> + use<> {
        let mut failure = self.failure.clone();
        async move { failure.wait_for(Option::is_some).await.ok()?.clone() }
    }

    /// Waits until the member fails and stops, and returns the error.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn failed(&self) -> Error {
        let Some(error) = self.failure().await else { return std::future::pending().await };
        error
    }

    /// Returns the id of the proposer that this member follows, or `None` if there is no proposer or this
    /// member is not a voter yet.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        self.service.leader()
    }

    /// Waits until this member is ready, and returns the proposer's id. In a rolling restart, wait for this before you
    /// stop the next member.
    ///
    /// A member is ready when a majority has confirmed a proposer, the member is a voter and has the current state, and
    /// no reachable member rejects it.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn ready(&self) -> u64 {
        loop {
            if let (Ok(_), Some(leader)) = (self.service.confirm().await, self.leader()) {
                return leader;
            }
            sleep(self.service.ctx.config.heartbeat / 2).await;
        }
    }

    /// Stops the member, and waits until its port is free.
    ///
    /// # Cancel safety
    /// If the future is dropped, the member still stops.
    pub async fn shutdown(self) {
        drop(self.stop);
        self.task.await.ok();
    }
}

/// Runs the server and the protocol. Drops `refused` once the port is bound, or sends it the error if binding fails
/// permanently.
async fn run(
    service: Arc<PaxosService>,
    engine: Arc<PaxosEngine>,
    security: Security,
    refused: watch::Sender<Option<Error>>,
) {
    let ctx = service.ctx.clone();
    let listener = match ctx.config.group().listen().await {
        Ok(listener) => listener,
        Err(error) => {
            tracing::error!(%error, "the member has failed permanently: it cannot listen on its address");
            refused.send_replace(Some(Error::invalid_config(error.to_string()).with_backend(BACKEND)));
            return;
        }
    };
    service.has_port.store(true, Ordering::SeqCst);
    drop(refused);
    // A previous process with this id may have held the port, and voted, until just now.
    ctx.acceptor().assume_vote(RawInstant::now());
    tracing::info!(
        node = ctx.id,
        "joining the Paxos group, or bootstrapping a new group in {MAX_TTL:?} if none exists"
    );
    let limiter = ConnectionLimiter::new(ConnectionLimits::for_open_file_limit());
    let context = Arc::new(ServerContext { handler: service.clone(), security, limiter: limiter.clone() });
    tokio::join!(
        serve(listener, context, CancellationToken::new()),
        takeover::run(ctx.clone(), engine, service.addresses.watch_rivals(), &limiter),
        service.addresses.run(),
        founding::watch_clock(&ctx),
        warn_of_slowness(&ctx),
        report_gauges(&service, &limiter)
    );
}

/// Logs a warning when the network is too slow for the heartbeat interval. Never returns.
async fn warn_of_slowness(ctx: &Context) {
    let heartbeat = ctx.config.heartbeat;
    let slow_link = |round_trip| {
        tracing::warn!(
            "the round trip to another member takes {round_trip:?}, longer than the heartbeat of {heartbeat:?}, so \
             healthy leaders may lose their leadership: raise `heartbeat` on all members, and `ttl` on all processes"
        );
    };
    warn_while_slow("paxos slow link", heartbeat, || ctx.round_trip(), slow_link).await;
}

async fn report_gauges(service: &PaxosService, limiter: &ConnectionLimiter) {
    metrics::describe(metrics::ALL);
    loop {
        let totals = service.ctx.replica.totals();
        metrics::set(metrics::SESSIONS, totals.sessions);
        metrics::set(metrics::ELECTIONS, totals.elections);
        metrics::set(metrics::CANDIDACIES, totals.candidacies);
        metrics::set(metrics::CONNECTIONS, limiter.clients() as u64);
        metrics::set(metrics::LEADER_ID, service.leader().unwrap_or(0));
        metrics::set(metrics::IS_LEADER, service.is_serving().into());
        sleep(align_nearest(GAUGE_INTERVAL)).await;
    }
}

impl std::fmt::Debug for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Member").field("leader", &self.leader()).finish()
    }
}

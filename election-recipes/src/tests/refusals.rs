//! Returns every kind of error from every request of the backend, under every kind of worker and observer.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use election_core::memory::{self, Service};
use election_core::{
    Candidate, Coordinator, ElectionName, ErrorKind, LeaderEvent, Operation, Result, Worker,
};
use futures::StreamExt;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::{KINDS, SECOND, Spawn, TTL, hold, service};
use crate::shards::ShardGroup;

/// All kinds except `Closed`, which is final.
const ERRORS: [ErrorKind; 8] = [
    ErrorKind::Unavailable,
    ErrorKind::Timeout,
    ErrorKind::SessionLost,
    ErrorKind::NotLeader,
    ErrorKind::PermissionDenied,
    ErrorKind::InvalidConfig,
    ErrorKind::Refused,
    ErrorKind::Unexpected,
];

/// The operations in which the backend sends requests. `None` stands for all of them.
const OPERATIONS: [Option<Operation>; 10] = [
    None,
    Some(Operation::Connect),
    Some(Operation::Renew),
    Some(Operation::Close),
    Some(Operation::Campaign),
    Some(Operation::Resign),
    Some(Operation::Observe),
    Some(Operation::SetValue),
    Some(Operation::Checkpoint),
    Some(Operation::Transfer),
];

#[derive(Clone, Copy, Debug)]
struct Fault {
    kind: ErrorKind,
    operation: Option<Operation>,
    /// One in this many requests fails. Above 1, the later requests of an operation are reached too.
    period: usize,
}

impl Fault {
    fn all() -> impl Iterator<Item = Self> {
        let periods = |kind, operation| (1..=3).map(move |period| Self { kind, operation, period });
        let operations =
            move |kind| OPERATIONS.into_iter().flat_map(move |operation| periods(kind, operation));
        ERRORS.into_iter().flat_map(operations)
    }

    fn inject(self, coordinator: &Coordinator) {
        let requests = AtomicUsize::new(0);
        memory::fail_requests(coordinator, move |operation| {
            let is_selected = self.operation.is_none_or(|selected| selected == operation);
            (is_selected && (requests.fetch_add(1, SeqCst) + 1).is_multiple_of(self.period))
                .then_some(self.kind)
        });
    }

    /// Makes the processes send all their kinds of request while the fault lasts, and then lets them recover.
    async fn last(self, service: &Service, processes: &[Coordinator], election: &str) {
        processes.iter().for_each(|process| self.inject(process));
        let _ = service.connect().transfer(election, None, TTL).await;
        sleep(TTL).await;
        service.stop();
        sleep(SECOND).await;
        service.start();
        processes.iter().for_each(|process| _ = memory::expire(process));
        sleep(TTL * 4).await;
        processes.iter().for_each(|process| memory::fail_requests(process, |_| None));
        sleep(TTL * 4).await;
    }
}

async fn survives(fault: Fault, spawn: Spawn, election: &str) -> Result<()> {
    let service = service();
    let processes = [service.connect(), service.connect()];
    let workers = [spawn(&processes[0])?, spawn(&processes[1])?];
    sleep(TTL).await;
    fault.last(&service, &processes, election).await;
    let statuses = workers.each_ref().map(Worker::status);
    let leaders = statuses.iter().filter(|status| status.is_leader()).count();
    let are_ready = statuses.iter().all(|status| status.is_ready());
    for worker in workers {
        assert_eq!(
            worker.shutdown().await.err().map(|error| error.to_string()),
            None,
            "{election}: {fault:?}"
        );
    }
    assert!(leaders == 1 && are_ready, "{election}: {fault:?}: {statuses:?}, {leaders} led");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn no_error_of_the_service_ends_a_worker_that_has_joined() -> Result<()> {
    for (spawn, election) in KINDS {
        for fault in Fault::all() {
            survives(fault, *spawn, election).await?;
        }
    }
    Ok(())
}

/// Consumes a stream in a task that ends with the stream, and counts the items for which `has_leader` holds.
fn watch<T: Send + 'static>(
    stream: impl futures::Stream<Item = T> + Send + 'static,
    has_leader: fn(&T) -> bool,
) -> (JoinHandle<()>, Arc<AtomicUsize>) {
    let seen = Arc::new(AtomicUsize::new(0));
    let counter = seen.clone();
    let count = stream.map(move |item| _ = counter.fetch_add(has_leader(&item).into(), SeqCst));
    (tokio::spawn(count.collect()), seen)
}

#[tokio::test(start_paused = true)]
async fn no_error_of_the_service_ends_an_observer_that_has_delivered_a_state() -> Result<()> {
    for fault in Fault::all() {
        let service = service();
        let processes = [service.connect(), service.connect()];
        let observers = [
            watch(processes[0].elector("e")?.observe(), |event| matches!(event, Ok(LeaderEvent::Elected(_)))),
            watch(processes[1].observe_candidates("e"), |queue| {
                queue.as_ref().is_ok_and(|it| !it.is_empty())
            }),
        ];
        sleep(SECOND).await;
        fault.last(&service, &processes, "e").await;
        let _leadership = service.connect().elector("e")?.campaign(Candidate::default()).await?;
        sleep(SECOND).await;
        for (task, seen) in observers {
            assert!(!task.is_finished() && seen.load(SeqCst) == 1, "{fault:?}");
            task.abort();
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_refusal_at_startup_ends_a_worker_even_if_other_elections_work() -> Result<()> {
    for (spawn, election) in KINDS {
        let coordinator = service().connect();
        let _other = coordinator.spawn("other", hold)?;
        let mut events = coordinator.elector(election)?.observe();
        events.next().await.transpose()?;
        sleep(SECOND).await;
        Fault { kind: ErrorKind::InvalidConfig, operation: Some(Operation::Campaign), period: 1 }
            .inject(&coordinator);
        let ended = timeout(SECOND, spawn(&coordinator)?.join()).await.expect(election);
        assert_eq!(ended.unwrap_err().kind(), ErrorKind::InvalidConfig, "{election}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_retried_refusal_shows_in_the_error_the_metrics_and_the_readiness() -> Result<()> {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let coordinator = service().connect();
    let worker = coordinator.spawn("e", hold)?;
    sleep(SECOND).await;
    Fault { kind: ErrorKind::InvalidConfig, operation: Some(Operation::Campaign), period: 1 }
        .inject(&coordinator);
    memory::expire(&coordinator);
    sleep(TTL).await;
    assert!(!worker.status().is_ready());
    let metrics = recorder.handle().render();
    assert!(metrics.contains(r#"election_refusals_total{kind="invalid_configuration"}"#), "{metrics}");
    let error = worker.elector().campaign(Candidate::default()).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("(invalid configuration)"), "{error}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_member_that_may_not_campaign_for_shards_leaves_them_to_the_others() -> Result<()> {
    let service = service();
    let members = ElectionName::new("group.shards")?;
    let group = |coordinator| ShardGroup::new(coordinator, "group", 4);
    let [allowed, refused] = [service.connect(), service.connect()];
    let _allowed = group(&allowed)?.spawn(|_, leadership| hold(leadership))?;
    sleep(SECOND / 10).await;
    // The second process is refused only after it has joined the group.
    memory::fail_requests(&refused, move |operation| {
        (operation == Operation::Campaign && service.records(&members) == 2)
            .then_some(ErrorKind::InvalidConfig)
    });
    let refused = group(&refused)?.spawn(|_, leadership| hold(leadership))?;
    sleep(TTL * 30).await;
    let owners = group(&allowed)?.owners().await?;
    assert!(owners.iter().all(Option::is_some), "{owners:?}");
    refused.shutdown().await
}

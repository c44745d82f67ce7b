//! Transfers, priorities and health.

use std::time::Duration;

use election_core::recipe::{CandidateExt, LeadershipExt, request_turn};
use election_core::{Candidate, ElectionName, ErrorKind, Health, Leader, LeadershipHandle, Result, StepDown};
use futures::FutureExt;
use futures::future::join_all;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::checkpoint::read;
use super::fixture::{Fixture, Process};
use super::helpers::{Campaign, HANG_TIMEOUT, candidate, eventually, records, renewed, setup, within};
use super::list_candidates::list;

/// A set of workers. Each worker saves its id as the checkpoint when it is told to stop.
struct Workers<'a> {
    fixture: &'a dyn Fixture,
    election: ElectionName,
    tasks: JoinSet<Result<()>>,
    sender: mpsc::UnboundedSender<LeadershipHandle>,
    elected: mpsc::UnboundedReceiver<LeadershipHandle>,
}

impl<'a> Workers<'a> {
    fn new(fixture: &'a dyn Fixture, election: &ElectionName) -> Self {
        let (sender, elected) = mpsc::unbounded_channel();
        Self { fixture, election: election.clone(), tasks: JoinSet::new(), sender, elected }
    }

    /// Starts a worker, and waits until it is queued.
    async fn start(&mut self, process: &dyn Process, candidate: Candidate) {
        let worker = process.coordinator().worker(self.election.as_str());
        let sender = self.sender.clone();
        let work = move |leader: LeadershipHandle| {
            let _ = sender.send(leader.clone());
            async move {
                leader.cancelled().await;
                leader.save_checkpoint(leader.candidate().id().to_string()).await
            }
        };
        let queued = self.fixture.records(&self.election).await + 1;
        self.tasks.spawn(worker.candidate(candidate).run(work));
        // Accept extra records, because workers whose sessions expired during a stall may also be rejoining.
        eventually(HANG_TIMEOUT, "its record", || async {
            self.fixture.records(&self.election).await >= queued
        })
        .await;
    }

    /// Waits for the next leadership, which must be that of `id`.
    async fn leads(&mut self, id: &str) -> LeadershipHandle {
        let leader = within(HANG_TIMEOUT, "the next leader", self.elected.recv()).await.expect("a sender");
        assert_eq!(leader.candidate().id().as_str(), id);
        leader
    }
}

async fn transfer(process: &dyn Process, election: &ElectionName, to: Option<&str>) -> Result<Leader> {
    process.coordinator().transfer(election.as_str(), to, HANG_TIMEOUT).await
}

async fn ids(process: &dyn Process, election: &ElectionName) -> Vec<String> {
    list(process, election).await.into_iter().map(|candidate| candidate.id).collect()
}

/// A transfer makes the named candidate the next leader, regardless of priorities. No other candidate leads
/// in between, and the old leader completes its last save first.
pub async fn a_transfer_elects_the_named_candidate(fixture: &dyn Fixture) {
    let ([first, second, operator], election) = setup(fixture).await;
    let mut workers = Workers::new(fixture, &election);
    workers.start(&*first, candidate("a").with_priority(1)).await;
    workers.start(&*second, candidate("b").with_priority(1)).await;
    workers.start(&*first, candidate("c")).await;
    workers.start(&*second, candidate("d")).await;
    let old = workers.leads("a").await;
    let leader = transfer(&*operator, &election, Some("d")).await.expect("transferred");
    assert_eq!(leader, Leader::new("d", "", workers.leads("d").await.token()));
    assert_eq!(old.step_down(), Some(StepDown::Transferred));
    assert_eq!(read(&*operator, &election).await.value, "a");
    records(fixture, &election, 4, HANG_TIMEOUT).await;
    // Transfer the leadership to "a" twice. The second time, "a" is already the leader.
    for _ in 0..2 {
        assert_eq!(transfer(&*operator, &election, Some("a")).await.expect("transferred").id, "a");
    }
    workers.leads("a").await;
    let next = transfer(&*operator, &election, None).await.expect("transferred");
    assert_eq!(workers.leads(&next.id).await.token(), next.token);
    assert_ne!(next.id, "a");
}

/// A transfer that cannot succeed fails with an error that names the obstacle, and the leader keeps leading.
pub async fn a_failed_transfer_leaves_the_leader_alone(fixture: &dyn Fixture) {
    let ([first, second, dying, operator], election) = setup(fixture).await;
    let refused = async |to: Option<&str>, why: &str| {
        let error = transfer(&*operator, &election, to).await.expect_err("refused");
        assert!(error.kind() == ErrorKind::Refused && error.to_string().contains(why), "{error}");
    };
    let mut workers = Workers::new(fixture, &election);
    refused(None, "has no leader").await;
    workers.start(&*first, candidate("a").with_priority(1).with_preemption(Duration::ZERO)).await;
    let leader = workers.leads("a").await;
    refused(None, "no other candidate is waiting").await;
    workers.start(&*dying, candidate("dead").with_priority(1)).await;
    workers.start(&*second, candidate("low")).await;
    for _ in 0..2 {
        workers.start(&*second, candidate("twin").unyielding()).await;
    }
    workers.start(&*second, candidate("last")).await;
    refused(Some("x"), "no candidate has the id \"x\"").await;
    refused(Some("twin"), "2 candidates have the id \"twin\"").await;
    refused(Some("last"), "\"twin\" does not support transfers").await;
    refused(Some("low"), "\"a\" has priority 1 and would preempt \"low\"").await;
    dying.crash();
    refused(Some("dead"), "\"dead\"").await;
    renewed(&leader).await;
    assert_eq!(leader.step_down(), None);
    assert_eq!(ids(&*operator, &election).await, ["a", "low", "twin", "twin", "last"]);
}

/// A transfer that names no target ends with a live leader, whether the next candidate was dead before it began, or dies
/// while the old leader stops.
pub async fn a_transfer_without_a_target_passes_over_dead_candidates(fixture: &dyn Fixture) {
    let ([living, dead, dying, operator], election) = setup(fixture).await;
    let old = Campaign::of(&*living, &election, candidate("a")).wins(HANG_TIMEOUT).await;
    let mut workers = Workers::new(fixture, &election);
    workers.start(&*dead, candidate("dead")).await;
    workers.start(&*dying, candidate("dying")).await;
    workers.start(&*living, candidate("live")).await;
    dead.crash();
    let crash = async {
        within(HANG_TIMEOUT, "the request", old.step_down_requested()).await;
        dying.crash();
        old.resign().await.expect("it has led until now");
    };
    let (leader, ()) =
        tokio::try_join!(transfer(&*operator, &election, None), crash.map(Ok)).expect("transferred");
    assert_eq!(leader, Leader::new("live", "", workers.leads("live").await.token()));
}

/// A transfer fails if its target crashes while the old leader is stopping, or if the target is already the
/// leader but has crashed.
pub async fn a_transfer_never_reports_a_dead_leader(fixture: &dyn Fixture) {
    let ([living, dying, operator], election) = setup(fixture).await;
    let other = fixture.election("other");
    let _held = Campaign::of(&*dying, &other, candidate("b")).wins(HANG_TIMEOUT).await;
    let old = Campaign::of(&*living, &election, candidate("a")).wins(HANG_TIMEOUT).await;
    let mut workers = Workers::new(fixture, &election);
    workers.start(&*dying, candidate("b")).await;
    workers.start(&*living, candidate("c")).await;
    let crash = async {
        within(HANG_TIMEOUT, "the request", old.step_down_requested()).await;
        dying.crash();
        old.resign().await.expect("it has led until now");
        transfer(&*operator, &other, Some("b")).await
    };
    let (to_waiter, to_leader) = tokio::join!(transfer(&*operator, &election, Some("b")), crash);
    for outcome in [to_waiter, to_leader] {
        let error = outcome.expect_err("the target is dead");
        assert_eq!(error.kind(), ErrorKind::Refused, "{error}");
    }
}

/// If no worker manages a `Leadership`, a request to step down is reported to the application but does not
/// end the leadership. Only one transfer runs at a time, and a transfer's request is void once the transfer
/// has ended.
pub async fn a_request_ends_nothing_by_itself(fixture: &dyn Fixture) {
    let ([first, second, operator], election) = setup(fixture).await;
    let leader = Campaign::of(&*first, &election, candidate("a")).wins(HANG_TIMEOUT).await;
    let waiting =
        Campaign::of(&*second, &election, candidate("b")).wait_for_place(fixture, &election, 2).await;
    let unheard = operator.coordinator().transfer(election.as_str(), Some("b"), fixture.prompt()).await;
    let error = unheard.expect_err("the leader does not listen");
    assert!(
        error.kind() == ErrorKind::Timeout && error.to_string().contains("\"a\" has not stepped down"),
        "{error}"
    );
    tokio::select! {
        why = leader.step_down_requested() => panic!("a request outlived its transfer: {why}"),
        () = renewed(&leader) => {}
    }
    let step_down = async {
        assert_eq!(
            within(HANG_TIMEOUT, "the request", leader.step_down_requested()).await,
            StepDown::Transferred
        );
        let error = transfer(&*second, &election, None).await.expect_err("a second transfer");
        assert!(error.to_string().contains("another transfer"), "{error}");
        leader.resign().await.expect("it has led until now");
        waiting.wins(HANG_TIMEOUT).await
    };
    let (transferred, next) = tokio::join!(transfer(&*operator, &election, Some("b")), step_down);
    assert_eq!(transferred.expect("transferred").token, next.token());
}

/// The waiting candidates are eventually sorted by priority, and the leader keeps leading.
pub async fn the_queue_is_sorted_by_priority(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let mut workers = Workers::new(fixture, &election);
    let priorities = [1, 0, 2, u64::MAX];
    for (priority, process) in priorities.into_iter().zip([&first, &second].into_iter().cycle()) {
        workers.start(&**process, candidate("c").with_priority(priority)).await;
    }
    let leader = workers.leads("c").await;
    let is_sorted = || async {
        list(&*first, &election).await.iter().map(|candidate| candidate.priority).eq([1, u64::MAX, 2, 0])
    };
    eventually(HANG_TIMEOUT, "a sorted queue", is_sorted).await;
    leader.check().expect("without preemption the leader stays");
}

/// A candidate with preemption replaces a leader with a lower priority, but not a leader with an equal
/// priority.
pub async fn a_higher_priority_preempts_if_it_wants_to(fixture: &dyn Fixture) {
    let ([first, second], election) = setup(fixture).await;
    let mut workers = Workers::new(fixture, &election);
    workers.start(&*first, candidate("low")).await;
    let low = workers.leads("low").await;
    let preferred = |id| candidate(id).with_priority(1).with_preemption(fixture.prompt() / 4);
    workers.start(&*second, preferred("high")).await;
    let high = workers.leads("high").await;
    assert_eq!(low.step_down(), Some(StepDown::Preempted));
    records(fixture, &election, 2, HANG_TIMEOUT).await;
    workers.start(&*first, preferred("equal")).await;
    eventually(HANG_TIMEOUT, "a sorted queue", || async {
        ids(&*first, &election).await == ["high", "equal", "low"]
    })
    .await;
    renewed(&high).await;
}

/// A candidate that reports itself as unhealthy (unfit) leaves the queue, or steps down if it leads. The
/// candidate rejoins when it is healthy again.
pub async fn only_the_fit_lead(fixture: &dyn Fixture) {
    let ([process], election) = setup(fixture).await;
    let mut workers = Workers::new(fixture, &election);
    let health = [(); 2].map(|()| Health::new(fixture.prompt() / 4));
    workers.start(&*process, candidate("a").with_health(health[0].clone())).await;
    workers.start(&*process, candidate("b").with_health(health[1].clone())).await;
    workers.start(&*process, candidate("c")).await;
    let leader = workers.leads("a").await;
    health[1].set_unfit("sick");
    records(fixture, &election, 2, HANG_TIMEOUT).await;
    health[0].set_unfit("sick");
    workers.leads("c").await;
    assert_eq!(leader.step_down(), Some(StepDown::Unfit));
    assert_eq!(ids(&*process, &election).await, ["c"]);
    health.iter().for_each(Health::set_fit);
    records(fixture, &election, 3, HANG_TIMEOUT).await;
}

/// Step-down requests to many leaderships of one session all arrive, and a repeated request arrives again.
pub async fn every_request_reaches_its_candidacy(fixture: &dyn Fixture) {
    let ([owner, other], _) = setup(fixture).await;
    let mut shards = Vec::new();
    for shard in 0..8 {
        let election = fixture.election(&format!("s{shard}"));
        let leader = Campaign::start(&*owner, &election).wins(HANG_TIMEOUT).await;
        shards.push((leader, Campaign::queued(fixture, &*other, &election, 2).await));
    }
    for _ in 0..2 {
        let ask = shards.iter().map(async |(leader, _)| {
            request_turn(other.coordinator(), leader.election().as_str()).await.expect("sent");
            leader.turn_requested().await;
        });
        within(HANG_TIMEOUT, "every request", join_all(ask)).await;
    }
}

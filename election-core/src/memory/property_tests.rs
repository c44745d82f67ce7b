//! A property test: the contract holds after every step of a random sequence of campaigns and faults.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::Service;
use super::tests::service;
use crate::{Candidate, Coordinator, ElectionName, FencingToken, Leadership, Loss, Result, memory};

const PROCESSES: usize = 3;

#[derive(Debug, Clone)]
enum Step {
    Campaign(usize),
    /// Drops the process's campaigns, at whatever stage they are.
    Abandon(usize),
    Resign(usize),
    Sever(usize),
    Heal(usize),
    Expire(usize),
    /// Replaces the process with a new one.
    Crash(usize),
    Stop,
    Start,
    /// Advances time by this many milliseconds, up to several TTLs.
    Advance(u64),
    /// Yields to other tasks this many times.
    Yield(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let process = 0..PROCESSES;
    prop_oneof![
        6 => process.clone().prop_map(Step::Campaign),
        2 => process.clone().prop_map(Step::Abandon),
        3 => process.clone().prop_map(Step::Resign),
        2 => process.clone().prop_map(Step::Sever),
        2 => process.clone().prop_map(Step::Heal),
        1 => process.clone().prop_map(Step::Expire),
        1 => process.prop_map(Step::Crash),
        1 => Just(Step::Stop),
        2 => Just(Step::Start),
        4 => prop_oneof![1..50u64, 1_000..4_000u64, 9_000..25_000u64].prop_map(Step::Advance),
        6 => (1..12usize).prop_map(Step::Yield),
    ]
}

/// A campaign in progress or a leadership, with the process that owns it.
struct Owned<T> {
    owner: usize,
    /// Whether an administrator ended the session. Checks may then succeed until the process is notified or
    /// the deadline passes. This is the only exception to mutual exclusion, and fencing covers it.
    revoked: bool,
    value: T,
}

struct World {
    service: Service,
    election: ElectionName,
    processes: Vec<Coordinator>,
    campaigns: Vec<Owned<JoinHandle<Result<Leadership>>>>,
    /// Includes lost leaderships and those of crashed processes, which must stay lost.
    leaderships: Vec<Owned<Leadership>>,
    ended: BTreeMap<FencingToken, Loss>,
    highest: Option<FencingToken>,
}

impl World {
    fn new() -> Self {
        let service = service();
        Self {
            election: ElectionName::new("e").unwrap(),
            processes: (0..PROCESSES).map(|_| service.connect()).collect(),
            service,
            campaigns: Vec::new(),
            leaderships: Vec::new(),
            ended: BTreeMap::new(),
            highest: None,
        }
    }

    async fn apply(&mut self, step: Step) {
        match step {
            Step::Campaign(i) => {
                let elector = self.processes[i].elector("e").unwrap();
                let candidate = Candidate::new(format!("c{i}")).unwrap();
                let value = tokio::spawn(async move { elector.campaign(candidate).await });
                self.campaigns.push(Owned { owner: i, revoked: false, value });
            }
            Step::Abandon(i) => self.abandon(i),
            Step::Resign(i) => {
                if let Some(at) = self.leaderships.iter().position(|owned| owned.owner == i) {
                    // The leadership ends immediately, so the confirmation is not awaited.
                    drop(tokio::spawn(self.leaderships.swap_remove(at).value.resign()));
                }
            }
            Step::Sever(i) => memory::sever(&self.processes[i]),
            Step::Heal(i) => memory::heal(&self.processes[i]),
            Step::Expire(i) => {
                memory::expire(&self.processes[i]);
                self.campaigns.iter_mut().filter(|e| e.owner == i).for_each(|e| e.revoked = true);
                self.leaderships.iter_mut().filter(|e| e.owner == i).for_each(|e| e.revoked = true);
            }
            Step::Crash(i) => {
                memory::crash(&self.processes[i]);
                self.abandon(i);
                self.processes[i] = self.service.connect();
            }
            Step::Stop => self.service.stop(),
            Step::Start => self.service.start(),
            Step::Advance(millis) => sleep(Duration::from_millis(millis)).await,
            Step::Yield(polls) => {
                for _ in 0..polls {
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    fn abandon(&mut self, process: usize) {
        for gone in self.campaigns.extract_if(.., |campaign| campaign.owner == process) {
            gone.value.abort();
        }
    }

    /// Collects finished campaigns, then checks all leaderships against the contract.
    async fn check(&mut self) -> std::result::Result<(), TestCaseError> {
        for Owned { owner, revoked, value } in
            self.campaigns.extract_if(.., |campaign| campaign.value.is_finished()).collect::<Vec<_>>()
        {
            match value.await.unwrap() {
                Ok(value) => self.leaderships.push(Owned { owner, revoked, value }),
                Err(error) => prop_assert!(error.is_retryable(), "{error}"),
            }
        }
        let mut claims = Vec::new();
        for Owned { revoked, value: leadership, .. } in &self.leaderships {
            let token = leadership.token();
            match leadership.check() {
                Ok(checked) => {
                    prop_assert_eq!(checked, token);
                    prop_assert!(!self.ended.contains_key(&token), "{} became valid again", token);
                    claims.extend((!revoked).then_some(token));
                }
                Err(loss) => prop_assert_eq!(*self.ended.entry(token).or_insert(loss), loss),
            }
        }
        prop_assert!(claims.len() <= 1, "claims at the same time: {:?}", claims);
        if let Some(claim) = claims.first() {
            prop_assert!(self.highest <= Some(*claim), "{claim} claims after {:?}", self.highest);
            self.highest = Some(*claim);
        }
        Ok(())
    }

    /// Heals all faults, then checks that a campaign wins and that no record or session leaks.
    async fn end(mut self) -> std::result::Result<(), TestCaseError> {
        self.service.start();
        self.processes.iter().for_each(memory::heal);
        let ttl = self.service.timing().ttl;
        sleep(ttl * 2).await;
        self.check().await?;
        self.campaigns.drain(..).for_each(|campaign| campaign.value.abort());
        self.leaderships.clear();
        sleep(Duration::from_millis(10)).await;
        prop_assert_eq!(self.service.records(&self.election), 0);
        self.apply(Step::Campaign(0)).await;
        sleep(Duration::from_millis(10)).await;
        self.check().await?;
        prop_assert!(self.leaderships.iter().any(|leader| leader.value.check().is_ok()));
        self.processes.clear();
        self.leaderships.clear();
        sleep(Duration::from_millis(10)).await;
        prop_assert_eq!(self.service.sessions(), 0);
        Ok(())
    }
}

proptest! {
    #[test]
    fn no_schedule_breaks_the_contract(steps in prop::collection::vec(step(), 1..60)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let mut world = World::new();
            for step in steps {
                world.apply(step).await;
                world.check().await?;
            }
            world.end().await
        })?;
    }
}

//! Faults that an administrator causes: transferring the leadership, deleting a record, ending a session, and
//! compacting or flushing the store.

use std::time::Duration;

use anyhow::{Result, ensure};
use async_trait::async_trait;
use history::Effect;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep_until};

use super::{Aim, Exercise, Fault, Injected, Role, Victim, another, no_target};
use crate::{
    Record,
    cluster::{Cluster, ROOT},
};

/// Moves the leadership to a random candidate that does not lead.
pub(super) struct Transfer {
    rng: StdRng,
    to: String,
}

impl Transfer {
    pub(super) fn boxed(rng: StdRng) -> Box<dyn Fault> {
        Box::new(Self { rng, to: String::new() })
    }
}

#[async_trait]
impl Fault for Transfer {
    async fn aim(&mut self, cluster: &Cluster) -> Result<Aim> {
        let leader = Victim::find(cluster, Role::Leader).await?.entry.worker;
        let candidates = cluster.candidates();
        candidates[another(&mut self.rng, candidates.len(), leader)].id().clone_into(&mut self.to);
        Ok(Aim { target: format!("to {}", self.to), ..Aim::default() })
    }

    async fn inject(&mut self, cluster: &Cluster) -> Result<()> {
        let service = cluster.service();
        let operator = election::connect(&service.url(&service.endpoints().join(","), ROOT)).await?;
        let leader = operator.transfer(cluster.election().as_str(), Some(&self.to), 3 * cluster.ttl()).await;
        // Its session expires otherwise.
        let _ = operator.close().await;
        let leader = leader?.id;
        ensure!(leader == self.to, "{leader} leads");
        Ok(())
    }

    async fn heal(&mut self, _cluster: &Cluster, _injected: Injected) -> Result<Exercise> {
        Ok(Exercise::Done)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removed {
    Record,
    Session,
}

/// Removes a candidate's record, alone or with its session.
pub(super) struct Removal {
    role: Role,
    what: Removed,
    victim: Option<Victim>,
    /// Whether there was something to remove; `None` if the service did not respond.
    done: Option<bool>,
}

impl Removal {
    pub(super) fn boxed(role: Role, what: Removed) -> Box<dyn Fault> {
        Box::new(Self { role, what, victim: None, done: None })
    }
}

#[async_trait]
impl Fault for Removal {
    async fn aim(&mut self, cluster: &Cluster) -> Result<Aim> {
        let victim = self.victim.insert(Victim::find(cluster, self.role).await?);
        let (worker, record) = (victim.worker(cluster), &victim.entry.record);
        let token = u64::try_from(record.order).ok().filter(|token| *token > 0);
        // The history names the process as well as the token, if there is no token (a waiter on Raft) or if the session
        // is ended: that also removes a leadership which the process wins after we read its record.
        let by_process = token.is_none() || self.what == Removed::Session;
        let target = format!("{worker}, record {}", record.key);
        let is_safe = self.what == Removed::Session && cluster.settings().backend.is_embedded();
        let effect = if is_safe { Effect::RefusesRenewals } else { Effect::Deposes };
        Ok(Aim { target, effect, token, pid: worker.pid().filter(|_| by_process) })
    }

    async fn inject(&mut self, cluster: &Cluster) -> Result<()> {
        let Some(victim) = &self.victim else { return Ok(()) };
        let (service, record) = (cluster.service(), &victim.entry.record);
        self.done = Some(match self.what {
            Removed::Record => service.delete(cluster.election(), record).await?,
            Removed::Session => service.end_session(record.session).await.map(|()| true)?,
        });
        Ok(())
    }

    async fn heal(&mut self, cluster: &Cluster, injected: Injected) -> Result<Exercise> {
        let Some(victim) = &self.victim else { return Ok(no_target()) };
        let own = &victim.entry.record;
        let is_own = |record: &Record| (&record.key, record.order) == (&own.key, own.order);
        let is_there = cluster.records().await.map(|records| records.iter().any(is_own));
        match (self.done, is_there) {
            (Some(true), Ok(false)) => {}
            (Some(true), Ok(true)) => return Ok(Exercise::Harmless("the record is still there".into())),
            (Some(false), _) => return Ok(Exercise::Harmless("the record had gone by itself".into())),
            _ => return Ok(Exercise::Missed("it is not known whether the record has gone".into())),
        }
        let worker = victim.worker(cluster);
        let (led, leads) = (worker.led_at(injected.before)?.is_some(), self.role == Role::Leader);
        let word = if leads { "lead" } else { "wait" };
        Ok(Exercise::when(led == leads, format!("{worker} did not {word} when it was hit")))
    }
}

/// Deletes all data. Unlike a [`Removal`], it excuses no overlap of two leaders.
pub(super) struct Flush;

#[async_trait]
impl Fault for Flush {
    async fn aim(&mut self, _cluster: &Cluster) -> Result<Aim> {
        Ok(Aim { target: "the store".into(), ..Aim::default() })
    }

    async fn inject(&mut self, cluster: &Cluster) -> Result<()> {
        cluster.service().flush().await
    }

    async fn heal(&mut self, cluster: &Cluster, injected: Injected) -> Result<Exercise> {
        let led =
            cluster.candidates().iter().any(|worker| matches!(worker.led_at(injected.before), Ok(Some(_))));
        Ok(Exercise::when(led, "no worker led when the store was flushed"))
    }
}

const COMPACT_EVERY: Duration = Duration::from_millis(200);

/// Compacts the store repeatedly.
#[derive(Default)]
pub(super) struct Compaction {
    compacted: u32,
}

#[async_trait]
impl Fault for Compaction {
    async fn aim(&mut self, _cluster: &Cluster) -> Result<Aim> {
        Ok(Aim { target: format!("the store, every {COMPACT_EVERY:?}"), ..Aim::default() })
    }

    async fn inject(&mut self, _cluster: &Cluster) -> Result<()> {
        Ok(())
    }

    async fn hold(&mut self, cluster: &Cluster, lasts: Duration) -> Result<()> {
        let (mut next, end) = (Instant::now(), Instant::now() + lasts);
        while next < end {
            // It fails when nothing was written since the last time.
            self.compacted += u32::from(cluster.service().compact().await.is_ok());
            next += COMPACT_EVERY;
            sleep_until(next.min(end)).await;
        }
        Ok(())
    }

    async fn heal(&mut self, _cluster: &Cluster, _injected: Injected) -> Result<Exercise> {
        Ok(Exercise::when(self.compacted >= 2, format!("compacted {} times only", self.compacted)))
    }
}

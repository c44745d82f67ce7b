//! The faults that a [`Cluster`] has to survive: [`KINDS`] lists them.
//!
//! Each fault has its own random number generator, so a seed reproduces it. Faults affect only their target, and
//! several can be active at once if their [`Area`]s differ.

mod administrator;
mod clock;
mod network;
mod processes;
mod standby_promotion;

use std::{fmt, time::Duration};

use anyhow::{Context, Result};
use async_trait::async_trait;
use history::{Effect, Stamp, checker};
use rand::{RngExt, rngs::StdRng};

use crate::{
    Backend,
    cluster::{Cluster, Entry, Worker},
    need::{self, Tool},
};
use Area::{Network, Servers, Store, Workers};
use administrator::{Compaction, Flush, Removal, Removed, Transfer};
use clock::{ClockFault, FalseClock, SteppedFounding};
use network::{BadLinks, Link, Partition, Shape};
use processes::{Act, FullDisk, Processes, Restart, RollingRestart, Target};
use standby_promotion::Failover;

/// One fault. Its methods are called once each, in the order in which they are declared.
#[async_trait]
pub trait Fault: Send {
    /// Chooses the target; changes nothing.
    async fn aim(&mut self, cluster: &Cluster) -> Result<Aim>;

    /// Begins. When this returns the fault is active.
    async fn inject(&mut self, cluster: &Cluster) -> Result<()>;

    /// Keeps the fault active for `lasts`. Faults that act continuously do so here.
    async fn hold(&mut self, cluster: &Cluster, lasts: Duration) -> Result<()> {
        let _ = cluster;
        tokio::time::sleep(lasts).await;
        Ok(())
    }

    /// Whether the active fault has had its effect on the servers. Not called if it was too short to count.
    async fn effect(&mut self, cluster: &Cluster) -> Exercise {
        let _ = cluster;
        Exercise::Done
    }

    /// Ends the fault, even after a failed `inject`, and reports whether it took effect.
    async fn heal(&mut self, cluster: &Cluster, injected: Injected) -> Result<Exercise>;
}

/// The target of a fault, as recorded in the history.
#[derive(Clone, Debug, Default)]
pub struct Aim {
    /// A description of the target.
    pub target: String,
    /// The worker process concerned.
    pub pid: Option<u32>,
    /// The fault's effect on the contract.
    pub effect: Effect,
    /// The token of the record that is deleted, or whose session is ended.
    pub token: Option<u64>,
}

/// When a fault began.
#[derive(Clone, Copy, Debug)]
pub struct Injected {
    /// Before it began.
    pub before: Stamp,
    /// After it had surely begun.
    pub after: Stamp,
}

/// Whether a fault took effect. A run in which it did not proves nothing about that fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Exercise {
    /// It did.
    Done,
    /// It did not, for this reason: e.g. the leader resigned just before it was killed.
    Missed(String),
    /// It certainly had no effect at all, for this reason: e.g. the record was gone before the deletion.
    Harmless(String),
}

impl Exercise {
    fn when(condition: bool, otherwise: impl Into<String>) -> Self {
        if condition { Self::Done } else { Self::Missed(otherwise.into()) }
    }
}

/// What a fault affects. Two faults of one area are never active together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Area {
    /// Worker processes.
    Workers,
    /// Servers, and their disks.
    Servers,
    /// The links between hosts.
    Network,
    /// The records in the store.
    Store,
}

/// The duration of a fault, in TTLs. Durations below `counts` are injected too, but do not count as exercised.
#[derive(Clone, Copy, Debug)]
struct Lasts {
    shortest: f64,
    counts: f64,
    longest: f64,
}

/// A named kind of fault.
pub struct Kind {
    /// Its name on the command line and in the history.
    pub name: &'static str,
    /// A one-line description.
    pub about: &'static str,
    /// What it touches.
    pub area: Area,
    lasts: Lasts,
    /// What the histories must show for it to count.
    proof: checker::Exercise,
    /// The only service that it makes sense on.
    only: Option<Backend>,
    /// Whether it needs servers that replace their leader by themselves, unlike Postgres, Kubernetes and Redis.
    elects: bool,
    /// A service that it makes no sense on.
    except: Option<Backend>,
    make: fn(StdRng) -> Box<dyn Fault>,
}

impl Kind {
    const fn new(
        name: &'static str,
        area: Area,
        lasts: Lasts,
        about: &'static str,
        make: fn(StdRng) -> Box<dyn Fault>,
    ) -> Self {
        Self {
            name,
            about,
            area,
            lasts,
            proof: checker::Exercise::Confirmed,
            only: None,
            elects: false,
            except: None,
            make,
        }
    }

    const fn only(self, backend: Backend) -> Self {
        Self { only: Some(backend), ..self }
    }

    const fn except(self, backend: Backend) -> Self {
        Self { except: Some(backend), ..self }
    }

    const fn elects(self) -> Self {
        Self { elects: true, ..self }
    }

    /// Marks a fault that ends a leadership. It counts only if the histories show that it outlasted the deadline.
    const fn deposes(self) -> Self {
        Self { proof: checker::Exercise::OutlastedDeadline, ..self }
    }

    /// Draws a duration for sessions with this TTL.
    pub(crate) fn draw_duration(&self, rng: &mut StdRng, ttl: Duration) -> Duration {
        ttl.mul_f64(rng.random_range(self.lasts.shortest..=self.lasts.longest))
    }

    /// How long it has to last to count as exercised.
    pub(crate) fn counts_from(&self, ttl: Duration) -> Duration {
        ttl.mul_f64(self.lasts.counts)
    }

    /// What a run must show to have exercised it that often.
    pub fn requirement(&self, times: usize) -> checker::Requirement {
        checker::Requirement { kind: self.name.into(), times, exercise: self.proof }
    }

    /// Creates a fault of this kind.
    pub fn make(&self, rng: StdRng) -> Box<dyn Fault> {
        (self.make)(rng)
    }

    /// True if it makes sense on that service.
    pub fn applies_to(&self, backend: Backend) -> bool {
        let elects = !matches!(backend, Backend::Postgres | Backend::Kubernetes | Backend::Redis);
        self.only.is_none_or(|only| only == backend)
            && self.except != Some(backend)
            && (elects || !self.elects)
    }

    /// Checks that this machine has the tools to inject the fault.
    pub(crate) fn require_tools(&self) -> Result<()> {
        if self.name.starts_with("clock-") { need::require(Tool::Faketime) } else { Ok(()) }
    }
}

impl fmt::Debug for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// The fault of that name.
///
/// # Errors
/// When there is none; the message has all names.
pub fn find(name: &str) -> Result<&'static Kind> {
    let all = || KINDS.iter().map(|kind| kind.name).collect::<Vec<_>>().join(", ");
    let found = KINDS.iter().find(|kind| kind.name == name);
    found.with_context(|| format!("there is no fault {name:?}: give one of {}", all()))
}

/// Returns all faults that apply to a backend.
pub fn all(backend: Backend) -> Vec<&'static Kind> {
    // After a flush, tokens rise only if no clock was far ahead. So that fault must be asked for.
    let is_safe = |kind: &Kind| backend != Backend::Redis || kind.name != "clock-step";
    KINDS.iter().filter(|kind| kind.applies_to(backend) && is_safe(kind)).collect()
}

/// A range of durations that all count.
const fn lasts(shortest: f64, longest: f64) -> Lasts {
    Lasts { shortest, counts: shortest, longest }
}

/// From too short to be noticed to long after the session's end. A deadline is always less than a TTL away.
const PAUSE: Lasts = Lasts { shortest: 0.5, counts: 1.0, longest: 3.0 };

/// For pausing the leading server. Counts from two TTLs on, when the other servers have had time to replace it:
/// ZooKeeper's followers stay with a silent leader for 1.5 TTLs.
const LONG: Lasts = Lasts { shortest: 0.5, counts: 2.0, longest: 5.0 };

/// Kept below three TTLs (with slack for a busy machine), after which ZooKeeper 3.8.0 forgets deletions
/// (docs/safety.md).
const CUT: Lasts = lasts(2.0, 2.7);

/// Counts once a waiting candidate's session has certainly ended: after the takeover bound, five TTLs on ZooKeeper.
const WAIT: Lasts = Lasts { shortest: 0.5, counts: 5.1, longest: 6.0 };

/// Long enough for the session to end, and another candidate to lead.
const BEYOND: Lasts = lasts(1.5, 2.5);

const ONCE: Lasts = lasts(0.2, 0.5);
const DISTURBS: Lasts = lasts(1.0, 3.0);

/// All faults.
#[rustfmt::skip]
pub static KINDS: &[Kind] = &[
    Kind::new("kill-leader", Workers, BEYOND, "SIGKILL of the leading worker",
        |rng| Processes::boxed(Act::Kill, Target::Leader, rng)).deposes(),
    Kind::new("restart-leader", Workers, lasts(0.0, 0.2), "SIGKILL of the leading worker, which restarts at once and ends its old session",
        |rng| Processes::boxed(Act::Kill, Target::Leader, rng)),
    Kind::new("kill-waiter", Workers, lasts(0.5, 2.0), "SIGKILL of a waiting worker",
        |rng| Processes::boxed(Act::Kill, Target::Waiter, rng)),
    Kind::new("restart-worker", Workers, lasts(0.2, 0.5), "a worker shut down gracefully, and started again",
        |rng| Box::new(Restart { rng, worker: 0 })),
    Kind::new("kill-server", Servers, lasts(0.5, 2.0), "SIGKILL of the server that the leader is connected to",
        |rng| Processes::boxed(Act::Kill, Target::LeadersServer, rng)),
    Kind::new("kill-server-leader", Servers, lasts(1.0, 2.0), "SIGKILL of the server that leads the others",
        |rng| Processes::boxed(Act::Kill, Target::ServerLeader, rng)).elects(),
    Kind::new("kill-minority", Servers, lasts(1.0, 2.0), "SIGKILL of as many servers as may fail, their leader among them",
        |rng| Processes::boxed(Act::Kill, Target::Minority, rng)).elects(),
    Kind::new("kill-majority", Servers, lasts(0.5, 2.5), "SIGKILL of a majority of the servers",
        |rng| Processes::boxed(Act::Kill, Target::Majority, rng)).except(Backend::Kubernetes),
    Kind::new("pause-leader", Workers, PAUSE, "SIGSTOP of the leading worker",
        |rng| Processes::boxed(Act::Pause, Target::Leader, rng)).deposes(),
    Kind::new("pause-waiter", Workers, WAIT, "SIGSTOP of a waiting worker",
        |rng| Processes::boxed(Act::Pause, Target::Waiter, rng)),
    Kind::new("pause-server", Servers, PAUSE, "SIGSTOP of the server that the leader is connected to",
        |rng| Processes::boxed(Act::Pause, Target::LeadersServer, rng)),
    Kind::new("pause-server-leader", Servers, LONG, "SIGSTOP of the server that leads the others",
        |rng| Processes::boxed(Act::Pause, Target::ServerLeader, rng)).elects(),
    Kind::new("pause-majority", Servers, PAUSE, "SIGSTOP of a majority of the servers",
        |rng| Processes::boxed(Act::Pause, Target::Majority, rng)),
    Kind::new("rolling-restart", Servers, lasts(0.0, 0.0), "all servers restarted one by one",
        |_| Box::new(RollingRestart::default())),
    Kind::new("full-disk", Servers, lasts(0.5, 2.0), "the disk of a Raft member is full",
        |rng| Box::new(FullDisk { rng, server: None })).only(Backend::Raft),
    Kind::new("restart-voter", Servers, CUT, "the Raft leader cut off from the other members, one of which is restarted",
        |rng| Partition::boxed(Shape::ServerLeaderAndVoter, rng)).only(Backend::Raft),
    Kind::new("failover", Servers, lasts(4.0, 5.0), "a standby promoted while the old primary keeps running",
        |rng| Box::new(Failover { rng, standby: None })).only(Backend::Postgres),
    Kind::new("flush", Servers, BEYOND, "FLUSHALL: the server forgets everything, and keeps its connections",
        |_| Box::new(Flush)).only(Backend::Redis),
    Kind::new("cut-leader", Network, PAUSE, "the leader's host cut off from all",
        |rng| Partition::boxed(Shape::Leader, rng)).deposes(),
    Kind::new("cut-leaders-server", Network, CUT, "the leader's server cut off from the others, its link to the leader up",
        |rng| Partition::boxed(Shape::LeadersServer, rng)).except(Backend::Redis),
    Kind::new("cut-server-leader", Network, CUT, "the server that leads cut off from the others",
        |rng| Partition::boxed(Shape::ServerLeader, rng)).except(Backend::Redis),
    Kind::new("cut-one-way", Network, PAUSE, "the leader cut off from all servers in one direction",
        |rng| Partition::boxed(Shape::OneWay, rng)).deposes(),
    Kind::new("bridge", Network, PAUSE, "two servers cut off from each other, both see the others",
        |rng| Partition::boxed(Shape::Bridge, rng)).except(Backend::Redis),
    Kind::new("refuse", Network, PAUSE, "connections of the leader are reset and refused",
        |rng| Partition::boxed(Shape::Refused, rng)).deposes(),
    Kind::new("prohibit", Network, PAUSE, "a firewall rejects the leader's packets with ICMP",
        |rng| Partition::boxed(Shape::Prohibited, rng)).deposes(),
    Kind::new("loss", Network, DISTURBS, "10 to 50 % of all packets lost",
        |rng| Partition::boxed(Shape::Loss, rng)),
    Kind::new("slow-link", Network, DISTURBS, "a different delay to each server, for workers behind proxies",
        |rng| BadLinks::boxed(Link::Slow, rng)),
    Kind::new("reorder", Network, DISTURBS, "messages on one connection overtake those on another",
        |rng| BadLinks::boxed(Link::Reorders, rng)),
    Kind::new("half-open", Network, lasts(1.0, 2.5), "open connections lost by one end or on the way; new ones work",
        |rng| BadLinks::boxed(Link::HalfOpen, rng)),
    Kind::new("lost-replies", Network, PAUSE, "requests arrive, and their answers come late or never",
        |rng| BadLinks::boxed(Link::NoReplies, rng)).deposes(),
    Kind::new("transfer", Store, ONCE, "an operator moves the leadership to another candidate", Transfer::boxed),
    Kind::new("delete-leader", Store, ONCE, "the leader's record deleted by an administrator",
        |_| Removal::boxed(Role::Leader, Removed::Record)),
    Kind::new("delete-waiter", Store, ONCE, "a waiting record deleted by an administrator",
        |_| Removal::boxed(Role::Waiter, Removed::Record)),
    Kind::new("end-session", Store, ONCE, "the leader's session ended by an administrator",
        |_| Removal::boxed(Role::Leader, Removed::Session)),
    Kind::new("end-waiter", Store, ONCE, "a waiting worker's session ended by an administrator",
        |_| Removal::boxed(Role::Waiter, Removed::Session)),
    Kind::new("compact", Store, lasts(2.0, 4.0), "the store's history compacted every 200 ms",
        |_| Box::new(Compaction::default())).only(Backend::Etcd),
    Kind::new("clock-fast", Workers, lasts(0.5, 1.0), "a leader whose clocks run ×1.5, cut off from the servers",
        |_| FalseClock::boxed(ClockFault::Fast)),
    Kind::new("clock-slow", Workers, lasts(0.5, 1.0),
        "a leader whose clocks run ×0.66 (zk: ×0.76), as its drift bound allows, cut off from the servers",
        |_| FalseClock::boxed(ClockFault::Slow)),
    Kind::new("clock-step", Workers, lasts(1.0, 2.0), "a leader's wall clock set an hour off, forward and back, and the leader cut off",
        |_| FalseClock::boxed(ClockFault::Steps)),
    Kind::new("clock-founding", Servers, lasts(1.0, 1.5),
        "a majority of a Paxos group restarted, its wall clocks set an hour forward and then back while it founds a new one",
        |rng| Box::new(SteppedFounding { rng, servers: Vec::new() })).only(Backend::Paxos),
    Kind::new("suspend", Workers, BEYOND, "a leader's machine sleeps: its timers stand still, the boot clock does not",
        |_| FalseClock::boxed(ClockFault::Suspended)),
];

/// Which worker a fault is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// The leader.
    Leader,
    /// The leader, but only one that reaches the servers through proxies. Aiming waits until such a worker leads.
    LinkedLeader,
    /// A waiting candidate.
    Waiter,
    /// A waiting candidate that is a client, not a member of a group.
    WaitingClient,
}

/// The worker that had the role when the fault was aimed.
#[derive(Clone, Debug)]
struct Victim {
    role: Role,
    entry: Entry,
}

impl Victim {
    async fn find(cluster: &Cluster, role: Role) -> Result<Self> {
        let entry = match role {
            Role::Leader => cluster.find(false, |_| true).await?,
            Role::LinkedLeader => cluster.find(false, |worker| !worker.links().is_empty()).await?,
            Role::Waiter => cluster.find(true, |_| true).await?,
            Role::WaitingClient => cluster.find(true, Worker::is_client).await?,
        };
        Ok(Self { role, entry })
    }

    fn worker<'a>(&self, cluster: &'a Cluster) -> &'a Worker {
        &cluster.candidates()[self.entry.worker]
    }

    /// Whether it still had that role when the fault began. Leaders resign every few seconds.
    fn was_hit(&self, cluster: &Cluster, injected: Injected) -> Result<Exercise> {
        let worker = self.worker(cluster);
        let led = worker.led_at(injected.before)?.is_some();
        Ok(match self.role {
            Role::Leader | Role::LinkedLeader => {
                // It may have resigned while the fault was being injected.
                let still = worker.led_at(injected.after)?.is_some();
                Exercise::when(led && still, format!("{worker} did not lead any more when it was hit"))
            }
            Role::Waiter | Role::WaitingClient => {
                Exercise::when(!led, format!("{worker} had become the leader when it was hit"))
            }
        })
    }
}

/// The result of a fault without a target: `aim` failed or was not called.
fn no_target() -> Exercise {
    Exercise::Missed("it had no target".into())
}

fn names(cluster: &Cluster, servers: &[usize]) -> String {
    servers.iter().map(|i| cluster.service().node(*i).name()).collect::<Vec<_>>().join(" and ")
}

/// Whether the server that leads the other servers is now one that is not in `servers`.
async fn replaced(cluster: &Cluster, servers: &[usize]) -> Exercise {
    let moved = cluster.service().leader().await.is_ok_and(|leader| !servers.contains(&leader));
    Exercise::when(moved, "no other server took over the lead")
}

/// A random index below `count` other than `but`.
fn another(rng: &mut StdRng, count: usize, but: usize) -> usize {
    (but + rng.random_range(1..count)) % count
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn names_are_unique_and_found() {
        let names: HashSet<&str> = KINDS.iter().map(|kind| kind.name).collect();
        assert_eq!(names.len(), KINDS.len());
        assert_eq!(find("bridge").unwrap().area, Area::Network);
        let error = find("flood").unwrap_err().to_string();
        assert!(error.contains("kill-leader, ") && error.contains("full-disk"), "{error}");
    }

    #[test]
    fn a_fault_that_must_outlast_a_deadline_lasts_at_least_a_ttl() {
        for kind in KINDS {
            let Lasts { shortest, counts, longest } = kind.lasts;
            assert!(shortest <= counts && counts <= longest, "{kind:?}");
            assert!(counts >= 1.0 || kind.proof == checker::Exercise::Confirmed, "{kind:?}");
        }
        assert_eq!(find("pause-leader").unwrap().proof, checker::Exercise::OutlastedDeadline);
    }
}

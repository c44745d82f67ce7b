//! [`Backend`] and [`Tuning`]: which service a test runs on, and with which timeouts.

use std::{fmt, time::Duration};

use clap::ValueEnum;

use crate::{etcd::EtcdOptions, zk::ZkOptions};

/// A service that elections run on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, ValueEnum)]
pub enum Backend {
    /// An etcd cluster
    Etcd,
    /// A ZooKeeper ensemble
    Zk,
    /// An embedded Raft group
    Raft,
    /// An embedded Paxos group
    Paxos,
    /// A PostgreSQL primary with synchronous standbys
    Postgres,
    /// Kubernetes API servers, each paired with one etcd member
    Kubernetes,
    /// One Redis server
    Redis,
    /// One MinIO server
    S3,
    /// The in-memory backend, which needs no servers and shows the library's own overhead
    Memory,
}

/// The servers' timeouts. Sessions use the shortest TTL that these timeouts allow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, ValueEnum)]
pub enum Tuning {
    /// Short timeouts, to inject many faults in little time. The TTL is 2 s (raft: 1.6 s)
    ///
    /// This is the worst case for ZooKeeper. A follower stays connected to a silent leader for 3 s, which is
    /// longer than the TTL, and keeps answering its clients' pings during that time.
    #[default]
    Harsh,
    /// Default server timeouts, with a TTL of 2 s (zk: 4 s). Raft uses the `fast` profile and a TTL of 600 ms
    Usual,
    /// For fast failovers. The TTL is 1 s (etcd), 500 ms (kubernetes, s3), 200 ms (zk, postgres, redis) or
    /// 100 ms (raft). On a busy machine, leaders lose their sessions even without a fault
    Fast,
}

/// etcd's election timeout under `Harsh`. etcd randomises it up to twice this value.
const ETCD_ELECTION: Duration = Duration::from_millis(500);

/// ZooKeeper's `tickTime` and `syncLimit` under `Harsh`.
const ZK_TICK: Duration = Duration::from_millis(100);
const ZK_SYNC_LIMIT: u32 = 30;

impl Backend {
    /// Returns the backend's name, as used in URLs and on command lines.
    pub fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Zk => "zk",
            Self::Raft => "raft",
            Self::Paxos => "paxos",
            Self::Postgres => "postgres",
            Self::Kubernetes => "kubernetes",
            Self::Redis => "redis",
            Self::S3 => "s3",
            Self::Memory => "memory",
        }
    }

    /// Returns whether an application can embed the backend's servers in its own processes.
    pub fn is_embedded(self) -> bool {
        matches!(self, Self::Raft | Self::Paxos)
    }

    /// Returns the session TTL for `tuning`.
    pub fn ttl(self, tuning: Tuning) -> Duration {
        Duration::from_millis(match (self, tuning) {
            (Self::Etcd | Self::Zk | Self::Postgres, Tuning::Harsh)
            | (Self::Etcd | Self::Postgres, Tuning::Usual) => 2000,
            // Long enough for several Raft elections on two busy cores.
            (Self::Raft | Self::Paxos, Tuning::Harsh) => 1600,
            (Self::Zk, Tuning::Usual) => 4000,
            (Self::Raft | Self::Paxos, Tuning::Usual) => 600,
            (Self::Etcd, Tuning::Fast) | (Self::Memory, _) => 1000,
            (Self::Zk | Self::Postgres | Self::Redis, Tuning::Fast) => 200,
            (Self::Raft | Self::Paxos, Tuning::Fast) => 100,
            (Self::Kubernetes | Self::Redis | Self::S3, Tuning::Harsh | Tuning::Usual) => 2000,
            (Self::Kubernetes | Self::S3, Tuning::Fast) => 500,
        })
    }

    /// Returns the maximum time that the servers need to elect their own leader once a majority is connected. `Fast`
    /// gets the same bound as `Harsh`, because it is no faster on a busy machine.
    pub fn failover(self, tuning: Tuning) -> Duration {
        match (self, tuning) {
            // Without pre-vote, a returning member disrupts the first election, so allow for two. The new leader also
            // extends every lease by one election timeout.
            (Self::Etcd, Tuning::Usual) => Duration::from_secs(5),
            (Self::Etcd, _) => ETCD_ELECTION * 5,
            // Kubernetes waits for its etcd cluster to elect a leader. A candidate that died in the queue may also
            // block the other candidates for one TTL.
            (Self::Kubernetes, _) => Self::Etcd.failover(tuning) + self.ttl(tuning),
            // Five ticks of 2 s.
            (Self::Zk, Tuning::Usual) => Duration::from_secs(10),
            (Self::Zk, _) => ZK_TICK * ZK_SYNC_LIMIT,
            // A new epoch elects no leader for `max_ttl`, which the tests set to the TTL.
            (Self::Postgres | Self::Redis, _) => self.ttl(tuning),
            (Self::S3, _) => Duration::ZERO,
            // Allow for two elections with the `fast` profile. If a fault forces a Paxos group to bootstrap again, the
            // fault lasts until the bootstrap is complete, so that time is not included here.
            (Self::Raft | Self::Paxos | Self::Memory, _) => Duration::from_millis(500),
        }
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl Tuning {
    /// Returns the options for a single etcd server.
    pub fn etcd(self) -> EtcdOptions {
        match self {
            Self::Harsh => EtcdOptions::new().timing(Duration::from_millis(50), ETCD_ELECTION),
            Self::Usual => EtcdOptions::new(),
            Self::Fast => EtcdOptions::new().fast(),
        }
    }

    /// Returns the options for a single ZooKeeper server.
    pub fn zk(self) -> ZkOptions {
        match self {
            Self::Harsh => ZkOptions::new().tick(ZK_TICK).limits(100, ZK_SYNC_LIMIT),
            Self::Usual => ZkOptions::new().measured(),
            Self::Fast => ZkOptions::new().fast().measured(),
        }
    }

    /// Returns the heartbeat interval of an embedded Paxos group, which equals that of the Raft profile.
    pub fn paxos_heartbeat(self) -> &'static str {
        if self == Self::Fast { "10ms" } else { "30ms" }
    }

    /// Returns the name of the timing profile for an embedded Raft group.
    pub fn raft_profile(self) -> &'static str {
        if self == Self::Fast { "lan" } else { "fast" }
    }
}

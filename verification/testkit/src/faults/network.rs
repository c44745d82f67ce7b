//! Network faults: partitions, lost and rejected packets, and slow, reordering or half-open links.

use std::{sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use async_trait::async_trait;
use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};

use super::{Aim, Exercise, Fault, Injected, Role, Victim, another, names, no_target, replaced};
use crate::{
    cluster::{Cluster, Worker},
    net::{Host, NetworkFault, Packets, Rule},
    proxy::{Direction, Proxy, Told},
};

/// Which links are disturbed. "The leader" is the worker that leads the election, not the server that leads the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// Between the leader's host and all others.
    Leader,
    /// Between the leader's host and all servers, in one direction.
    OneWay,
    /// Between the leader's host and all servers: connections are reset and refused.
    Refused,
    /// Like `Refused`, but a firewall rejects the packets with ICMP.
    Prohibited,
    /// Between the leader's server and the other servers; the leader's link to it stays up.
    LeadersServer,
    /// Between the server that leads and the other servers.
    ServerLeader,
    /// Like `ServerLeader`, while one follower restarts. That follower forgets when it last heard the leader, and could
    /// vote for another too soon.
    ServerLeaderAndVoter,
    /// Between two servers; both see the others.
    Bridge,
    /// Between all hosts, for a percentage of the packets.
    Loss,
}

/// Links that drop or refuse packets.
pub(super) struct Partition {
    shape: Shape,
    rng: StdRng,
    rules: Vec<Rule>,
    victim: Option<Victim>,
    /// The server concerned.
    server: Option<usize>,
    fault: Option<NetworkFault>,
}

impl Partition {
    pub(super) fn boxed(shape: Shape, rng: StdRng) -> Box<dyn Fault> {
        Box::new(Self { shape, rng, rules: Vec::new(), victim: None, server: None, fault: None })
    }

    async fn leaders_host(&mut self, cluster: &Cluster) -> Result<Arc<Host>> {
        let victim = self.victim.insert(Victim::find(cluster, Role::Leader).await?);
        Ok(victim.worker(cluster).host().clone())
    }
}

#[async_trait]
impl Fault for Partition {
    async fn aim(&mut self, cluster: &Cluster) -> Result<Aim> {
        let (servers, shape) = (cluster.servers(), self.shape);
        let target = match shape {
            Shape::Leader => {
                let host = self.leaders_host(cluster).await?;
                self.rules = Rule::around(&host, &cluster.hosts(), Packets::Dropped);
                format!("{host} from all others")
            }
            Shape::OneWay => {
                let host = self.leaders_host(cluster).await?;
                let outgoing = self.rng.random_bool(0.5);
                let others = servers.iter().filter(|server| server.address() != host.address());
                self.rules = others
                    .map(|server| match outgoing {
                        true => Rule::new(&host, server, Packets::Dropped),
                        false => Rule::new(server, &host, Packets::Dropped),
                    })
                    .collect();
                if outgoing { format!("{host} to the servers") } else { format!("the servers to {host}") }
            }
            Shape::Refused | Shape::Prohibited => {
                let host = self.leaders_host(cluster).await?;
                let packets = if shape == Shape::Refused { Packets::Reset } else { Packets::Prohibited };
                self.rules = Rule::around(&host, servers, packets);
                format!("{host} and the servers")
            }
            Shape::LeadersServer | Shape::ServerLeader | Shape::ServerLeaderAndVoter => {
                let server = match shape {
                    Shape::LeadersServer => cluster.server_of(&*self.leaders_host(cluster).await?)?,
                    _ => cluster.service().leader().await?,
                };
                self.server = Some(server);
                self.rules = Rule::around(&servers[server], servers, Packets::Dropped);
                format!("{} from the other servers", names(cluster, &[server]))
            }
            Shape::Bridge => {
                let one = cluster.service().leader().await?;
                let other = another(&mut self.rng, servers.len(), one);
                self.rules = Rule::between(&servers[one], &servers[other], Packets::Dropped).into();
                format!("{} from each other", names(cluster, &[one, other]))
            }
            Shape::Loss => {
                let (percent, hosts) = (self.rng.random_range(10..=50), cluster.hosts());
                let pairs = hosts.iter().enumerate().flat_map(|(i, one)| {
                    let others = hosts[i + 1..].iter();
                    others.flat_map(move |other| Rule::between(one, other, Packets::Lossy(percent)))
                });
                self.rules = pairs.collect();
                format!("{percent} % of all packets")
            }
        };
        // If the fault targets a server, do not record the leader's pid as its target: that worker may keep leading
        // through another server.
        let victim = self.victim.as_ref().filter(|_| self.server.is_none());
        Ok(Aim { target, pid: victim.and_then(|victim| victim.worker(cluster).pid()), ..Aim::default() })
    }

    async fn inject(&mut self, cluster: &Cluster) -> Result<()> {
        self.fault = Some(NetworkFault::begin(self.rules.drain(..))?);
        let Some(server) = self.server else { return Ok(()) };
        if let Some(victim) = &self.victim {
            let link_up = cluster.server_of(victim.worker(cluster).host())? == server;
            ensure!(link_up, "not exercised: the leader's client had gone to another server");
        } else if self.shape == Shape::ServerLeaderAndVoter {
            let voter = another(&mut self.rng, cluster.servers().len(), server);
            cluster.service().node(voter).restart()?;
        }
        Ok(())
    }

    async fn effect(&mut self, cluster: &Cluster) -> Exercise {
        match (self.shape, self.server) {
            (Shape::ServerLeaderAndVoter, Some(server)) => replaced(cluster, &[server]).await,
            _ => Exercise::Done,
        }
    }

    async fn heal(&mut self, cluster: &Cluster, injected: Injected) -> Result<Exercise> {
        let Some(fault) = self.fault.take() else { return Ok(no_target()) };
        let hits = fault.end()?;
        if self.shape == Shape::ServerLeaderAndVoter {
            cluster.service().ready().await?;
        }
        if hits == 0 {
            return Ok(Exercise::Missed("not one packet was hit".into()));
        }
        self.victim.as_ref().map_or(Ok(Exercise::Done), |victim| victim.was_hit(cluster, injected))
    }
}

/// A link fault. Proxies implement these, because the kernel may lack `netem`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Link {
    /// Every byte is delayed, by a different amount for each server and direction.
    Slow,
    /// Every chunk gets a random delay, so connections overtake each other.
    Reorders,
    /// Open connections are silently dropped; at most one end gets a reset. New connections work.
    HalfOpen,
    /// Requests arrive and are carried out; answers come when the fault is over, or never.
    NoReplies,
}

/// The links of the leader, or of all workers that have proxies.
pub(super) struct BadLinks {
    link: Link,
    rng: StdRng,
    victim: Option<Victim>,
    all: bool,
    /// How many chunks and connections the leader's proxies had disturbed before this fault.
    before: u64,
}

impl BadLinks {
    pub(super) fn boxed(link: Link, rng: StdRng) -> Box<dyn Fault> {
        Box::new(Self { link, rng, victim: None, all: false, before: 0 })
    }

    fn proxies<'a>(&self, cluster: &'a Cluster) -> Vec<&'a Proxy> {
        let leader = self.victim.as_ref().map(|victim| victim.worker(cluster).id());
        let hit = |worker: &&Worker| self.all || Some(worker.id()) == leader;
        cluster.workers().filter(hit).flat_map(Worker::links).collect()
    }

    fn hits(&self, cluster: &Cluster) -> u64 {
        let links = self.victim.iter().flat_map(|victim| victim.worker(cluster).links());
        links.map(Proxy::disturbed).sum()
    }

    fn spoil(&mut self, proxy: &Proxy, ttl: Duration) {
        let both = [Direction::ToServer, Direction::ToClient];
        match self.link {
            Link::Slow => {
                both.into_iter()
                    .for_each(|way| proxy.delay(way, ttl.mul_f64(self.rng.random_range(0.02..0.15))));
            }
            Link::Reorders => both.into_iter().for_each(|way| proxy.jitter(way, ttl.mul_f64(0.2))),
            Link::HalfOpen => {
                let told = [Told::Nobody, Told::Client, Told::Server];
                proxy.forget(*told.choose(&mut self.rng).unwrap_or(&Told::Nobody));
            }
            Link::NoReplies => proxy.sever_one_way(Direction::ToClient),
        }
    }
}

#[async_trait]
impl Fault for BadLinks {
    async fn aim(&mut self, cluster: &Cluster) -> Result<Aim> {
        let victim = self.victim.insert(Victim::find(cluster, Role::LinkedLeader).await?);
        let (worker, pid) = (victim.worker(cluster), victim.worker(cluster).pid());
        self.all = self.rng.random_bool(0.5);
        self.before = self.hits(cluster);
        let others = if self.all { " and all others behind proxies" } else { "" };
        Ok(Aim { target: format!("the links of {worker}{others}"), pid, ..Aim::default() })
    }

    async fn inject(&mut self, cluster: &Cluster) -> Result<()> {
        self.proxies(cluster).into_iter().for_each(|proxy| self.spoil(proxy, cluster.ttl()));
        Ok(())
    }

    async fn heal(&mut self, cluster: &Cluster, injected: Injected) -> Result<Exercise> {
        // Decide whether the held replies arrive late or are lost.
        let lost = self.link == Link::NoReplies && self.rng.random_bool(0.5);
        let hits = self.hits(cluster) - self.before;
        for proxy in self.proxies(cluster) {
            if lost {
                proxy.cut().await?;
            }
            proxy.heal().await?;
        }
        if hits == 0 {
            return Ok(Exercise::Missed("nothing was sent over the links".into()));
        }
        self.victim.as_ref().map_or_else(|| Ok(no_target()), |victim| victim.was_hit(cluster, injected))
    }
}

//! Measures the failover of other libraries ("peers"), on the same servers and with the same TTL as this
//! library.

use std::{process::Command, rc::Rc, time::Duration};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
#[cfg(feature = "kubernetes")]
use testkit::{
    Backend,
    kubernetes::ClientGo,
    need::{self, Tool},
};
use testkit::{READY_WITHIN, peers::RustPeer, process::LineProcess};

use crate::{
    clock,
    environment::{Environment, GOLDEN},
    failover::Fault,
    suite::{LazyEnvironment, Suite},
};

pub(crate) const RUST_PEERS: [RustPeer; 4] =
    [RustPeer::KubeLeaseManager, RustPeer::KubeLeaderElection, RustPeer::AdvisoryLock, RustPeer::SetNx];

/// How long a connected candidate gets to make its first request.
const SETTLE: Duration = Duration::from_millis(100);

/// The instant at which a failover's timer stops. Both sides of a comparison must use the same instant.
#[derive(Clone, Copy, Debug)]
pub enum Until {
    /// The timestamp that the new leader reports, as in [`crate::failover`].
    Elected,
    /// The time at which the benchmark process reads the new leader's report, as in [`crate::supervised`].
    Reported,
}

/// Compares the next figure (measurement) with the other libraries on the same backend, by timing their
/// failover after `fault`. That figure must have `is_slow` set.
///
/// Does nothing for `Cut` and `CrashWithConsensusLeader`, or if the TTL is not a whole number of seconds,
/// which a Kubernetes Lease requires.
pub fn compare(suite: &mut Suite, environment: &Rc<LazyEnvironment>, fault: Fault, until: Until) {
    let setting = environment.setting();
    let signal = match fault {
        Fault::Crash | Fault::Restart => Signal::KILL,
        Fault::Pause => Signal::STOP,
        Fault::Exit => Signal::INT,
        Fault::CrashWithConsensusLeader | Fault::Cut => return,
    };
    if setting.ttl().subsec_nanos() != 0 {
        return;
    }
    let mut peers = Vec::new();
    #[cfg(feature = "kubernetes")]
    if setting.backend == Backend::Kubernetes && need::has(Tool::ClientGo) {
        peers.push(("client-go", Peer::ClientGo));
    }
    for peer in RUST_PEERS.into_iter().filter(|peer| peer.backend() == setting.backend) {
        // Unlike a dead machine, a paused process keeps its advisory lock: its kernel answers the keepalives.
        if peer == RustPeer::AdvisoryLock && fault == Fault::Pause {
            continue;
        }
        peers.push((peer.name(), Peer::Rust(peer)));
    }
    for (name, peer) in peers {
        let environment = environment.clone();
        suite.compare_with(
            Some(setting.to_string().replace(setting.backend.name(), name)),
            async move || Rivals::new(peer),
            async move |rivals: &mut Rivals, _| {
                rivals.failover(environment.get().await?, fault, signal, until).await
            },
        );
    }
}

#[derive(Clone, Copy)]
enum Peer {
    #[cfg(feature = "kubernetes")]
    ClientGo,
    Rust(RustPeer),
}

impl Peer {
    async fn join(self, environment: &Environment, election: &str) -> Result<LineProcess> {
        let ttl = environment.ttl();
        match self {
            #[cfg(feature = "kubernetes")]
            Self::ClientGo => {
                Ok(ClientGo::join(environment.kubernetes()?, election, "bench", ttl).await?.into_process())
            }
            Self::Rust(peer) => {
                let mut command = Command::new(RustPeer::program()?);
                command.args([peer.name(), "--ttl-ms"]).arg(ttl.as_millis().to_string());
                command.arg(environment.peer_address()?).args([election, "bench"]).env("NO_PROXY", "*");
                LineProcess::start(&command)
            }
        }
    }

    /// Returns the delay from the waiting candidate's start to the fault. `phase`, from 0 to 1, spreads the
    /// faults over the candidate's poll interval and the leader's renewal interval.
    fn delay(self, ttl: Duration, phase: f64) -> Duration {
        match self {
            // With the jitter, the mean time between polls is 1.6 retry periods.
            #[cfg(feature = "kubernetes")]
            Self::ClientGo => ClientGo::retry_period(ttl).mul_f64(1.6 * phase),
            // kube-lease-manager polls when the Lease is due to expire. Its first poll interval is up to a
            // third of the TTL longer than the later intervals.
            Self::Rust(RustPeer::KubeLeaseManager) => (ttl / 3).mul_f64(1.0 + 2.0 * phase),
            Self::Rust(RustPeer::KubeLeaderElection | RustPeer::SetNx) => (ttl / 3).mul_f64(phase),
            Self::Rust(RustPeer::AdvisoryLock) => Duration::ZERO,
        }
    }
}

/// An election of another library. For each failover, a new candidate starts and takes over from the current
/// leader.
struct Rivals {
    peer: Peer,
    election: String,
    /// `None` before the first failover.
    leader: Option<LineProcess>,
    failovers: u32,
}

impl Rivals {
    fn new(peer: Peer) -> Result<Self> {
        // Build the Rust candidates now, because the build can exceed the timeout of a sample.
        RustPeer::program()?;
        Ok(Self { peer, election: format!("peer-{}", clock::now_ns()), leader: None, failovers: 0 })
    }

    async fn failover(
        &mut self,
        environment: &Environment,
        fault: Fault,
        signal: Signal,
        until: Until,
    ) -> Result<Duration> {
        let mut leader = match self.leader.take() {
            Some(leader) => leader,
            None => {
                let mut first = self.peer.join(environment, &self.election).await?;
                leads(&mut first).await?;
                first
            }
        };
        let mut next = self.peer.join(environment, &self.election).await?;
        let line = next.read(READY_WITHIN).await?;
        ensure!(
            line == "waits" || line.starts_with("sees "),
            "the other library's new candidate should be waiting, but printed {line:?}"
        );
        self.failovers += 1;
        let phase = (f64::from(self.failovers) * GOLDEN).fract();
        tokio::time::sleep(SETTLE + self.peer.delay(environment.ttl(), phase)).await;
        let failed = clock::now_ns();
        leader.signal(signal)?;
        let led = if fault == Fault::Restart {
            let mut restarted = self.peer.join(environment, &self.election).await?;
            tokio::select! {
                led = leads(&mut next) => led?,
                led = leads(&mut restarted) => {
                    next = restarted;
                    led?
                }
            }
        } else {
            leads(&mut next).await?
        };
        let heard = clock::since(failed);
        let took =
            led.checked_sub(failed).context("TIMING: the other library's leader changed before the fault")?;
        if signal == Signal::INT {
            // Check that the old leader exited cleanly. If its release failed, this sample measured an expiry
            // instead.
            leader.ended(READY_WITHIN).await?;
        }
        self.leader = Some(next);
        Ok(match until {
            Until::Elected => Duration::from_nanos(took),
            Until::Reported => heard,
        })
    }
}

/// Waits until `candidate` leads, and returns the timestamp that it prints.
async fn leads(candidate: &mut LineProcess) -> Result<u64> {
    candidate.find(READY_WITHIN, |line| Ok(line.parse().ok())).await
}

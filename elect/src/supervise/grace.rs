//! The grace time between SIGTERM and SIGKILL, and how it fits into the session's TTL.
//!
//! ```text
//! last renewal                SIGTERM           SIGKILL        deadline
//!      |-------------------------|<---- grace ---->|<- TTL/50 ->|
//! ```

use std::time::Duration;

use anyhow::{Result, ensure};
use election::{clock::Instant, config::Timing};
use election_core::backend::url;

use crate::options::parameter;
use serde::{Deserialize, Serialize};

/// The TTL must be at least this many times the grace time. SIGTERM is sent about one grace time before the
/// deadline, and on ZooKeeper even a healthy session's deadline can be less than a third of the TTL away. A
/// longer grace time could therefore stop COMMAND although no renewal is late.
const TTL_PER_GRACE: u32 = 5;

/// The minimum default grace time for processes that outlive COMMAND. The session is still renewed at that
/// point, so this time need not fit into the TTL.
const LOWEST_AFTER_END: Duration = Duration::from_millis(500);

/// The default TTL for scheduled jobs. A long TTL delays a failover, but lets a run survive an outage, and
/// repeating a run is usually worse than starting it a minute late.
const JOB_TTL: Duration = Duration::from_secs(60);

/// Returns the backend's default TTL. A TTL that is derived from `--grace` is never lower.
fn lowest_ttl(url: &str) -> Duration {
    Duration::from_secs(match url.split(':').next() {
        Some("s3") => 30,
        Some("kubernetes") => 15,
        Some("redis" | "rediss") => 10,
        Some("zk" | "zks") => 4,
        Some("raft" | "rafts" | "paxos" | "paxos+tls") if !url.contains("profile=wan") => 2,
        _ => 5,
    })
}

/// With replicas, `max_ttl - ttl` is the time that the address may take to follow a failover. A longer TTL would
/// shorten that time without the user's knowledge, so no TTL is derived.
fn has_redis_replicas(url: &str) -> bool {
    url.starts_with("redis") && matches!(parameter(url, "replicas").as_deref(), Some("yes" | "true"))
}

/// Returns how far away the deadline of a healthy session is at least.
fn closest_deadline(timing: &Timing, url: &str) -> Duration {
    // If ZooKeeper grants less than twice the TTL, renewals are more frequent, and each is confirmed only by the next.
    let lags = url.starts_with("zk") && timing.renew_every <= timing.ttl / 10 * 3;
    timing.validity().saturating_sub(timing.renew_every * if lags { 2 } else { 1 })
}

/// Returns the `ttl` parameter to add to the URL so that `grace` fits, if any. `ttl` is the URL's current
/// value.
pub(super) fn ttl_parameter(grace: Option<Duration>, url: &str, ttl: Option<&str>) -> Result<Option<String>> {
    let Some(grace) = grace else { return Ok(None) };
    let needed = grace.saturating_mul(TTL_PER_GRACE);
    let Some(ttl) = ttl else {
        let default = lowest_ttl(url);
        ensure!(
            needed <= default || !has_redis_replicas(url),
            "`--grace` of {grace:?} needs a TTL of {needed:?}, which with `replicas=yes` would shorten the time that the \
             address may take to follow a failover (`max_ttl - ttl`): lower it to {:?}, or set `ttl={needed:?}` and raise \
             `max_ttl` by {:?} in all candidates",
            default / TTL_PER_GRACE,
            needed.saturating_sub(default)
        );
        return Ok(Some(format!("ttl={}ms", needed.max(default).as_millis())));
    };
    let ttl = url::duration("ttl", ttl)?;
    ensure!(
        needed <= ttl,
        "`--grace` of {grace:?} exceeds a fifth of the TTL: lower it to {:?}, or raise the URL's `ttl` from {ttl:?} to {needed:?}",
        ttl / TTL_PER_GRACE
    );
    Ok(None)
}

/// Returns the parameters that let a job's run survive an outage, for a URL without a `ttl`. They never
/// include `max_ttl`, because that setting determines the failover time of every election in the service.
pub(super) fn job_parameters(grace: Option<Duration>, url: &str) -> Result<Vec<String>> {
    let (scheme, default) = (url.split(':').next().unwrap_or_default(), lowest_ttl(url));
    let (name, limit) = match scheme {
        // Only state a preference: the TTL limit is stored in the database, which may be unreachable now.
        "postgres" | "postgresql" => ("preferred_ttl", JOB_TTL),
        _ if has_redis_replicas(url) => ("ttl", default),
        "redis" | "rediss" => {
            ("ttl", url::duration("max_ttl", parameter(url, "max_ttl").as_deref().unwrap_or("15s"))?)
        }
        "paxos" | "paxos+tls" => ("ttl", Duration::from_secs(5)),
        // The session timeout is twice the TTL, and stock servers grant at most 40 s.
        "zk" | "zks" => ("ttl", Duration::from_secs(20)),
        _ => ("ttl", JOB_TTL),
    };
    let ttl = JOB_TTL.min(limit);
    if ttl <= default.max(grace.unwrap_or_default().saturating_mul(TTL_PER_GRACE)) {
        return Ok(Vec::new());
    }
    // By default, `margin` and `poll` grow with the TTL, which would slow down every handover. Pin them to
    // the values for the backend's default TTL.
    let poll = matches!(scheme, "redis" | "rediss" | "s3").then_some(("poll", default / 10));
    let wanted = [(name, ttl), ("margin", default / 100)].into_iter().chain(poll);
    let missing = wanted.filter(|(name, _)| parameter(url, name).is_none());
    Ok(missing.map(|(name, value)| format!("{name}={}ms", value.as_millis())).collect())
}

/// The grace time in a session whose timing is known.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Grace {
    grace: Duration,
    /// The grace time of the processes that COMMAND leaves behind.
    after_end: Duration,
    /// The time reserved between SIGKILL and the deadline, for the kernel to terminate the processes.
    for_killing: Duration,
}

impl Grace {
    /// Computes the grace time. Shortens `wanted` if the service granted a shorter TTL than requested, or if
    /// the clock drift and the margin use up much of the TTL.
    pub(super) fn new(wanted: Option<Duration>, timing: &Timing, url: &str) -> Self {
        let longest = closest_deadline(timing, url) * 3 / 4;
        if let Some(wanted) = wanted.filter(|wanted| *wanted > longest) {
            tracing::warn!(
                "shortening `--grace` from {wanted:?} to {longest:?} to fit into the TTL of {:?}",
                timing.ttl
            );
        }
        let grace = wanted.unwrap_or(timing.ttl / 10).min(longest);
        let after_end = if wanted.is_some() { grace } else { grace.max(LOWEST_AFTER_END) };
        Self { grace, after_end, for_killing: timing.ttl / 50 }
    }

    /// Logs how long the coordination service can be down before COMMAND gets SIGTERM. Assumes the worst
    /// case, in which the outage begins just before a renewal.
    pub(super) fn log_survivable_outage(self, timing: &Timing, url: &str) {
        let remedy = match url.split(':').next().unwrap_or_default() {
            "postgres" | "postgresql" => {
                "raise `ttl` in the URL and `max_ttl_ms` in the schema's `cluster` table"
            }
            "redis" | "rediss" => {
                "raise `ttl`, and raise `max_ttl` in all clients with the same `root`; a restart of Redis always stops a run"
            }
            "paxos" | "paxos+tls" => "raise `ttl` up to 5s, or use Raft",
            "zk" | "zks" => "raise `ttl` in the URL and `maxSessionTimeout` on the servers",
            _ => "raise `ttl` in the URL",
        };
        let outage = closest_deadline(timing, url).saturating_sub(self.grace + self.for_killing);
        tracing::info!(
            event = "session", ttl = ?timing.ttl,
            "a job survives a coordination service outage of about {outage:.1?}: for longer outages, {remedy}"
        );
    }

    pub(super) fn before(self, deadline: Instant) -> Stop {
        Stop::new(deadline - self.for_killing, self.grace, self.after_end)
    }

    /// Returns the leadership deadline that makes the watchdog send SIGTERM at `terminate_at`.
    pub(super) fn deadline_after(self, terminate_at: Instant) -> Instant {
        terminate_at + self.grace + self.for_killing
    }
}

/// When COMMAND gets SIGTERM and SIGKILL unless a renewal comes first, in nanoseconds of `CLOCK_BOOTTIME`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stop {
    terminate_at: u64,
    kill_at: u64,
    pub(super) grace_after_end: Duration,
}

impl Stop {
    fn new(kill_at: Instant, grace: Duration, grace_after_end: Duration) -> Self {
        Self { terminate_at: (kill_at - grace).as_nanos(), kill_at: kill_at.as_nanos(), grace_after_end }
    }

    pub(crate) fn terminate_at(self) -> Instant {
        Instant::from_nanos(self.terminate_at)
    }

    pub(crate) fn kill_at(self) -> Instant {
        Instant::from_nanos(self.kill_at)
    }

    pub(super) fn grace(self) -> Duration {
        Duration::from_nanos(self.kill_at - self.terminate_at)
    }
}

#[cfg(all(
    test,
    feature = "etcd",
    feature = "kubernetes",
    feature = "paxos",
    feature = "postgres",
    feature = "raft",
    feature = "redis",
    feature = "s3",
    feature = "zk"
))]
mod tests {
    use super::*;

    #[test]
    fn the_ttl_of_jobs_stays_within_the_limit_of_the_backend() -> Result<()> {
        let (redis, paxos) = (election::redis::Config::default().max_ttl, election::paxos::MAX_TTL);
        for (url, grace, expected) in [
            ("redis://h", 0, format!("ttl={}ms&margin=100ms&poll=1000ms", redis.as_millis())),
            ("paxos://h", 0, format!("ttl={}ms&margin=20ms", paxos.as_millis())),
            ("redis://h?max_ttl=5m&poll=2s&margin=1s", 0, "ttl=60000ms".into()),
            ("redis://h?replicas=yes&max_ttl=40s", 0, String::new()),
            ("postgres://h", 1, "preferred_ttl=60000ms&margin=50ms".into()),
            ("etcd://h", 20, String::new()),
        ] {
            assert_eq!(job_parameters(Some(Duration::from_secs(grace)), url)?.join("&"), expected, "{url}");
        }
        Ok(())
    }

    #[test]
    fn a_short_grace_time_does_not_shorten_the_default_ttl() -> Result<()> {
        for (url, default) in [
            ("etcd://h", election::etcd::Config::default().session.ttl),
            ("kubernetes://", election::kubernetes::Config::default().session.ttl),
            ("postgres://h", election::postgres::Config::default().session.ttl),
            ("paxos://h", election::paxos::Config::default().session.ttl),
            ("raft://h", election::raft::Config::default().session.ttl),
            ("rafts://h?profile=wan", election::raft::Profile::Wan.ttl()),
            ("redis://h", election::redis::Config::default().session.ttl),
            ("s3://b", election::s3::Config::default().session.ttl),
            ("zk://h", election::zk::Config::default().session.ttl),
            ("zks://h", election::zk::Config::default().session.ttl),
        ] {
            let chosen = ttl_parameter(Some(Duration::from_millis(100)), url, None)?;
            assert_eq!(chosen, Some(format!("ttl={}ms", default.as_millis())), "{url}");
        }
        Ok(())
    }
}

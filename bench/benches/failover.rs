//! The time from a failure of the leader's process until another process leads.
//!
//! One iteration is one failover, after which the process is replaced. The faults are spread evenly over the
//! renewal interval and the servers' expiry scan. Under a supervisor the TTL plays no part.

use std::time::Duration;

use bench::competitor::HashicorpRaft;
use bench::environment::{Setting, settings};
use bench::peers::{self, Until};
use bench::suite::{Figure, Goal, Suite, run};
use bench::supervised::{Supervised, Supervisor};
use bench::takeover::{Candidates, Fault};
use testkit::{Backend, Tuning};

const ELECT: &str = env!("CARGO_BIN_EXE_bench-elect");

fn main() {
    run("failover", env!("CARGO_BIN_EXE_driver"), |suite| {
        failover(suite);
        supervised(suite);
    });
}

/// Only on the largest number of servers, because the 99th percentile takes a hundred takeovers.
fn supervised(suite: &mut Suite) {
    let most = suite.servers().into_iter().max();
    for setting in settings(most.as_slice()).into_iter().filter(|setting| setting.backend != Backend::Memory)
    {
        let environment = suite.environment(setting, true);
        for supervisor in [Supervisor::Run, Supervisor::Revoke] {
            let goal = Goal::Percentiles(Duration::from_millis(20), Duration::from_millis(100));
            let mut figure = Figure::new(setting, supervisor, goal);
            (figure.samples, figure.is_slow, figure.has_cost) = (100, true, false);
            if setting.polls() {
                (figure.samples, figure.goal) = (10, None);
            }
            // Of the other libraries, only an advisory lock does not wait for a TTL after a crash.
            if setting.backend == Backend::Postgres {
                peers::compare(suite, &figure, &environment, Fault::Crash, Until::Heard);
                if supervisor == Supervisor::Revoke {
                    figure.goal = Some(Goal::AtMostOfCompetitor(3.0));
                }
            }
            suite.measure_each(
                &figure,
                async || Supervised::start(environment.get().await?, supervisor, ELECT).await,
                async |candidates| candidates.takeover(environment.get().await?).await,
            );
        }
    }
}

fn failover(suite: &mut Suite) {
    for setting in matrix(suite) {
        for &fault in suite.cases(&Fault::ALL) {
            if fault == Fault::CrashAside && !setting.is_embedded() {
                continue;
            }
            let apart = fault == Fault::Cut && setting.is_embedded();
            let Some(setting) = (if apart { setting.apart() } else { Some(setting) }) else { continue };
            // Fresh servers for each fault, so that one cannot affect the next.
            let environment = suite.environment(setting, false);
            let mut figure = Figure::new(setting, fault, goal(setting, fault));
            (figure.is_slow, figure.has_cost) = (true, false);
            if setting.ttl() > Duration::from_secs(10) {
                figure.samples = 5;
            }
            if fault == Fault::Pause && setting.is_embedded() && setting.tuning.is_none() {
                // More samples, because election timeouts are random.
                (figure.samples, figure.goal) = (15, Some(Goal::AtLeastOfCompetitor(1.0)));
                compare_with_hashicorp(suite, setting);
            }
            peers::compare(suite, &figure, &environment, fault, Until::Led);
            suite.measure_each(
                &figure,
                async || Candidates::start(environment.get().await?, fault).await,
                async |candidates| candidates.takeover(environment.get().await?).await,
            );
        }
    }
}

/// For a slow figure, whose samples have one iteration.
fn compare_with_hashicorp(suite: &mut Suite, setting: Setting) {
    if HashicorpRaft::is_available() {
        let name = HashicorpRaft::subject(setting);
        suite.compare_with(
            Some(name),
            async || Ok(0),
            async move |number: &mut u32, _| {
                *number += 1;
                HashicorpRaft::failover(setting, *number).await
            },
        );
    }
}

/// Every backend, with default settings and tuned. A Raft group survives a member only if it has three or more.
fn matrix(suite: &Suite) -> Vec<Setting> {
    let mut matrix = Vec::new();
    for mut setting in settings(&suite.servers()) {
        if setting.backend == Backend::Memory {
            continue;
        }
        if setting.is_embedded() {
            setting.servers = setting.servers.max(3);
        }
        let all = [setting.tuned(Tuning::Usual), setting, setting.tuned(Tuning::Fast)];
        for setting in suite.cases(&all) {
            if !matrix.contains(setting) {
                matrix.push(*setting);
            }
        }
    }
    matrix
}

/// The TTL plus the service's own delay: etcd scans for expired leases every 500 ms, and ZooKeeper rounds up to a tick.
/// The goal applies to every takeover, or to the median on tuned etcd and ZooKeeper. A clean exit has no goal here: it
/// is a handover, which has its own bench.
fn goal(setting: Setting, fault: Fault) -> Option<Goal> {
    if fault == Fault::Exit {
        return None;
    }
    let (ttl, millis) = (setting.ttl(), Duration::from_millis);
    Some(match (setting.backend, setting.tuning) {
        (Backend::Etcd, Some(Tuning::Fast)) => Goal::Within(millis(1200)),
        (Backend::Etcd, _) => Goal::EachWithin(ttl + millis(700)),
        (Backend::Zk, Some(Tuning::Fast)) => Goal::Within(millis(300)),
        (Backend::Zk, _) => Goal::EachWithin(ttl.mul_f64(1.5) + millis(200)),
        (Backend::Postgres | Backend::Redis | Backend::S3, _) => {
            Goal::EachWithin(ttl.mul_f64(1.11) + millis(200))
        }
        (Backend::Kubernetes, _) => Goal::EachWithin(ttl.mul_f64(1.01) + millis(200)),
        (_, Some(Tuning::Fast)) => Goal::EachWithin(millis(250)),
        (_, Some(_)) => Goal::EachWithin(millis(1000)),
        (_, None) => return None,
    })
}

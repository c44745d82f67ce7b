//! The time from a failure of the leader's process until another process leads.
//!
//! One iteration is one failover, after which the process is replaced. The faults are spread evenly over the
//! renewal interval and the servers' expiry scan. If `elect` supervises the leader, the failover does not
//! wait for the TTL.

use bench::competitor::HashicorpRaft;
use bench::environment::{Setting, settings};
use bench::failover::{Candidates, Fault};
use bench::peers::{self, Until};
use bench::suite::{Figure, Suite};
use bench::supervised::{Supervised, Supervisor};
use testkit::{Backend, Tuning};

const ELECT: &str = env!("CARGO_BIN_EXE_bench-elect");

/// Measures the failover of a leader that `elect` supervises. It runs only on the largest cluster size,
/// because the 99th percentile needs a hundred failovers.
pub(crate) fn supervised(suite: &mut Suite) {
    let most = suite.servers().into_iter().max();
    for setting in settings(most.as_slice()).into_iter().filter(|setting| setting.backend != Backend::Memory)
    {
        let environment = suite.environment(setting, true);
        for supervisor in [Supervisor::Run, Supervisor::Revoke] {
            let mut figure = Figure::new(setting, supervisor);
            (figure.samples, figure.is_slow, figure.has_cost) = (100, true, false);
            if setting.polls() {
                figure.samples = 10;
            }
            // Compare only with the advisory lock, because all other libraries wait for a TTL after a crash.
            if setting.backend == Backend::Postgres {
                peers::compare(suite, &environment, Fault::Crash, Until::Reported);
            }
            suite.measure_each(
                &figure,
                async || Supervised::start(environment.get().await?, supervisor, ELECT).await,
                async |candidates| candidates.failover(environment.get().await?).await,
            );
        }
    }
}

pub(crate) fn failover(suite: &mut Suite) {
    for setting in matrix(suite) {
        for &fault in suite.cases(&Fault::ALL) {
            if fault == Fault::CrashWithConsensusLeader && !setting.is_embedded() {
                continue;
            }
            let isolated = fault == Fault::Cut && setting.is_embedded();
            let Some(setting) = (if isolated { setting.in_namespaces() } else { Some(setting) }) else {
                continue;
            };
            // Use fresh servers for each fault, so that one fault cannot affect the next.
            let environment = suite.environment(setting, false);
            let mut figure = Figure::new(setting, fault);
            (figure.is_slow, figure.has_cost) = (true, false);
            if fault == Fault::Pause && setting.is_embedded() && setting.tuning.is_none() {
                // More samples, because election timeouts are random.
                figure.samples = 15;
                compare_with_hashicorp(suite, setting);
            }
            peers::compare(suite, &environment, fault, Until::Elected);
            suite.measure_each(
                &figure,
                async || Candidates::start(environment.get().await?, fault).await,
                async |candidates| candidates.failover(environment.get().await?).await,
            );
        }
    }
}

/// Compares the next figure with hashicorp/raft. Each sample is one failover, so the figure must have
/// `is_slow` set.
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

/// Returns each backend with default and with tuned timeouts. An embedded group gets at least three members,
/// because a smaller group cannot survive the loss of a member.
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

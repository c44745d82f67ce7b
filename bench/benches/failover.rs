//! Failover latency: the time from killing the leader's process (SIGKILL) until another process leads.
//!
//! Each candidate is a separate process. One iteration kills the leader, waits until a successor's
//! `campaign` returns, and starts a replacement. Only the wait is timed. Nothing reports the crash, so the
//! successor has to wait until the leader's session expires. The kills are spread evenly over the leader's
//! renewal interval and the servers' expiry scan.

use std::time::Duration;

use bench::comparison::{Scenario, block_on};
use bench::failover::{Candidates, Fault};
use criterion::{Criterion, SamplingMode, criterion_group, criterion_main};

fn failover(criterion: &mut Criterion) {
    for (name, scenario, fault) in [
        ("failover", Scenario::Standard, Fault::Crash),
        ("failover-default-ttl", Scenario::DefaultTtl, Fault::Crash),
        ("failover-server-crash", Scenario::ServerCrash, Fault::CrashWithConsensusLeader),
        ("failover-10ms", Scenario::Latency, Fault::Crash),
    ] {
        let mut group = criterion.benchmark_group(name);
        group.sampling_mode(SamplingMode::Flat);
        for backend in scenario.backends(env!("CARGO_BIN_EXE_driver")) {
            let mut candidates = None;
            group.bench_function(backend.name(), |bencher| {
                let servers = backend.servers();
                let candidates =
                    candidates.get_or_insert_with(|| block_on(Candidates::start(servers, fault)));
                bencher.iter_custom(|iters| (0..iters).map(|_| block_on(candidates.failover(servers))).sum());
            });
            if let Some(candidates) = candidates {
                block_on(candidates.stop());
            }
        }
    }
}

/// A target time shorter than any failover, so that the warm-up and each sample are exactly one failover.
/// Criterion warns that it cannot meet this target, which is expected.
const ONCE: Duration = Duration::from_millis(1);

criterion_group! {
    name = benches;
    config = Criterion::default().sample_size(10).warm_up_time(ONCE).measurement_time(ONCE);
    targets = failover
}
criterion_main!(benches);

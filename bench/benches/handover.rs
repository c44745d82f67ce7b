//! Handover latency: the time from the leader's `resign` call until the next candidate's `campaign` returns.
//!
//! Two candidates, each with its own connection and session, pass one leadership back and forth. After each
//! handover, the former leader rejoins the queue. Rejoining is not timed.

use std::time::Duration;

use bench::comparison::{self, Kind, Scenario, block_on};
use bench::handover::Handovers;
use bench::other_libraries::Library;
use criterion::{Criterion, SamplingMode, criterion_group, criterion_main};

fn handover(criterion: &mut Criterion) {
    for (name, scenario) in [("handover", Scenario::Standard), ("handover-10ms", Scenario::Latency)] {
        let mut group = criterion.benchmark_group(name);
        group.sampling_mode(SamplingMode::Flat);
        for subject in scenario.subjects(env!("CARGO_BIN_EXE_driver")) {
            // hashicorp/raft has no queue of candidates.
            if subject.kind() == Kind::Library(Library::HashicorpRaft) {
                continue;
            }
            let mut handovers = None;
            group.bench_function(subject.name(), |bencher| {
                let servers = subject.warm_servers();
                let handovers =
                    handovers.get_or_insert_with(|| block_on(Handovers::start(servers, subject.kind())));
                bencher.iter_custom(|iters| block_on(handovers.run(servers, iters)));
            });
            if let Some(handovers) = handovers {
                block_on(handovers.stop());
            }
        }
    }
}

criterion_group! {
    name = benches;
    config = comparison::criterion(20, Duration::from_secs(1), Duration::from_secs(4));
    targets = handover
}
criterion_main!(benches);

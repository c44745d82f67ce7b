//! Throughput: elections won and resigned per second, with 1 and with 64 concurrent candidates.
//!
//! The candidates share one session, and each has its own election, so no candidate waits for another. In
//! one iteration, every candidate calls `campaign` and then `resign`.

use std::time::Duration;

use bench::comparison::{self, Kind, Scenario, block_on};
use bench::throughput::Rounds;
use criterion::{BenchmarkId, Criterion, SamplingMode, Throughput, criterion_group, criterion_main};

fn throughput(criterion: &mut Criterion) {
    for (name, scenario) in [("throughput", Scenario::Standard), ("throughput-10ms", Scenario::Latency)] {
        let mut group = criterion.benchmark_group(name);
        group.sampling_mode(SamplingMode::Flat);
        for subject in scenario.subjects(env!("CARGO_BIN_EXE_driver")) {
            let cases: &[usize] = match subject.kind() {
                Kind::Library(library) if !library.has_workload() => &[],
                // Concurrent candidates share Raft's commits, so the bare disk is a limit only for one candidate.
                Kind::Baseline if subject.name() == "raft-baseline" => &[1],
                _ => &[1, 64],
            };
            let mut rounds = None;
            for &candidates in cases {
                group.throughput(Throughput::Elements(candidates as u64));
                group.bench_function(BenchmarkId::new(subject.name(), candidates), |bencher| {
                    let servers = subject.warm_servers();
                    let rounds =
                        rounds.get_or_insert_with(|| block_on(Rounds::start(servers, subject.kind())));
                    bencher.iter_custom(|iters| block_on(rounds.run(candidates, iters)));
                });
            }
        }
    }
}

criterion_group! {
    name = benches;
    config = comparison::criterion(10, Duration::from_secs(1), Duration::from_secs(4));
    targets = throughput
}
criterion_main!(benches);

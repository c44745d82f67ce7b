//! Scale: how long shards, transfers, listings and observers take at a hundred times their usual size.

use bench::comparison::{self, ONCE, Scenario, block_on};
use bench::scale::{Observers, Shards, Status, Transfer};
use criterion::{BenchmarkId, Criterion, SamplingMode, criterion_group, criterion_main};

fn scale(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("scale");
    group.sampling_mode(SamplingMode::Flat);
    for subject in Scenario::Scale.subjects(env!("CARGO_BIN_EXE_driver")) {
        // Each case ends before the next begins, because it would load the servers.
        macro_rules! case {
            ($name:literal, $case:ident) => {
                let mut case = None;
                group.bench_function(BenchmarkId::new(subject.name(), $name), |bencher| {
                    let servers = subject.warm_servers();
                    let case = case.get_or_insert_with(|| block_on($case::start(servers)));
                    bencher.iter_custom(|iters| (0..iters).map(|_| block_on(case.run())).sum());
                });
                if let Some(case) = case {
                    block_on(case.stop());
                }
            };
        }
        case!("transfer", Transfer);
        case!("observers", Observers);
        case!("status", Status);

        // A run measures both the start and the departure.
        let mut runs: Vec<Shards> = Vec::new();
        for (name, is_start) in [("shards-start", true), ("shards-leave", false)] {
            let mut used = 0;
            group.bench_function(BenchmarkId::new(subject.name(), name), |bencher| {
                let servers = subject.warm_servers();
                let mut next = || {
                    if used == runs.len() {
                        runs.push(block_on(Shards::run(servers, used)));
                    }
                    used += 1;
                    if is_start { runs[used - 1].start } else { runs[used - 1].leave }
                };
                bencher.iter_custom(|iters| (0..iters).map(|_| next()).sum());
            });
        }
    }
}

criterion_group! {
    name = benches;
    config = comparison::criterion(10, ONCE, ONCE);
    targets = scale
}
criterion_main!(benches);

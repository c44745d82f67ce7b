//! Throughput: elections won and resigned per second, with 1 and with 64 concurrent candidates.
//!
//! The candidates share one session, and each has its own election, so no candidate waits for another. In
//! one iteration, every candidate calls `campaign` and then `resign`.

use std::time::Duration;

use bench::comparison::{Scenario, block_on};
use bench::throughput::campaign_and_resign;
use criterion::{BenchmarkId, Criterion, SamplingMode, Throughput, criterion_group, criterion_main};

fn throughput(criterion: &mut Criterion) {
    for (name, scenario) in [("throughput", Scenario::Standard), ("throughput-10ms", Scenario::Latency)] {
        let mut group = criterion.benchmark_group(name);
        group.sampling_mode(SamplingMode::Flat);
        for backend in scenario.backends(env!("CARGO_BIN_EXE_driver")) {
            for candidates in [1, 64] {
                group.throughput(Throughput::Elements(candidates as u64));
                group.bench_function(BenchmarkId::new(backend.name(), candidates), |bencher| {
                    let coordinator = block_on(backend.warm_servers().local());
                    bencher
                        .iter_custom(|iters| block_on(campaign_and_resign(&coordinator, candidates, iters)));
                });
            }
        }
    }
}

criterion_group! {
    name = benches;
    config = Criterion::default().sample_size(10).warm_up_time(Duration::from_secs(1));
    targets = throughput
}
criterion_main!(benches);

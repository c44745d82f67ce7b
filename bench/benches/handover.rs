//! Handover latency: the time from the leader's `resign` call until the next candidate's `campaign` returns.
//!
//! Two candidates, each with its own connection and session, pass one leadership back and forth. After each
//! handover, the former leader rejoins the queue. Rejoining is not timed.

use std::time::Duration;

use bench::comparison::{Scenario, block_on};
use bench::handover::Pair;
use criterion::{Criterion, SamplingMode, criterion_group, criterion_main};

fn handover(criterion: &mut Criterion) {
    for (name, scenario) in [("handover", Scenario::Standard), ("handover-10ms", Scenario::Latency)] {
        let mut group = criterion.benchmark_group(name);
        group.sampling_mode(SamplingMode::Flat);
        for backend in scenario.backends(env!("CARGO_BIN_EXE_driver")) {
            let mut state = None;
            group.bench_function(backend.name(), |bencher| {
                let servers = backend.warm_servers();
                let (pair, _) = state.get_or_insert_with(|| block_on(Pair::connect(servers)));
                bencher.iter_custom(|iters| {
                    (0..iters).map(|_| block_on(pair.settle_and_hand_over(servers))).sum()
                });
            });
            if let Some((_pair, second_session)) = state {
                block_on(async { Ok(second_session.close().await?) });
            }
        }
    }
}

criterion_group! {
    name = benches;
    config = Criterion::default().sample_size(20).warm_up_time(Duration::from_secs(1));
    targets = handover
}
criterion_main!(benches);

//! Idle cost: the CPU time and memory of the servers and of a client that leads 1 or 1,000 elections.
//!
//! One iteration observes the processes for one TTL. Idle processes hardly disturb each other, so all backends
//! and both sizes are observed at the same time, each on its own servers. All four groups read the same
//! observations, so any selected benchmark of this file starts all the servers.

use bench::comparison::{self, ONCE, Scenario, Subject, block_on};
use bench::idle::{Costs, Idle, MANY};
use criterion::measurement::{Measurement, ValueFormatter, WallTime};
use criterion::{BenchmarkId, Criterion, SamplingMode, Throughput};
use futures::future::try_join_all;

fn main() {
    let mut observations = Observations::new();
    let mut cpu = configured(WallTime);
    observations.report(&mut cpu, "idle-server-cpu", |costs| costs.servers.cpu);
    observations.report(&mut cpu, "idle-client-cpu", |costs| costs.client.cpu);
    // Memory often stays constant, but criterion's statistics and plots fail if all samples are equal. So add
    // one more byte to each sample, which is far below the page size.
    let mut memory = configured(Bytes);
    let mut extra = 0..;
    let mut distinct = |bytes| bytes + extra.next().unwrap_or_default();
    observations.report(&mut memory, "idle-server-memory", |costs| distinct(costs.servers.memory));
    observations.report(&mut memory, "idle-client-memory", |costs| distinct(costs.client.memory));
    cpu.final_summary();
}

/// The warm-up discards the first observation, which still includes startup work.
fn configured<M: Measurement>(measurement: M) -> Criterion<M> {
    comparison::criterion(10, ONCE, ONCE).with_measurement(measurement).configure_from_args()
}

struct Observations {
    /// The running clients, one per case. Fields drop in order: the clients before their servers.
    clients: Vec<Idle>,
    /// Each backend with each number of elections.
    cases: Vec<(Subject, usize)>,
    /// For each interval observed so far, the costs of each case.
    intervals: Vec<Vec<Costs>>,
}

impl Observations {
    fn new() -> Self {
        let mut cases = Vec::new();
        for elections in [1, MANY] {
            let subjects = Scenario::Cost.subjects(env!("CARGO_BIN_EXE_driver"));
            cases.extend(subjects.into_iter().map(|subject| (subject, elections)));
        }
        Self { clients: Vec::new(), cases, intervals: Vec::new() }
    }

    /// Runs a criterion group, whose iterations are what `read` takes from consecutive intervals.
    fn report<M: Measurement>(
        &mut self,
        criterion: &mut Criterion<M>,
        name: &str,
        mut read: impl FnMut(Costs) -> M::Value,
    ) where
        M::Value: std::iter::Sum,
    {
        let mut group = criterion.benchmark_group(name);
        // Override the command line. Reading an earlier observation takes no time, so with a longer target time
        // criterion would ask for millions of observations.
        group.sampling_mode(SamplingMode::Flat).warm_up_time(ONCE).measurement_time(ONCE);
        for case in 0..self.cases.len() {
            let (subject, elections) = &self.cases[case];
            let mut intervals = 0..;
            group.bench_function(BenchmarkId::new(subject.name(), elections), |bencher| {
                bencher.iter_custom(|iters| {
                    (0..iters).zip(&mut intervals).map(|(_, interval)| read(self.get(interval)[case])).sum()
                });
            });
        }
    }

    /// Returns the costs of each case in an interval, and observes the interval first if necessary.
    fn get(&mut self, interval: usize) -> &[Costs] {
        if self.clients.is_empty() {
            // Start all servers first, so that their startup cannot delay a client's renewals.
            let servers = Vec::from_iter(self.cases.iter().map(|(subject, size)| (subject.servers(), *size)));
            self.clients =
                servers.into_iter().map(|(servers, size)| block_on(Idle::start(servers, size))).collect();
        }
        while self.intervals.len() <= interval {
            self.intervals.push(block_on(try_join_all(self.clients.iter().map(Idle::measure))));
        }
        &self.intervals[interval]
    }
}

/// A criterion measurement of memory. Only `iter_custom` can supply its values.
struct Bytes;

impl Measurement for Bytes {
    type Intermediate = ();
    type Value = u64;

    fn start(&self) {}

    fn end(&self, (): ()) -> u64 {
        unreachable!("memory is measured with `iter_custom`")
    }

    fn add(&self, a: &u64, b: &u64) -> u64 {
        a + b
    }

    fn zero(&self) -> u64 {
        0
    }

    fn to_f64(&self, value: &u64) -> f64 {
        *value as f64
    }

    fn formatter(&self) -> &dyn ValueFormatter {
        self
    }
}

impl ValueFormatter for Bytes {
    fn scale_values(&self, _typical: f64, values: &mut [f64]) -> &'static str {
        values.iter_mut().for_each(|value| *value /= 1024.0 * 1024.0);
        "MiB"
    }

    fn scale_throughputs(&self, _typical: f64, _: &Throughput, _: &mut [f64]) -> &'static str {
        unreachable!("the idle benchmarks have no throughput")
    }

    fn scale_for_machines(&self, _: &mut [f64]) -> &'static str {
        "B"
    }
}

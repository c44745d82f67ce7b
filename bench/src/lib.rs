//! Benchmarks of every backend, and the `driver` program, which lets other programs measure the backends.
//!
//! `cargo xtask bench` measures the figures that the docs publish, and `cargo bench -p bench --all-features` measures
//! everything; `cargo test -p bench --all-features` runs each bench once. `BENCH_QUICK=1` takes fewer samples, on single
//! servers; `BENCH_SERVERS=3` measures groups of three only (Redis and S3 always have one server);
//! `BENCH_RESUME=1` skips the figures that have a result.
//! A filter right after `--` selects *figures* (single measurements) by name, e.g. `cycle/etcd`. `cargo xtask report` turns
//! the results into a page.
#![forbid(unsafe_code)]

pub mod baseline;
pub mod clock;
pub mod competitor;
pub mod driver;
pub mod driver_process;
pub mod environment;
pub mod footprint;
pub mod fsync_counter;
pub mod handover;
pub mod peers;
pub mod soak;
pub mod suite;
pub mod supervised;
pub mod takeover;

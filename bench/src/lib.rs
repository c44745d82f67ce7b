//! The benches over every backend, and the program `driver`, with which other programs measure our backends.
//!
//! `cargo bench -p bench --features etcd,zk,raft` measures everything, `cargo test -p bench --all-features` runs each bench
//! once. `BENCH_QUICK=1` takes fewer samples, on single servers; `BENCH_SERVERS=3` measures groups of three only; a filter
//! after `--` picks figures by name, e.g. `cycle/etcd`. `cargo xtask report` makes a page of it.
#![forbid(unsafe_code)]

pub mod clock;
pub mod competitor;
pub mod driver;
pub mod environment;
pub mod flushes;
pub mod footprint;
pub mod handover;
pub mod process;
pub mod raw;
pub mod soak;
pub mod suite;
pub mod takeover;

//! The Kubernetes backend on real API servers. The conformance laws, the chaos runs and the elections with client-go are
//! in `testkit`.
#![cfg(target_os = "linux")]
#![forbid(unsafe_code)]

mod adapter;
mod checkpoint;
mod cost;
mod odd_leases;
mod pods;
mod proxies;
mod queue;
mod races;
mod rotation;
mod server_faults;
mod setup;
mod support;
mod tap;

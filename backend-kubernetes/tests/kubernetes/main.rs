//! Tests of the Kubernetes backend against real API servers. The conformance tests, the chaos tests and the
//! tests of elections shared with client-go are in `testkit`.
#![cfg(target_os = "linux")]
#![forbid(unsafe_code)]

mod adapter;
mod checkpoint;
mod cost;
mod moved_address;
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

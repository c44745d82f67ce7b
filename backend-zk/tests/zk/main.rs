//! Tests of the backend against real ZooKeeper servers. The load tests are a separate binary, `load`.
#![cfg(target_os = "linux")]

mod cancel;
mod checkpoint;
#[path = "../common/mod.rs"]
mod common;
mod connect;
mod connect_errors;
mod coordinator_lifetime;
mod ensemble_identity;
mod fence;
mod foreign_znodes;
mod listing;
mod lost_records;
mod observer_errors;
mod observers;
mod queue;
mod renewal;
mod resurrected_records;
mod server_faults;
mod tls;

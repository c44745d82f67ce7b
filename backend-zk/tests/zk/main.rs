//! The backend on real ZooKeeper servers. What loads the whole machine is a program by itself, beside this one: `many`.

mod cancel;
#[path = "../common/mod.rs"]
mod common;
mod config_proptests;
mod connect;
mod connect_errors;
mod coordinator_lifetime;
mod ensemble_identity;
mod fence;
mod foreign_znodes;
mod lost_records;
mod observer_errors;
mod observers;
mod queue;
mod resurrected_records;
mod server_faults;
mod tls;

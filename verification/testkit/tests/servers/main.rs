//! What the other tests rely on: servers, the networks and clocks under their faults, and recorded histories.
#![forbid(unsafe_code)]
#![cfg(all(feature = "etcd", feature = "zk", feature = "raft"))]

mod etcd;
mod net;
mod postgres;
mod process_cleanup;
mod raft;
mod recorded_histories;
mod worker;
mod zk;

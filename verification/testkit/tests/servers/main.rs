//! What the other tests rely on: servers, the networks and clocks under their faults, and recorded histories.
#![forbid(unsafe_code)]
#![cfg(all(feature = "etcd", feature = "zk", feature = "raft"))]

mod ends_with_us;
mod etcd;
mod kept;
mod net;
mod postgres;
mod raft;
mod worker;
mod zk;

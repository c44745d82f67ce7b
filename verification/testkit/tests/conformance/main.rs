//! The laws of `election_core::conformance` on one etcd server, one ZooKeeper server and one Raft group.
#![forbid(unsafe_code)]
#![cfg(all(feature = "etcd", feature = "zk", feature = "raft"))]

mod etcd;
mod raft;
mod zk;

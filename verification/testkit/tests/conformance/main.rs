//! The laws of `election_core::conformance` on one server each of etcd, ZooKeeper and PostgreSQL, and on one group
//! each of Raft and Paxos.
#![forbid(unsafe_code)]
#![cfg(all(feature = "etcd", feature = "zk", feature = "raft", feature = "postgres"))]

mod etcd;
mod paxos;
mod postgres;
mod raft;
mod zk;

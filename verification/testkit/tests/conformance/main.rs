//! The laws of `election_core::conformance` on one server each of etcd, ZooKeeper, PostgreSQL and Kubernetes, and on
//! one group each of Raft and Paxos.
#![forbid(unsafe_code)]
#![cfg(all(feature = "etcd", feature = "zk", feature = "raft", feature = "postgres"))]

mod etcd;
#[cfg(feature = "kubernetes")]
mod kubernetes;
mod oldest_etcd;
mod paxos;
mod postgres;
mod raft;
mod zk;

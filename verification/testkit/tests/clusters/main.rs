//! The conformance laws on three servers, on an embedded Raft member, and on a Raft group of five.
#![forbid(unsafe_code)]
#![cfg(all(feature = "etcd", feature = "zk", feature = "raft", feature = "postgres"))]

mod etcd;
mod library_comparison;
mod raft_five;
mod raft_members;
mod zk;

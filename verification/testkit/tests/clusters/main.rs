//! The laws on three servers, and on a Raft group whose members contend or of which two may fail.
#![forbid(unsafe_code)]
#![cfg(all(feature = "etcd", feature = "zk", feature = "raft"))]

mod etcd;
mod faults;
mod raft_five;
mod raft_members;
mod zk;

//! Runs the conformance tests on three servers, on an embedded Raft or Paxos member, and on a Raft group of
//! five. Also tests both embedded backends behind a firewall and under a CPU limit, and the other backends on
//! bad network links.
#![forbid(unsafe_code)]

mod bad_links;
mod embedded_surroundings;
mod etcd;
mod library_comparison;
mod paxos_members;
mod raft_five;
mod raft_members;
mod two_services;
mod zk;

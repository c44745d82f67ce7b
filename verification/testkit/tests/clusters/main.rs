//! The conformance laws on three servers, on an embedded member of Raft or Paxos, and on a Raft group of five.
//! Also both embedded groups behind a firewall and under a CPU limit, and the other backends on bad links.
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

//! What is particular to Paxos, on groups inside this process. `testkit` runs the conformance laws and chaos.
#![cfg(target_os = "linux")]

mod clocks;
mod config;
mod deploy;
mod dropped_connections;
mod group;
mod slow_links;
mod two_groups;

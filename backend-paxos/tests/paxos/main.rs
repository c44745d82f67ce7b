//! Tests of Paxos-specific behaviour, using groups that run inside the test process. `testkit` runs the
//! conformance tests and the chaos tests.
#![cfg(target_os = "linux")]

mod clocks;
mod config;
mod deploy;
mod dropped_connections;
mod group;
mod slow_links;
mod two_groups;

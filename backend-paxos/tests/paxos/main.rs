//! What is particular to Paxos, on groups inside this process. `testkit` runs the conformance laws and chaos.

mod config;
mod deploy;
mod group;

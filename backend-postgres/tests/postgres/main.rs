//! Tests of the PostgreSQL backend against real servers. The conformance tests and the chaos tests are in
//! `testkit`.
#![cfg(target_os = "linux")]
#![forbid(unsafe_code)]

mod adapters;
mod advisory_locks;
mod batches;
mod checkpoints;
mod cost;
mod failover;
mod fence;
mod many_elections;
mod notifications;
mod pgbouncer;
mod queues;
mod races;
mod restores;
mod schema;
mod server_faults;
mod setup;
mod short_lived;
mod sqlx_urls;
mod support;

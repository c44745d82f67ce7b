//! Tests against real Redis, Valkey and MinIO servers. The conformance tests and the chaos tests are in
//! `testkit`.
#![cfg(target_os = "linux")]
#![forbid(unsafe_code)]

mod access;
mod contract;
mod cost;
mod data_loss;
mod replicas;
mod setup;
mod support;

//! Redis, Valkey and MinIO as real servers. The conformance laws and the chaos runs are in `testkit`.
#![cfg(target_os = "linux")]
#![forbid(unsafe_code)]

mod access;
mod contract;
mod cost;
mod data_loss;
mod setup;
mod support;

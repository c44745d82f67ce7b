//! Tests of the backend against real etcd servers.

mod cancel;
mod checkpoint;
mod cluster_identity;
mod interop;
mod listing;
mod lost_records;
mod observers;
mod queue;
mod renewal;
mod scale;
mod server_faults;
mod support;
mod tls_and_auth;
mod yielding;

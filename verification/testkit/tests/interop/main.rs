//! Elections shared with other libraries: `etcdctl elect` (Go's `concurrency.Election`) and Apache Curator's
//! `LeaderLatch`.
#![forbid(unsafe_code)]
#![cfg(all(feature = "etcd", feature = "zk"))]

mod curator;
mod etcd;
mod helpers;
mod laws;

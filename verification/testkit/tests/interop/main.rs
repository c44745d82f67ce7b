//! Elections shared with other libraries: `etcdctl elect` (Go's `concurrency.Election`), Apache Curator's
//! `LeaderLatch` and client-go's `leaderelection`.
#![forbid(unsafe_code)]
#![cfg(all(feature = "etcd", feature = "zk"))]

#[cfg(feature = "kubernetes")]
mod client_go;
mod curator;
mod etcd;
mod helpers;
mod laws;

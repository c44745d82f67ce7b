//! Runs the tests of `election_conformance` on one server each of etcd, ZooKeeper, PostgreSQL, Kubernetes,
//! Redis, Valkey and MinIO, and on one group each of Raft and Paxos.
#![forbid(unsafe_code)]
#![cfg(all(feature = "etcd", feature = "zk", feature = "raft", feature = "postgres"))]

mod batches;
mod batching_servers;
mod boot_clock;
#[cfg(all(feature = "kubernetes", feature = "redis", feature = "s3"))]
mod defaults;
mod etcd;
mod eviction;
#[cfg(feature = "kubernetes")]
mod kubernetes;
#[cfg(feature = "s3")]
mod minio;
mod oldest_etcd;
mod paxos;
mod postgres;
mod raft;
#[cfg(feature = "redis")]
mod redis;
mod request_counts;
#[cfg(feature = "redis")]
mod valkey;
mod zk;

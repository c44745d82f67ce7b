//! Tests of the URL schemes of `connect`. As unit tests, they would compile every backend a second time.

use std::time::Duration;

use election::{ErrorKind, Result, connect};

#[tokio::test]
async fn an_unknown_scheme_is_rejected_with_the_known_ones() {
    for url in ["consul://h", "billing", "", "://", "http://user:secret@h", "user:secret@h?ca=file:///ca"] {
        let error = connect(url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig);
        let text = error.to_string();
        assert!(text.contains("expected postgres://, postgresql://, kubernetes://, etcd://"), "{text}");
        assert!(!text.contains("secret"), "{text}");
    }
}

#[cfg(feature = "raft")]
#[tokio::test]
async fn raft_requires_tls_or_an_explicit_opt_out() {
    for (url, says) in [("rafts://h1:1", "`ca` is missing"), ("raft://h1:1", "plaintext=yes")] {
        let error = connect(url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig);
        assert!(error.to_string().contains(says), "{error}");
    }
}

#[cfg(feature = "paxos")]
#[tokio::test]
async fn paxos_requires_tls_or_an_explicit_opt_out() {
    for (url, says) in [("paxos+tls://h1:1", "`paxos+tls://` requires"), ("paxos://h1:1", "plaintext=yes")] {
        let error = connect(url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig);
        assert!(error.to_string().contains(says), "{error}");
    }
}

#[cfg(not(feature = "etcd"))]
#[tokio::test]
async fn a_scheme_whose_feature_is_off_names_the_feature() {
    let error = connect("etcd://h:2379").await.unwrap_err();
    assert!(error.to_string().contains("the feature `etcd`"), "{error}");
}

#[cfg(not(feature = "zk-tls-aws-lc-rs"))]
#[tokio::test]
async fn zks_without_its_feature_names_the_feature() {
    let error = connect("zks://h:2281?ca=ca.pem").await.unwrap_err();
    assert!(error.to_string().contains("the feature `zk-tls-aws-lc-rs`"), "{error}");
}

#[tokio::test]
async fn redis_and_s3_reach_their_backend_or_name_their_feature() {
    let redis = if cfg!(feature = "redis") { "only the primary" } else { "the feature `redis`" };
    let s3 = if cfg!(feature = "s3") { "the bucket is missing" } else { "the feature `s3`" };
    for (url, says) in [("redis://h1,h2", redis), ("rediss://h1,h2", redis), ("s3://", s3)] {
        let error = connect(url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig);
        assert!(error.to_string().contains(says), "{error}");
    }
}

#[tokio::test]
async fn memory_needs_no_feature() -> Result<()> {
    let worker = connect("memory://").await?.worker("e").flag_pause(Duration::ZERO).spawn_flag()?;
    assert_eq!(worker.status().changed().await, Some(true));
    worker.shutdown().await
}

//! Checkpoints: the number of requests per save, lost responses, and keys that other programs have written.

use anyhow::Result;
use election_core::{Checkpoint, ErrorKind};
use testkit::proxy::Direction;

use crate::support::{LONG_TIMEOUTS, connect, proxied, records, single, started, win, within};

const KEY: &str = "/election/.checkpoints/billing";

#[tokio::test(flavor = "multi_thread")]
async fn a_save_is_one_request_and_one_commit() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=300s&timeout=30s").await?;
    let admin = etcd.admin().await?;
    // The first leader creates the checkpoint key, and the second leader overwrites the existing key.
    for _ in 0..2 {
        let leadership = win(&coordinator, "billing", "w-1").await?;
        leadership.load_checkpoint().await?;
        let revision = admin.revision().await?;
        let (txns, reads) = (started(&etcd, "Txn").await?, started(&etcd, "Range").await?);
        for _ in 0..20 {
            leadership.save_checkpoint("unchanged").await?;
        }
        assert_eq!(started(&etcd, "Txn").await? - txns, 20.0);
        // The watch stream checks periodically, with one read, that its server does not lag.
        let reads = started(&etcd, "Range").await? - reads;
        assert!(reads < 5.0, "{reads} reads");
        assert_eq!(admin.revision().await? - revision, 20);
        leadership.resign().await?;
    }
    coordinator.close().await?;
    let left = records(&etcd, "/election/", 1).await?.remove(0);
    assert_eq!((left.key.as_str(), left.session), (KEY, 0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_save_whose_response_is_lost_succeeds_and_is_written_once() -> Result<()> {
    let etcd = single().await?;
    let (proxy, coordinator) = proxied(&etcd, "ttl=300s&timeout=30s").await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    leadership.load_checkpoint().await?;
    let admin = etcd.admin().await?;
    let revision = admin.revision().await?;
    proxy.sever_one_way(Direction::ToClient);
    let meanwhile = async {
        records(&etcd, KEY, 1).await?;
        proxy.cut().await?;
        proxy.heal().await
    };
    let (saved, done) = within(async { tokio::join!(leadership.save_checkpoint("7"), meanwhile) }).await?;
    done?;
    saved?;
    assert_eq!(admin.revision().await?, revision + 1);
    Ok(())
}

/// A checkpoint can have a higher token than the leader if its key was copied to a new cluster, where tokens
/// start over.
#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_with_a_higher_token_is_loaded_and_replaced() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, LONG_TIMEOUTS).await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    // Load before the key is written, so that the save below expects an outdated mod revision.
    leadership.load_checkpoint().await?;
    etcd.admin().await?.put(KEY, b"token=1000000,sequence=9\ncopied").await?;
    let copied = coordinator.checkpoint("billing").await?;
    assert!(copied.value == "copied" && !copied.may_be_stale, "{copied:?}");
    leadership.save_checkpoint("new").await?;
    assert_eq!(
        leadership.load_checkpoint().await?,
        Checkpoint::new("new", leadership.token()),
        "SAFETY BROKEN: an acknowledged save was lost"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_checkpoint_is_an_error_and_foreign_keys_do_not_prevent_its_removal() -> Result<()> {
    let etcd = single().await?;
    let admin = etcd.admin().await?;
    admin.put(KEY, b"by hand").await?;
    admin.put("/election/billing/config", b"").await?;
    let coordinator = connect(&etcd, LONG_TIMEOUTS).await?;
    let error = coordinator.checkpoint("billing").await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unexpected && error.to_string().contains(KEY), "{error}");
    admin.put(KEY, b"format=2,token=1,sequence=1\nlater").await?;
    let error = coordinator.checkpoint("billing").await.unwrap_err();
    assert!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains("upgrade"), "{error}");
    coordinator.remove_checkpoint("billing").await?;
    assert_eq!(coordinator.checkpoint("billing").await?, Checkpoint::default());
    Ok(())
}

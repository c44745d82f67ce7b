//! Fenced writes, which ZooKeeper rejects for a former leader.

use crate::common::{campaign, connect, elector, records, single, within};
use election_core::{ErrorKind, Loss};
use election_zk::RecordFence;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_write_needs_the_record_to_be_there() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    admin.create("/app", b"0").await.unwrap();
    let coordinator = connect(&zk.authority(), 20_000).await;
    let leader = campaign(&elector(&coordinator, "fenced"), "a").await;
    let record = RecordFence::new(&leader).unwrap();
    assert_eq!(record.path(), records(&admin, "fenced", 1).await[0].key);
    record.commit(|write| write.add_set_data("/app", b"1", None)).await.unwrap();
    let read = || async { admin.client().get_data("/app").await.unwrap().0 };
    assert_eq!(read().await, b"1");

    // One rejected operation aborts the whole transaction.
    let refused = record.commit(|write| {
        write.add_set_data("/app", b"2", None)?;
        write.add_delete("/absent", None)
    });
    assert_eq!(refused.await.unwrap_err().kind(), ErrorKind::Unexpected);
    assert_eq!(read().await, b"1");

    // The servers reject the write even before the leader has noticed the deletion.
    admin.delete(record.path()).await.unwrap();
    let refused = record
        .commit(|write| write.add_set_data("/app", b"3", None))
        .await
        .expect_err("SAFETY BROKEN: a past leader's write was accepted");
    assert_eq!(refused.kind(), ErrorKind::NotLeader, "{refused}");
    assert_eq!(read().await, b"1", "SAFETY BROKEN: a past leader's write was accepted");
    assert_eq!(within("the loss", leader.ended()).await, Loss::Deposed);
    assert_eq!(
        RecordFence::new(&leader).expect_err("SAFETY BROKEN: a former leader got a fence").kind(),
        ErrorKind::NotLeader
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fence_does_not_keep_its_session_open() {
    let zk = single().await;
    let coordinator = connect(&zk.authority(), 20_000).await;
    let leader = campaign(&elector(&coordinator, "closed"), "a").await;
    let fence = RecordFence::new(&leader).unwrap();
    coordinator.close().await.unwrap();
    records(&zk.admin().await.unwrap(), "closed", 0).await;
    let refused = fence.commit(|write| write.add_delete("/absent", None)).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::NotLeader, "{refused}");
}

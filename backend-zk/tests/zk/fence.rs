//! Fenced writes, which ZooKeeper rejects for a former leader.

use crate::common::{campaign, connect, elector, records, single, within};
use election_core::{Kind, Loss};
use testkit::need::{self, Tool};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_write_needs_the_record_to_be_there() {
    if !need::has(Tool::ZooKeeper) {
        return;
    }
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    admin.create("/app", b"0").await.unwrap();
    let coordinator = connect(&zk.authority(), 8000).await;
    let leader = campaign(&elector(&coordinator, "fenced"), "a").await;
    let record = coordinator.fence(&leader).await.unwrap();
    assert_eq!(record.path(), records(&admin, "fenced", 1).await[0].key);
    record.commit(|write| write.add_set_data("/app", b"1", None)).await.unwrap();
    let read = || async { admin.client().get_data("/app").await.unwrap().0 };
    assert_eq!(read().await, b"1");

    // One rejected operation aborts the whole transaction.
    let refused = record.commit(|write| {
        write.add_set_data("/app", b"2", None)?;
        write.add_delete("/absent", None)
    });
    assert_eq!(refused.await.unwrap_err().kind(), Kind::Unexpected);
    assert_eq!(read().await, b"1");

    // The servers reject the write even before the leader has noticed the deletion.
    admin.delete(record.path()).await.unwrap();
    let refused = record.commit(|write| write.add_set_data("/app", b"3", None)).await.unwrap_err();
    assert_eq!(refused.kind(), Kind::NotLeader, "{refused}");
    assert_eq!(read().await, b"1");
    assert_eq!(within("the loss", leader.lost()).await, Loss::Deposed);
    assert_eq!(coordinator.fence(&leader).await.unwrap_err().kind(), Kind::NotLeader);
}

//! What proves a session.

use std::time::Duration;

use crate::common::{ROOT, campaign, connect, elector, records, single, within};
use testkit::need::{self, Tool};

/// A server without a quorum still answers pings and reads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_is_a_committed_write() {
    if !need::has(Tool::ZooKeeper) {
        return;
    }
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let coordinator = connect(&zk.authority(), 4000).await;
    let leader = campaign(&elector(&coordinator, "renewed"), "a").await;
    let session = records(&admin, "renewed", 1).await[0].session;
    let heartbeat = format!("{ROOT}/.sessions/{session:016x}");
    let before = admin.client().check_stat(&heartbeat).await.unwrap().map(|stat| stat.mzxid);
    // Twice, because one renewal may be in flight.
    for _ in 0..2 {
        let deadline = leader.valid_until().unwrap();
        within("a renewal", async {
            while leader.valid_until().unwrap() == deadline {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await;
    }
    let after = admin.client().check_stat(&heartbeat).await.unwrap().map(|stat| stat.mzxid);
    leader.check().unwrap();
    assert!(after > before, "SAFETY BROKEN: the deadline has moved without a write");
}

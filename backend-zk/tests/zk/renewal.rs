//! How a renewal proves that the session is alive.

use crate::common::{ROOT, campaign, connect, elector, eventually, records, single};

/// A renewal must be a write, because a server without a quorum still answers pings and reads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_is_a_committed_write() {
    let Some(zk) = single().await else { return };
    let admin = zk.admin().await.unwrap();
    let coordinator = connect(&zk.authority(), 4000).await;
    let leader = campaign(&elector(&coordinator, "renewed"), "a").await;
    let session = records(&admin, "renewed", 1).await[0].session;
    let heartbeat = format!("{ROOT}/.sessions/{session:016x}");
    let before = admin.client().check_stat(&heartbeat).await.unwrap().map(|stat| stat.mzxid);
    // Wait for two renewals, because the first may already have been in flight.
    for _ in 0..2 {
        let deadline = leader.valid_until().unwrap();
        eventually("a renewal", async || leader.valid_until().unwrap() != deadline).await;
    }
    let after = admin.client().check_stat(&heartbeat).await.unwrap().map(|stat| stat.mzxid);
    leader.check().unwrap();
    assert!(after > before, "SAFETY BROKEN: the deadline has moved without a write");
}

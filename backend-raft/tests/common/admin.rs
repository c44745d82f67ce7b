//! Helpers that inspect and change a group.

use std::time::Duration;

use election_raft::{Admin, Role};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::{Cluster, eventually, secured, soon};

/// Returns an `Admin` for the group, with an administrator's certificate if the group uses TLS.
pub(crate) async fn admin(cluster: &Cluster) -> Admin {
    let config = cluster.client_config();
    let config = match &config.tls {
        Some(_) => secured(config, &cluster.authority().admin("ops", "election")),
        None => config,
    };
    config.admin().await.unwrap()
}

/// Waits until the group is healthy and `node` has `role`. If `role` is `None`, waits until the group is
/// healthy and `node` is not a member.
pub(crate) async fn wait_for_role(admin: &Admin, node: u64, role: Option<Role>) {
    eventually("the role", async || {
        let status = admin.status().await;
        let found = status.members.iter().find(|member| member.id == node).map(|member| member.role);
        (found.filter(|role| *role != Role::Listed) == role && status.is_healthy()).then_some(())
    })
    .await;
}

/// Waits until the commit index stops advancing, and returns it. Even without clients, a new group commits
/// entries that record its members' data directories.
pub(crate) async fn wait_until_idle(admin: &Admin) -> u64 {
    soon("a quiet group", async {
        let mut before = 0;
        loop {
            let committed = admin.status().await.committed;
            if committed == before && committed > 0 {
                return committed;
            }
            before = committed;
            // Longer than a slow disk takes to commit an entry.
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    })
    .await
}

/// Removes a member, retrying while another change is in progress. That can happen even after a join is
/// complete: the new node repeats its join request if the Raft leader died before responding.
pub(crate) async fn remove_member(admin: &Admin, node: u64) -> Vec<(u64, String)> {
    eventually("the removal", async || match admin.remove_member(node, false).await {
        Err(error) if error.to_string().contains("retry when it is done") => None,
        answer => Some(answer.unwrap()),
    })
    .await
}

/// Runs a node that must fail to start, with `says` in its log.
pub(crate) fn fails(cluster: &Cluster, url: &str, says: &str) {
    let mut process = cluster.start_url(url, "failing.log");
    let status = process.wait();
    let log = process.log();
    std::fs::remove_file(cluster.dir.path().join("failing.log")).unwrap();
    assert!(!status.success());
    assert!(log.contains("raft-node: raft: connect:") && log.contains(says), "no {says:?} in:\n{log}");
}

/// Waits until a node serves connections. A successful connect is not enough, because the node listens before
/// it has opened its data directory.
pub(crate) async fn wait_until_serving(address: &str) {
    let mut stream = eventually("the node to listen", async || TcpStream::connect(address).await.ok()).await;
    // Once the node is serving, it reads these invalid bytes and closes the connection.
    stream.write_all(&[0xff; 16]).await.ok();
    soon("the node to serve", stream.read_u8()).await.ok();
}

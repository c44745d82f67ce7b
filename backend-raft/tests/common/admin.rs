//! What tests of changing members share.

use std::time::Duration;

use election_raft::{RaftAdmin, Role, Transport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{Cluster, secured, soon};

/// An administrator of the group.
pub(crate) fn admin(cluster: &Cluster) -> RaftAdmin {
    let config = cluster.client_config();
    let config = match &config.transport {
        Transport::Tls(_) => secured(config, &cluster.authority().admin("ops", "election")),
        _ => config,
    };
    RaftAdmin::new(&config).unwrap()
}

/// Waits until a node has a role, or none.
pub(crate) async fn wait_for_role(admin: &RaftAdmin, node: u64, role: Option<Role>) {
    soon("the role", async {
        loop {
            let status = admin.status().await;
            let found = status.members.iter().find(|member| member.id == node).map(|member| member.role);
            if found.filter(|role| *role != Role::Listed) == role && status.is_healthy() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

/// Waits until nothing is written any more, and says how much was. (A fresh group takes down which data directories its
/// members have.)
pub(crate) async fn wait_until_idle(admin: &RaftAdmin) -> u64 {
    soon("a quiet group", async {
        let mut before = 0;
        loop {
            let committed = admin.status().await.committed;
            if committed == before && committed > 0 {
                return committed;
            }
            before = committed;
            // Longer than a slow disk takes for an entry.
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    })
    .await
}

/// Removes a member; asks again, as it is told to, while another change is under way. A node that joined asks for itself
/// once more if the Raft leader died before it answered.
pub(crate) async fn removed(admin: &RaftAdmin, node: u64) -> Vec<(u64, String)> {
    soon("removed", async {
        loop {
            match admin.remove_member(node, false).await {
                Err(error) if error.to_string().contains("retry when it is done") => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                answer => return answer.unwrap(),
            }
        }
    })
    .await
}

/// Runs a node that must fail, and checks what it says.
pub(crate) fn fails(cluster: &Cluster, url: &str, says: &str) {
    let mut process = cluster.start_url(url, "failing.log");
    let status = process.wait();
    let log = process.log();
    std::fs::remove_file(cluster.dir.path().join("failing.log")).unwrap();
    assert!(!status.success());
    assert!(log.contains("raft-node: raft: connect:") && log.contains(says), "no {says:?} in:\n{log}");
}

/// Waits until a node answers. It listens before it has a data directory, and then takes connections that wait.
pub(crate) async fn wait_until_serving(address: &str) {
    soon("the node to answer", async {
        loop {
            if let Ok(mut stream) = tokio::net::TcpStream::connect(address).await {
                // No greeting and no handshake: a node that serves hangs up.
                stream.write_all(&[0xff; 16]).await.ok();
                stream.read_u8().await.ok();
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

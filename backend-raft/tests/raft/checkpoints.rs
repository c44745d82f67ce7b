//! Checkpoints across snapshots, restarts and epoch changes, and the permission to remove a checkpoint.

use std::time::Duration;

use election_core::{Checkpoint, Coordinator, ErrorKind};
use tokio::time::{Instant, sleep};

use crate::common::{Cluster, assert_error, eventually, secured, win};

const TTL: Duration = Duration::from_secs(60);
const LOST_SAVE: &str = "SAFETY BROKEN: an acknowledged save was lost";

async fn read(client: &Coordinator, election: &str) -> Checkpoint {
    eventually("a checkpoint", async || client.checkpoint(election).await.ok()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_survives_snapshots_and_restarts_and_may_be_stale_in_a_new_epoch() {
    let mut cluster = Cluster::start("profile=wan&snapshot_every=20&keep_entries=5");
    let client = cluster.client(TTL).await;
    assert_eq!(read(&client, "e").await, Checkpoint::default(), "a first group has forgotten nothing");
    let lagging = cluster.follower();
    cluster.kill(lagging);
    let leadership = win(&client, "e").await;
    leadership.save_checkpoint("invoice 7").await.unwrap();
    let saved = Checkpoint::new("invoice 7", leadership.token());
    leadership.resign().await.unwrap();
    let other = win(&client, "other").await;
    for _ in 0..60 {
        other.save_checkpoint("more entries").await.unwrap();
    }
    cluster.start_node(lagging);
    cluster.node(lagging).logs("saved a snapshot to disk").await;

    (1..=3).for_each(|id| cluster.kill(id));
    (1..=3).for_each(|id| cluster.start_node(id));
    assert_eq!(read(&client, "e").await, saved, "{LOST_SAVE}");

    (1..=3).for_each(|id| cluster.kill(id));
    cluster.add_parameter("epoch=1");
    let raised = Instant::now();
    (1..=3).for_each(|id| cluster.start_node(id));
    assert_eq!(read(&client, "e").await.with_epoch_age(Duration::ZERO), saved.stale_if(true), "{LOST_SAVE}");
    sleep(Duration::from_millis(5)).await;
    let unused = read(&client, "unused").await;
    assert!(!unused.epoch_age.is_zero() && unused.epoch_age <= raised.elapsed(), "{unused:?}");
    assert_eq!(unused.with_epoch_age(Duration::ZERO), Checkpoint::default().stale_if(true));
    let next = win(&client, "e").await;
    next.save_checkpoint("invoice 8").await.unwrap();
    let saved = Checkpoint::new("invoice 8", next.token());
    assert_eq!(next.load_checkpoint().await.unwrap(), saved, "{LOST_SAVE}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_reads_and_saves_a_checkpoint_and_only_an_administrator_removes_it() {
    let cluster = Cluster::start_secure("profile=wan");
    let client = cluster.client(TTL).await;
    let leadership = win(&client, "e").await;
    leadership.save_checkpoint("saved").await.unwrap();
    leadership.resign().await.unwrap();
    let refused = client.remove_checkpoint("e").await.unwrap_err();
    assert_error(&refused, ErrorKind::PermissionDenied, "an administrator's");
    assert_eq!(read(&client, "e").await.value, "saved", "{LOST_SAVE}");

    let files = cluster.authority().admin("ops", "election");
    let admin = Coordinator::connect(secured(cluster.client_config(), &files)).await.unwrap();
    admin.remove_checkpoint("e").await.unwrap();
    assert_eq!(read(&client, "e").await, Checkpoint::default());
}

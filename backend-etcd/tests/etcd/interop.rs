//! `etcdctl elect` and our candidates share an election.

use anyhow::Result;
use election_core::CandidateStatus;
use testkit::interop::{Elect, Listen};
use testkit::need::{self, Tool};

use crate::support::{
    TIMEOUT, connect, event, event_where, records, renewed, single, spawn_campaign, win, within,
};

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_elect_and_our_candidates_take_turns() -> Result<()> {
    let etcd = single().await?;
    need::require(Tool::Etcdctl)?;
    let coordinator = connect(&etcd, "ttl=5s").await?;
    let elector = coordinator.elector("billing")?;
    let prefix = "/election/billing";
    let first = win(&coordinator, "billing", "first").await?;
    let mut events = elector.observe();
    assert_eq!(event(&mut events).await?.leader().unwrap().id, "first");
    let mut theirs = Elect::join(&etcd.endpoints(), prefix, "theirs")?;
    records(&etcd, "/election/billing/", 2).await?;
    let last = spawn_campaign(&elector, "last");
    records(&etcd, "/election/billing/", 3).await?;
    first.save_checkpoint("7").await?;
    let yields: Vec<_> =
        coordinator.candidates("billing").await?.iter().map(CandidateStatus::yields).collect();
    assert_eq!(yields, [true, false, true]);
    // The first renewal moves our records to a new lease, which must not elect the `etcdctl` candidate.
    renewed(&first).await?;
    assert!(!theirs.leads_now() && !last.is_finished());
    first.resign().await?;
    let key = theirs.leads(TIMEOUT).await?;
    let seen = event_where(&mut events, |event| event.leader().is_some_and(|l| l.id != "first")).await?;
    let leader = seen.leader().unwrap();
    assert_eq!(leader.value.as_ref(), b"theirs");
    assert_eq!(format!("{prefix}/{}", leader.id), key);
    assert!(!last.is_finished());
    let mut listen = Listen::to(&etcd.endpoints(), prefix)?;
    assert_eq!(listen.next_leader(TIMEOUT).await?, "theirs");
    theirs.resign().await?;
    let last = within(last).await???;
    assert_eq!(listen.next_leader(TIMEOUT).await?, "value of last");
    last.resign().await?;
    Ok(())
}

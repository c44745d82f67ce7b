//! A member's candidacy in the group's election, and the check of the number of shards.

use bytes::Bytes;
use election_core::recipe::{CandidateExt, LeadershipExt, Retry};
use election_core::{Backoff, Candidate, Error, ErrorKind, LeadershipHandle, Operation, Result};
use tokio::sync::watch;
use tokio::time::sleep;

use super::group::ShardGroup;

/// Keeps the member's record in the group's queue, updated with the latest of `values`. Returns an error when
/// the record is lost, for example because the session expired.
pub(super) async fn keep_record(
    group: &ShardGroup,
    candidate: Candidate,
    mut values: watch::Receiver<Bytes>,
) -> Result<!> {
    let value = values.borrow_and_update().clone();
    let candidate = candidate.with_value(value)?.unyielding().with_values(values.clone());
    let leadership = group.coordinator.elector(group.election.as_str())?.campaign(candidate).await?;
    leadership.set_has_work(false);
    let announce = async {
        // Write before waiting for a change, because the campaign may not have sent the latest value yet.
        loop {
            let value = values.borrow_and_update().clone();
            Retry::forever().run(|| leadership.set_value(value.clone())).await?;
            values.changed().await.map_err(|_| Error::new(ErrorKind::Closed, Operation::SetValue))?;
        }
    };
    let lead = async {
        Retry::forever().run(|| store_shards(group, &leadership)).await?;
        Err(Error::from(leadership.cancelled().await).with_election(&group.election))
    };
    tokio::select! {
        biased;
        failed = lead => failed,
        failed = announce => failed,
    }
}

/// Stores the number of shards if it is not stored yet. This is the only duty of the group's leader.
async fn store_shards(group: &ShardGroup, leadership: &LeadershipHandle) -> Result<()> {
    if leadership.load_managed_checkpoint().await?.value.is_empty() {
        leadership.save_managed_checkpoint(group.encode_shards().into()).await?;
    }
    Ok(())
}

/// Waits until the group's number of shards is stored, and fails if this process uses a different number.
///
/// Call this only once the member's record exists, because the checkpoint that stores the number cannot be
/// removed while the election has candidates.
pub(super) async fn verify_shards(group: &ShardGroup) -> Result<()> {
    let mut backoff = Backoff::default();
    loop {
        let stored = Retry::forever().run(|| group.coordinator.checkpoint(group.election.as_str())).await?;
        if !stored.value.is_empty() {
            return group.check_shards(&stored.value);
        }
        sleep(backoff.next_delay()).await;
    }
}

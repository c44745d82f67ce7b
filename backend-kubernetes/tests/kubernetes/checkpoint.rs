//! Checkpoints, which are stored in an annotation of the election's Lease.

use anyhow::{Context, Result, bail};
use election_conformance::assert_safe;
use election_core::{Candidate, Checkpoint, ErrorKind};
use serde_json::json;
use testkit::until;

use crate::support::{
    Campaign, ELECTION, HANG, LEASES, LONG, candidates, connect, lead, leases, link, namespace, patch,
    renewed,
};
use crate::tap::{Hold, Tap};

const LOST_SAVE: &str = "SAFETY BROKEN: an acknowledged save was lost";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: measures resource use"]
async fn a_save_is_one_write_and_a_load_is_one_read() -> Result<()> {
    let admin = namespace().await?;
    let tap = Tap::connect(&admin, LONG).await?;
    let leader = lead(&tap.coordinator).await?;
    tap.sends(1, |exchange| exchange.verb == "watch").await?;
    leader.load_checkpoint().await?;
    tap.take();
    for _ in 0..2 {
        leader.save_checkpoint("same").await?;
    }
    assert_eq!(leader.load_checkpoint().await?, Checkpoint::new("same", leader.token()), "{LOST_SAVE}");
    assert_eq!(tap.take_verbs(), ["update", "update", "list"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_save_that_arrives_late_does_not_replace_a_later_one() -> Result<()> {
    let admin = namespace().await?;
    let tap = Tap::connect(&admin, LONG).await?;
    let leader = lead(&tap.coordinator).await?;
    let gate = tap.hold(Hold::NextRequest).await;
    tokio::select! {
        saved = leader.save_checkpoint("earlier") => bail!("not held back: {saved:?}"),
        held = tap.holds() => held?,
    }
    leader.save_checkpoint("later").await?;
    tap.take();
    drop(gate);
    tap.sends(1, |exchange| exchange.is_election_write).await?;
    let found = tap.coordinator.checkpoint(ELECTION).await?;
    assert_safe!(found.value == "later", "{found:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_has_not_heard_of_its_successor_saves_nothing() -> Result<()> {
    let admin = namespace().await?;
    let first = Tap::connect(&admin, "ttl=30m&timeout=30m").await?;
    first.hang_watches();
    let leader = lead(&first.coordinator).await?;
    leader.load_checkpoint().await?;
    patch(&admin, json!({ "spec": { "holderIdentity": "" } })).await?;
    let second = connect(&admin, LONG).await?;
    let successor = lead(&second).await?;
    successor.save_checkpoint("successor").await?;
    leader.check().context("not exercised: it has heard")?;
    let saved = leader.save_checkpoint("deposed").await;
    let found = successor.load_checkpoint().await?;
    assert_safe!(found.value == "successor", "{found:?}");
    assert_eq!(saved.expect_err("SAFETY BROKEN: a deposed leader has saved").kind(), ErrorKind::NotLeader);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: generates heavy load"]
async fn saves_in_a_tight_loop_leave_room_for_renewals_and_for_slower_processes() -> Result<()> {
    let admin = namespace().await?;
    let first = connect(&admin, "").await?;
    let second = Tap::connect(&admin, "").await?;
    // With this delay, the second process loses every race against a save.
    second.delay_writes(std::time::Duration::from_millis(80));
    let leader = lead(&first).await?;
    let saves = async {
        loop {
            if let Err(error) = leader.save_checkpoint(vec![7; 4096]).await {
                return error;
            }
        }
    };
    let join_and_leave = async {
        let waiting = Campaign::queued(&second.coordinator, 2).await?;
        drop(waiting);
        candidates(&second.coordinator, 1).await?;
        renewed(&leader, 2).await
    };
    tokio::select! {
        error = saves => bail!("TIMING: a save failed: {error}"),
        done = join_and_leave => done,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_checkpoint_is_an_error_that_names_the_remedy() -> Result<()> {
    let admin = namespace().await?;
    let coordinator = connect(&admin, LONG).await?;
    let leader = lead(&coordinator).await?;
    patch(&admin, json!({ "metadata": { "annotations": { "election/checkpoint": "{" } } })).await?;
    let error = leader.load_checkpoint().await.unwrap_err().to_string();
    let remedy = error.split('`').nth(1).and_then(|command| command.strip_prefix("kubectl "));
    admin.kubectl(&remedy.context(error.clone())?.split(' ').collect::<Vec<_>>()).await?;
    assert_eq!(leader.load_checkpoint().await?, Checkpoint::default());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_has_seen_the_checkpoint_restores_it_after_the_lease_is_deleted() -> Result<()> {
    for has_resigned in [false, true] {
        let admin = namespace().await?;
        let coordinator = connect(&admin, "").await?;
        let leader = lead(&coordinator).await?;
        assert_eq!(leader.load_checkpoint().await?, Checkpoint::default(), "a first use is not flagged");
        leader.save_checkpoint("saved").await?;
        let (old, restored) = (leader.handle(), Checkpoint::new("saved", leader.token()).stale_if(true));
        let _leader = if has_resigned { leader.resign().await.map(|()| None)? } else { Some(leader) };
        admin.kubectl(&["delete", "lease", ELECTION]).await?;
        old.ended().await;
        let newcomer = connect(&admin, "").await?;
        if !has_resigned {
            let found = || async { Ok((newcomer.checkpoint(ELECTION).await? == restored).then_some(())) };
            until("the deposed leader to restore its checkpoint", HANG, found).await?;
        }
        let next = lead(&coordinator).await?;
        assert_eq!(next.load_checkpoint().await?, restored, "{LOST_SAVE}");
        assert_eq!(newcomer.checkpoint(ELECTION).await?, restored, "{LOST_SAVE}");
        next.save_checkpoint("later").await?;
        assert_eq!(next.load_checkpoint().await?, Checkpoint::new("later", next.token()));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_still_restores_the_checkpoint_long_after_its_last_campaign() -> Result<()> {
    let admin = namespace().await?;
    let coordinator = connect(&admin, "ttl=3s").await?;
    let leader = lead(&coordinator).await?;
    leader.save_checkpoint("saved").await?;
    let (restored, ttl) = (Checkpoint::new("saved", leader.token()).stale_if(true), leader.timing().ttl);
    leader.resign().await?;
    // An unused election without a checkpoint is forgotten within three TTLs.
    tokio::time::sleep(ttl * 7 / 2).await;
    admin.kubectl(&["delete", "lease", ELECTION]).await?;
    assert_eq!(lead(&coordinator).await?.load_checkpoint().await?, restored, "{LOST_SAVE}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_of_a_later_format_is_refused_and_left_unchanged() -> Result<()> {
    let admin = namespace().await?;
    lead(&connect(&admin, LONG).await?).await?.resign().await?;
    patch(&admin, json!({ "metadata": { "annotations": { "election/format": "2" } } })).await?;
    let before = leases(&admin)?.get(ELECTION).await?;
    let coordinator = connect(&admin, LONG).await?;
    let campaign = coordinator.elector(ELECTION)?.campaign(Candidate::default()).await;
    for error in [campaign.unwrap_err(), coordinator.checkpoint(ELECTION).await.unwrap_err()] {
        assert!(!error.is_retryable() && error.to_string().contains("upgrade this process"), "{error}");
    }
    assert_eq!(leases(&admin)?.get(ELECTION).await?, before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_observer_may_read_the_checkpoint_but_not_remove_it() -> Result<()> {
    let admin = namespace().await?;
    let leader = lead(&connect(&admin.service_account("candidate", &[LEASES]).await?, LONG).await?).await?;
    leader.save_checkpoint("saved").await?;
    leader.resign().await?;
    let account = admin.service_account("reader", &[(LEASES.0, LEASES.1, &["list", "watch"])]).await?;
    let reader = connect(&account, "").await?;
    let error = until("a refusal", HANG, || async {
        Ok(reader.remove_checkpoint(ELECTION).await.err().filter(|error| !error.is_retryable()))
    })
    .await?;
    assert!(error.to_string().contains("cannot update leases in namespace"), "{error}");
    assert_eq!(reader.checkpoint(ELECTION).await?.value, "saved", "{LOST_SAVE}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_spares_the_save_of_a_leader_that_came_and_went_meanwhile() -> Result<()> {
    let admin = namespace().await?;
    let coordinator = connect(&admin, LONG).await?;
    let run = async |value: &'static str| {
        let leader = lead(&coordinator).await?;
        leader.save_checkpoint(value).await?;
        anyhow::Ok(leader.resign().await?)
    };
    run("old").await?;
    let tap = Tap::connect(&admin, LONG).await?;
    let gate = tap.hold(Hold::NextRequest).await;
    let meanwhile = async {
        tap.holds().await?;
        run("new").await.map(|()| drop(gate))
    };
    let (removed, ran) = tokio::join!(tap.coordinator.remove_checkpoint(ELECTION), meanwhile);
    ran?;
    assert_eq!(coordinator.checkpoint(ELECTION).await?.value, "new", "{LOST_SAVE}");
    assert_eq!(removed.map_err(|error| error.kind()), Err(ErrorKind::Refused));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_that_crashed_waiters_prevent_names_a_remedy() -> Result<()> {
    let admin = namespace().await?;
    let coordinator = connect(&admin, LONG).await?;
    let leader = lead(&coordinator).await?;
    leader.save_checkpoint("saved").await?;
    let queue = json!([{ "id": "crashed", "session": "0", "serial": 1, "ttlMs": 1000, "value": "" }]);
    patch(&admin, json!({ "metadata": { "annotations": { "election/queue": queue.to_string() } } })).await?;
    leader.resign().await?;
    let error = coordinator.remove_checkpoint(ELECTION).await.unwrap_err().to_string();
    let remedy = error.split('`').nth(1).and_then(|command| command.strip_prefix("kubectl "));
    admin.kubectl(&remedy.context(error.clone())?.split(' ').collect::<Vec<_>>()).await?;
    assert_eq!(coordinator.checkpoint(ELECTION).await?, Checkpoint::default());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_checkpoint_can_be_removed_after_the_last_leader_has_crashed() -> Result<()> {
    let admin = namespace().await?;
    let link = link().await?;
    let leader = lead(&connect(&admin.at(&link.endpoint()), "").await?).await?;
    leader.save_checkpoint("saved").await?;
    link.sever();
    let coordinator = connect(&admin, "").await?;
    // Retry the removal, because a renewal that was already in flight makes the leader look alive.
    until("the removal", HANG, || async { Ok(coordinator.remove_checkpoint(ELECTION).await.ok()) }).await?;
    assert_safe!(leader.check().is_err(), "removed while {leader:?} leads");
    assert_eq!(coordinator.checkpoint(ELECTION).await?, Checkpoint::default());
    Ok(())
}

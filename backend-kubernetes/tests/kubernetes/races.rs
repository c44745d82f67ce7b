//! Requests that arrive late, leaders that are cut off, and administrators who change the Lease.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use election_conformance::assert_not_expired;
use election_conformance::{assert_lost, assert_safe};
use election_core::{Leader, LeaderEvent, Loss};
use futures::future::try_join_all;
use kube::api::{DeleteParams, ListParams, PostParams};
use serde_json::json;
use testkit::until;
use tokio::time::{sleep, timeout};

use crate::support::{
    Campaign, ELECTION, HANG, LONG, candidates, candidates_in, connect, lead, lead_and_queue, leases, link,
    namespace, observe, patch, renewed, rivals, sees, sees_leader, session_leases, ttl,
};
use crate::tap::{Hold, Tap};

#[tokio::test(flavor = "multi_thread")]
async fn a_named_candidate_leads_only_when_its_own_write_has_committed() -> Result<()> {
    let admin = namespace().await?;
    let first = connect(&admin, LONG).await?;
    let second = Tap::connect(&admin, LONG).await?;
    let (leader, next) = lead_and_queue(&first, &second.coordinator).await?;
    let gate = second.hold(Hold::Requests).await;
    leader.resign().await?;
    second.holds().await?;

    let holder = leases(&admin)?.get(ELECTION).await?.spec.and_then(|spec| spec.holder_identity);
    let session = second.coordinator.session_id().context("no session")?;
    assert_eq!(holder, Some(format!("candidate_{session}-1")));
    assert_eq!(sees(&mut observe(&first)?, |_| true).await?, LeaderEvent::Vacant);
    next.check_waiting()?;
    drop(gate);
    next.wins().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_claim_does_not_lead_on_later_renewals_of_its_session() -> Result<()> {
    let admin = namespace().await?;
    let tap = Tap::connect(&admin, "timeout=60s").await?;
    let gate = tap.hold(Hold::NextResponse).await;
    let campaign = Campaign::start(&tap.coordinator);
    tap.sends(1, |exchange| exchange.is_election_write).await?;
    tap.sends(2, |exchange| exchange.verb == "update" && !exchange.is_election_write).await?;
    drop(gate);
    let deadline = campaign.wins().await?.valid_until()?;
    let writes = tap.exchanges().into_iter().filter(|one| one.is_election_write && one.status == 200);
    let written = writes.map(|exchange| exchange.sent).max().context("no write")?;
    assert_safe!(deadline < written + ttl(), "valid until {deadline:?}, written at {written:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_can_write_all_but_its_lease_stops_before_its_successor_starts() -> Result<()> {
    let admin = namespace().await?;
    let first = Tap::connect(&admin, "").await?;
    let second = connect(&admin, "").await?;
    let (leader, next) = lead_and_queue(&first.coordinator, &second).await?;
    // A waiting candidate gives the session its own Lease, whose renewals continue to succeed.
    let _waiting = Campaign::queued(&first.coordinator, 3).await?;
    let _gate = first.hold(Hold::Requests).await;
    let _successor = next.succeeds(&leader).await?;
    // `Deposed` would mean that the leader stopped only when it learned of the takeover, which is too late.
    assert_safe!(leader.check() != Err(Loss::Deposed), "{leader:?} led until it was replaced");
    assert_lost(leader.check(), Loss::Unproven);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_that_arrives_after_its_withdrawal_leaves_nothing() -> Result<()> {
    let admin = namespace().await?;
    let tap = Tap::connect(&admin, LONG).await?;
    let gate = tap.hold(Hold::NextRequest).await;
    let campaign = Campaign::start(&tap.coordinator);
    tap.holds().await?;
    drop(campaign);
    tap.coordinator.close().await?;
    tap.take();
    drop(gate);
    tap.sends(1, |exchange| exchange.is_election_write).await?;
    let listed = connect(&admin, LONG).await?.candidates(ELECTION).await?;
    ensure!(listed.is_empty(), "LEFT BEHIND: {listed:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_in_flight_does_not_bring_a_deleted_lease_back() -> Result<()> {
    let admin = namespace().await?;
    let tap = Tap::connect(&admin, LONG).await?;
    let leader = lead(&tap.coordinator).await?;
    let gate = tap.hold(Hold::NextRequest).await;
    let handle = leader.handle();
    let _writing = tokio::spawn(async move { handle.set_value("late").await });
    tap.holds().await?;
    leases(&admin)?.delete(ELECTION, &DeleteParams::default()).await?;
    assert_eq!(testkit::within("the loss", HANG, leader.ended()).await?, Loss::Deposed);
    tap.take();
    drop(gate);
    tap.sends(1, |exchange| exchange.is_election_write).await?;
    let found = leases(&admin)?.get_opt(ELECTION).await?;
    ensure!(found.is_none(), "LEFT BEHIND: {found:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_deletion_a_candidate_waits_out_the_leader_that_it_knew() -> Result<()> {
    let admin = namespace().await?;
    let (link, first, second) = rivals(&admin, "").await?;
    lead(&second).await?.resign().await?;
    let (leader, next) = lead_and_queue(&first, &second).await?;
    renewed(&leader, 1).await?;
    link.sever();
    leases(&admin)?.delete(ELECTION, &DeleteParams::default()).await?;
    next.succeeds(&leader).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_replacement_a_candidate_waits_out_the_leader_that_it_knew() -> Result<()> {
    let replace = async |is_old_copy: bool| {
        let admin = namespace().await?;
        let (link, first, second) = rivals(&admin, "").await?;
        lead(&second).await?.resign().await?;
        let mut vacant = leases(&admin)?.get(ELECTION).await?;
        if !is_old_copy {
            vacant.metadata.annotations = None;
            vacant.spec = None;
        }
        let (leader, next) = lead_and_queue(&first, &second).await?;
        renewed(&leader, 1).await?;
        link.sever();
        // Do what `kubectl replace` does, but without kubectl's startup delay.
        vacant.metadata.resource_version = leases(&admin)?.get(ELECTION).await?.metadata.resource_version;
        leases(&admin)?.replace(ELECTION, &PostParams::default(), &vacant).await?;
        next.succeeds(&leader).await.map(drop)
    };
    tokio::try_join!(replace(false), replace(true)).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn slow_joins_do_not_cost_the_leadership() -> Result<()> {
    const JOINS: usize = 4;
    let admin = namespace().await?;
    let ttl = ttl() * 2;
    let parameters = format!("ttl={}ms", ttl.as_millis());
    let taps = try_join_all((0..=JOINS).map(|_| Tap::connect(&admin, &parameters))).await?;
    let leader = lead(&taps[0].coordinator).await?;
    renewed(&leader, 1).await?;
    taps[0].delay_writes(ttl / 6);
    // The joins are slightly faster than the leader's writes, so they win every race. The sleep ensures that
    // the first join is in flight when the renewal is due.
    taps[1..].iter().for_each(|tap| tap.delay_writes(ttl / 7));
    sleep(ttl / 4).await;
    let _waiting: Vec<_> = taps[1..].iter().map(|tap| Campaign::start(&tap.coordinator)).collect();
    let joined = async {
        candidates(&taps[0].coordinator, 1 + JOINS).await?;
        renewed(&leader, 1).await
    };
    tokio::select! {
        joined = joined => joined,
        loss = leader.ended() => anyhow::bail!("TIMING: the leadership was lost: {loss}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_candidate_waits_for_the_leaders_ttl_and_not_its_own() -> Result<()> {
    let admin = namespace().await?;
    let longer = format!("ttl={}ms", ttl().as_millis() * 3);
    let (link, first, second) = rivals(&admin, &longer).await?;
    let (leader, next) = lead_and_queue(&first, &second).await?;
    link.sever();
    next.succeeds(&leader).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn candidates_that_come_and_go_do_not_keep_a_dead_leader_in_place() -> Result<()> {
    let admin = namespace().await?;
    let (link, first, second) = rivals(&admin, "").await?;
    let third = connect(&admin, "").await?;
    let (leader, next) = lead_and_queue(&first, &second).await?;
    link.sever();
    let come_and_go = async {
        loop {
            let _passing = Campaign::start(&third);
            sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::select! {
        successor = timeout(ttl() * 8, next.succeeds(&leader)) => successor.context("no takeover")?.map(drop),
        never = come_and_go => never,
    }
}

/// A session without waiting candidates does not renew its own Lease, so a leader's session looks like the
/// session of a dead waiting candidate.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_is_not_taken_for_a_dead_waiter() -> Result<()> {
    let admin = namespace().await?;
    let first = connect(&admin, "").await?;
    let second = connect(&admin, "").await?;
    let (leader, next) = lead_and_queue(&first, &second).await?;
    // Wait for three TTLs. A dead waiting candidate would be removed within two.
    renewed(&leader, 9).await?;
    next.waits_behind(&leader)
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_waiters_are_removed_with_their_leases_while_the_leader_leads() -> Result<()> {
    let admin = namespace().await?;
    let link = link().await?;
    let first = connect(&admin, "").await?;
    let leader = lead(&first).await?;
    let removed = async {
        let mut dying = Vec::new();
        for place in 2..=4 {
            let coordinator = connect(&admin.at(&link.endpoint()), "").await?;
            dying.push(Campaign::with_value(&coordinator, vec![7; 1000]));
            candidates(&first, place).await?;
        }
        // Each of the three candidates has one Lease for its session and one for its value.
        session_leases(&admin, 6).await?;
        link.sever();
        candidates(&first, 1).await?;
        session_leases(&admin, 0).await.map(drop)
    };
    // Only the leader is left to remove the dead candidates. If it loses its leadership, report the loss
    // instead of a timeout that would hide the cause.
    tokio::select! {
        removed = removed => removed?,
        loss = leader.ended() => return Err(loss.into()),
    }
    Ok(leader.check().map(drop)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_live_session_whose_holder_expires_keeps_its_value_in_another_election() -> Result<()> {
    let admin = namespace().await?;
    let first = connect(&admin, LONG).await?;
    let third = connect(&admin, "").await?;
    let second = Tap::connect(&admin, "timeout=60s").await?;
    let _other_leader = Campaign::in_election(&first, "other", Vec::new()).wins().await?;
    let _waiting = Campaign::in_election(&second.coordinator, "other", vec![7; 1000]);
    candidates_in(&first, "other", 2).await?;
    let (leader, _named) = lead_and_queue(&first, &second.coordinator).await?;
    let next = Campaign::queued(&third, 3).await?;
    let _gate = second.hold(Hold::Requests).await;
    leader.resign().await?;
    let successor = next.wins().await?;
    // Wait for two TTLs. The successor decides after one TTL whether to delete the Leases of the expired
    // holder's session.
    renewed(&successor, 6).await?;
    let listed = first.candidates("other").await?;
    ensure!(
        listed.len() == 2 && listed[1].value.len() == 1000,
        "the waiting candidate is missing: {listed:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_successor_deletes_the_leases_of_a_dead_leaders_session() -> Result<()> {
    let admin = namespace().await?;
    let (link, first, second) = rivals(&admin, "").await?;
    let leader = lead(&first).await?;
    // In the election "other", the process waits behind its own leader, so no other process monitors it as a
    // waiting candidate.
    let _other_leader = Campaign::in_election(&first, "other", Vec::new()).wins().await?;
    let _waiting = Campaign::in_election(&first, "other", vec![7; 1000]);
    candidates_in(&second, "other", 2).await?;
    let next = Campaign::queued(&second, 2).await?;
    let session = first.session_id().context("no session")?;
    link.sever();
    let _successor = next.succeeds(&leader).await?;
    let leases = leases(&admin)?;
    let of_session = ListParams::default().labels(&format!("election/session={session}"));
    until("the deletion of the session's Leases", HANG, || async {
        sleep(Duration::from_millis(50)).await;
        Ok(leases.list(&of_session).await?.items.is_empty().then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_coordinator_leaves_only_the_elections_lease() -> Result<()> {
    let admin = namespace().await?;
    let coordinator = connect(&admin, "ttl=15s&timeout=30s").await?;
    let leader = lead(&coordinator).await?;
    let _waiting = Campaign::with_value(&coordinator, vec![7; 1000]);
    session_leases(&admin, 2).await?;
    coordinator.close().await?;
    assert_not_expired(&leader);
    let left = leases(&admin)?.list(&Default::default()).await?.items;
    let [lease] = left.as_slice() else { anyhow::bail!("LEFT BEHIND: {left:?}") };
    assert_eq!(lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_deref()), Some(""));
    Ok(())
}

/// The other holder's wall clock is decades behind, which must not affect when it expires.
#[tokio::test(flavor = "multi_thread")]
async fn another_clients_holder_is_observed_between_our_tokens_and_waited_out() -> Result<()> {
    let admin = namespace().await?;
    let coordinator = connect(&admin, "").await?;
    let leader = lead(&coordinator).await?;
    let mut events = observe(&coordinator)?;
    sees_leader(&mut events, &leader).await?;
    let seconds = ttl().as_secs() + 2;
    let began = tokio::time::Instant::now();
    let spec = json!({ "holderIdentity": "go", "leaseDurationSeconds": seconds, "renewTime": "2001-01-01T00:00:00.000000Z" });
    patch(&admin, json!({ "spec": spec })).await?;
    let seen = sees(&mut events, |event| event.leader().is_some_and(|leader| leader.id == "go")).await?;
    let Leader { token, value, .. } = seen.leader().context("no leader")?;
    assert_eq!(testkit::within("the loss", HANG, leader.ended()).await?, Loss::Deposed);
    let successor = lead(&coordinator).await?;
    assert_safe!(began.elapsed().as_secs() >= seconds, "taken over after {:?}", began.elapsed());
    assert_safe!(leader.token() < *token && *token < successor.token() && value.is_empty(), "{seen:?}");
    sees_leader(&mut events, &successor).await
}

#[tokio::test(flavor = "multi_thread")]
async fn joins_that_keep_failing_do_not_block_other_elections() -> Result<()> {
    let admin = namespace().await?;
    let coordinator = connect(&admin, "ttl=30m&timeout=30m").await?;
    let leader = lead(&coordinator).await?;
    let full = json!([{ "id": "a".repeat(160 * 1024), "session": "s", "serial": 1, "ttlMs": 1_800_000 }]);
    patch(&admin, json!({ "metadata": { "annotations": { "election/queue": full.to_string() } } })).await?;
    // This write brings the coordinator's view of the Lease up to date.
    leader.set_value("address").await?;
    // Start as many campaigns as the request limiter has permits.
    let failing: Vec<_> = (0..16).map(|_| Campaign::start(&coordinator)).collect();
    sleep(Duration::from_secs(1)).await;
    let _other = Campaign::in_election(&coordinator, "other", Vec::new()).wins().await?;
    failing.iter().try_for_each(Campaign::check_waiting)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_that_is_full_of_dead_candidates_admits_a_newcomer() -> Result<()> {
    let admin = namespace().await?;
    lead(&connect(&admin, LONG).await?).await?.resign().await?;
    let full = json!([{ "id": "a".repeat(160 * 1024), "session": "s", "serial": 1, "ttlMs": 500 }]);
    patch(&admin, json!({ "metadata": { "annotations": { "election/queue": full.to_string() } } })).await?;
    let newcomer = connect(&admin, &format!("ttl={}ms", ttl().as_millis())).await?;
    Campaign::start(&newcomer).wins().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_queue_is_rebuilt_and_the_leader_goes_on() -> Result<()> {
    let admin = namespace().await?;
    let first = connect(&admin, LONG).await?;
    let second = connect(&admin, LONG).await?;
    let (leader, next) = lead_and_queue(&first, &second).await?;
    patch(&admin, json!({ "metadata": { "annotations": { "election/queue": "[{" } } })).await?;
    candidates(&first, 2).await?;
    leader.resign().await?;
    next.wins().await.map(drop)
}

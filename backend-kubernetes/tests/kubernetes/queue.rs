//! Listing candidates and leaders, requests to yield, and the expiry timers that outlive a campaign.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use election_core::{CandidateStatus, Coordinator, ElectionName, Leadership, recipe};
use futures::StreamExt;
use futures::stream::BoxStream;
use kube::ResourceExt;
use kube::api::ListParams;
use testkit::kubernetes::Access;
use testkit::until;
use tokio::time::{sleep, timeout};

use crate::support::{
    Campaign, ELECTION, HANG, LEASES, LONG, connect, lead, lead_and_queue, leases, link, namespace, renewed,
    session_leases, ttl,
};
use crate::tap::Tap;

/// Waits for the first list that has `length` candidates, and returns it.
async fn lists(
    queue: &mut BoxStream<'static, election_core::Result<Vec<CandidateStatus>>>,
    length: usize,
) -> Result<Vec<CandidateStatus>> {
    let found = async {
        loop {
            match queue.next().await.context("the observation has ended")? {
                Ok(list) if list.len() == length => return Ok(list),
                Err(error) if !error.is_retryable() => return Err(error.into()),
                _ => {}
            }
        }
    };
    timeout(HANG, found).await.with_context(|| format!("no list of {length} candidates"))?
}

/// Campaigns, and checks that a single write both joined and won the election. A token is the Lease version
/// that the winning write replaced, so it must equal the version from before the campaign.
async fn takes_over_at_once(admin: &Access, coordinator: &Coordinator, dead: &Leadership) -> Result<()> {
    let before = leases(admin)?.get(ELECTION).await?.resource_version();
    let successor = Campaign::start(coordinator).succeeds(dead).await?;
    assert_eq!(Some(successor.token().to_string()), before, "it has timed the holder anew");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_watches_a_queue_times_the_holders_of_all_leases() -> Result<()> {
    let admin = namespace().await?;
    let link = link().await?;
    let leader = lead(&connect(&admin.at(&link.endpoint()), "").await?).await?;
    let member = connect(&admin, "").await?;
    let mut group = member.observe_candidates("group");
    lists(&mut group, 0).await?;
    link.sever();
    // Sleep instead of polling for the expiry, because a read would itself start an expiry timer.
    sleep(ttl() * 3 / 2).await;
    let listed = member.leaders("").await?;
    ensure!(listed.is_empty(), "TIMING: a dead leader is listed: {listed:?}");
    takes_over_at_once(&admin, &member, &leader).await
}

/// Simulates a shard's owner dying together with the member that was next in line for the shard.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_of_a_group_times_the_waiters_of_all_leases() -> Result<()> {
    let admin = namespace().await?;
    let link = link().await?;
    let owner = connect(&admin.at(&link.endpoint()), "").await?;
    let heir = connect(&admin.at(&link.endpoint()), "").await?;
    let member = connect(&admin, "").await?;
    let _membership = Campaign::in_election(&member, "group", Vec::new()).wins().await?;
    let mut group = member.observe_candidates("group");
    lists(&mut group, 1).await?;
    let (leader, _next) = lead_and_queue(&owner, &heir).await?;
    let _heirs_membership = Campaign::in_election(&heir, "group", Vec::new());
    lists(&mut group, 2).await?;
    // Wait for the Lease of the heir's session. Its later deletion must not count as a renewal.
    session_leases(&admin, 1).await?;
    link.sever();
    lists(&mut group, 1).await?;
    session_leases(&admin, 0).await?;
    let listed = member.candidates(ELECTION).await?;
    // The list has either both candidates or neither. Waiting candidates are listed for as long as the holder
    // is, and the holder may have renewed later than they did.
    ensure!(listed.len() != 1, "TIMING: it times the waiter anew: {listed:?}");
    let successor = timeout(ttl(), Campaign::start(&member).succeeds(&leader)).await;
    successor.context("TIMING: it has timed the waiter anew")?.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_lists_of_leaders_time_a_holder_and_a_later_campaign_uses_that() -> Result<()> {
    let admin = namespace().await?;
    let link = link().await?;
    let leader = lead(&connect(&admin.at(&link.endpoint()), "").await?).await?;
    let coordinator = connect(&admin, "").await?;
    link.sever();
    until("no leader", HANG, || async {
        sleep(Duration::from_millis(100)).await;
        Ok(coordinator.leaders("").await?.is_empty().then_some(()))
    })
    .await?;
    takes_over_at_once(&admin, &coordinator, &leader).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_timer_does_not_count_against_a_holder_that_has_renewed_since() -> Result<()> {
    let admin = namespace().await?;
    let leader = lead(&connect(&admin, "").await?).await?;
    // The second process remembers the first renewal that it sees for much longer than the leader's TTL. Its
    // watch hangs, so it sees no later renewal.
    let second = Tap::connect(&admin, "ttl=30m&timeout=30m").await?;
    second.hang_watches();
    second.coordinator.leaders("").await?;
    renewed(&leader, 4).await?;
    let next = Campaign::start(&second.coordinator);
    second.sends(1, |exchange| exchange.is_election_write && exchange.status == 200).await?;
    renewed(&leader, 1).await?;
    next.waits_behind(&leader)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_that_may_only_read_notices_that_all_candidates_have_died() -> Result<()> {
    let admin = namespace().await?;
    let link = link().await?;
    let first = connect(&admin.at(&link.endpoint()), "").await?;
    let second = connect(&admin.at(&link.endpoint()), "").await?;
    let reader = admin.service_account("reader", &[(LEASES.0, LEASES.1, &["list", "watch"])]).await?;
    let mut queue = connect(&reader, "").await?.observe_candidates(ELECTION);
    let _leader = lead(&first).await?;
    let _next = Campaign::start(&second);
    lists(&mut queue, 2).await?;
    link.sever();
    lists(&mut queue, 0).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn elections_are_listed_by_their_own_names() -> Result<()> {
    let admin = namespace().await?;
    let coordinator = connect(&admin, LONG).await?;
    let _leader = Campaign::in_election(&coordinator, "Billing_EU", Vec::new()).wins().await?;
    let retired = Campaign::in_election(&coordinator, "Billing_US", Vec::new()).wins().await?;
    retired.save_checkpoint("").await?;
    retired.resign().await?;
    let leaders = coordinator.leaders("Billing_").await?;
    assert_eq!(leaders.keys().map(ElectionName::as_str).collect::<Vec<_>>(), ["Billing_EU"]);
    let elections = coordinator.elections().await?;
    assert_eq!(elections.iter().map(ElectionName::as_str).collect::<Vec<_>>(), ["Billing_EU", "Billing_US"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_needs_no_other_rights_and_leaves_no_lease() -> Result<()> {
    let admin = namespace().await?;
    let account = admin.service_account("candidate", &[LEASES]).await?;
    let first = connect(&account, LONG).await?;
    let second = connect(&account, LONG).await?;
    let operator = connect(&account, LONG).await?;
    let (leader, next) = lead_and_queue(&first, &second).await?;
    let step_down = async {
        leader.step_down_requested().await;
        leader.resign().await?;
        next.wins().await
    };
    let transfer = async { anyhow::Ok(operator.transfer(ELECTION, None, HANG).await?) };
    let (successor, named) = tokio::try_join!(step_down, transfer)?;
    assert_eq!(named.token, successor.token());
    operator.close().await?;
    let left = leases(&admin)?.list(&ListParams::default().labels("!election/session")).await?.items;
    ensure!(left.len() == 1, "LEFT BEHIND: {left:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lock_of_a_transfer_goes_with_its_session() -> Result<()> {
    let admin = namespace().await?;
    let candidates = connect(&admin, LONG).await?;
    let operator = connect(&admin, &format!("{LONG}&margin=10ms")).await?;
    let (leader, _next) = lead_and_queue(&candidates, &candidates).await?;
    let close = async {
        leader.step_down_requested().await;
        operator.close().await
    };
    let (_, closed) = tokio::join!(operator.transfer(ELECTION, None, HANG), close);
    closed?;
    let left = leases(&admin)?.list(&ListParams::default().labels("!election/session")).await?.items;
    ensure!(left.len() == 1, "LEFT BEHIND: {left:?}");
    Ok(())
}

#[tokio::test]
async fn a_read_of_many_elections_confirms_a_leader_with_a_much_shorter_ttl() -> Result<()> {
    let access = namespace().await?;
    let leader = lead(&connect(&access, "").await?).await?;
    let (reader, names) = (connect(&access, LONG).await?, [ELECTION.parse()?, "unused".parse()?]);
    let queues = timeout(HANG, recipe::live_candidates(&reader, &names)).await??;
    leader.check().context("TIMING")?;
    let tokens: Vec<_> = queues.into_iter().flatten().flatten().map(|candidate| candidate.token).collect();
    ensure!(tokens == [Some(leader.token())], "{tokens:?}");
    Ok(())
}

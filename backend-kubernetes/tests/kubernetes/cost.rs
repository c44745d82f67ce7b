//! The number of requests that a candidate sends to the API server.

use anyhow::Result;
use election_core::clock::Instant;

use crate::support::{
    Campaign, LONG, lead_and_queue, namespace, observe, renewed, sees_leader, session_leases, ttl,
};
use crate::tap::Tap;

/// With the default TTL, one request per TTL amounts to four requests per minute. One of the reads checks that the watch
/// does not lag. A [`Tap`] provides its own client, so it does not check the address.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: measures resource use"]
async fn a_candidate_sends_three_writes_and_at_most_three_reads_in_a_ttl() -> Result<()> {
    let admin = namespace().await?;
    let connect = || Tap::connect(&admin, "");
    let (first, second, third, watching) = tokio::try_join!(connect(), connect(), connect(), connect())?;
    let (leader, next) = lead_and_queue(&first.coordinator, &second.coordinator).await?;
    let last = Campaign::queued(&third.coordinator, 3).await?;
    let mut events = observe(&watching.coordinator)?;
    sees_leader(&mut events, &leader).await?;
    session_leases(&admin, 2).await?;

    let began = Instant::now();
    let budgets = [(&first, 3, 3), (&second, 3, 3), (&third, 3, 3), (&watching, 0, 1)];
    budgets.iter().for_each(|(tap, ..)| drop(tap.take()));
    renewed(&leader, 12).await?;
    let sent = budgets.map(|(tap, ..)| tap.take_verbs());
    let ttls = Instant::now().saturating_duration_since(began).div_duration_f64(ttl());
    for (sent, (_, writes, reads)) in sent.iter().zip(budgets) {
        let updates = sent.iter().filter(|verb| **verb == "update").count();
        // Allow a few extra requests. The measurement may include part of another period, and on a busy
        // machine a late renewal makes the other processes check their watches with a read.
        assert!(updates as f64 <= ttls * f64::from(writes) + 2.0, "TIMING: {sent:?} in {ttls} TTLs");
        assert!(
            (sent.len() - updates) as f64 <= ttls * f64::from(reads) + 3.0,
            "TIMING: {sent:?} in {ttls} TTLs"
        );
    }
    next.waits_behind(&leader).and(last.waits_behind(&leader))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: measures resource use"]
async fn a_handover_is_two_writes_and_no_read() -> Result<()> {
    let admin = namespace().await?;
    let first = Tap::connect(&admin, LONG).await?;
    let second = Tap::connect(&admin, LONG).await?;
    let (leader, next) = lead_and_queue(&first.coordinator, &second.coordinator).await?;
    for tap in [&first, &second] {
        tap.sends(1, |exchange| exchange.verb == "watch").await?;
    }
    // This write brings the leader's view of the Lease up to date, even if its watch has not delivered the
    // join yet.
    leader.set_value("address").await?;
    let _ = (first.take(), second.take());
    leader.resign().await?;
    let _successor = next.wins().await?;
    assert_eq!((first.take_verbs(), second.take_verbs()), (vec!["update"], vec!["update"]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: measures resource use"]
async fn a_process_has_one_watch_for_all_its_elections() -> Result<()> {
    let admin = namespace().await?;
    let tap = Tap::connect(&admin, LONG).await?;
    let mut leaders = Vec::new();
    for number in 0..20 {
        let elector = tap.coordinator.elector(&format!("shard-{number}"))?;
        leaders.push(elector.campaign(election_core::Candidate::new("a")?).await?);
    }
    // Two watches are expected: the watch on the first Lease is replaced by a watch on the whole namespace.
    let watches = tap.take_verbs().into_iter().filter(|verb| *verb == "watch").count();
    assert!(watches <= 2, "TIMING: {watches} watches");
    admin.kubectl(&["delete", "lease", "shard-19"]).await?;
    testkit::within("the loss", crate::support::HANG, leaders[19].ended()).await?;
    Ok(())
}

//! The requests that a candidate costs the API server.

use anyhow::Result;
use election_core::clock::Instant;

use crate::support::{
    Campaign, LONG, lead_and_queue, namespace, observe, renewed, sees_leader, session_leases, ttl,
};
use crate::tap::Tap;

/// In a minute with the default TTL, each request per TTL is four requests.
#[tokio::test(flavor = "multi_thread")]
async fn a_candidate_sends_three_writes_and_at_most_two_reads_in_a_ttl() -> Result<()> {
    let Some(admin) = namespace().await? else { return Ok(()) };
    let connect = || Tap::connect(&admin, "");
    let (first, second, third, watching) = tokio::try_join!(connect(), connect(), connect(), connect())?;
    let (leader, next) = lead_and_queue(&first.coordinator, &second.coordinator).await?;
    let last = Campaign::queued(&third.coordinator, 3).await?;
    let mut events = observe(&watching.coordinator)?;
    sees_leader(&mut events, &leader).await?;
    session_leases(&admin, 2).await?;

    let began = Instant::now();
    let budgets = [(&first, 3, 2), (&second, 3, 2), (&third, 3, 2), (&watching, 0, 0)];
    budgets.iter().for_each(|(tap, ..)| drop(tap.take()));
    renewed(&leader, 12).await?;
    let sent = budgets.map(|(tap, ..)| tap.take_verbs());
    let ttls = Instant::now().saturating_duration_since(began).div_duration_f64(ttl());
    for (sent, (_, writes, reads)) in sent.iter().zip(budgets) {
        let updates = sent.iter().filter(|verb| **verb == "update").count();
        // A period that has begun counts, and on a busy machine a late renewal makes others check their watch.
        assert!(updates as f64 <= ttls * f64::from(writes) + 2.0, "TIMING: {sent:?} in {ttls} TTLs");
        assert!(
            (sent.len() - updates) as f64 <= ttls * f64::from(reads) + 3.0,
            "TIMING: {sent:?} in {ttls} TTLs"
        );
    }
    next.waits_behind(&leader).and(last.waits_behind(&leader))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handover_is_two_writes_and_no_read() -> Result<()> {
    let Some(admin) = namespace().await? else { return Ok(()) };
    let first = Tap::connect(&admin, LONG).await?;
    let second = Tap::connect(&admin, LONG).await?;
    let (leader, next) = lead_and_queue(&first.coordinator, &second.coordinator).await?;
    for tap in [&first, &second] {
        tap.sends(1, |exchange| exchange.verb == "watch").await?;
    }
    // This brings the leader's view up to date, whether or not its watch has shown the join yet.
    leader.set_value("address").await?;
    let _ = (first.take(), second.take());
    leader.resign().await?;
    let _successor = next.wins().await?;
    assert_eq!((first.take_verbs(), second.take_verbs()), (vec!["update"], vec!["update"]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_has_one_watch_for_all_its_elections() -> Result<()> {
    let Some(admin) = namespace().await? else { return Ok(()) };
    let tap = Tap::connect(&admin, LONG).await?;
    let mut leaders = Vec::new();
    for number in 0..20 {
        let elector = tap.coordinator.elector(&format!("shard-{number}"))?;
        leaders.push(elector.campaign(election_core::Candidate::new("a")?).await?);
    }
    // The watch on the first Lease is replaced by one on the namespace.
    let watches = tap.take_verbs().into_iter().filter(|verb| *verb == "watch").count();
    assert!(watches <= 2, "TIMING: {watches} watches");
    admin.kubectl(&["delete", "lease", "shard-19"]).await?;
    testkit::within("the loss", crate::support::HANG, leaders[19].ended()).await?;
    Ok(())
}

//! The common tests of an election that this library's candidates ("ours") share with another library's
//! ("theirs").

use std::sync::Arc;

use anyhow::{Result, bail};
use async_trait::async_trait;
use election_conformance::assert_safe;
use election_core::{Coordinator, Elector};
use testkit::service::Service;
use testkit::until;

use crate::helpers::{SOON, assert_waits, campaign, vacant, won, won_by};

const ROOT: &str = "election";

/// Another library, with the servers that it runs on.
#[async_trait]
pub(crate) trait Side: Send + Sync {
    /// The servers.
    fn service(&self) -> &dyn Service;

    /// Starts a candidate in the election at this path: ours are at `/<root>/<election>`.
    async fn join(&self, path: &str, value: &str) -> Result<Box<dyn Theirs>>;
}

/// A candidate of theirs, which is killed when dropped, and an observer of theirs.
#[async_trait]
pub(crate) trait Theirs: Send {
    /// Waits until it reports leadership.
    async fn leads(&mut self) -> Result<()>;

    /// Whether it has reported leadership so far.
    fn leads_now(&mut self) -> bool;

    /// Waits until the observer sees the candidate with this value lead.
    async fn sees(&mut self, value: &str) -> Result<()>;

    /// Resigns, or leaves the queue.
    async fn resign(&mut self) -> Result<()>;
}

pub(crate) fn has_resigned<T>() -> Result<T> {
    bail!("it has resigned before")
}

/// The other library, and a coordinator of ours on the same servers.
pub(crate) struct Fixture<S> {
    side: S,
    coordinator: Coordinator,
    elector: Arc<dyn Elector>,
}

impl<S: Side> Fixture<S> {
    pub(crate) async fn new(side: S) -> Result<Self> {
        let url = side.service().url(&side.service().endpoints().join(","), ROOT);
        let coordinator = election::connect(&url).await?;
        let elector = coordinator.elector("billing")?;
        Ok(Self { side, coordinator, elector })
    }

    /// Starts one of theirs, and waits until it has its place in the queue.
    async fn theirs(&self, value: &str) -> Result<Box<dyn Theirs>> {
        let theirs = self.side.join(&format!("/{ROOT}/billing"), value).await?;
        self.wait_for(value).await?;
        Ok(theirs)
    }

    /// Waits until the candidate with this value has its place in the queue.
    async fn wait_for(&self, value: &str) -> Result<()> {
        let election = self.elector.election();
        until(&format!("the record of {value}"), SOON, || async {
            let records = self.side.service().records(ROOT, election).await?;
            Ok(records.iter().any(|record| record.value == value.as_bytes()).then_some(()))
        })
        .await
    }

    /// Ends the session of the leader's record, as an expiry would.
    async fn end_first_session(&self) -> Result<()> {
        let (service, election) = (self.side.service(), self.elector.election());
        let first = service.records(ROOT, election).await?.remove(0).key;
        until("the end of the leader's record", SOON, || async {
            let records = service.records(ROOT, election).await?;
            let Some(record) = records.iter().find(|record| record.key == first) else { return Ok(Some(())) };
            // A renewal may have moved the record to another lease, so repeat until it is gone.
            let _ = service.end_session(record.session).await;
            Ok(None)
        })
        .await
    }
}

/// Ours, theirs, ours again, seen by observers of both sides.
pub(crate) async fn we_take_turns(fixture: Fixture<impl Side>) -> Result<()> {
    let mut events = fixture.elector.observe();
    let first = won(campaign(&fixture.elector, "ours", "our value")).await?;
    assert_eq!(won_by(&mut events, "our value").await?.token, first.token());

    let mut theirs = fixture.theirs("their value").await?;
    theirs.sees("our value").await?;
    assert!(!theirs.leads_now(), "they lead while we do");

    fixture.elector.resign(first).await?;
    theirs.leads().await?;
    theirs.sees("their value").await?;
    let their_lead = won_by(&mut events, "their value").await?;

    let mut second = campaign(&fixture.elector, "ours-again", "our second value");
    assert_waits(&mut second).await;
    theirs.resign().await?;
    let second = won(second).await?;
    assert_safe!(second.token() > their_lead.token, "tokens increase across the two implementations");
    theirs.sees("our second value").await?;
    assert_eq!(won_by(&mut events, "our second value").await?.token, second.token());
    fixture.elector.resign(second).await?;
    vacant(&mut events).await?;
    Ok(fixture.coordinator.close().await?)
}

pub(crate) async fn an_observer_that_comes_late_sees_their_leader(fixture: Fixture<impl Side>) -> Result<()> {
    fixture.theirs("theirs").await?.leads().await?;
    won_by(&mut fixture.elector.observe(), "theirs").await?;
    Ok(())
}

pub(crate) async fn both_libraries_share_one_queue(fixture: Fixture<impl Side>) -> Result<()> {
    let mut a = fixture.theirs("a").await?;
    a.leads().await?;
    let mut b = campaign(&fixture.elector, "b", "b");
    fixture.wait_for("b").await?;
    let mut c = fixture.theirs("c").await?;

    assert_waits(&mut b).await;
    a.resign().await?;
    let b = won(b).await?;
    assert!(!c.leads_now(), "the last candidate overtook the queue");
    fixture.elector.resign(b).await?;
    c.leads().await
}

pub(crate) async fn a_candidate_of_theirs_that_gives_up_is_skipped(
    fixture: Fixture<impl Side>,
) -> Result<()> {
    let first = won(campaign(&fixture.elector, "first", "first")).await?;
    let mut theirs = fixture.theirs("theirs").await?;
    let mut last = campaign(&fixture.elector, "last", "last");
    fixture.wait_for("last").await?;
    theirs.resign().await?;
    assert_waits(&mut last).await;
    fixture.elector.resign(first).await?;
    won(last).await?.check()?;
    Ok(())
}

pub(crate) async fn we_lead_after_their_session_has_gone(fixture: Fixture<impl Side>) -> Result<()> {
    let mut theirs = fixture.theirs("theirs").await?;
    theirs.leads().await?;
    let mut ours = campaign(&fixture.elector, "ours", "ours");
    fixture.wait_for("ours").await?;
    // Killed without resigning, so its record stays.
    drop(theirs);
    assert_waits(&mut ours).await;
    fixture.end_first_session().await?;
    won(ours).await?.check()?;
    Ok(())
}

pub(crate) async fn they_lead_after_our_session_has_gone(fixture: Fixture<impl Side>) -> Result<()> {
    let ours = won(campaign(&fixture.elector, "ours", "ours")).await?;
    let mut theirs = fixture.theirs("theirs").await?;
    fixture.end_first_session().await?;
    theirs.leads().await?;
    testkit::within("the loss", SOON, ours.cancelled()).await?;
    assert_safe!(ours.check().is_err(), "it checks after its loss");
    Ok(())
}

pub(crate) async fn their_other_election_does_not_block_ours(fixture: Fixture<impl Side>) -> Result<()> {
    let mut theirs = fixture.side.join(&format!("/{ROOT}/billing2"), "theirs").await?;
    theirs.leads().await?;
    won(campaign(&fixture.elector, "ours", "ours")).await?.check()?;
    Ok(())
}

/// Generates a test per law on the module's `side(number of servers)`.
macro_rules! hold {
    () => {
        $crate::laws::hold! {
            we_take_turns on 1: we_take_turns_on_one_server;
            we_take_turns on 3: we_take_turns_on_three_servers;
            an_observer_that_comes_late_sees_their_leader on 1: an_observer_that_comes_late_sees_their_leader;
            both_libraries_share_one_queue on 1: both_libraries_share_one_queue;
            a_candidate_of_theirs_that_gives_up_is_skipped on 1: a_candidate_of_theirs_that_gives_up_is_skipped;
            we_lead_after_their_session_has_gone on 1:
                we_lead_after_their_session_has_gone;
            they_lead_after_our_session_has_gone on 1: they_lead_after_our_session_has_gone;
            their_other_election_does_not_block_ours on 1:
                their_other_election_does_not_block_ours;
        }
    };
    ($($law:ident on $servers:literal: $test:ident;)*) => {
        $(#[tokio::test]
        async fn $test() -> anyhow::Result<()> {
            let side = side($servers).await?;
            $crate::laws::$law($crate::laws::Fixture::new(side).await?).await
        })*
    };
}
pub(crate) use hold;

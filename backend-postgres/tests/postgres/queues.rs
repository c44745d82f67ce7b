//! Watching a whole queue, listing leaders, and requests to yield.

use anyhow::{Context, Result, ensure};
use election_core::{Candidate, CandidateStatus, StepDown};
use futures::TryStreamExt;
use futures::stream::BoxStream;
use testkit::postgres::Postgres;
use testkit::within;
use tokio_postgres::error::SqlState;

use crate::support::{
    Campaign, HANG, LONG, UNPOLLED, client, connect, connect_two, lead, lead_and_queue, shows,
    start_with_pooler,
};

/// Waits for a list whose candidates have exactly these ids, and returns it.
async fn sees(
    lists: &mut BoxStream<'static, election_core::Result<Vec<CandidateStatus>>>,
    ids: &[&str],
) -> Result<Vec<CandidateStatus>> {
    let wanted = async {
        loop {
            let list = lists.try_next().await?.context("the stream has ended")?;
            if list.iter().map(|candidate| &candidate.id).eq(ids) {
                return Ok(list);
            }
        }
    };
    within(format!("the queue {ids:?}"), HANG, wanted).await?
}

/// Adds a candidate whose session has a TTL of one minute and is never renewed.
async fn join_and_die(postgres: &Postgres, session: u8, election: &str) -> Result<()> {
    let open = format!("election.open_session(5, {session}, 0, 60000)");
    let join = format!("election.join_queue({session}, 1, 0, '{election}', 'dead', '', '')");
    postgres.sql(0, &format!("SELECT {open}; SELECT {join}")).await.map(drop)
}

/// The watcher receives no notifications, and no other process is running that could expire the sessions.
#[tokio::test]
#[ignore = "extended: needs PgBouncer"]
async fn behind_a_pooler_a_watcher_sees_candidates_join_and_die() -> Result<()> {
    let (postgres, pooler) = start_with_pooler(2).await?;
    let watcher = connect(&[pooler.endpoint()], LONG).await?;
    let mut lists = watcher.observe_candidates("e");
    sees(&mut lists, &[]).await?;
    join_and_die(&postgres, 1, "e").await?;
    join_and_die(&postgres, 2, "e").await?;
    sees(&mut lists, &["dead", "dead"]).await?;
    let almost_expire = "UPDATE election.sessions SET timed_renewals = 0, left_ms = 100";
    for (session, left) in [(2, &["dead"][..]), (1, &[])] {
        postgres.sql(0, &format!("{almost_expire} WHERE id = {session}")).await?;
        sees(&mut lists, left).await?;
    }
    Ok(())
}

/// Suppose that a watcher lists a short-lived state between two polls that return the same result. If the
/// listing did not count as a poll, the watcher would see no change and keep the stale state.
#[tokio::test]
async fn what_a_list_shows_counts_as_a_poll_of_the_queue() -> Result<()> {
    let postgres = Postgres::start().await?;
    let watcher = connect(&postgres.endpoints(), &format!("{UNPOLLED}&listen=no")).await?;
    let mut lists = watcher.observe_candidates("e");
    sees(&mut lists, &[]).await?;
    join_and_die(&postgres, 1, "e").await?;
    watcher.candidates("e").await?;
    sees(&mut lists, &["dead"]).await.map(drop)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_leader_receives_a_request_by_notification_or_by_its_poll() -> Result<()> {
    let (postgres, pooler) = start_with_pooler(2).await?;
    // In the first case, no periodic poll happens during the test, so the request must arrive by
    // notification.
    for (server, parameters) in [(postgres.endpoints().remove(0), UNPOLLED), (pooler.endpoint(), LONG)] {
        let servers = [server];
        let (first, second) = connect_two(&servers, parameters).await?;
        let leader = first.elector("e")?.campaign(Candidate::new("a")?).await?;
        let waiting = Campaign::queued(&second, "e").await?;
        let step_down = async {
            ensure!(
                within("the request", HANG, leader.step_down_requested()).await? == StepDown::Transferred
            );
            leader.resign().await?;
            waiting.wins().await
        };
        let (next, successor) = tokio::join!(second.transfer("e", Some("candidate"), HANG), step_down);
        ensure!(next?.token == successor?.token());
        first.close().await?;
        second.close().await?;
        shows(&postgres, "SELECT count(*) FROM election.candidates", "0").await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_resignation_does_not_take_a_request_for_a_fence() -> Result<()> {
    let postgres = Postgres::start().await?;
    let _coordinator = connect(&postgres.endpoints(), LONG).await?;
    join_and_die(&postgres, 1, "e").await?;
    let sender = client(&postgres.url()).await?;
    sender.batch_execute("BEGIN; UPDATE election.candidates SET request = 'yield'").await?;
    let commit = async {
        shows(&postgres, "SELECT count(*) FROM pg_locks WHERE NOT granted", "1").await?;
        anyhow::Ok(sender.batch_execute("COMMIT").await?)
    };
    let (outcome, ()) =
        tokio::try_join!(postgres.sql(0, "SELECT election.withdraw(1, 1, 0, false)"), commit)?;
    ensure!(outcome == "removed", "{outcome}");
    Ok(())
}

#[tokio::test]
async fn a_dead_leader_holds_up_no_listing_and_does_not_keep_a_checkpoint() -> Result<()> {
    let postgres = Postgres::start().await?;
    let coordinator = connect(&postgres.endpoints(), LONG).await?;
    let _leader = lead(&coordinator, "shard_1").await?;
    let _other = lead(&coordinator, "shards").await?;
    let overdue =
        "UPDATE election.sessions SET timed_renewals = 0, left_ms = 500, renewed = '2000-01-01' WHERE id < 9";
    join_and_die(&postgres, 1, "shard_2").await?;
    postgres.sql(0, "UPDATE election.sessions SET renewed = '2000-01-01' WHERE id = 1").await?;
    ensure!(within("the listing", HANG, coordinator.leaders("shard_")).await??.len() == 2);
    // The coordinator's polls expire the dead session, even though the coordinator does not watch its
    // election.
    postgres.sql(0, overdue).await?;
    shows(&postgres, "SELECT count(*) FROM election.candidates WHERE session = 1", "0").await?;
    let leaders = coordinator.leaders("shard_").await?;
    ensure!(leaders.keys().map(|name| name.as_str()).eq(["shard_1"]), "{leaders:?}");

    join_and_die(&postgres, 2, "retired").await?;
    postgres.sql(0, overdue).await?;
    coordinator.remove_checkpoint("retired").await?;
    Ok(())
}

/// A single statement polls all elections of a session, and a single statement lists all leaders. One
/// malformed row could therefore break other elections.
#[tokio::test]
async fn an_odd_row_is_refused_or_harms_no_other_election() -> Result<()> {
    let postgres = Postgres::start().await?;
    let coordinator = connect(&postgres.endpoints(), LONG).await?;
    let (leader, successor) = lead_and_queue(&coordinator, &coordinator).await?;
    let _copied = lead(&coordinator, "copied").await?;
    join_and_die(&postgres, 1, "odd").await?;
    let stranger = client(&postgres.url()).await?;
    for change in [
        "sessions SET renewed = 'infinity'",
        "sessions SET ttl_ms = -1",
        "sessions SET left_ms = -1",
        "sessions SET timed_renewals = renewals, left_ms = NULL",
        "candidates SET token = -1",
        "candidates SET token = NULL",
        "candidates SET id = NULL",
        "candidates SET value = NULL",
        "candidates SET version = -1",
    ] {
        let refused = stranger.batch_execute(&format!("UPDATE election.{change}")).await.err();
        let refused = refused.with_context(|| format!("accepted: {change}"))?;
        ensure!(refused.code() == Some(&SqlState::CHECK_VIOLATION), "{change}: {refused:?}");
    }
    for statement in [
        "UPDATE election.sessions SET ttl_ms = 9223372036854775807, renewed = '294276-01-01' WHERE id = 1",
        "SELECT election.join_queue(1, 1, 1, 'not a name', '', '', NULL)",
        "UPDATE election.candidates SET request = '', requests = -1 WHERE election = 'copied'",
        "INSERT INTO election.candidates (session, serial, election, token, id, value) \
         SELECT 1, 2, election, token, id, value FROM election.candidates WHERE election = 'copied'",
        "SELECT pg_notify('election', payload) FROM unnest(ARRAY['', ' ', 'e', 'e -1', 'e 1 2']) payload",
    ] {
        stranger.batch_execute(statement).await?;
    }
    ensure!(coordinator.leaders("").await?.contains_key("e"));
    let mut lists = coordinator.observe_candidates("e");
    sees(&mut lists, &["candidate", "candidate"]).await?;
    leader.resign().await?;
    let _successor = successor.wins().await?;
    sees(&mut lists, &["candidate"]).await?;
    // This session is in no election, so only a poll of all elections can expire it.
    stranger.batch_execute("SELECT election.open_session(5, 2, 0, 1)").await?;
    shows(&postgres, "SELECT count(*) FROM election.sessions WHERE id = 2", "0").await
}

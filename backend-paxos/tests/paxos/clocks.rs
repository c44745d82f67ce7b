//! Wall clocks that are ahead when a group bootstraps. The tests simulate such a clock with `epoch`, which
//! adds an offset to the member's clock.

use anyhow::{Result, bail};
use election_core::Candidate;
use election_paxos::{MAX_TTL, Member};
use testkit::within;
use tokio::time::timeout;

use crate::group::{Group, PATIENCE, lead, logged};

/// Starts the first `members` members of a group of three. Member 1's clock is ahead, and member 1 is the
/// first to attempt the bootstrap.
async fn with_one_clock_ahead(members: u64) -> Result<Group> {
    let mut group = Group::of(3)?;
    group.members.insert(1, Member::start(&group.config("&node=1&epoch=1")?).await?);
    group.start_all(2..=members).await?;
    group.ready().await?;
    Ok(group)
}

async fn restart_all(group: &mut Group) -> Result<()> {
    for member in std::mem::take(&mut group.members).into_values() {
        member.shutdown().await;
    }
    group.start_all(1..=3).await?;
    group.ready().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn one_clock_of_three_that_was_ahead_does_not_lower_the_tokens_after_a_restart() -> Result<()> {
    let mut group = with_one_clock_ahead(3).await?;
    let before = lead(&group.client().await?, "e", Candidate::new("a")?).await?.token();
    restart_all(&mut group).await?;
    let after = lead(&group.client().await?, "e", Candidate::new("b")?).await?.token();
    assert!(after > before, "{after} after {before}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn two_members_whose_clocks_differ_wait_for_the_third() -> Result<()> {
    let mut group = Group::of(3)?;
    group.start(2).await?;
    group.members.insert(1, Member::start(&group.config("&node=1&epoch=1")?).await?);
    assert!(timeout(MAX_TTL * 6 / 5, group.ready()).await.is_err(), "TIMING: a founding at the later clock");
    group.start(3).await?;
    let before = lead(&group.client().await?, "e", Candidate::new("a")?).await?.token();
    restart_all(&mut group).await?;
    let after = lead(&group.client().await?, "e", Candidate::new("b")?).await?.token();
    assert!(after > before, "TIMING: {after} after {before}");
    Ok(())
}

/// With only two clocks that disagree, the members cannot tell which clock is wrong.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn tokens_ahead_of_a_clock_are_reported_and_a_client_that_saw_them_refuses_lower_ones() -> Result<()> {
    let mut group = with_one_clock_ahead(2).await?;
    logged("the members' wall clocks differ").await?;
    logged("ahead of this member's wall clock, and may decrease if all members restart").await?;
    let client = group.client().await?;
    let leadership = lead(&client, "e", Candidate::new("a")?).await?;
    restart_all(&mut group).await?;
    within("the end of the leadership", PATIENCE, leadership.ended()).await?;
    let Err(error) = client.elector("e")?.campaign(Candidate::new("a")?).await else {
        bail!("SAFETY BROKEN: it leads although its tokens went backwards")
    };
    assert!(error.to_string().contains("its tokens went backwards"), "{error}");
    Ok(())
}

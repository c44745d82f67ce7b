//! Tests with network links that are slow, drop large packets, or fail for longer than members wait before
//! they bootstrap a new group.

use std::time::Duration;

use anyhow::Result;
use election_core::{Candidate, Coordinator, Leadership, MAX_VALUE_BYTES};
use election_paxos::{Config, MAX_TTL, Member};
use futures::future::try_join_all;
use testkit::proxy::{Direction, Proxy};
use testkit::{until, within};

use crate::group::{Group, PATIENCE, lead, logged};

/// Three members that reach each other through proxies. Clients use the addresses of `group`.
struct Proxied {
    group: Group,
    links: Vec<Proxy>,
}

impl Proxied {
    /// Puts a proxy in front of each address of `group`.
    async fn new(group: Group) -> Result<Self> {
        let links = try_join_all(group.addresses().iter().map(|address| Proxy::to(address))).await?;
        Ok(Self { group, links })
    }

    /// Bootstraps a group with members 1 and 2. Member 3 is not started.
    async fn founded() -> Result<Self> {
        let mut proxied = Self::new(Group::of(3)?).await?;
        proxied.start(1).await?;
        proxied.start(2).await?;
        proxied.group.ready().await?;
        Ok(proxied)
    }

    fn config(&self, parameters: &str) -> Result<Config> {
        let mut config = self.group.config(parameters)?;
        config.servers = self.links.iter().map(Proxy::endpoint).collect();
        Ok(config)
    }

    async fn start(&mut self, id: u64) -> Result<()> {
        let listen = &self.group.addresses()[id as usize - 1];
        let member = Member::start(&self.config(&format!("&node={id}&listen={listen}"))?).await?;
        self.group.members.insert(id, member);
        Ok(())
    }

    fn throttle(&self, bytes_per_second: usize) {
        self.links.iter().for_each(|link| link.throttle(Direction::ToServer, bytes_per_second));
    }
}

/// Runs `elections` campaigns concurrently, each with a value of the maximum size.
async fn lead_with_values(client: &Coordinator, elections: usize) -> Result<Vec<Leadership>> {
    let candidate = Candidate::new("a")?.with_value(vec![7; MAX_VALUE_BYTES])?;
    let names: Vec<_> = (0..elections).map(|number| format!("e{number}")).collect();
    try_join_all(names.iter().map(|name| lead(client, name, candidate.clone()))).await
}

/// Sending all the values takes three times as long as the proposer waits for a majority. The state transfer
/// to member 3 takes just as long.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_burst_of_large_values_and_then_the_state_pass_a_slow_link() -> Result<()> {
    let mut proxied = Proxied::founded().await?;
    let (steady, bursting) = (proxied.group.client().await?, proxied.group.client().await?);
    let leadership = lead(&steady, "steady", Candidate::new("b")?).await?;
    proxied.throttle(200_000);
    let _leaderships = lead_with_values(&bursting, 9).await?;
    proxied.start(3).await?;
    proxied.group.ready().await?;
    leadership.check()?;
    Ok(())
}

/// A batch holds at least one whole command, and sending this command takes twice as long as the proposer
/// waits for a majority.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn one_value_that_outlasts_the_timeouts_is_chosen_once() -> Result<()> {
    let proxied = Proxied::founded().await?;
    let client = proxied.group.client().await?;
    let before = lead(&client, "before", Candidate::new("a")?).await?;
    proxied.throttle(30_000);
    let _leaderships = lead_with_values(&client, 1).await?;
    let elector = client.elector("after")?;
    let after = within("a campaign", PATIENCE, elector.campaign(Candidate::new("a")?)).await??;
    let commands = after.token().get() - before.check()?.get();
    assert!(commands == 2, "TIMING: {commands} commands or takeovers for two campaigns");
    Ok(())
}

/// Simulates a wrong MTU: heartbeats arrive, but the large batch never does.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_proposer_whose_large_messages_never_arrive_is_replaced() -> Result<()> {
    let mut proxied = Proxied::founded().await?;
    proxied.start(3).await?;
    let client = proxied.group.client().await?;
    let proposer = proxied.group.ready().await?;
    for (_, link) in (1..).zip(&proxied.links).filter(|(id, _)| *id != proposer) {
        link.throttle(Direction::ToServer, 4_000);
    }
    let member = &proxied.group.members[&proposer];
    let replaced =
        until("another proposer", PATIENCE, || async { Ok(member.leader().filter(|id| *id != proposer)) });
    let campaign = async {
        // The result of the campaign does not matter.
        lead_with_values(&client, 1).await.ok();
        std::future::pending().await
    };
    tokio::select! {
        replaced = replaced => replaced.map(drop),
        never = campaign => never,
    }
}

/// The large value never reaches the proposer and is never proposed, so the proposer cannot detect the fault
/// from a batch that fails to be chosen.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_proposer_that_receives_no_large_packets_is_replaced() -> Result<()> {
    let mut proxied = Proxied::founded().await?;
    proxied.start(3).await?;
    let proposer = proxied.group.ready().await?;
    let client = Coordinator::connect(proxied.config("")?).await?;
    proxied.links[proposer as usize - 1].drop_above(Direction::ToServer, 1400);
    lead(&client, "e", Candidate::new("a")?.with_value(vec![7; 2000])?).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_group_is_founded_and_fails_over_with_a_long_round_trip() -> Result<()> {
    let mut proxied = Proxied::new(Group::of(3)?).await?;
    for link in &proxied.links {
        link.delay(Direction::ToServer, Duration::from_millis(150));
        link.delay(Direction::ToClient, Duration::from_millis(150));
    }
    for id in 1..=3 {
        proxied.start(id).await?;
    }
    let proposer = proxied.group.ready().await?;
    let client = Coordinator::connect(proxied.config("")?).await?;
    lead(&client, "e", Candidate::new("a")?).await?.resign().await?;
    logged("the round trip to another member").await?;
    proxied.group.stop(proposer).await?;
    lead(&client, "next", Candidate::new("a")?).await.map(drop)
}

/// When the network recovers, no member has voted for `MAX_TTL`, so a bootstrap is possible. The link to the
/// proposer recovers first, so the member that missed the checkpoint reaches a majority before the proposer
/// does.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_checkpoint_outlasts_a_long_failure_of_the_network_although_a_member_has_missed_it() -> Result<()> {
    let mut proxied = Proxied::founded().await?;
    proxied.start(3).await?;
    let proposer = proxied.group.ready().await?;
    let lagging = &proxied.links[if proposer == 3 { 1 } else { 2 }];
    let client = proxied.group.client().await?;
    let leadership = lead(&client, "e", Candidate::new("a")?).await?;
    lagging.cut().await?;
    leadership.save_checkpoint("invoice 7").await?;
    for link in &proxied.links {
        link.cut().await?;
    }
    // Wait for longer than `MAX_TTL`, because the proposer keeps voting until it steps down.
    tokio::time::sleep(MAX_TTL + MAX_TTL / 2).await;
    proxied.links[proposer as usize - 1].heal().await?;
    tokio::time::sleep(MAX_TTL / 5).await;
    for link in &proxied.links {
        link.heal().await?;
    }
    let saved = lead(&client, "e", Candidate::new("b")?).await?.load_checkpoint().await?;
    assert_eq!(saved.value, "invoice 7");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_leadership_goes_on_through_a_follower_when_its_link_to_the_proposer_fails() -> Result<()> {
    let proxied = Proxied::new(Group::founded(3).await?).await?;
    let client = Coordinator::connect(proxied.config("")?).await?;
    let leadership = lead(&client, "e", Candidate::new("a")?).await?;
    proxied.links[proxied.group.ready().await? as usize - 1].sever();
    leadership.sleep(MAX_TTL).await?;
    leadership.save_checkpoint("invoice 7").await?;
    Ok(())
}

//! Members whose member lists differ, or whose host names resolve to another group's members.

use std::net::SocketAddr;

use anyhow::{Result, bail};
use election_conformance::assert_safe;
use election_core::clock::Instant;
use election_core::{Candidate, Coordinator, ErrorKind};
use election_embedded::network::{ClusterClient, Request, Response, Security};
use election_paxos::{Config, MAX_TTL, Member};
use testkit::ports::Port;
use testkit::proxy::Proxy;
use testkit::{until, within};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::group::{Group, PATIENCE, lead, logged};

/// Returns the configuration of `group`, with the member list truncated to the first `count` members.
fn first(count: usize, group: &Group, parameters: &str) -> Result<Config> {
    let mut config = group.config(parameters)?;
    config.servers.truncate(count);
    Ok(config)
}

async fn founds_no_group(member: &Member) {
    assert_safe!(timeout(MAX_TTL * 3 / 2, member.ready()).await.is_err(), "there are two groups");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn members_with_a_longer_list_found_no_group_until_the_old_one_has_ended() -> Result<()> {
    let (mut five, mut three) = (Group::of(5)?, Vec::new());
    for id in 1..=3 {
        three.push(Member::start(&first(3, &five, &format!("&node={id}"))?).await?);
    }
    for member in &three {
        within("a seat", PATIENCE, member.ready()).await?;
    }
    let client = Coordinator::connect(first(3, &five, "")?).await?;
    let old = lead(&client, "e", Candidate::new("a")?).await?;
    five.start_all([4, 5]).await?;
    three.remove(2).shutdown().await;
    five.start(3).await?;
    founds_no_group(&five.members[&3]).await;
    logged("refusing to bootstrap a Paxos group because another member").await?;
    old.check()?;

    // Members 3, 4 and 5 are a majority of the longer list, and have not voted for longer than `MAX_TTL`.
    // When the old group stops, its lease has not expired yet, so they must still wait before bootstrapping.
    for member in three {
        member.shutdown().await;
    }
    let _new = lead(&five.client().await?, "e", Candidate::new("b")?).await?;
    assert_safe!(old.check().is_err(), "two leaders");
    Ok(())
}

/// The restarted member's list does not include the other members, so it learns of them only from their
/// incoming connections.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_member_with_a_shorter_list_founds_no_group_while_the_old_one_calls_it() -> Result<()> {
    let mut group = Group::founded(3).await?;
    group.stop(1).await?;
    founds_no_group(&Member::start(&first(1, &group, "&node=1")?).await?).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_client_whose_list_spans_two_lists_is_refused() -> Result<()> {
    let mut group = Group::of(3)?;
    let alone = Member::start(&first(1, &group, "&node=1")?).await?;
    within("a seat", PATIENCE, alone.ready()).await?;
    let (mut config, candidate) = (group.config("")?, Candidate::new("a")?);
    config.session.timeout = MAX_TTL;
    let client = Coordinator::connect(config).await?;
    let leadership = lead(&client, "e", candidate.clone()).await?;
    group.start(2).await?;
    within("the end of the leadership", PATIENCE, leadership.ended()).await?;
    let Err(error) = client.elector("e")?.campaign(candidate.clone()).await else { bail!("it is served") };
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("two groups"), "{error}");

    // Member 2 has not bootstrapped a group, so the client is served again once member 2 stops.
    group.stop(2).await?;
    lead(&client, "e", candidate).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_group_stops_when_it_meets_one_that_was_founded_behind_a_partition() -> Result<()> {
    let (group, behind) = (Group::of(3)?, Port::lease()?);
    let link = Proxy::to(&behind.address().to_string()).await?;
    link.cut().await?;
    let config = |count, parameters: &str| {
        let mut config = first(count, &group, parameters)?;
        config.servers[0] = link.endpoint();
        anyhow::Ok(config)
    };
    let alone = Member::start(&config(1, &format!("&node=1&listen={}", behind.address()))?).await?;
    let embedded = Coordinator::connect(config(3, "&node=2")?).await?;
    let third = Member::start(&config(3, "&node=3")?).await?;
    let leadership = lead(&embedded, "e", Candidate::new("a")?).await?;
    within("a seat", PATIENCE, alone.ready()).await?;
    link.heal().await?;
    within("the end of the leadership", PATIENCE, leadership.ended()).await?;
    logged("a second group with a different member list").await?;
    alone.shutdown().await;
    within("a proposer", PATIENCE, third.ready()).await.map(drop)
}

/// Simulates a DNS name. New connections go to the current `target`, and existing connections are unaffected
/// when `target` changes.
struct Name {
    target: watch::Sender<SocketAddr>,
    _forwarding: JoinSet<Result<()>>,
}

impl Name {
    async fn new(name: &Port, target: &Port) -> Result<Self> {
        let listener = TcpListener::bind(name.address()).await?;
        let (target, current) = watch::channel(target.address());
        let mut forwarding = JoinSet::new();
        forwarding.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (mut near, _) = listener.accept().await?;
                let to = *current.borrow();
                connections.spawn(async move {
                    copy_bidirectional(&mut near, &mut TcpStream::connect(to).await?).await
                });
            }
        });
        Ok(Self { target, _forwarding: forwarding })
    }
}

/// Member 1 keeps its existing connection to member 2. By the time member 3 starts, member 2's host name
/// resolves to an address where nothing listens.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_member_is_not_ready_while_another_cannot_find_it_at_its_address() -> Result<()> {
    let (mut group, host, nowhere) = (Group::of(3)?, Port::lease()?, Port::lease()?);
    let name = Name::new(&group.ports[1], &host).await?;
    let second = Member::start(&group.config(&format!("&node=2&listen={}", host.address()))?).await?;
    group.start(1).await?;
    within("a seat", PATIENCE, second.ready()).await?;
    name.target.send_replace(nowhere.address());
    group.start(3).await?;
    until("no readiness", PATIENCE, || async { Ok(timeout(MAX_TTL / 2, second.ready()).await.err()) })
        .await?;
    name.target.send_replace(host.address());
    within("readiness", PATIENCE, second.ready()).await.map(drop)
}

/// Two groups with the same member list. Each group runs members 1 and 2 on its own hosts. The host names
/// initially resolve to the first group's hosts.
struct Namesakes {
    list: Group,
    hosts: [Group; 2],
    names: Vec<Name>,
}

impl Namesakes {
    /// Bootstraps the first group.
    async fn new() -> Result<Self> {
        let mut both = Self { list: Group::of(3)?, hosts: [Group::of(2)?, Group::of(2)?], names: Vec::new() };
        for (name, host) in both.list.ports.iter().zip(&both.hosts[0].ports) {
            both.names.push(Name::new(name, host).await?);
        }
        both.start(0).await?;
        both.hosts[0].ready().await?;
        Ok(both)
    }

    /// Starts the members of one group, and points the names at them.
    async fn start(&mut self, group: usize) -> Result<()> {
        let Group { members, ports } = &mut self.hosts[group];
        for ((id, host), name) in (1..).zip(ports).zip(&self.names) {
            name.target.send_replace(host.address());
            let config = self.list.config(&format!("&node={id}&listen={}", host.address()))?;
            members.insert(id, Member::start(&config).await?);
        }
        Ok(())
    }

    /// Returns the applied index of member 3, regardless of which group it has joined.
    async fn applied_by_third(&self) -> Result<u64> {
        let third = [(3, self.list.addresses().remove(2))].into();
        let client = ClusterClient::new("election", &third, None, PATIENCE, &Security::Plaintext);
        match client.call(Request::Status, PATIENCE).await? {
            Response::Status(status) => Ok(status.applied),
            other => bail!("{other:?}"),
        }
    }
}

/// Member 3 of the second group starts at the address where the first group still expects its own member 3.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_member_takes_no_seat_in_a_group_that_its_names_do_not_lead_to() -> Result<()> {
    let (mut both, started) = (Namesakes::new().await?, Instant::now());
    both.start(1).await?;
    both.list.start(3).await?;
    until("a state", PATIENCE, || async { Ok((both.applied_by_third().await? > 0).then_some(())) }).await?;
    assert!(Instant::now() >= started + MAX_TTL, "its own group cannot have been founded yet");
    both.list.ready().await.map(drop)
}

/// At first, member 3 also resolves the host names to the first group, so it cannot distinguish that group
/// from its own.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_member_leaves_a_group_that_its_names_no_longer_lead_to() -> Result<()> {
    let mut both = Namesakes::new().await?;
    both.list.start(3).await?;
    both.list.ready().await?;
    both.start(1).await?;
    both.hosts[1].ready().await?;
    let client = both.list.client().await?;
    let token = lead(&client, "e", Candidate::new("a")?).await?.token().get();
    until("the second group's state", PATIENCE, || async {
        Ok((both.applied_by_third().await? >= token).then_some(()))
    })
    .await?;
    both.list.ready().await.map(drop)
}

//! Members that start, stop and restart. Each test waits [`MAX_TTL`] for its group to bootstrap.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::{Context, Result};
use election_conformance::assert_safe;
use election_core::clock::Instant;
use election_core::{Candidate, Checkpoint, Coordinator, Leadership, MAX_VALUE_BYTES};
use election_embedded::network::{
    CallError, ClusterClient, Failure, Request, Response, Security, SessionKey,
};
use election_paxos::Paxos;
use election_paxos::{Config, MAX_TTL, Member};
use tempfile::NamedTempFile;
use testkit::ports::Port;
use testkit::until;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The timeout for waits in these tests. It is far longer than any expected delay.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// A log file that collects the warnings and errors of all tests.
static LOG: LazyLock<NamedTempFile> = LazyLock::new(|| {
    let file = NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let writer = Arc::new(file.reopen().unwrap());
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(writer).init();
    file
});

pub(crate) async fn logged(text: &str) -> Result<()> {
    until(text, PATIENCE, || async { Ok(std::fs::read_to_string(LOG.path())?.contains(text).then_some(())) })
        .await
}

pub(crate) struct Group {
    pub(crate) members: BTreeMap<u64, Member>,
    pub(crate) ports: Vec<Port>,
}

impl Group {
    /// Reserves addresses for `size` members, without starting any member.
    pub(crate) fn of(size: usize) -> Result<Self> {
        LazyLock::force(&LOG);
        Ok(Self { members: BTreeMap::new(), ports: (0..size).map(|_| Port::lease()).collect::<Result<_>>()? })
    }

    pub(crate) async fn founded(size: usize) -> Result<Self> {
        let mut group = Self::of(size)?;
        group.start_all(1..=size as u64).await?;
        group.ready().await?;
        Ok(group)
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.ports.iter().map(|port| port.address().to_string()).collect()
    }

    /// Returns a configuration for this group, with timings that suit a busy machine.
    pub(crate) fn config(&self, parameters: &str) -> Result<Config> {
        let url = format!(
            "paxos://{}?ttl=5s&heartbeat=100ms&timeout=30s&accept_data_loss=yes{parameters}",
            self.addresses().join(",")
        );
        Ok(url.parse::<Config>()?)
    }

    pub(crate) async fn start(&mut self, id: u64) -> Result<()> {
        self.members.insert(id, Member::start(&self.config(&format!("&node={id}"))?).await?);
        Ok(())
    }

    /// Starts these members, one after the other.
    pub(crate) async fn start_all(&mut self, ids: impl IntoIterator<Item = u64>) -> Result<()> {
        for id in ids {
            self.start(id).await?;
        }
        Ok(())
    }

    pub(crate) async fn stop(&mut self, id: u64) -> Result<()> {
        self.members.remove(&id).context("it does not run")?.shutdown().await;
        Ok(())
    }

    /// Waits until every running member is a voter and is ready, and returns the proposer's id.
    pub(crate) async fn ready(&self) -> Result<u64> {
        let mut proposer = 0;
        for member in self.members.values() {
            proposer = timeout(PATIENCE, member.ready()).await?;
        }
        Ok(proposer)
    }

    pub(crate) async fn client(&self) -> Result<Coordinator> {
        Ok(Coordinator::connect(self.config("")?).await?)
    }
}

pub(crate) async fn lead(
    coordinator: &Coordinator,
    election: &str,
    candidate: Candidate,
) -> Result<Leadership> {
    let elector = coordinator.elector(election)?;
    let campaign = async {
        loop {
            match elector.campaign(candidate.clone()).await {
                Err(error) if error.is_retryable() => {}
                won => return won,
            }
        }
    };
    Ok(timeout(PATIENCE, campaign).await??)
}

/// Leads the elections `e0`, `e1` and so on, one after the other, each with `value`.
async fn lead_many(client: &Coordinator, elections: usize, value: Vec<u8>) -> Result<Vec<Leadership>> {
    let (candidate, mut leaderships) = (Candidate::new("a")?.with_value(value)?, Vec::new());
    for number in 0..elections {
        leaderships.push(lead(client, &format!("e{number}"), candidate.clone()).await?);
    }
    Ok(leaderships)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_majority_founds_a_group_after_the_longest_ttl_and_a_latecomer_joins_it() -> Result<()> {
    let (mut group, started) = (Group::of(3)?, Instant::now());
    group.start(3).await?;
    let embedded = Coordinator::connect(group.config("&node=2")?).await?;
    let leadership = lead(&embedded, "e", Candidate::new("a")?).await?;
    assert_safe!(Instant::now() >= started + MAX_TTL, "founded before the longest TTL was over");
    until("readiness", PATIENCE, || async {
        Ok(embedded.backend::<Paxos>().unwrap().is_ready().await.then_some(()))
    })
    .await?;
    group.start(1).await?;
    group.ready().await?;
    // Once member 3 stops, a majority needs the vote of member 1, which joined late.
    group.stop(3).await?;
    lead(&embedded, "other", Candidate::new("a")?).await?.resign().await?;
    leadership.check()?;
    group.stop(1).await?;
    assert!(!embedded.backend::<Paxos>().unwrap().is_ready().await);
    Ok(())
}

/// By the end, every member has restarted, so the state has survived only through state transfers, each of
/// several chunks.
#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_ends_no_leadership() -> Result<()> {
    let mut group = Group::founded(3).await?;
    let client = group.client().await?;
    let value = vec![7; MAX_VALUE_BYTES];
    let leaderships = lead_many(&client, 40, value.clone()).await?;
    for id in [1, 2, 3, 1] {
        group.stop(id).await?;
        group.start(id).await?;
        group.ready().await?;
    }
    for (number, leadership) in leaderships.iter().enumerate() {
        let queue = client.candidates(&format!("e{number}")).await?;
        assert_eq!(queue.first().and_then(|leader| leader.token), Some(leadership.check()?));
        assert!(queue[0].value == value);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn five_members_survive_the_loss_of_two_proposers_with_their_leaderships() -> Result<()> {
    let mut group = Group::founded(5).await?;
    let client = group.client().await?;
    let leadership = lead(&client, "e", Candidate::new("a")?).await?;
    for _ in 0..2 {
        let proposer = group.ready().await?;
        group.stop(proposer).await?;
    }
    let later = lead(&client, "other", Candidate::new("a")?).await?;
    assert_safe!(later.token() > leadership.check()?, "tokens out of order");
    let admin = group.config("")?.admin().await?;
    assert_eq!(admin.elections().await?.len(), 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_a_majority_ends_every_leadership_before_the_next_begins() -> Result<()> {
    let mut group = Group::founded(3).await?;
    let (first, second) = (group.client().await?, group.client().await?);
    let old = lead(&first, "e", Candidate::new("a")?).await?;
    // The proposer keeps running. It must not continue with two restarted members, which have forgotten their
    // promises.
    let proposer = group.ready().await?;
    let others = (1..=3).filter(|id| *id != proposer);
    for id in others.clone() {
        group.stop(id).await?;
    }
    group.start_all(others).await?;
    let new = lead(&second, "e", Candidate::new("b")?).await?;
    assert_safe!(old.check().is_err(), "two leaders");
    assert_safe!(new.token() > old.token(), "tokens out of order");
    group.ready().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_survives_a_rolling_restart_and_may_be_stale_after_a_founding() -> Result<()> {
    let mut group = Group::of(3)?;
    group.start_all([1, 2]).await?;
    let client = group.client().await?;
    let leadership = lead(&client, "e", Candidate::new("a")?).await?;
    let unknown = Checkpoint::default().stale_if(true);
    assert_eq!(leadership.load_checkpoint().await?.with_epoch_age(Duration::ZERO), unknown);
    leadership.save_checkpoint("invoice 7").await?;
    group.start(3).await?;
    for id in 1..=3 {
        group.ready().await?;
        group.stop(id).await?;
        group.start(id).await?;
    }
    group.ready().await?;
    assert_eq!(client.checkpoint("e").await?, Checkpoint::new("invoice 7", leadership.token()));
    for id in 1..=3 {
        group.stop(id).await?;
    }
    let earliest_founding = Instant::now() + MAX_TTL;
    group.start_all(1..=3).await?;
    group.ready().await?;
    sleep(Duration::from_millis(5)).await;
    let lost = client.checkpoint("e").await?;
    let elapsed = Instant::now().saturating_duration_since(earliest_founding);
    assert!(!lost.epoch_age.is_zero() && lost.epoch_age <= elapsed, "{lost:?} after {elapsed:?}");
    assert_eq!(lost.with_epoch_age(Duration::ZERO), unknown);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_higher_epoch_raises_the_tokens() -> Result<()> {
    let (ordinary, raised) = (Group::of(1)?, Group::of(1)?);
    let ordinary = Coordinator::connect(ordinary.config("&node=1")?).await?;
    let raised = Coordinator::connect(raised.config("&node=1&epoch=2")?).await?;
    let low = lead(&ordinary, "e", Candidate::new("a")?).await?.token().get();
    let high = lead(&raised, "e", Candidate::new("a")?).await?.token().get();
    assert!(high > low + (1 << 44), "{high} after {low}");
    Ok(())
}

/// The Paxos client validates its own TTL, but a Raft client speaks the same protocol, so the member must
/// check the TTL too.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_refuses_a_session_beyond_the_longest_ttl() -> Result<()> {
    let group = Group::founded(1).await?;
    let members = (1..).zip(group.addresses()).collect();
    let client = ClusterClient::new("election", &members, None, PATIENCE, &Security::Plaintext);
    let open = |ttl_ms| client.call(Request::Open { key: SessionKey::random(), ttl_ms }, PATIENCE);
    let longest = u64::try_from(MAX_TTL.as_millis())?;
    open(longest).await?;
    let refused = open(longest + 1).await.unwrap_err();
    assert!(matches!(refused.last, CallError::Failure(Failure::Forbidden { .. })), "{refused}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_different_lists_refuse_each_other() -> Result<()> {
    let mut group = Group::of(3)?;
    group.start(1).await?;
    let mut shorter = group.config("&node=2")?;
    shorter.servers.pop();
    let _member = Member::start(&shorter).await?;
    logged("restart them with the same list").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_process_under_one_id_is_reported_and_gets_no_seat() -> Result<()> {
    let (group, elsewhere) = (Group::founded(3).await?, Port::lease()?);
    let twin = Member::start(&group.config(&format!("&node=3&listen={}", elsewhere.address()))?).await?;
    logged("two processes are running as").await?;
    group.ready().await?;
    assert_eq!(twin.leader(), None);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_wrong_address_is_not_served_by_the_other_group() -> Result<()> {
    let (other, own) = (Group::founded(1).await?, Group::of(3)?);
    let mut config = own.config("&node=2")?;
    config.servers[0] = other.addresses().remove(0);
    config.session.timeout = Duration::from_secs(3);
    let astray = Coordinator::connect(config).await?;
    assert!(astray.elector("e")?.campaign(Candidate::new("a")?).await.is_err());
    assert_eq!(astray.session_id(), None);
    logged(&format!("with the member list 1@{}", other.addresses()[0])).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_reports_its_list_before_a_founding() -> Result<()> {
    let mut group = Group::of(3)?;
    group.start(1).await?;
    let members = (1..).zip(group.addresses()).collect();
    let client = ClusterClient::new("election", &members, None, PATIENCE, &Security::Plaintext);
    let Response::Status(status) = client.call(Request::Status, PATIENCE).await? else {
        anyhow::bail!("no status")
    };
    assert_eq!(
        status.members.into_iter().map(|member| member.address).collect::<Vec<_>>(),
        group.addresses()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_of_many_chunks_is_transferred_under_writes() -> Result<()> {
    let mut group = Group::founded(3).await?;
    let client = group.client().await?;
    let leaderships = lead_many(&client, 256, vec![0; MAX_VALUE_BYTES]).await?;
    let proposer = group.ready().await?;
    let restarted = proposer % 3 + 1;
    group.stop(restarted).await?;
    group.start(restarted).await?;
    let write = async {
        for byte in (1..=u8::MAX).cycle() {
            let writes =
                leaderships[..4].iter().map(|leadership| leadership.set_value(vec![byte; MAX_VALUE_BYTES]));
            futures::future::try_join_all(writes).await?;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        written = write => written?,
        ready = group.ready() => ready.map(drop)?,
    }
    // Once the proposer stops, a majority needs the vote of the restarted member.
    group.stop(proposer).await?;
    let later = lead(&client, "other", Candidate::new("a")?).await?;
    for leadership in &leaderships {
        assert_safe!(later.token() > leadership.check()?, "tokens out of order");
    }
    Ok(())
}

/// Forwards connections until it is dropped, at no more than 4 MiB per second towards `to`.
async fn slow_link(from: &Port, to: &Port) -> Result<JoinSet<Result<()>>> {
    let (listener, to) = (TcpListener::bind(from.address()).await?, to.address());
    let forward = move |mut near: TcpStream| async move {
        let mut far = TcpStream::connect(to).await?;
        let ((mut requests, mut to_near), (mut replies, mut to_far)) = (near.split(), far.split());
        let slowly = async {
            let mut buffer = vec![0; 64 * 1024];
            while let length @ 1.. = requests.read(&mut buffer).await? {
                to_far.write_all(&buffer[..length]).await?;
                sleep(Duration::from_micros(length as u64 / 4)).await;
            }
            std::io::Result::Ok(())
        };
        tokio::select! {
            ended = slowly => ended,
            ended = tokio::io::copy(&mut replies, &mut to_near) => ended.map(drop),
        }
    };
    let mut link = JoinSet::new();
    link.spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            connections.spawn(forward(listener.accept().await?.0));
        }
    });
    Ok(link)
}

/// The state transfer takes longer than a proposer normally waits for a majority before it steps down.
#[tokio::test(flavor = "multi_thread")]
async fn a_proposer_finishes_a_slow_transfer_that_its_majority_needs() -> Result<()> {
    let (mut group, behind) = (Group::of(3)?, Port::lease()?);
    group.start_all([1, 2]).await?;
    group.ready().await?;
    let mut link = slow_link(&group.ports[2], &behind).await?;
    let third = Member::start(&group.config(&format!("&node=3&listen={}", behind.address()))?).await?;
    timeout(PATIENCE, third.ready()).await?;
    link.shutdown().await;
    let client = group.client().await?;
    let leaderships = lead_many(&client, 192, vec![0; MAX_VALUE_BYTES]).await?;
    let follower = 3 - group.ready().await?;
    group.stop(follower).await?;
    let _link = slow_link(&group.ports[2], &behind).await?;
    timeout(PATIENCE, third.ready()).await?;
    let later = lead(&group.client().await?, "other", Candidate::new("a")?).await?;
    assert!(later.token().get() - leaderships[0].token().get() < 1 << 20, "a new group was founded");
    Ok(())
}

/// `127.1` simulates a host name that resolves to a loopback address. The member detects this only once it
/// can bind its port.
#[tokio::test]
async fn a_member_that_fails_after_connecting_reports_why() -> Result<()> {
    let port = Port::lease()?;
    let previous = TcpListener::bind(port.address()).await?;
    let url =
        format!("paxos://127.1:{},192.0.2.1:7001?node=1&plaintext=yes&timeout=100ms", port.address().port());
    let coordinator = Coordinator::connect(url.parse::<Config>()?).await?;
    drop(previous);
    let error = timeout(PATIENCE, coordinator.backend::<Paxos>().unwrap().member_failed()).await?;
    assert!(error.to_string().contains("`127.1` resolves to a loopback"), "{error}");
    assert!(!coordinator.backend::<Paxos>().unwrap().is_ready().await);
    Ok(())
}

/// The second process cannot start its member, so it acts as a client. This must also work on the proposer's
/// host, where the proposer has the same id as the member that cannot start.
#[tokio::test(flavor = "multi_thread")]
async fn a_second_process_with_the_url_of_a_member_leads_on_every_host() -> Result<()> {
    let mut group = Group::founded(3).await?;
    let mut seconds = BTreeMap::new();
    for id in 1..=3_u64 {
        let mut config = group.config(&format!("&node={id}"))?;
        config.session.timeout = Duration::from_secs(1);
        let second = Coordinator::connect(config).await?;
        lead(&second, &format!("e{id}"), Candidate::new("a")?).await?.check()?;
        seconds.insert(id, second);
    }
    // The second process starts its member once the original member has stopped.
    let proposer = group.ready().await?;
    group.stop(proposer).await?;
    let second = &seconds[&proposer];
    until("readiness", PATIENCE, || async {
        Ok(second.backend::<Paxos>().unwrap().is_ready().await.then_some(()))
    })
    .await?;
    lead(second, "later", Candidate::new("a")?).await?.check()?;
    Ok(())
}

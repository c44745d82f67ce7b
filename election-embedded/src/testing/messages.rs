//! Samples of every message.

use bytes::Bytes;

use crate::network::protocol::{
    BootInfo, ClientMessage, HandshakeResult, Hello, Item, Lifecycle, MembershipChange, Request, Response,
    Sender, ServerMessage, Status, Welcome,
};
use crate::network::{Failure, HandshakeError, SessionKey};
use crate::state_machine::{
    CandidacyId, CandidacyState, Command, ElectionSummary, LeaderRecord, Member, Outcome, QueueEntry,
    Refusal, SessionEvent, State, View,
};

/// The candidacy that the sample messages refer to.
pub const CANDIDACY: CandidacyId = CandidacyId { session: 300, number: 2 };

pub fn text(text: &str) -> String {
    text.to_owned()
}

pub fn boot(incarnation: u128) -> BootInfo {
    BootInfo { incarnation, nonce: u64::MAX / 3, commits: 300 }
}

/// Returns a state with sessions, queues and tombstones.
pub fn state() -> State {
    let mut state = State::default();
    let mut index = 0;
    let mut apply = |command: &Command| {
        index += 1;
        state.apply(index, command, &mut Vec::new());
    };
    for session in 1..=3u32 {
        apply(&Command::OpenSession { nonce: u128::from(session) << 81, ttl_ms: 1000 });
    }
    for (session, number) in (1..=3).flat_map(|session| (0..4).map(move |number| (session, number))) {
        let candidacy = CandidacyId { session, number };
        let election = format!("e{}", number % 2);
        let value = Bytes::from_static(b"value");
        apply(&Command::Campaign {
            candidacy,
            floor: 0,
            election: election.clone(),
            id: "c".into(),
            value,
            attributes: String::new(),
        });
        if number == 2 {
            apply(&Command::Withdraw { candidacy, floor: 0, election });
        }
    }
    state
}

/// Returns [`state`] plus member ids that are current, removed and only enrolled.
pub fn state_with_members() -> State {
    let mut state = state();
    for node in 2..=3 {
        let enroll = Command::Enroll { node, incarnation: u128::MAX / u128::from(node) };
        state.apply(100 + node, &enroll, &mut Vec::new());
    }
    state.set_members([1, 2]);
    state.set_members([2]);
    state
}

/// Returns [`state`] plus a checkpoint and a candidacy with attributes.
pub fn state_with_checkpoint() -> State {
    let mut state = state();
    let candidacy = CandidacyId { session: 1, number: 0 };
    let value = Bytes::from_static(b"saved");
    state.apply(
        50,
        &Command::SaveCheckpoint { candidacy, sequence: 1, election: text("e0"), value },
        &mut Vec::new(),
    );
    state.apply(51, &campaign_with_attributes(CandidacyId { session: 1, number: 9 }), &mut Vec::new());
    state
}

pub fn campaign_with_attributes(candidacy: CandidacyId) -> Command {
    Command::Campaign {
        candidacy,
        floor: 1,
        election: text("billing"),
        id: text("worker-1"),
        value: Bytes::from_static(b"10.0.0.1:80"),
        attributes: text("p=7"),
    }
}

pub fn commands() -> Vec<Command> {
    let candidacy = CANDIDACY;
    let election = text("billing");
    vec![
        Command::OpenSession { nonce: u128::MAX / 3, ttl_ms: 350 },
        Command::CloseSession { session: 300 },
        Command::ExpireSessions { sessions: vec![1, 300, u64::MAX] },
        campaign_with_attributes(candidacy),
        Command::Withdraw { candidacy, floor: 1, election: election.clone() },
        Command::Remove { candidacy, election: election.clone() },
        Command::Enroll { node: 4, incarnation: u128::MAX / 9 },
        Command::RaiseEpoch { epoch: 2 },
        Command::SetValue {
            candidacy,
            change: 3,
            election: election.clone(),
            value: Bytes::from_static(b"10.0.0.2:80"),
        },
        Command::SaveCheckpoint {
            candidacy,
            sequence: 3,
            election: election.clone(),
            value: Bytes::from_static(b"saved"),
        },
        Command::RemoveCheckpoint { election, token: Some(299) },
    ]
}

pub fn changes() -> Vec<MembershipChange> {
    vec![
        MembershipChange::Add { node: 4, address: text("h4:1"), replaces: Some(2), incarnation: Some(7) },
        MembershipChange::Remove { node: 2, force: false },
    ]
}

pub fn requests() -> Vec<Request> {
    let key = SessionKey::of(u128::MAX / 5);
    let session = 300;
    let election = text("billing");
    let mut requests = vec![
        Request::Peer(Bytes::from_static(b"a message")),
        Request::Open { key, ttl_ms: 350 },
        Request::Renew { session, key },
        Request::Read { election: election.clone() },
        Request::WatchSession { session, key },
        Request::Observe { election: election.clone() },
        Request::Status,
        Request::Confirm,
        Request::WatchMembers,
        Request::Elections { after: election.clone() },
        Request::Queue { election: election.clone(), after: 300 },
        Request::WatchQueue { election: election.clone() },
        Request::Leaders { prefix: text("b"), after: election.clone() },
        Request::Checkpoint { election: election.clone() },
        Request::Checkpoints { after: election.clone() },
        Request::Send { election, to: CANDIDACY, request: text("yield") },
        Request::Lifecycle,
        Request::Echo(Bytes::from_static(b"large")),
    ];
    requests.extend(changes().into_iter().map(Request::ChangeMembership));
    requests.extend(commands().into_iter().map(|command| Request::Write { key, command }));
    requests.extend(commands().into_iter().map(Request::Administer));
    requests
}

pub fn client_messages() -> Vec<ClientMessage> {
    let calls = requests().into_iter().map(|request| ClientMessage::Call { id: 300, request });
    calls.chain([ClientMessage::Cancel { id: 300 }, ClientMessage::Ping]).collect()
}

pub fn senders() -> Vec<Sender> {
    vec![Sender::Member { id: 2, boot: boot(u128::MAX / 7) }, Sender::Client]
}

pub fn hellos() -> Vec<Hello> {
    (1..).zip(senders()).map(|(target, sender)| Hello::new("election", sender, target)).collect()
}

pub fn refused() -> Vec<HandshakeError> {
    vec![
        HandshakeError::Version { theirs: 2 },
        HandshakeError::Cluster { theirs: text("a"), ours: text("b") },
        HandshakeError::Node { theirs: 2, ours: 3 },
        HandshakeError::Incarnation { id: 2 },
        HandshakeError::Removed { id: 2, free: 5 },
        HandshakeError::DataLost { id: 2, commits: 300 },
        HandshakeError::DuplicateProcess { id: 2, address: text("h2:1") },
        HandshakeError::Unreachable { id: 2, address: text("h2:1"), why: text("because") },
        HandshakeError::Unavailable { why: text("because") },
        HandshakeError::Plaintext,
        HandshakeError::Identity { shown: text("a"), claimed: text("b") },
        HandshakeError::TooManyConnections { what: text("all") },
    ]
}

pub fn handshake_results() -> Vec<HandshakeResult> {
    let welcome = Welcome { boot: boot(u128::MAX / 3) };
    std::iter::once(Ok(welcome)).chain(refused().into_iter().map(Err)).collect()
}

pub fn refusals() -> Vec<Refusal> {
    vec![
        Refusal::Name,
        Refusal::Value,
        Refusal::Ttl,
        Refusal::Sessions,
        Refusal::Candidacies,
        Refusal::ClientSessions,
        Refusal::Records,
        Refusal::ClientRecords,
        Refusal::Candidates,
        Refusal::Bytes,
        Refusal::ClientBytes,
        Refusal::IdTaken,
        Refusal::IdRemoved,
        Refusal::Attributes,
        Refusal::Checkpoint,
        Refusal::Checkpoints,
        Refusal::ClientCheckpoints,
    ]
}

pub fn outcomes() -> Vec<Outcome> {
    let mut outcomes = vec![
        Outcome::Nothing,
        Outcome::Opened { session: 300 },
        Outcome::Queued { position: 301, token: Some(302) },
        Outcome::Withdrawn,
        Outcome::Removed,
        Outcome::Absent,
        Outcome::NoSession,
        Outcome::Enrolled,
        Outcome::Saved,
        Outcome::InUse,
    ];
    outcomes.extend(refusals().into_iter().map(Outcome::Refused));
    outcomes
}

fn member() -> Member {
    Member { id: 4, address: text("h4:1"), votes: true }
}

fn view() -> View {
    let leader = LeaderRecord { id: text("worker-1"), value: Bytes::from_static(b"10.0.0.1:80"), token: 299 };
    View { at: 300, leader: Some(leader) }
}

pub fn status() -> Status {
    Status {
        formed: true,
        pristine: false,
        joins: true,
        incarnation: u128::MAX / 7,
        nonce: u64::MAX / 3,
        commits: 300,
        list: [(1, text("h1:1"))].into(),
        members: vec![member()],
        used: vec![1, 2, 3],
        leader: Some(2),
        term: 7,
        last: 303,
        committed: 302,
        applied: 301,
        sessions: 5,
        elections: 6,
        observers: 7,
    }
}

pub fn responses() -> Vec<Response> {
    let leader = Some((text("worker-1"), 300));
    let election = ElectionSummary { election: text("billing"), leader, candidates: 2 };
    let entry = QueueEntry {
        position: 299,
        candidacy: CANDIDACY,
        id: text("c"),
        value: vec![1; 3].into(),
        token: Some(300),
        change: 0,
    };
    let mut responses = vec![
        Response::Peer(Bytes::from_static(b"its answer")),
        Response::Done,
        Response::Renewed(true),
        Response::View(view()),
        Response::View(View { at: 300, leader: None }),
        Response::Status(status()),
        Response::Confirmed(301),
        Response::Members(vec![member()]),
        Response::Elections(vec![election]),
        Response::Queue(vec![(entry, text("p=7"))]),
        Response::Leaders {
            page: Vec::from_iter(view().leader.map(|leader| (text("billing"), leader))),
            more: true,
        },
        Response::Checkpoint {
            saved: Some((299, Bytes::from_static(b"saved"))),
            may_be_stale: true,
            epoch_age_ms: 300,
        },
        Response::Checkpoints(vec![text("billing")]),
        Response::Lifecycle(Lifecycle::Running),
        Response::Lifecycle(Lifecycle::Stopping),
        Response::Lifecycle(Lifecycle::Closed),
        Response::Lifecycle(Lifecycle::LeavesNoQuorum),
    ];
    responses.extend(outcomes().into_iter().map(|outcome| Response::Written { position: 303, outcome }));
    responses
}

pub fn failures() -> Vec<Failure> {
    vec![
        Failure::NotLeader { leader: Some(2) },
        Failure::NoQuorum,
        Failure::Unconfirmed { why: text("because") },
        Failure::OutcomeUnknown,
        Failure::VotingSuspended,
        Failure::Forbidden { why: text("because") },
        Failure::Stopped { why: text("because") },
        Failure::LimitExceeded { what: text("all") },
        Failure::ChangeNotPossibleNow { why: text("because") },
        Failure::InvalidChange { why: text("because") },
        Failure::Removed(HandshakeError::Removed { id: 2, free: 5 }),
    ]
}

pub fn session_events() -> Vec<SessionEvent> {
    vec![
        SessionEvent::State { at: 9, candidacies: vec![CandidacyState { number: 1, token: Some(8) }] },
        SessionEvent::Granted { number: 1, token: 8 },
        SessionEvent::Deposed { number: 1 },
        SessionEvent::Gone,
        SessionEvent::Request { number: 1, request: text("yield") },
    ]
}

pub fn items() -> Vec<Item> {
    let session = session_events().into_iter().map(Item::Session);
    session.chain([Item::View(view()), Item::Members(vec![member()]), Item::QueueChanged]).collect()
}

pub fn server_messages() -> Vec<ServerMessage> {
    let mut downs = vec![
        ServerMessage::End { id: 300 },
        ServerMessage::Pong,
        ServerMessage::Bye { why: text("because") },
    ];
    let results = responses().into_iter().map(Ok).chain(failures().into_iter().map(Err));
    downs.extend(results.map(|result| ServerMessage::Reply { id: 300, result }));
    downs.extend(items().into_iter().map(|item| ServerMessage::Item { id: 300, item }));
    downs
}

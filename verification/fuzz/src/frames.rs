//! Fuzzes the frames, messages, log entries and snapshots of the embedded Raft and Paxos backends.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use bytes::Bytes;
use election::{paxos, raft};
use election_embedded::network::protocol::{ClientMessage, HandshakeResult, Hello, ServerMessage, VERSION};
use election_embedded::state_machine::{CandidacyId, Command, MAX_EPOCH, Replica, State};
use election_embedded::testing::{frames, messages};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Decodes a message of one type, and encodes it again.
type Reencode = fn(&[u8]) -> Option<Bytes>;

const MESSAGES: [Reencode; 8] = [
    reencode::<Hello>,
    reencode::<HandshakeResult>,
    reencode::<ClientMessage>,
    reencode::<ServerMessage>,
    raft::reencode_request,
    raft::reencode_response,
    paxos::reencode_request,
    paxos::reencode_response,
];

/// Reads the input as a stream of frames, as each type of message, as a log of commands, and as a snapshot.
pub fn check(input: &[u8]) {
    frames::read_frames(input).ok();
    for reencode in MESSAGES {
        // It may differ from the input, because a number has several encodings.
        if let Some(encoded) = reencode(input) {
            assert_eq!(reencode(&encoded).as_ref(), Some(&encoded), "a round trip changes the message");
        }
    }
    apply_log(input);
    if let Ok(state) = State::decode(input) {
        use_snapshot(state);
    }
}

fn reencode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<Bytes> {
    let frame = frames::frame(&frames::decode::<T>(bytes).ok()?);
    Some(Bytes::from(frame).slice(size_of::<u32>()..))
}

/// Only the head of a queue leads, each leader has a higher token, and a snapshot restores the state with its quotas.
fn apply_log(mut log: &[u8]) {
    let mut state = State::default();
    let mut last_leaders = BTreeMap::<String, Option<(u64, CandidacyId)>>::new();
    for index in 1.. {
        let Ok((command, rest)) = postcard::take_from_bytes::<Command>(log) else { break };
        log = rest;
        match &command {
            // Only members propose it, from a validated configuration.
            Command::RaiseEpoch { epoch } if *epoch > MAX_EPOCH => continue,
            Command::Campaign { election, .. } => _ = last_leaders.entry(election.clone()).or_default(),
            _ => {}
        }
        state.apply(index, &command, &mut Vec::new());
        for (election, last) in &mut last_leaders {
            for (place, entry) in state.candidates(election, 0).iter().enumerate() {
                let Some(token) = entry.token else { continue };
                assert_eq!(place, 0, "a waiting candidate has a token after {command:?}");
                let leader = (token, entry.candidacy);
                let before = last.replace(leader);
                assert!(
                    before.is_none_or(|it| it == leader || it.0 < token),
                    "{leader:?} follows {before:?}"
                );
            }
        }
    }
    assert_eq!(State::decode(&state.encode().unwrap()).unwrap(), state);
}

/// A faulty member's snapshot may contradict itself, so this only must not panic.
fn use_snapshot(state: State) {
    let replica = Replica::default();
    replica.install(state, 100, Vec::new());
    replica.mark_due(replica.start_leading());
    for (index, command) in (101..).zip(sample_log()) {
        replica.apply(index, &command);
    }
}

/// Three candidates, which leave in different ways.
fn sample_log() -> Vec<Command> {
    let [first, second, third] = [1, 2, 3].map(|session| CandidacyId { session, number: 9 });
    let election = || "billing".to_owned();
    let mut log = Vec::from([1, 2, u128::MAX].map(|nonce| Command::OpenSession { nonce, ttl_ms: 1000 }));
    log.extend([first, second, third].map(messages::campaign_with_attributes));
    log.extend([
        Command::SetValue { candidacy: first, change: 1, election: election(), value: "new".into() },
        Command::SaveCheckpoint {
            candidacy: first,
            sequence: 1,
            election: election(),
            value: "saved".into(),
        },
        Command::Withdraw { candidacy: first, floor: 2, election: election() },
        Command::Remove { candidacy: second, election: election() },
        Command::ExpireSessions { sessions: vec![1, 2, 3] },
        Command::RemoveCheckpoint { election: election(), token: Some(4) },
    ]);
    log
}

/// The golden files of the formats, a stream of frames, and a log.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds: Vec<Vec<u8>> = vec![
        messages::client_messages().iter().flat_map(frames::frame).collect(),
        sample_log().iter().flat_map(|command| postcard::to_vec(command).unwrap()).collect(),
    ];
    for (folder, name) in
        [("election-embedded", "protocol"), ("backend-raft", "raft"), ("backend-paxos", "paxos")]
    {
        let file = format!("../../{folder}/tests/fixtures/formats/{name}-{VERSION}.txt");
        let golden = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).unwrap();
        for (variant, hex) in golden.lines().filter_map(|line| line.split_once(' ')) {
            // These are sent inside `Message::Paxos`.
            let tag = (name == "paxos" && variant.starts_with("Request::")).then_some(0u8);
            let bytes = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap());
            seeds.push(tag.into_iter().chain(bytes).collect());
        }
    }
    seeds
}

#[test]
fn the_seeds_reach_every_decoder_and_pass() {
    let seeds = seeds();
    assert!(MESSAGES.iter().all(|reencode| seeds.iter().any(|seed| reencode(seed).is_some())));
    assert!(seeds.iter().any(|seed| State::decode(seed).is_ok()));
    seeds.iter().for_each(|seed| check(seed));
}

//! A corrupt snapshot that still decodes must never cause a panic. Checksums protect the disk and TLS
//! protects the network, so such a snapshot could come only from a faulty member.

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use proptest::prelude::*;

use super::command::{CandidacyId, Command};
use super::replica::Replica;
use super::state::State;
use crate::testing::messages::state_with_checkpoint as state;

fn finish(work: impl Future) {
    let mut work = Box::pin(work);
    while work.as_mut().now_or_never().is_none() {}
}

/// Runs every operation that a node runs on a state.
fn live_with(state: State) {
    let replica = Replica::default();
    replica.install(state, 100, Vec::new());
    let term = replica.start_leading();
    replica.mark_due(term);
    for session in 0..4 {
        finish(replica.watch_session(session).unwrap().boxed().next());
        replica.nonce(session);
    }
    for election in ["e0", "e1"] {
        replica.view(election);
        replica.with_state(|state| state.candidates(election, 0));
        replica.watch_election(election);
    }
    let mut index = 100;
    let mut apply = |command: Command| {
        index += 1;
        replica.apply(index, &command);
    };
    for (session, number) in (1..=3).flat_map(|session| (0..5).map(move |number| (session, number))) {
        let candidacy = CandidacyId { session, number };
        let election = format!("e{}", number % 2);
        let value = Bytes::new();
        apply(Command::SetValue { candidacy, change: 1, election: election.clone(), value: value.clone() });
        apply(Command::SaveCheckpoint {
            candidacy,
            sequence: 2,
            election: election.clone(),
            value: value.clone(),
        });
        apply(Command::Campaign {
            candidacy,
            floor: 1,
            election: election.clone(),
            id: "c".into(),
            value,
            attributes: String::new(),
        });
        apply(Command::Remove { candidacy, election: election.clone() });
        apply(Command::Withdraw { candidacy, floor: 2, election });
    }
    apply(Command::OpenSession { nonce: 1, ttl_ms: 1000 });
    apply(Command::ExpireSessions { sessions: vec![1, 2, 3, u64::MAX] });
    apply(Command::RemoveCheckpoint { election: "e0".into(), token: Some(4) });
}

#[test]
fn a_bit_flip_or_truncation_causes_no_panic() {
    let good = state().encode().unwrap();
    live_with(State::decode(&good).unwrap());
    let mut read = 0;
    for bit in 0..good.len() * 8 {
        let mut bytes = good.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        if let Ok(state) = State::decode(&bytes) {
            read += 1;
            live_with(state);
        }
    }
    assert!(read > 0, "no corrupt snapshot decoded, so nothing was tested");
    for end in 0..good.len() {
        assert!(State::decode(&good[..end]).is_err(), "cut at {end}");
    }
}

proptest! {
    #[test]
    fn multiple_corruptions_cause_no_panic(
        damages in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8)
    ) {
        let mut bytes = state().encode().unwrap();
        for (at, by) in damages {
            let at = at.index(bytes.len());
            bytes[at] = by;
        }
        if let Ok(state) = State::decode(&bytes) {
            live_with(state);
        }
    }
}

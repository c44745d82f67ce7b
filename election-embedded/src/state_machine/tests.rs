//! Tests of each command, and invariants over random sequences of commands.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;

use super::command::{CandidacyId, Command, Effect, Outcome, Refusal};
use super::state::{CLEANUP_BATCH, KEY_BITS, MAX_CANDIDACIES, MAX_CANDIDATES, State};

/// A state machine and the log index it has reached.
#[derive(Default)]
pub(super) struct Machine {
    pub(super) state: State,
    index: u64,
    pub(super) effects: Vec<Effect>,
}

impl Machine {
    pub(super) fn apply(&mut self, command: Command) -> Outcome {
        self.index += 1;
        self.effects.clear();
        self.state.apply(self.index, &command, &mut self.effects)
    }

    pub(super) fn open(&mut self) -> u64 {
        self.open_as(0)
    }

    /// Opens a session for the client `opener`.
    fn open_as(&mut self, opener: u64) -> u64 {
        let nonce = u128::from(opener) << KEY_BITS | u128::from(self.index);
        match self.apply(Command::OpenSession { nonce, ttl_ms: 1000 }) {
            Outcome::Opened { session } => session,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn campaign(&mut self, session: u64, number: u64, election: &str) -> Outcome {
        self.apply(campaign(session, number, 0, election))
    }

    fn withdraw(&mut self, session: u64, number: u64, election: &str) -> Outcome {
        let candidacy = CandidacyId { session, number };
        self.apply(Command::Withdraw { candidacy, floor: 0, election: election.into() })
    }

    fn token(&self, election: &str) -> Option<u64> {
        self.state.leader(election).map(|leader| leader.token)
    }
}

pub(super) fn campaign(session: u64, number: u64, floor: u64, election: &str) -> Command {
    Command::Campaign {
        candidacy: CandidacyId { session, number },
        floor,
        election: election.into(),
        id: format!("c{number}"),
        value: Bytes::from_static(b"v"),
        attributes: String::new(),
    }
}

#[test]
fn candidacies_per_session_are_limited() {
    let mut machine = Machine::default();
    let session = machine.open();
    let most = MAX_CANDIDACIES as u64;
    for number in 0..most {
        let outcome = machine.campaign(session, number, &format!("e{}", number / 1000));
        assert!(matches!(outcome, Outcome::Queued { .. }), "{number}: {outcome:?}");
    }
    assert_eq!(machine.campaign(session, most, "another"), Outcome::Refused(Refusal::Candidacies));
    assert_eq!(machine.withdraw(session, 0, "e0"), Outcome::Removed);
    assert!(matches!(machine.campaign(session, most, "another"), Outcome::Queued { .. }));
}

#[test]
fn the_first_leads_and_the_others_wait_in_order() {
    let mut machine = Machine::default();
    let a = machine.open();
    let b = machine.open();
    assert_eq!(machine.campaign(a, 0, "e"), Outcome::Queued { position: 3, token: Some(3) });
    assert_eq!(machine.campaign(b, 0, "e"), Outcome::Queued { position: 4, token: None });
    assert_eq!(machine.campaign(a, 1, "e"), Outcome::Queued { position: 5, token: None });
    assert_eq!(machine.withdraw(a, 0, "e"), Outcome::Removed);
    let granted = Effect::Granted { candidacy: CandidacyId { session: b, number: 0 }, token: 6 };
    assert_eq!(machine.effects, [granted, Effect::LeaderChanged { election: "e".into() }]);
    assert_eq!(machine.withdraw(b, 0, "e"), Outcome::Removed);
    assert_eq!(machine.token("e"), Some(7));
    assert_eq!(machine.withdraw(a, 1, "e"), Outcome::Removed);
    assert_eq!(machine.token("e"), None);
}

#[test]
fn a_command_beyond_a_limit_is_refused_and_changes_nothing() {
    let mut machine = Machine::default();
    let session = machine.open();
    let most = MAX_CANDIDATES as u64;
    for number in 0..most {
        machine.campaign(session, number, "e");
    }
    let before = machine.state.clone();
    assert_eq!(machine.campaign(session, most, "e"), Outcome::Refused(Refusal::Candidates));
    assert_eq!(machine.state, before);
    // A withdrawal frees a slot, and the refused number can still be used.
    assert_eq!(machine.withdraw(session, 5_000, "e"), Outcome::Removed);
    assert!(matches!(machine.campaign(session, most, "e"), Outcome::Queued { .. }));
    // Withdrawals of unknown numbers are limited too, because each leaves a tombstone.
    let first = (20_000..).find(|number| machine.withdraw(session, *number, "none") != Outcome::Absent);
    assert_eq!(first, Some(20_000 + MAX_CANDIDACIES as u64 - 1));
    assert_eq!(
        machine.withdraw(session, 7_000, "e"),
        Outcome::Removed,
        "an existing candidacy can always be withdrawn"
    );
    // The session limit is per client.
    let open = |client: u128, n: u128| Command::OpenSession { nonce: client << KEY_BITS | n, ttl_ms: 1000 };
    (0..4096).for_each(|n| assert!(matches!(machine.apply(open(1, n)), Outcome::Opened { .. })));
    assert_eq!(machine.apply(open(1, 4096)), Outcome::Refused(Refusal::ClientSessions));
    assert!(matches!(machine.apply(open(1, 5)), Outcome::Opened { .. }), "a retry is not refused");
    let Outcome::Opened { session } = machine.apply(open(2, 0)) else { panic!("no room for another client") };
    assert!(matches!(machine.campaign(session, 0, "f"), Outcome::Queued { token: Some(_), .. }));
}

/// The clean-up is split over several entries, because a member cannot answer heartbeats while it applies an
/// entry.
#[test]
fn a_large_session_ends_in_several_entries_and_never_leads_again() {
    let mut machine = Machine::default();
    let large = machine.open();
    let next = machine.open();
    let elections = 2 * CLEANUP_BATCH as u64 + 500;
    for number in 0..elections {
        machine.campaign(large, number, &format!("e{number}"));
        // The ending session is next in this queue as well.
        machine.campaign(large, elections + number, &format!("e{number}"));
        machine.campaign(next, number, &format!("e{number}"));
    }
    let mut entries = 0;
    let mut command = Command::CloseSession { session: large };
    while entries == 0 || machine.state.has_leftovers() {
        let before = machine.state.records();
        machine.apply(command);
        assert!(before - machine.state.records() <= CLEANUP_BATCH);
        let granted = machine.effects.iter().filter_map(|effect| match effect {
            Effect::Granted { candidacy, .. } => Some(candidacy.session),
            _ => None,
        });
        assert!(granted.clone().count() <= CLEANUP_BATCH && granted.into_iter().all(|owner| owner == next));
        machine.state = State::decode(&machine.state.encode().unwrap()).unwrap();
        command = Command::ExpireSessions { sessions: Vec::new() };
        entries += 1;
    }
    assert!(entries >= 3, "{entries}");
    let tokens: BTreeSet<_> = (0..elections).map(|number| machine.token(&format!("e{number}"))).collect();
    assert_eq!(tokens.len(), 3, "one token for each entry: {tokens:?}");
    assert_eq!(machine.state.totals().candidacies, elections);
}

/// If an ended session's candidacy could change its value, this member's quota usage would differ from the
/// usage on a member restored from a snapshot. The two members would later refuse different campaigns.
#[test]
fn a_candidacy_of_an_ended_session_keeps_its_value() {
    let mut machine = Machine::default();
    let session = machine.open_as(1);
    let last = CLEANUP_BATCH as u64;
    for number in 0..=last {
        machine.campaign(session, number, &format!("e{number}"));
    }
    machine.apply(Command::CloseSession { session });
    let candidacy = CandidacyId { session, number: last };
    let election = format!("e{last}");
    let set_value = Command::SetValue { candidacy, change: 1, election, value: Bytes::new() };
    assert_eq!(machine.apply(set_value), Outcome::Absent);
    assert_eq!(State::decode(&machine.state.encode().unwrap()).unwrap(), machine.state);
}

#[test]
fn a_client_that_never_raises_its_floor_cannot_grow_the_state_without_bound() {
    let mut machine = Machine::default();
    let sessions = [machine.open_as(1), machine.open_as(1)];
    let other = machine.open_as(2);
    for number in 0..50_000 {
        for session in sessions {
            machine.campaign(session, number, "e");
            assert_eq!(machine.withdraw(session, number, "e"), Outcome::Removed);
        }
    }
    assert_eq!(machine.campaign(sessions[0], 50_000, "e"), Outcome::Refused(Refusal::Candidacies));
    assert!(matches!(machine.campaign(other, 0, "e"), Outcome::Queued { .. }));
    assert!(matches!(machine.apply(campaign(sessions[0], 50_000, 50_000, "e")), Outcome::Queued { .. }));
}

/// A cluster that is recreated after losing all its disks needs a higher epoch, so that its tokens keep
/// growing.
#[test]
fn a_higher_epoch_makes_tokens_grow() {
    let mut machine = Machine::default();
    let session = machine.open();
    machine.campaign(session, 0, "e");
    let before = machine.token("e").unwrap();
    let mut anew = Machine::default();
    anew.apply(Command::RaiseEpoch { epoch: 1 });
    anew.apply(Command::RaiseEpoch { epoch: 0 });
    let session = anew.open();
    assert!(session > before);
    anew.campaign(session, 0, "e");
    assert!(anew.token("e").unwrap() > session);
    assert_eq!(State::epoch_of(anew.token("e").unwrap()), 1);
}

#[test]
fn withdrawing_a_waiter_changes_only_the_queue() {
    let mut machine = Machine::default();
    let session = machine.open();
    machine.campaign(session, 0, "e");
    machine.campaign(session, 1, "e");
    assert_eq!(machine.withdraw(session, 1, "e"), Outcome::Removed);
    assert_eq!(machine.effects, [Effect::QueueChanged { election: "e".into() }]);
}

#[test]
fn attributes_last_as_long_as_their_candidacy() {
    let mut machine = Machine::default();
    let session = machine.open();
    let candidacy = CandidacyId { session, number: 0 };
    let with = |attributes: &str| Command::Campaign {
        candidacy,
        floor: 0,
        election: "e".into(),
        id: "c".into(),
        value: Bytes::new(),
        attributes: attributes.into(),
    };
    assert_eq!(machine.apply(with(&"x".repeat(65))), Outcome::Refused(Refusal::Attributes));
    machine.apply(with("p=1"));
    assert_eq!(machine.state.attributes(candidacy), "p=1");
    machine.apply(Command::CloseSession { session });
    machine.apply(with("p=1"));
    assert_eq!(machine.state.attributes(candidacy), "");
}

#[test]
fn leaders_are_listed_by_prefix_in_pages() {
    let mut machine = Machine::default();
    let session = machine.open();
    let names: Vec<String> = (0..20).map(|number| format!("s.{number:02}")).collect();
    for (number, election) in (0..).zip(names.iter().map(String::as_str).chain(["r", "t"])) {
        machine.campaign(session, number, election);
        let candidacy = CandidacyId { session, number };
        let value = vec![0; election_core::MAX_VALUE_BYTES].into();
        machine.apply(Command::SetValue { candidacy, change: 1, election: election.into(), value });
    }
    let (first, more) = machine.state.leaders("s.", "");
    assert!(more);
    let (second, more) = machine.state.leaders("s.", &first.last().unwrap().0);
    assert!(!more);
    assert_eq!(first.into_iter().chain(second).map(|(name, _)| name).collect::<Vec<_>>(), names);
}

#[test]
fn a_retried_open_returns_the_same_session() {
    let mut machine = Machine::default();
    let open = Command::OpenSession { nonce: 7, ttl_ms: 1000 };
    assert_eq!(machine.apply(open.clone()), Outcome::Opened { session: 1 });
    assert_eq!(machine.apply(open.clone()), Outcome::Opened { session: 1 });
    assert!(machine.effects.is_empty(), "nothing was opened the second time");
    machine.apply(Command::CloseSession { session: 1 });
    assert_eq!(machine.apply(open), Outcome::Opened { session: 4 }, "a closed session is never reopened");
}

#[test]
fn a_retried_campaign_returns_the_current_state() {
    let mut machine = Machine::default();
    let session = machine.open();
    machine.campaign(session, 0, "e");
    machine.campaign(session, 1, "e");
    machine.withdraw(session, 0, "e");
    assert_eq!(machine.campaign(session, 1, "e"), Outcome::Queued { position: 3, token: Some(4) });
    assert_eq!(machine.campaign(session, 1, "other"), Outcome::Withdrawn, "a number names one candidacy");
}

#[test]
fn a_campaign_after_its_withdrawal_is_ignored() {
    let mut machine = Machine::default();
    let session = machine.open();
    assert_eq!(machine.withdraw(session, 0, "e"), Outcome::Absent);
    assert_eq!(machine.campaign(session, 0, "e"), Outcome::Withdrawn);
    assert_eq!(machine.campaign(session, 1, "e"), Outcome::Queued { position: 4, token: Some(4) });
    assert_eq!(machine.withdraw(session, 1, "e"), Outcome::Removed);
    assert_eq!(machine.campaign(session, 1, "e"), Outcome::Withdrawn);
}

#[test]
fn a_duplicate_below_the_floor_is_refused_without_a_tombstone() {
    let mut machine = Machine::default();
    let session = machine.open();
    machine.campaign(session, 0, "e");
    machine.withdraw(session, 0, "e");
    assert!(matches!(machine.apply(campaign(session, 5, 5, "e")), Outcome::Queued { .. }));
    assert_eq!(machine.apply(campaign(session, 0, 0, "e")), Outcome::Withdrawn);
    assert_eq!(machine.apply(campaign(session, 4, 0, "e")), Outcome::Withdrawn);
    assert!(matches!(machine.apply(campaign(session, 5, 0, "e")), Outcome::Queued { position: 4, .. }));
}

#[test]
fn a_removed_leader_is_notified_and_a_duplicate_cannot_restore_it() {
    let mut machine = Machine::default();
    let session = machine.open();
    machine.campaign(session, 0, "e");
    let remove =
        |number| Command::Remove { candidacy: CandidacyId { session, number }, election: "e".into() };
    assert_eq!(machine.apply(remove(1)), Outcome::Absent, "another candidacy");
    assert_eq!(machine.apply(remove(0)), Outcome::Removed);
    assert_eq!(machine.effects[0], Effect::Deposed { candidacy: CandidacyId { session, number: 0 } });
    assert_eq!(machine.campaign(session, 0, "e"), Outcome::Withdrawn);
}

#[test]
fn sessions_expired_by_one_entry_never_succeed_each_other() {
    let mut machine = Machine::default();
    let sessions: Vec<u64> = (0..3).map(|_| machine.open()).collect();
    for session in &sessions {
        machine.campaign(*session, 0, "e");
        machine.campaign(*session, 1, "f");
    }
    machine.apply(Command::ExpireSessions { sessions: vec![sessions[1], sessions[0], 999] });
    let granted: Vec<_> = machine
        .effects
        .iter()
        .filter_map(|effect| match effect {
            Effect::Granted { candidacy, token } => Some((candidacy.session, *token)),
            _ => None,
        })
        .collect();
    assert_eq!(granted, [(sessions[2], machine.index), (sessions[2], machine.index)]);
    assert_eq!(machine.campaign(sessions[0], 9, "e"), Outcome::NoSession);
}

#[test]
fn invalid_arguments_are_refused_and_change_nothing() {
    let mut machine = Machine::default();
    let session = machine.open();
    let before = machine.state.clone();
    let refused = [
        (Command::OpenSession { nonce: 99, ttl_ms: 1 }, Refusal::Ttl),
        (campaign(session, 0, 0, ""), Refusal::Name),
        (campaign(session, 0, 0, &"x".repeat(129)), Refusal::Name),
    ];
    for (command, refusal) in refused {
        assert_eq!(machine.apply(command), Outcome::Refused(refusal));
    }
    let mut large = campaign(session, 0, 0, "e");
    if let Command::Campaign { value, .. } = &mut large {
        *value = Bytes::from(vec![0; 64 * 1024 + 1]);
    }
    assert_eq!(machine.apply(large), Outcome::Refused(Refusal::Value));
    assert_eq!(machine.state, before);
}

#[test]
fn a_snapshot_keeps_the_ids_that_were_used() {
    let mut machine = Machine::default();
    machine.open();
    machine.state.set_members([1, 2, 3]);
    assert_eq!(machine.apply(Command::Enroll { node: 3, incarnation: 30 }), Outcome::Enrolled);
    machine.state.set_members([1, 2]);
    let mut restored = State::decode(&machine.state.encode().unwrap()).unwrap();
    assert_eq!(restored, machine.state);
    let again = Command::Enroll { node: 3, incarnation: 31 };
    assert_eq!(restored.apply(99, &again, &mut Vec::new()), Outcome::Refused(Refusal::IdRemoved));
    // Trailing bytes are an error.
    let mut longer = machine.state.encode().unwrap();
    longer.push(0);
    assert!(State::decode(&longer).is_err());
}

#[test]
fn an_out_of_order_value_update_is_ignored() {
    let mut machine = Machine::default();
    let session = machine.open();
    machine.campaign(session, 0, "e");
    let change = |change, value: &'static str| Command::SetValue {
        candidacy: CandidacyId { session, number: 0 },
        change,
        election: "e".into(),
        value: value.into(),
    };
    let leads = Outcome::Queued { position: 2, token: Some(2) };
    assert_eq!(machine.apply(change(2, "new")), leads);
    assert_eq!(machine.effects, [Effect::ValueChanged { election: "e".into() }]);
    machine.state = State::decode(&machine.state.encode().unwrap()).unwrap();
    assert_eq!(machine.apply(change(1, "old")), leads);
    assert_eq!(machine.state.leader("e").unwrap().value, "new");
    machine.withdraw(session, 0, "e");
    assert_eq!(machine.apply(change(3, "late")), Outcome::Absent);
    assert_eq!(machine.state.leader("e"), None);
}

/// Generates commands that use only a few ids and names, so that the commands interact.
fn any_command() -> impl Strategy<Value = Command> {
    let candidacy = || (1..6u64, 0..6u64).prop_map(|(session, number)| CandidacyId { session, number });
    let election = || prop_oneof!["e", "ee"].prop_map(String::from);
    prop_oneof![
        2 => (0..8u128).prop_map(|nonce| Command::OpenSession { nonce, ttl_ms: 1000 }),
        1 => (1..6u64).prop_map(|session| Command::CloseSession { session }),
        1 => prop::collection::vec(1..6u64, 0..3).prop_map(|sessions| Command::ExpireSessions { sessions }),
        8 => (candidacy(), 0..4u64, election()).prop_map(|(candidacy, floor, election)| Command::Campaign {
            candidacy, floor, election, id: "c".into(), value: Bytes::new(), attributes: String::new(),
        }),
        4 => (candidacy(), 0..4u64, election())
            .prop_map(|(candidacy, floor, election)| Command::Withdraw { candidacy, floor, election }),
        1 => (candidacy(), election()).prop_map(|(candidacy, election)| Command::Remove { candidacy, election }),
        1 => (1..4u64, 0..3u128).prop_map(|(node, incarnation)| Command::Enroll { node, incarnation }),
        2 => (candidacy(), 0..4u64, election(), 0..3usize).prop_map(|(candidacy, change, election, size)| {
            Command::SetValue { candidacy, change, election, value: vec![0; size].into() }
        }),
        2 => (candidacy(), election()).prop_map(|(candidacy, election)| Command::Campaign {
            candidacy, floor: 0, election, id: "c".into(), value: Bytes::new(), attributes: "p=1".into(),
        }),
        2 => (candidacy(), 1..4u64, election()).prop_map(|(candidacy, sequence, election)| {
            Command::SaveCheckpoint { candidacy, sequence, election, value: vec![0].into() }
        }),
        1 => (election(), prop::option::of(1..12u64))
            .prop_map(|(election, token)| Command::RemoveCheckpoint { election, token }),
    ]
}

/// Found by the property test below: a withdrawal that named the wrong election left a counter stale, so a member
/// restored from a snapshot would have refused commands that the others accepted.
#[test]
fn a_withdrawal_from_the_wrong_election_keeps_snapshots_consistent() {
    let mut machine = Machine::default();
    machine.apply(Command::OpenSession { nonce: 0, ttl_ms: 1000 });
    let at = |number| CandidacyId { session: 1, number };
    machine.apply(Command::Campaign {
        candidacy: at(3),
        floor: 0,
        election: "e".into(),
        id: "c".into(),
        value: Bytes::new(),
        attributes: String::new(),
    });
    machine.apply(Command::Withdraw { candidacy: at(0), floor: 0, election: "e".into() });
    machine.apply(Command::Withdraw { candidacy: at(3), floor: 1, election: "ee".into() });
    let restored = State::decode(&machine.state.encode().unwrap()).unwrap();
    assert_eq!(restored, machine.state);
}

proptest! {
    /// For any sequence: each election has one leader, tokens strictly increase, grants follow the order of arrival,
    /// every leader change has an effect, and a snapshot restores the exact state.
    #[test]
    fn no_sequence_of_commands_breaks_an_election(commands in prop::collection::vec(any_command(), 1..120)) {
        let mut machine = Machine::default();
        let mut tokens: BTreeMap<String, u64> = BTreeMap::new();
        for command in commands {
            let before: BTreeMap<&str, _> = ["e", "ee"].map(|name| (name, machine.token(name))).into();
            machine.apply(command);
            let told: BTreeSet<&str> = machine.effects.iter().filter_map(|effect| match effect {
                Effect::LeaderChanged { election } => Some(election.as_str()),
                _ => None,
            }).collect();
            for (name, before) in before {
                let after = machine.token(name);
                prop_assert_eq!(before != after, told.contains(name));
                if let Some(token) = after.filter(|_| before != after) {
                    prop_assert_eq!(token, machine.index);
                    prop_assert!(tokens.insert(name.into(), token).is_none_or(|last| last < token), "SAFETY BROKEN");
                }
            }
            for (name, queue) in &machine.state.elections {
                let entries: Vec<_> = queue.entries.values().collect();
                prop_assert!(!entries.is_empty(), "an empty queue is dropped");
                prop_assert!(entries[0].token.is_some(), "a queue without a leader");
                prop_assert!(entries[1..].iter().all(|seat| seat.token.is_none()), "SAFETY BROKEN: two leaders");
                prop_assert!(entries.windows(2).all(|pair| pair[0].position < pair[1].position));
                for seat in entries {
                    let mut candidacies = Vec::new();
                    let mut next = Some(0);
                    while let Some(from) = next {
                        next = machine.state.candidacies(seat.candidacy.session, from, &mut candidacies);
                    }
                    let known = candidacies.iter().any(|one| {
                        one.number == seat.candidacy.number && one.token == seat.token
                    });
                    prop_assert!(known, "{} has a seat without a session in {}", seat.candidacy, name);
                }
            }
            let bytes = machine.state.encode().unwrap();
            prop_assert_eq!(&State::decode(&bytes).unwrap(), &machine.state);
        }
    }

    /// Any entry may reach the log twice. The duplicate changes no leader and adds no candidacy.
    #[test]
    fn a_duplicate_never_adds_a_candidacy(commands in prop::collection::vec(any_command(), 1..60)) {
        let mut machine = Machine::default();
        for command in commands {
            machine.apply(command.clone());
            let once = machine.state.clone();
            if !matches!(command, Command::OpenSession { .. }) {
                machine.apply(command);
                prop_assert_eq!(&machine.state, &once);
            }
        }
    }
}

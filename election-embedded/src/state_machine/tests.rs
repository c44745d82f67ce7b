//! The state machine alone: what each command does, and what no sequence of commands can break.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;

use super::command::{CandidacyId, Command, Effect, Outcome, Refusal};
use super::state::{KEY_BITS, MAX_CANDIDACIES, MAX_CANDIDATES, REMOVED_AT_ONCE, State};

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

    /// A session of the client `opener`.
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
    }
}

#[test]
fn a_session_has_so_many_candidacies_and_no_more() {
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
    let (a, b) = (machine.open(), machine.open());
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
fn what_is_beyond_a_limit_is_refused_and_changes_nothing() {
    let mut machine = Machine::default();
    let session = machine.open();
    let most = MAX_CANDIDATES as u64;
    for number in 0..most {
        machine.campaign(session, number, "e");
    }
    let before = machine.state.clone();
    assert_eq!(machine.campaign(session, most, "e"), Outcome::Refused(Refusal::Candidates));
    assert_eq!(machine.state, before);
    // Room for one is made by one that goes, and the number that was refused is as good as before.
    assert_eq!(machine.withdraw(session, 5_000, "e"), Outcome::Removed);
    assert!(matches!(machine.campaign(session, most, "e"), Outcome::Queued { .. }));
    // What was never there can be withdrawn only so often: each number is remembered.
    let first = (20_000..).find(|number| machine.withdraw(session, *number, "none") != Outcome::Absent);
    assert_eq!(first, Some(20_000 + MAX_CANDIDACIES as u64 - 1));
    assert_eq!(machine.withdraw(session, 7_000, "e"), Outcome::Removed, "what is there can always go");
    // One client's sessions; another client has its own.
    let open = |client: u128, n: u128| Command::OpenSession { nonce: client << KEY_BITS | n, ttl_ms: 1000 };
    (0..4096).for_each(|n| assert!(matches!(machine.apply(open(1, n)), Outcome::Opened { .. })));
    assert_eq!(machine.apply(open(1, 4096)), Outcome::Refused(Refusal::ClientSessions));
    assert!(matches!(machine.apply(open(1, 5)), Outcome::Opened { .. }), "a repetition opens nothing new");
    let Outcome::Opened { session } = machine.apply(open(2, 0)) else { panic!("no room for another client") };
    assert!(matches!(machine.campaign(session, 0, "f"), Outcome::Queued { token: Some(_), .. }));
}

/// While a member applies an entry it answers no heartbeat.
#[test]
fn a_large_session_ends_in_several_entries_and_never_leads_again() {
    let mut machine = Machine::default();
    let (large, next) = (machine.open(), machine.open());
    let elections = 2 * REMOVED_AT_ONCE as u64 + 500;
    for number in 0..elections {
        machine.campaign(large, number, &format!("e{number}"));
        // It would be the next leader itself.
        machine.campaign(large, elections + number, &format!("e{number}"));
        machine.campaign(next, number, &format!("e{number}"));
    }
    let mut entries = 0;
    let mut command = Command::CloseSession { session: large };
    while entries == 0 || machine.state.has_leftovers() {
        machine.apply(command);
        let granted = machine.effects.iter().filter_map(|effect| match effect {
            Effect::Granted { candidacy, .. } => Some(candidacy.session),
            _ => None,
        });
        assert!(granted.clone().count() <= REMOVED_AT_ONCE && granted.into_iter().all(|owner| owner == next));
        machine.state = State::decode(&machine.state.encode().unwrap()).unwrap();
        command = Command::ExpireSessions { sessions: Vec::new() };
        entries += 1;
    }
    assert!(entries >= 3, "{entries}");
    let tokens: BTreeSet<_> = (0..elections).map(|number| machine.token(&format!("e{number}"))).collect();
    assert_eq!(tokens.len(), 3, "one token for each entry: {tokens:?}");
    assert_eq!(machine.state.totals().candidacies, elections);
}

/// After all disks were lost.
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
fn a_waiter_that_leaves_wakes_nobody() {
    let mut machine = Machine::default();
    let session = machine.open();
    machine.campaign(session, 0, "e");
    machine.campaign(session, 1, "e");
    assert_eq!(machine.withdraw(session, 1, "e"), Outcome::Removed);
    assert!(machine.effects.is_empty());
}

#[test]
fn a_repeated_opening_finds_the_session() {
    let mut machine = Machine::default();
    let open = Command::OpenSession { nonce: 7, ttl_ms: 1000 };
    assert_eq!(machine.apply(open.clone()), Outcome::Opened { session: 1 });
    assert_eq!(machine.apply(open.clone()), Outcome::Opened { session: 1 });
    assert!(machine.effects.is_empty(), "nothing was opened the second time");
    machine.apply(Command::CloseSession { session: 1 });
    assert_eq!(machine.apply(open), Outcome::Opened { session: 4 }, "a closed session is never reopened");
}

#[test]
fn a_repeated_campaign_answers_with_the_present_state() {
    let mut machine = Machine::default();
    let session = machine.open();
    machine.campaign(session, 0, "e");
    machine.campaign(session, 1, "e");
    machine.withdraw(session, 0, "e");
    assert_eq!(machine.campaign(session, 1, "e"), Outcome::Queued { position: 3, token: Some(4) });
    assert_eq!(machine.campaign(session, 1, "other"), Outcome::Withdrawn, "a number names one candidacy");
}

#[test]
fn a_campaign_that_comes_after_its_withdrawal_comes_to_nothing() {
    let mut machine = Machine::default();
    let session = machine.open();
    assert_eq!(machine.withdraw(session, 0, "e"), Outcome::Absent);
    assert_eq!(machine.campaign(session, 0, "e"), Outcome::Withdrawn);
    assert_eq!(machine.campaign(session, 1, "e"), Outcome::Queued { position: 4, token: Some(4) });
    assert_eq!(machine.withdraw(session, 1, "e"), Outcome::Removed);
    assert_eq!(machine.campaign(session, 1, "e"), Outcome::Withdrawn);
}

#[test]
fn below_the_floor_a_duplicate_is_refused_without_being_remembered() {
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
fn a_removed_leader_is_told_and_cannot_come_back_by_a_duplicate() {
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
fn sessions_that_expire_in_one_entry_are_never_granted_to_each_other() {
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
fn bounds_are_refused_and_change_nothing() {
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
    // What comes after it is no snapshot of ours.
    let mut longer = machine.state.encode().unwrap();
    longer.push(0);
    assert!(State::decode(&longer).is_err());
}

#[test]
fn a_change_that_comes_after_a_later_one_is_not_applied() {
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

/// Commands over few names, so that they meet.
fn any_command() -> impl Strategy<Value = Command> {
    let candidacy = || (1..6u64, 0..6u64).prop_map(|(session, number)| CandidacyId { session, number });
    let election = || prop_oneof!["e", "ee"].prop_map(String::from);
    prop_oneof![
        2 => (0..8u128).prop_map(|nonce| Command::OpenSession { nonce, ttl_ms: 1000 }),
        1 => (1..6u64).prop_map(|session| Command::CloseSession { session }),
        1 => prop::collection::vec(1..6u64, 0..3).prop_map(|sessions| Command::ExpireSessions { sessions }),
        8 => (candidacy(), 0..4u64, election()).prop_map(|(candidacy, floor, election)| Command::Campaign {
            candidacy, floor, election, id: "c".into(), value: Bytes::new(),
        }),
        4 => (candidacy(), 0..4u64, election())
            .prop_map(|(candidacy, floor, election)| Command::Withdraw { candidacy, floor, election }),
        1 => (candidacy(), election()).prop_map(|(candidacy, election)| Command::Remove { candidacy, election }),
        1 => (1..4u64, 0..3u128).prop_map(|(node, incarnation)| Command::Enroll { node, incarnation }),
        2 => (candidacy(), 0..4u64, election(), 0..3usize).prop_map(|(candidacy, change, election, size)| {
            Command::SetValue { candidacy, change, election, value: vec![0; size].into() }
        }),
    ]
}

/// Found by the sequences below: the count of what is remembered stayed behind when a withdrawal named another election,
/// so a member restored from a snapshot would have refused what the others accepted.
#[test]
fn a_withdrawal_that_comes_to_nothing_is_counted_like_any_other() {
    let mut machine = Machine::default();
    machine.apply(Command::OpenSession { nonce: 0, ttl_ms: 1000 });
    let at = |number| CandidacyId { session: 1, number };
    machine.apply(Command::Campaign {
        candidacy: at(3),
        floor: 0,
        election: "e".into(),
        id: "c".into(),
        value: Bytes::new(),
    });
    machine.apply(Command::Withdraw { candidacy: at(0), floor: 0, election: "e".into() });
    machine.apply(Command::Withdraw { candidacy: at(3), floor: 1, election: "ee".into() });
    let restored = State::decode(&machine.state.encode().unwrap()).unwrap();
    assert_eq!(restored, machine.state);
}

proptest! {
    /// Over any sequence: one leader per election, tokens strictly increase, grants go in the order of
    /// arrival, every change of a leader is told, and a snapshot restores exactly what it was taken of.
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
                    prop_assert!(tokens.insert(name.into(), token).is_none_or(|last| last < token));
                }
            }
            for (name, queue) in &machine.state.elections {
                let seats: Vec<_> = queue.entries.values().collect();
                prop_assert!(!seats.is_empty(), "an empty queue is dropped");
                prop_assert!(seats[0].token.is_some(), "a queue without a leader");
                prop_assert!(seats[1..].iter().all(|seat| seat.token.is_none()), "two leaders");
                prop_assert!(seats.windows(2).all(|pair| pair[0].position < pair[1].position));
                for seat in seats {
                    let (mut candidacies, mut next) = (Vec::new(), Some(0));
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

    /// Any entry may reach the log twice, at once or later: the second time changes no leader and adds no
    /// candidacy.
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

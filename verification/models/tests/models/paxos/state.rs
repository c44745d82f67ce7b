//! The state of the Paxos model.

use std::hash::{Hash, Hasher};

pub(super) const MEMBERS: usize = 3;
/// The most groups, proposers, and batches of a group, that a search can have.
const MOST: usize = 3;

/// A set of foundings and batches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Names(u16);

impl Names {
    pub(super) const FOUNDINGS: Self = Self((1 << MOST) - 1);

    pub(super) fn founding(group: u8) -> Self {
        Self(1 << group)
    }

    /// The batch that this proposer makes at this index.
    pub(super) fn batch(proposer: usize, index: u8) -> Self {
        Self(1 << (MOST * (proposer + 1) + usize::from(index)))
    }

    pub(super) fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub(super) fn meets(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Command {
    /// A proposer's first batch of its own: the barrier.
    Blank,
    Seat,
    /// The leader's session, if there is one, expires; another client opens a session and leads.
    Grant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Batch {
    pub(super) name: Names,
    pub(super) command: Command,
}

/// A member's answer in a proposer's current round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Answer {
    #[default]
    None,
    Promised,
    /// Promised by an incarnation that is gone.
    PromisedAs(Names),
    /// Accepted, or answered the heartbeat, from its seat.
    Voted,
}

/// One id: the memory of its process, and everything else that the model knows about this id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Member {
    pub(super) group: Option<u8>,
    /// What names the current incarnation.
    pub(super) names: Names,
    pub(super) promised: u8,
    /// How many of its group's batches it has applied.
    pub(super) index: u8,
    /// A ballot and a batch.
    pub(super) accepted: Option<(u8, Batch)>,
    /// Ticks until it may promise a founder.
    pub(super) silent_in: u8,
    /// The highest token that it has accepted or applied.
    pub(super) highest: u8,
    /// What puts some incarnation into its seat.
    pub(super) filled_by: Names,
    /// By proposer.
    pub(super) answers: [Answer; MOST],
}

impl Member {
    pub(super) fn reincarnate(&mut self, group: Option<u8>) {
        let Self { names, silent_in, highest, filled_by, answers, .. } = *self;
        let answers = answers.map(|answer| match answer {
            Answer::Promised if names == Names::default() => Answer::None,
            Answer::Promised => Answer::PromisedAs(names),
            other => other,
        });
        *self = Self { group, silent_in, highest, filled_by, answers, ..Self::default() };
    }

    /// A founding or a batch fills this seat, with the current incarnation or with an earlier one.
    pub(super) fn name_in(&mut self, name: Names, is_current: bool) {
        self.filled_by.0 |= name.0;
        if is_current {
            self.names.0 |= name.0;
        }
    }

    /// The incarnation that has promised this proposer.
    pub(super) fn promised_as(&self, proposer: usize) -> Names {
        match self.answers[proposer] {
            Answer::Promised => self.names,
            Answer::PromisedAs(names) => names,
            Answer::None | Answer::Voted => Names::default(),
        }
    }
}

/// `left` is the lease, in ticks, that a client gets if the round ends now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    /// With the highest accepted batch among the answers at the newest index.
    Preparing {
        accepted: Option<(u8, Batch)>,
    },
    Idle,
    Accepting {
        batch: Batch,
        left: u8,
    },
    Confirming {
        left: u8,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Proposer {
    pub(super) phase: Phase,
    pub(super) index: u8,
    /// Ticks until it may expire the leader's session. `None` until it serves.
    pub(super) deadline: Option<u8>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Group {
    pub(super) is_founded: bool,
    /// The token of index 0.
    pub(super) start: u8,
    /// At each index, the first batch that was chosen.
    pub(super) log: [Option<Batch>; MOST],
}

impl Group {
    pub(super) fn chosen(&self) -> u8 {
        self.log.iter().flatten().count() as u8
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Lease {
    /// A group, and the index of the grant.
    pub(super) holder: (u8, u8),
    pub(super) left: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct State {
    pub(super) members: [Member; MEMBERS],
    pub(super) proposers: [Proposer; MOST],
    pub(super) groups: [Group; MOST],
    pub(super) lease: Option<Lease>,
    /// The last leader's token and group.
    pub(super) last_token: (u8, u8),
    /// Only in the variant that transfers deadlines: the one in the members' copies of the first state.
    pub(super) transferred_deadline: u8,
    pub(super) two_histories: bool,
    pub(super) two_leaders: bool,
    pub(super) token_fell: bool,
}

/// Members are interchangeable. The checker knows a state by its hash, so it visits only one of their permutations.
impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let Self {
            mut members,
            proposers,
            groups,
            lease,
            last_token,
            transferred_deadline,
            two_histories,
            two_leaders,
            token_fell,
        } = *self;
        members.sort_unstable();
        (members, proposers, groups, lease, last_token, transferred_deadline).hash(hasher);
        (two_histories, two_leaders, token_fell).hash(hasher);
    }
}

impl State {
    /// Group 0 has just renewed its leader's session.
    pub(super) fn running(wait: u8, lease: u8) -> Self {
        let mut member = Member { group: Some(0), silent_in: wait, ..Member::default() };
        member.name_in(Names::founding(0), true);
        let mut state = Self {
            members: [member; MEMBERS],
            proposers: [Proposer { phase: Phase::Preparing { accepted: None }, index: 0, deadline: None };
                MOST],
            groups: Default::default(),
            lease: (lease > 0).then_some(Lease { holder: (0, 0), left: lease }),
            last_token: (0, 0),
            transferred_deadline: 0,
            two_histories: false,
            two_leaders: false,
            token_fell: false,
        };
        state.groups[0].is_founded = true;
        state.proposers[0] = Proposer { phase: Phase::Idle, index: 0, deadline: Some(wait) };
        state
    }

    /// What has last filled the member's seat, in the group's state at `index`.
    pub(super) fn seat(&self, member: usize, group: u8, index: u8) -> Names {
        let applied = self.groups[usize::from(group)].log[..usize::from(index)].iter().flatten();
        let last = applied.map(|batch| batch.name).rfind(|name| self.members[member].filled_by.meets(*name));
        last.unwrap_or(Names::founding(group))
    }

    /// The index of the last grant in the group's state at `index`. Group 0 begins with one.
    pub(super) fn holder(&self, group: u8, index: u8) -> Option<u8> {
        let log = &self.groups[usize::from(group)].log;
        let is_grant =
            |at: &u8| log[usize::from(*at) - 1].is_some_and(|batch| batch.command == Command::Grant);
        (1..=index).rfind(is_grant).or((group == 0).then_some(0))
    }

    pub(super) fn votes(&self, proposer: usize) -> usize {
        self.members.iter().filter(|member| member.answers[proposer] == Answer::Voted).count()
    }

    pub(super) fn end_round(&mut self, proposer: usize) {
        self.proposers[proposer].phase = Phase::Idle;
        self.members.iter_mut().for_each(|member| member.answers[proposer] = Answer::None);
    }
}

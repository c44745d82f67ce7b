//! Model of how the ZooKeeper backend proves that a session was renewed (`backend-zk/src/session.rs`).
//! `backend-zk/src/proof.md` has the argument in prose.
//!
//! There is one session, whose client is connected to a follower. A model tick is half of ZooKeeper's
//! `tickTime`, so the shortest session timeout is four ticks. On every tick the leader pings the follower,
//! which answers with the sessions that it has heard from ("touches"). The gap between two renewals (0.3 of
//! the timeout) spans one tick. The follower and the leader are connected by one ordered stream in each
//! direction.
//!
//! | action | code |
//! | --- | --- |
//! | `Begin` | after the gap, the client reads its clock into `sent` and sends the `sync` |
//! | `Follower` | the follower handles a message from the leader: a ping (answered with the touches), the `sync` response (the client repeats a slow `sync`, then writes), or the commit |
//! | `Leader` | the leader handles a message from the follower: touches, a `sync`, or a write (refused if the session has expired) |
//! | `Sleep`, `Wake`, `Ping` | the leader is paused and resumed; it then pings before it handles the newest messages |
//! | `ClientPing` | the client's own ping, which the follower answers locally |
//! | `Reconnect` | the client moves to another server, which revalidates the session: `Leader.revalidateSession` |
//! | `Failover` | a new leader gives every session its full timeout |
//!
//! The model shares one assumption with `proof.md`: a resumed leader pings before it answers messages that
//! arrived after its last tick. Without this assumption, the model finds the remaining risk that `proof.md`
//! describes.

use stateright::{Model, Property};

use crate::check::{breaks, holds};

const TTL: u8 = 4;
const GAP: u8 = 1;

#[derive(Clone, Copy, PartialEq)]
enum Proof {
    OneBehind,
    /// The client's pings count as proof, although the follower answers them locally.
    PingsTrusted,
    /// The client leads until the client library reports `Expired`, after 7/5 of the timeout without a response.
    ClientsExpired,
    /// A committed write proves its own renewal instead of the previous one.
    NotBehind,
    /// The next renewal follows at once.
    NoGap,
    /// The write is not preceded by a `sync`.
    NoSync,
    /// A slow `sync` is not repeated.
    OneSync,
}

#[derive(Clone)]
struct ZkProof(Proof);

/// From the follower to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ToLeader {
    /// The session was touched since the previous ping. Empty responses are not modelled.
    Touches,
    Sync,
    Write,
}

/// From the leader to the follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ToFollower {
    Ping,
    Synced,
    Committed,
    Refused,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Renewal {
    None,
    Syncing { age: u8, slow: bool, second: bool },
    Writing { age: u8 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Leader {
    Awake,
    /// Paused. `seen` is the number of messages queued at the last tick.
    Asleep {
        seen: u8,
    },
    /// Resumed. It may handle `seen` more messages before it must ping.
    PingDue {
        seen: u8,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    /// The time until the leader expires the session; `None` once it has.
    session: Option<u8>,
    leader: Leader,
    to_leader: Vec<ToLeader>,
    to_follower: Vec<ToFollower>,
    touched: bool,
    /// The time until the client's deadline.
    left: u8,
    renewal: Renewal,
    /// The time since the last committed renewal was sent, and since it was answered.
    sent: u8,
    answered: u8,
    failovers: u8,
    sleeps: u8,
    reconnects: u8,
    proven: bool,
    synced_twice: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Tick,
    Begin,
    Follower,
    Leader,
    Ping,
    Sleep,
    Wake,
    ClientPing,
    Expire,
    Reconnect,
    Failover,
}

impl State {
    fn tick(&mut self) -> Option<()> {
        match &mut self.leader {
            Leader::Awake if self.to_follower.last() == Some(&ToFollower::Ping) => {}
            Leader::Awake => self.to_follower.push(ToFollower::Ping),
            Leader::Asleep { seen } => *seen = self.to_leader.len() as u8,
            Leader::PingDue { .. } => return None,
        }
        self.session = self.session.map(|left| left.saturating_sub(1));
        self.left = self.left.saturating_sub(1);
        self.sent = (self.sent + 1).min(TTL);
        self.answered = (self.answered + 1).min(GAP);
        match &mut self.renewal {
            Renewal::None => {}
            Renewal::Syncing { age, slow, .. } => (*age, *slow) = ((*age + 1).min(TTL), true),
            Renewal::Writing { age } => *age = (*age + 1).min(TTL),
        }
        Some(())
    }

    /// Drops the connection and the messages in flight.
    fn disconnect(&mut self) {
        self.to_leader.clear();
        self.to_follower.clear();
        self.touched = false;
        self.renewal = Renewal::None;
        if let Leader::Asleep { seen } | Leader::PingDue { seen } = &mut self.leader {
            *seen = 0;
        }
    }

    fn send(&mut self, message: ToLeader) {
        self.touched = true;
        self.to_leader.push(message);
    }
}

impl ZkProof {
    fn begin(&self, state: &mut State) -> Option<()> {
        let gap = if self.0 == Proof::NoGap { 0 } else { GAP };
        if state.renewal != Renewal::None || state.left == 0 || state.answered < gap {
            return None;
        }
        if self.0 == Proof::NoSync {
            state.renewal = Renewal::Writing { age: 0 };
            state.send(ToLeader::Write);
        } else {
            state.renewal = Renewal::Syncing { age: 0, slow: false, second: false };
            state.send(ToLeader::Sync);
        }
        Some(())
    }

    fn follower(&self, state: &mut State) -> Option<()> {
        if state.to_follower.is_empty() {
            return None;
        }
        match (state.to_follower.remove(0), state.renewal) {
            (ToFollower::Ping, _) => {
                // Consecutive `Touches` are equivalent to one.
                if std::mem::replace(&mut state.touched, false)
                    && state.to_leader.last() != Some(&ToLeader::Touches)
                {
                    state.to_leader.push(ToLeader::Touches);
                }
            }
            (ToFollower::Synced, Renewal::Syncing { age, slow: true, second: false })
                if self.0 != Proof::OneSync =>
            {
                state.renewal = Renewal::Syncing { age, slow: false, second: true };
                state.synced_twice = true;
                state.send(ToLeader::Sync);
            }
            (ToFollower::Synced, Renewal::Syncing { age, .. }) => {
                state.renewal = Renewal::Writing { age };
                state.send(ToLeader::Write);
            }
            (ToFollower::Committed, Renewal::Writing { age }) => {
                state.renewal = Renewal::None;
                let proven = match self.0 {
                    Proof::ClientsExpired => TTL * 7 / 5 - age,
                    Proof::NotBehind => TTL - age,
                    _ => TTL - state.sent,
                };
                if state.left > 0 {
                    state.proven |= proven > state.left;
                    state.left = state.left.max(proven);
                }
                (state.sent, state.answered) = (age, 0);
            }
            _ => {
                state.renewal = Renewal::None;
                state.left = 0;
            }
        }
        Some(())
    }

    fn leader(state: &mut State) -> Option<()> {
        if state.to_leader.is_empty() {
            return None;
        }
        match &mut state.leader {
            Leader::Awake => {}
            Leader::PingDue { seen } if *seen > 0 => *seen -= 1,
            Leader::PingDue { .. } | Leader::Asleep { .. } => return None,
        }
        match state.to_leader.remove(0) {
            ToLeader::Touches => state.session = state.session.map(|_| TTL),
            ToLeader::Sync => state.to_follower.push(ToFollower::Synced),
            ToLeader::Write if state.session.is_some() => state.to_follower.push(ToFollower::Committed),
            ToLeader::Write => state.to_follower.push(ToFollower::Refused),
        }
        Some(())
    }

    fn faults(state: &mut State, action: Action) -> Option<()> {
        match (action, state.leader) {
            (Action::Sleep, Leader::Awake) if state.sleeps == 0 => {
                state.sleeps = 1;
                state.leader = Leader::Asleep { seen: 0 };
            }
            (Action::Wake, Leader::Asleep { seen }) => state.leader = Leader::PingDue { seen },
            (Action::Ping, Leader::PingDue { .. }) => {
                state.leader = Leader::Awake;
                state.to_follower.push(ToFollower::Ping);
            }
            (Action::Expire, Leader::Awake | Leader::PingDue { .. }) if state.session == Some(0) => {
                state.session = None;
            }
            (Action::Reconnect, Leader::Awake) if state.reconnects == 0 => {
                state.reconnects = 1;
                state.disconnect();
                state.session = state.session.map(|_| TTL);
                if state.session.is_none() {
                    state.left = 0;
                }
            }
            (Action::Failover, _) if state.failovers == 0 => {
                state.failovers = 1;
                state.disconnect();
                state.leader = Leader::Awake;
                state.session = state.session.map(|_| TTL);
            }
            _ => return None,
        }
        Some(())
    }
}

impl Model for ZkProof {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            session: Some(TTL),
            leader: Leader::Awake,
            to_leader: Vec::new(),
            to_follower: Vec::new(),
            touched: false,
            // Creating the session is a committed write and counts as the first renewal.
            left: TTL,
            renewal: Renewal::None,
            sent: 0,
            answered: 0,
            failovers: 0,
            sleeps: 0,
            reconnects: 0,
            proven: false,
            synced_twice: false,
        }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([
            Tick, Begin, Follower, Leader, Ping, Sleep, Wake, ClientPing, Expire, Reconnect, Failover,
        ]);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Tick => state.tick()?,
            Action::Begin => self.begin(&mut state)?,
            Action::Follower => self.follower(&mut state)?,
            Action::Leader => Self::leader(&mut state)?,
            Action::ClientPing => {
                state.touched = true;
                if self.0 == Proof::PingsTrusted && state.left > 0 {
                    state.left = TTL;
                }
            }
            _ => Self::faults(&mut state, action)?,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(S1, |_: &Self, state: &State| state.left == 0 || state.session.is_some()),
            Property::sometimes("a proven renewal", |_: &Self, state: &State| state.proven),
            Property::sometimes("a renewal proven after a failover", |_: &Self, state: &State| {
                state.failovers == 1 && state.left == TTL - 1 && state.renewal == Renewal::None
            }),
            Property::sometimes("a second sync", |_: &Self, state: &State| state.synced_twice),
            Property::sometimes(
                "a session that expires while its writes are in flight",
                |_: &Self, state: &State| state.session.is_none() && state.renewal != Renewal::None,
            ),
            Property::sometimes("a leader that was paused", |_: &Self, state: &State| {
                matches!(state.leader, Leader::PingDue { .. })
            }),
        ]
    }
}

const S1: &str = "S1: the session exists until the deadline";

#[test]
fn one_renewal_behind_is_proof() {
    holds("zookeeper, one renewal behind", ZkProof(Proof::OneBehind), 200_000);
}

#[test]
fn naive_proofs_are_caught() {
    breaks("zookeeper, pings trusted", ZkProof(Proof::PingsTrusted), S1);
    breaks("zookeeper, until the client says expired", ZkProof(Proof::ClientsExpired), S1);
    breaks("zookeeper, a write proves itself", ZkProof(Proof::NotBehind), S1);
    breaks("zookeeper, no gap between renewals", ZkProof(Proof::NoGap), S1);
    breaks("zookeeper, no sync before the write", ZkProof(Proof::NoSync), S1);
    breaks("zookeeper, a slow sync is not repeated", ZkProof(Proof::OneSync), S1);
}

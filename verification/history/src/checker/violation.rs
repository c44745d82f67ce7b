//! The properties that the checker verifies ([`Law`]), and the evidence that a run violated one
//! ([`Violation`]).

use std::fmt;

use serde::Serialize;

/// The laws of a history: the externally observable part of the `Elector` contract.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub enum Law {
    /// Claims never overlap in real time, and no leader starts before its predecessor's deadline.
    S1,
    /// Tokens strictly increase with claim start; none is reused.
    S2,
    /// The sink accepts no token below its maximum, and no unit of work twice.
    S3,
    /// No check succeeds after the deadline, nor after a failure.
    S4,
    /// An observer sees an in-order subsequence of the true leaders, and eventually the current one.
    S5,
    /// An observation started after a claim reports nothing older.
    S6,
    /// With a quorum and a live candidate there is a claim within the bound.
    L1,
    /// When a leader resigns, a waiting candidate is elected within the bound.
    L2,
    /// No record is left behind.
    L3,
    /// Resign ends the leadership, once, and harms no successor.
    L4,
    /// A candidate without a record never claims.
    L5,
    /// A load returns a save that was made, and none older than an acknowledged one, unless it says that it may be stale.
    C1,
    /// After a leadership's load, no save of an earlier one takes effect.
    C2,
    /// The saves of one leadership take effect in their order.
    C3,
    /// A checkpoint that may be stale says so until the next save, and no longer.
    C4,
    /// At most once: no tick starts twice.
    T1,
    /// At least once: no tick is lost, and only an interrupted one is repeated.
    T2,
    /// A shard's work skips no unit, and repeats only one whose save was not acknowledged.
    G1,
    /// After the last fault every shard has an owner, and the members' shares differ by at most one.
    G2,
}

impl Law {
    /// Every law, in order.
    pub const ALL: [Self; 19] = [
        Self::S1,
        Self::S2,
        Self::S3,
        Self::S4,
        Self::S5,
        Self::S6,
        Self::L1,
        Self::L2,
        Self::L3,
        Self::L4,
        Self::L5,
        Self::C1,
        Self::C2,
        Self::C3,
        Self::C4,
        Self::T1,
        Self::T2,
        Self::G1,
        Self::G2,
    ];

    /// Whether the law is purely about safety. The others include a time bound, which a busy machine can miss; S5 has
    /// both a safety part and a bound.
    pub(crate) const fn is_safety(self) -> bool {
        !matches!(self, Self::S5 | Self::L1 | Self::L2 | Self::L3 | Self::G2)
    }

    /// The law in one sentence.
    pub const fn text(self) -> &'static str {
        match self {
            Self::S1 => {
                "claims never overlap in real time, and no leader starts before its predecessor's deadline"
            }
            Self::S2 => "tokens strictly increase with claim start; none is reused",
            Self::S3 => "the sink accepts no token below its maximum, and no unit of work twice",
            Self::S4 => "no check succeeds after the deadline, nor after a failure",
            Self::S5 => "observers see leaders in order, and eventually the current one",
            Self::S6 => "an observation started after a claim reports nothing older",
            Self::L1 => "with a quorum and a live candidate there is a claim within the bound",
            Self::L2 => "after a resignation a waiting candidate is elected within the bound",
            Self::L3 => "no record is left behind",
            Self::L4 => "resign ends the leadership, once, and harms no successor",
            Self::L5 => "a candidate without a record never claims",
            Self::C1 => {
                "a load returns a save that was made, and none older than an acknowledged one, unless it says that it may be stale"
            }
            Self::C2 => "after a leadership's load, no save of an earlier one takes effect",
            Self::C3 => "the saves of one leadership take effect in their order",
            Self::C4 => "a checkpoint that may be stale says so until the next save, and no longer",
            Self::T1 => "at most once: no tick starts twice",
            Self::T2 => "at least once: no tick is lost, and only an interrupted one is repeated",
            Self::G1 => "a shard's work skips no unit, and repeats only one whose save was not acknowledged",
            Self::G2 => "after the last fault every shard has an owner, and the shares differ by at most one",
        }
    }
}

impl fmt::Display for Law {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?} ({})", self.text())
    }
}

/// A broken law, with its evidence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Violation {
    /// The law.
    pub law: Law,
    /// What happened, for a human reader.
    pub message: String,
    /// The start of the violation, on `CLOCK_MONOTONIC`.
    pub from_ns: u64,
    /// The end of the violation.
    pub until_ns: u64,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.law, self.message)
    }
}

//! The name of a candidate's znode, in the layout of Apache Curator's `LeaderLatch`.
//!
//! The name is `_c_<guid>-<id and fields>-latch-<sequence>`; Curator's own latches omit the id. Curator
//! orders the children by what follows the last `latch-`
//! (`StandardLockInternalsDriver.standardFixForSorting`). We use the same order, so Curator's latches and our
//! candidates can share an election.
//!
//! Other recipes (kazoo's `Lock` and `Election`, Curator's mutex) use other names, but draw from the same sequence
//! counter. We count every ephemeral sequential child as part of the queue, so that we do not lead while a client of
//! such a recipe holds its lock.
//!
//! The id is followed by the field `,y`, which says that the owner accepts requests to step down or requeue,
//! by the session's [`Heartbeat`], and by the candidate's attributes. Unknown fields are ignored: see [`record_id`].

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::fmt;

use election_core::backend::{Heartbeat, MAX_FURTHER_AHEAD, check_record_format, record_id, should_log};
use election_core::{CandidateId, Result};
use rand::RngExt;

/// The child of the root that holds the heartbeat znodes.
pub(crate) const SESSIONS: &str = ".sessions";

/// Returns the path of a session's heartbeat znode.
pub(crate) fn heartbeat(root: &str, session: i64) -> String {
    format!("{root}/{SESSIONS}/{session:016x}")
}

/// The child of the root that holds the checkpoints.
pub(crate) const CHECKPOINTS: &str = ".checkpoints";

const PROTECTED: &str = "_c_";
const LATCH: &str = "latch-";
const YIELDS: &str = "y";
const GUID_LEN: usize = 36;

/// The 122 random bits that identify a record, so that it can be found even if the create response is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Guid([u8; 16]);

impl Guid {
    pub(crate) fn random() -> Self {
        let mut bytes: [u8; 16] = rand::rng().random();
        // A version 4 UUID, as Curator uses.
        bytes[6] = bytes[6] & 0x0f | 0x40;
        bytes[8] = bytes[8] & 0x3f | 0x80;
        Self(bytes)
    }

    /// Extracts the guid from the name of a record.
    pub(crate) fn of(name: &str) -> Option<Self> {
        Self::parse(name.strip_prefix(PROTECTED)?.get(..GUID_LEN)?)
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        u128::from_str_radix(&text.replace('-', ""), 16).ok().map(|number| Self(number.to_be_bytes()))
    }
}

impl fmt::Display for Guid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, byte) in self.0.iter().enumerate() {
            let separator = if matches!(i, 4 | 6 | 8 | 10) { "-" } else { "" };
            write!(f, "{separator}{byte:02x}")?;
        }
        Ok(())
    }
}

/// Builds a record's name without the sequence number, which the server appends.
pub(crate) fn prefix(guid: Guid, id: &CandidateId, heartbeat: Option<Heartbeat>, attributes: &str) -> String {
    let heartbeat = heartbeat.as_ref().map(Heartbeat::to_string).unwrap_or_default();
    let separator = if attributes.is_empty() { "" } else { "," };
    format!("{PROTECTED}{guid}-{id},{YIELDS}{heartbeat}{separator}{attributes}-{LATCH}")
}

/// Returns the guid and the attributes of a record, or `None` if its owner does not accept requests to step
/// down or requeue.
pub(crate) fn receiver(name: &str) -> Option<(Guid, &str)> {
    let mut fields = id_and_fields(name)?.splitn(3, ',').skip(1);
    fields.next().filter(|field| *field == YIELDS)?;
    Some((Guid::of(name)?, fields.next().unwrap_or_default()))
}

/// Returns the heartbeat that a record names, or `None` if the record may not be evicted.
pub(crate) fn heartbeat_of(name: &str) -> Option<Heartbeat> {
    Heartbeat::of(id_and_fields(name)?)
}

/// Strips the sequence number from the path of a record in our layout. Returns `None` for any other path.
pub(crate) fn without_sequence(path: &str) -> Option<&str> {
    let name = path.rsplit_once('/').map_or(path, |(_, name)| name);
    Sequence::of(name).filter(|_| name.starts_with(PROTECTED))?;
    let sequence = name.len() - name.rfind(LATCH)? - LATCH.len();
    Some(&path[..path.len() - sequence])
}

/// Returns whether a new record has no valid position because the election's sequence counter has overflowed,
/// after 2³¹ joins. Since ZooKeeper 3.6 the counter stays at `i32::MAX` and every new child gets that number,
/// except that concurrent creates may get a negative number.
pub(crate) fn has_overflowed(own: &str) -> bool {
    Sequence::of(own).is_some_and(|Sequence(number)| number == i64::from(i32::MAX) || number < 0)
}

/// A record's position in the queue: the number that the server appended to its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sequence(i64);

impl Sequence {
    /// Parses the sequence number in a child's name. Returns `None` if the name has none.
    pub(crate) fn of(name: &str) -> Option<Self> {
        if let Some((_, digits)) = name.rsplit_once(LATCH) {
            return digits.parse().ok().map(Self);
        }
        let digits =
            name.as_bytes().last_chunk::<10>().filter(|digits| digits.iter().all(u8::is_ascii_digit))?;
        Some(Self(digits.iter().fold(0, |number, digit| number * 10 + i64::from(digit - b'0'))))
    }
}

/// Returns whether a child is neither one of our records nor a Curator latch. Such a child is a candidate
/// only if it is sequential and ephemeral.
pub(crate) fn is_foreign(name: &str) -> bool {
    !name.contains(LATCH)
}

/// Logs the children of an election's znode that are neither ours nor Curator's.
pub(crate) fn warn_foreign_children(election: &str, children: &[String]) {
    let foreign = || children.iter().filter(|child| is_foreign(child));
    // Prefer to report a child with a sequence number, because it may be another recipe's candidate.
    let Some(first) = foreign().min_by_key(|child| Sequence::of(child).is_none()) else { return };
    if !should_log(&format!("{election}/{first}")) {
        return;
    }
    let others = foreign().count() - 1;
    if Sequence::of(first).is_some() {
        tracing::warn!(
            election,
            record = first,
            others,
            "another ZooKeeper recipe uses this election's znode. Our candidates wait behind its records, but its clients do \
             not wait for ours, so there may be two leaders: move those clients to another znode (or, for kazoo's `Lock`, \
             set `extra_lock_patterns=[\"latch-\"]`)"
        );
    } else {
        tracing::warn!(
            election,
            znode = first,
            others,
            "this election's znode has children that are not candidates, such as data or the root of other \
             elections. They are ignored, but slow down each campaign: move them to another znode"
        );
    }
}

impl Ord for Sequence {
    /// Compares with wrapping arithmetic, so that a record whose sequence number has overflowed to a negative
    /// value still sorts last: see [`has_overflowed`]. (Curator compares strings, which would put it before
    /// the leader.)
    fn cmp(&self, other: &Self) -> Ordering {
        match (i32::try_from(self.0), i32::try_from(other.0)) {
            (Ok(a), Ok(b)) => a.wrapping_sub(b).cmp(&0),
            _ => self.0.cmp(&other.0),
        }
    }
}

impl PartialOrd for Sequence {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A candidate's position among the children of its election.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Position<'a> {
    /// The candidate's record is not among the children.
    Absent,
    /// The candidate's record is first.
    First,
    /// Other records are ahead.
    Behind {
        /// The predecessor.
        ahead: &'a str,
        /// Up to [`MAX_FURTHER_AHEAD`] records ahead of the predecessor, nearest first.
        further: Vec<&'a str>,
    },
}

// A waiter takes an empty `further` as proof that only one record is ahead.
const _: () = assert!(MAX_FURTHER_AHEAD > 0);

/// Returns the position of the record named `own`.
pub(crate) fn position<'a>(children: &'a [String], own: &str) -> Position<'a> {
    let Some(sequence) = Sequence::of(own).filter(|_| children.iter().any(|child| child == own)) else {
        return Position::Absent;
    };
    let numbered = children.iter().filter_map(|name| Some((Sequence::of(name)?, name.as_str())));
    let earlier = numbered.filter(|(theirs, _)| *theirs < sequence);
    let mut earlier: BinaryHeap<_> = earlier.map(|(Sequence(number), name)| (number, name)).collect();
    let mut nearest = std::iter::from_fn(|| earlier.pop()).map(|(_, name)| name);
    match nearest.next() {
        None => Position::First,
        Some(ahead) => Position::Behind { ahead, further: nearest.take(MAX_FURTHER_AHEAD).collect() },
    }
}

/// Returns the first candidate among the children of an election, which is the leader.
pub(crate) fn first<'a>(children: impl IntoIterator<Item = &'a String>) -> Option<&'a str> {
    let candidates = children.into_iter().filter_map(|name| Some((Sequence::of(name)?, name.as_str())));
    candidates.min_by(|(a, _), (b, _)| a.cmp(b)).map(|(_, name)| name)
}

/// Returns the candidates among the children of an election, in queue order.
pub(crate) fn queue(mut children: Vec<String>) -> Vec<String> {
    // Negative numbers sort last: see `has_overflowed`.
    let place = |name: &String| Sequence::of(name).map(|Sequence(number)| (number < 0, number));
    children.retain(|name| place(name).is_some());
    children.sort_by_key(place);
    children
}

/// Returns the candidate id in a record's name. For another client's record, returns the whole name.
pub(crate) fn candidate_id(name: &str) -> &str {
    id_and_fields(name).map_or(name, record_id)
}

/// Checks that this version of the library can read the record's format.
///
/// # Errors
/// Returns the errors of [`check_record_format`].
pub(crate) fn check_format(name: &str) -> Result<()> {
    id_and_fields(name).map_or(Ok(()), check_record_format)
}

fn id_and_fields(name: &str) -> Option<&str> {
    let (head, _) = name.strip_prefix(PROTECTED)?.rsplit_once(LATCH)?;
    head.get(GUID_LEN..)?.strip_prefix('-')?.strip_suffix('-').filter(|id| !id.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CURATOR: &str = "_c_c8f31b9b-9c6d-4d0f-8d55-0e5d1c6f3a11-latch-0000000007";

    fn id(id: &str) -> CandidateId {
        CandidateId::new(id).unwrap()
    }

    #[test]
    fn id_and_sequence_round_trip() {
        for candidate in ["worker-1", "latch-", "a-latch-9", "x"] {
            let name = format!("{}0000000042", prefix(Guid::random(), &id(candidate), None, ""));
            assert_eq!(candidate_id(&name), candidate);
            assert_eq!(Sequence::of(&name), Some(Sequence(42)));
            // Curator sorts by what follows the last "latch-".
            assert_eq!(&name[name.rfind("latch-").unwrap() + 6..], "0000000042");
        }
        assert_ne!(Guid::random(), Guid::random());
    }

    #[test]
    fn only_a_marked_record_receives_requests() {
        let guid = Guid::random();
        for attributes in ["", "p=7", "p=7,y,latch"] {
            let name = format!("{}0000000042", prefix(guid, &id("y"), None, attributes));
            assert_eq!(receiver(&name), Some((guid, attributes)));
            assert_eq!(candidate_id(&name), "y");
        }
        assert_eq!(receiver(CURATOR), None);
        for id in ["y", "a,zone=eu"] {
            assert_eq!(receiver(&format!("_c_{guid}-{id}-latch-0000000042")), None, "{id}");
        }
    }

    #[test]
    fn the_id_of_a_foreign_record_is_its_name() {
        assert_eq!(candidate_id(CURATOR), CURATOR);
        assert_eq!(candidate_id("latch-0000000001"), "latch-0000000001");
        assert_eq!(candidate_id("_c_short-latch-1"), "_c_short-latch-1");
        assert_eq!(Sequence::of(CURATOR), Some(Sequence(7)));
    }

    #[test]
    fn children_without_a_sequence_are_not_candidates() {
        for name in ["notes", "latch-", "latch-x", "2026-12", "x000000001"] {
            assert_eq!(Sequence::of(name), None, "{name}");
        }
    }

    #[test]
    fn records_of_other_recipes_have_a_sequence() {
        let kazoo = "d8f31b9b9c6d4d0f8d550e5d1c6f3a11__lock__0000000012";
        let mutex = "_c_c8f31b9b-9c6d-4d0f-8d55-0e5d1c6f3a11-lock-0000000012";
        for name in [kazoo, mutex] {
            assert_eq!(Sequence::of(name), Some(Sequence(12)), "{name}");
            assert!(is_foreign(name) && without_sequence(name).is_none(), "{name}");
        }
        assert!(!is_foreign(CURATOR));
    }

    #[test]
    fn a_candidate_waits_for_its_predecessor() {
        let children: Vec<String> =
            ["b-latch-0000000003", CURATOR, "notes", "a-latch-0000000010"].map(Into::into).into();
        assert_eq!(position(&children, "b-latch-0000000003"), Position::First);
        let behind = |ahead, further| Position::Behind { ahead, further };
        assert_eq!(position(&children, CURATOR), behind("b-latch-0000000003", vec![]));
        assert_eq!(position(&children, "a-latch-0000000010"), behind(CURATOR, vec!["b-latch-0000000003"]));
        // A deleted record never leads, even if it has the lowest sequence.
        assert_eq!(position(&children, "gone-latch-0000000001"), Position::Absent);
        assert_eq!(first(&children), Some("b-latch-0000000003"));
        assert_eq!(queue(children), ["b-latch-0000000003", CURATOR, "a-latch-0000000010"]);
        assert_eq!(first(&["notes".to_owned()]), None);
    }

    #[test]
    fn an_overflowed_sequence_is_detected_and_sorts_last() {
        for name in ["x-latch-2147483647", "x-latch--2147483648", "x-latch--2147483647"] {
            assert!(has_overflowed(name), "{name}");
        }
        for name in ["x-latch-0000000000", "x-latch-2147483646", "notes"] {
            assert!(!has_overflowed(name), "{name}");
        }
        // Records from before the overflow keep their positions.
        let children: Vec<String> = ["x-latch--2147483648", "y-latch-2147483646"].map(Into::into).into();
        assert_eq!(first(&children), Some("y-latch-2147483646"));
        assert_eq!(position(&children, "y-latch-2147483646"), Position::First);
    }
}

//! [`Announcement`]: the state that a member publishes to the group, as the value of its candidate record.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use election_core::Result;
use election_core::recipe::{parameters, unknown_format};

use super::group::MAX_SHARDS;

/// A member's health, as determined by its circuit breaker ([`Breaker`](super::breaker::Breaker)).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Standing {
    #[default]
    Good,
    Suspect,
    Suspended,
    Probation,
}

const STANDINGS: [(Standing, &str); 3] =
    [(Standing::Suspect, "suspect"), (Standing::Suspended, "suspended"), (Standing::Probation, "probation")];

/// The state that a member publishes to the group. It is encoded as a URL query:
/// `shards=64&limit=1000&rank=7`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Announcement {
    pub(super) shards: u32,
    pub(super) limit: u32,
    /// The member's position in the order in which shards are shared out, or `None` while the member is new
    /// and still waits for its share. If the shards do not divide evenly, the members with the lowest ranks get
    /// one extra shard.
    pub(super) rank: Option<u64>,
    /// Whether the member is leaving. A leaving member should own no shards, and a new member inherits its
    /// position in the order in which shards are shared out.
    pub(super) is_leaving: bool,
    /// Set when the whole group starts, by a member that has finished waiting for others to join. The member
    /// with this id and all members that precede it in the queue then get their shares at once, even if they
    /// have not announced a rank yet.
    pub(super) last_founder: Option<String>,
    pub(super) standing: Standing,
    /// Whether the member's work is failing. See
    /// [`Breaker::is_unhealthy`](super::breaker::Breaker::is_unhealthy).
    pub(super) is_unhealthy: bool,
    /// The minimum time for which this member asks new members to wait before they get their share of the
    /// shards. See [`Quarantine`](super::quarantine::Quarantine).
    pub(super) quarantine: Option<Duration>,
    /// The number of shards that the member keeps while suspended: those that are not failing, and those whose
    /// failure is blamed on the shard itself (*poisoned* shards).
    pub(super) keeps: u32,
    /// The member's shards whose work was told to stop, but has not returned in time.
    pub(super) overdue: BTreeSet<u32>,
    /// The member's shards whose work keeps failing.
    pub(super) failing: BTreeSet<u32>,
    /// The shards that have failed only on this member. The member is handing them to other members, or has
    /// already done so.
    pub(super) avoids: BTreeSet<u32>,
}

impl Announcement {
    /// Encodes the announcement, truncating the lists of shards to fit into `max_bytes`.
    pub(super) fn encode(&self, max_bytes: usize) -> Bytes {
        let fields = [
            Some(format!("shards={}&limit={}", self.shards, self.limit)),
            self.rank.map(|rank| format!("rank={rank}")),
            self.is_leaving.then(|| "leaving=true".to_owned()),
            self.last_founder.as_ref().map(|id| format!("last_founder={id}")),
            STANDINGS.iter().find(|(it, _)| *it == self.standing).map(|(_, name)| format!("standing={name}")),
            (self.keeps > 0).then(|| format!("keeps={}", self.keeps)),
            self.is_unhealthy.then(|| "unhealthy=true".to_owned()),
            self.quarantine.map(|length| format!("quarantine={}", length.as_secs())),
        ];
        let mut value = fields.into_iter().flatten().collect::<Vec<_>>().join("&");
        // A shard that is both failing and avoided is listed only once, under `gives_up`. That list comes
        // before `failing` and `avoids`, so that those two lists are truncated first.
        for (name, shards) in [
            ("overdue", &self.overdue),
            ("gives_up", &(&self.failing & &self.avoids)),
            ("failing", &(&self.failing - &self.avoids)),
            ("avoids", &(&self.avoids - &self.failing)),
        ] {
            let mut separator = format!("&{name}=");
            for range in Vec::from_iter(shards).chunk_by(|shard, next| **shard + 1 == **next) {
                let range = match range {
                    [first, .., last] => format!("{separator}{first}-{last}"),
                    _ => format!("{separator}{}", range[0]),
                };
                if value.len() + range.len() > max_bytes {
                    break;
                }
                value += &range;
                separator = ",".into();
            }
        }
        value.into()
    }

    /// Returns whether the member wants another member to take `shard`.
    pub(super) fn gives_up(&self, shard: u32) -> bool {
        self.standing == Standing::Suspended && self.failing.contains(&shard) && self.avoids.contains(&shard)
    }

    /// Fails if `value` is an announcement, or the group's checkpoint, in a later format. Format 1 has no field `format`.
    pub(super) fn check_format(value: &[u8]) -> Result<()> {
        let mut fields = parameters(str::from_utf8(value).unwrap_or_default()).flatten();
        match fields.find(|(name, format)| *name == "format" && matches!(format.parse(), Ok(2u32..))) {
            Some((_, format)) => Err(unknown_format("the shard group", &format)),
            None => Ok(()),
        }
    }

    /// Decodes an announcement. Unknown fields are ignored, because a later version may add fields.
    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let mut announcement = Self::default();
        for field in parameters(str::from_utf8(value).ok()?) {
            match field.ok()? {
                ("shards", value) => announcement.shards = value.parse().ok()?,
                ("limit", value) => announcement.limit = value.parse().ok()?,
                ("rank", value) => announcement.rank = Some(value.parse().ok()?),
                ("leaving", value) => announcement.is_leaving = value.parse().ok()?,
                ("last_founder", value) => announcement.last_founder = Some(value),
                ("standing", value) => {
                    let known = STANDINGS.iter().find(|(_, name)| *name == value);
                    announcement.standing = known.map_or(Standing::Suspect, |(standing, _)| *standing);
                }
                ("keeps", value) => announcement.keeps = value.parse().ok()?,
                ("unhealthy", value) => announcement.is_unhealthy = value.parse().ok()?,
                ("quarantine", value) => {
                    announcement.quarantine = Some(Duration::from_secs(value.parse().ok()?))
                }
                ("overdue", value) => announcement.overdue = decode_ranges(&value)?,
                ("gives_up", value) => {
                    announcement.failing.extend(decode_ranges(&value)?);
                    announcement.avoids.extend(decode_ranges(&value)?);
                }
                ("failing", value) => announcement.failing.extend(decode_ranges(&value)?),
                ("avoids", value) => announcement.avoids.extend(decode_ranges(&value)?),
                _ => {}
            }
        }
        Some(announcement)
    }
}

fn decode_ranges(ranges: &str) -> Option<BTreeSet<u32>> {
    let mut shards = BTreeSet::new();
    for range in ranges.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let next = shards.last().map_or(0, |last| last + 1);
        shards.extend(next.max(first.parse().ok()?)..=MAX_SHARDS.min(last.parse().ok()?));
    }
    Some(shards)
}

#[cfg(test)]
mod tests {
    use super::{Announcement, Standing};

    #[test]
    fn the_format_of_an_announcement_is_fixed_and_unknown_fields_are_skipped() {
        let stored = "shards=64&limit=1000&rank=7&leaving=true&last_founder=a&standing=suspect&keeps=2\
                      &unhealthy=true&quarantine=60&overdue=0&gives_up=7&failing=8&avoids=1,3-5";
        let announcement = Announcement::decode(format!("{stored}&zone=eu").as_bytes()).unwrap();
        assert_eq!(announcement.encode(stored.len()), stored);
        assert_eq!(announcement.encode(stored.len() - 1), stored.trim_end_matches(",3-5"));
    }

    #[test]
    fn half_of_a_members_shards_on_kubernetes_can_be_given_up() {
        let shards = || (100..164).step_by(2);
        let announcement = Announcement {
            shards: 192,
            limit: 64,
            rank: Some(u64::MAX),
            standing: Standing::Suspended,
            keeps: 32,
            failing: shards().collect(),
            avoids: shards().collect(),
            ..Announcement::default()
        };
        let read = Announcement::decode(&announcement.encode(256)).unwrap();
        assert!(shards().all(|shard| read.gives_up(shard)));
    }
}

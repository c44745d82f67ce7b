//! [`Announcement`]: the value of a member's record.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use election_core::recipe::parameters;

use super::group::MAX_SHARDS;

/// What a member's [`Breaker`](super::breaker::Breaker) has concluded.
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

/// What a member says in the value of its record, as a URL's query: `shards=64&limit=1000&rank=7`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Announcement {
    pub(super) shards: u32,
    pub(super) limit: u32,
    /// `None` until it has settled. The lowest ranks get the remainder of the shards.
    pub(super) rank: Option<u64>,
    /// It has no quota any more, and its rank goes to its heir.
    pub(super) is_leaving: bool,
    /// It has ended a cold start: this member and those ahead of it have settled too, even if they do not say so yet.
    pub(super) last_founder: Option<String>,
    pub(super) standing: Standing,
    /// See [`Breaker::is_unhealthy`](super::breaker::Breaker::is_unhealthy).
    pub(super) is_unhealthy: bool,
    /// The length of the [`Quarantine`](super::quarantine::Quarantine) that this member requests for new members.
    pub(super) quarantine: Option<Duration>,
    /// How many shards it keeps while it is suspended: those that have not failed, and the poisoned ones.
    pub(super) keeps: u32,
    /// Its shards whose work was told to stop long ago, and has not returned.
    pub(super) overdue: BTreeSet<u32>,
    /// Its shards whose work keeps failing.
    pub(super) failing: BTreeSet<u32>,
    /// The shards that it gives up during a suspension, or has given up before, because they have failed only there.
    pub(super) avoids: BTreeSet<u32>,
}

impl Announcement {
    /// Lists as many shards as fit into `max_bytes`.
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
        // No shard is listed twice, so that those that it gives up are the last to be cut off.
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

    /// Whether the member wants to be rid of this shard.
    pub(super) fn gives_up(&self, shard: u32) -> bool {
        self.standing == Standing::Suspended && self.failing.contains(&shard) && self.avoids.contains(&shard)
    }

    /// Skips unknown fields, which a later version may add.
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

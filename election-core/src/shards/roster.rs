//! [`Roster`]: the members' quotas and parts, as pure functions of the group's queue and the shards' owners.
//!
//! All members compute the same from the same lists, so they rarely want the same shard. If they do, the shard's election
//! decides.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;

use crate::elector::CandidateStatus;
use crate::query;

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
}

impl Announcement {
    pub(super) fn encode(&self) -> Bytes {
        let fields = [
            Some(format!("shards={}&limit={}", self.shards, self.limit)),
            self.rank.map(|rank| format!("rank={rank}")),
            self.is_leaving.then(|| "leaving=true".to_owned()),
            self.last_founder.as_ref().map(|id| format!("last_founder={id}")),
        ];
        fields.into_iter().flatten().collect::<Vec<_>>().join("&").into()
    }

    /// Skips unknown fields, which a later version may add.
    fn decode(value: &[u8]) -> Option<Self> {
        let mut announcement = Self::default();
        for field in query::parameters(str::from_utf8(value).ok()?) {
            match field.ok()? {
                ("shards", value) => announcement.shards = value.parse().ok()?,
                ("limit", value) => announcement.limit = value.parse().ok()?,
                ("rank", value) => announcement.rank = Some(value.parse().ok()?),
                ("leaving", value) => announcement.is_leaving = value.parse().ok()?,
                ("last_founder", value) => announcement.last_founder = Some(value),
                _ => {}
            }
        }
        Some(announcement)
    }
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) id: String,
    pub(super) announced: Announcement,
    /// The announced rank, or that which it has as a founder or an heir. `None` if it is a newcomer or leaving.
    pub(super) rank: Option<u64>,
}

/// The members of a group at one moment.
#[derive(Debug, Default)]
pub(super) struct Roster {
    /// In the order of joining.
    pub(super) members: Vec<Entry>,
    /// The ids of the members that have a rank, in its order, with their quotas.
    pub(super) quotas: Vec<(String, u32)>,
}

impl Roster {
    /// Leaves out candidates that are not members with this number of shards: those are about to be refused.
    pub(super) fn new(shards: u32, queue: Vec<CandidateStatus>) -> Self {
        let entry = |candidate: CandidateStatus| {
            let announced = Announcement::decode(&candidate.value).filter(|it| it.shards == shards)?;
            Some(Entry {
                id: candidate.id,
                rank: announced.rank.filter(|_| !announced.is_leaving),
                announced,
            })
        };
        let mut members: Vec<_> = queue.into_iter().filter_map(entry).collect();
        rank_founders(&mut members);
        rank_heirs(&mut members);
        Self { quotas: quotas(shards, &members), members }
    }

    pub(super) fn member(&self, id: &str) -> Option<&Entry> {
        self.members.iter().find(|member| member.id == id)
    }

    pub(super) fn quota(&self, id: &str) -> u32 {
        self.quotas.iter().find(|(member, _)| member == id).map_or(0, |(_, quota)| *quota)
    }

    /// Returns the sum of the quotas.
    pub(super) fn assigned(&self) -> u32 {
        self.quotas.iter().map(|(_, quota)| quota).sum()
    }

    /// Returns the rank with which the newcomer `id` settles: the last, so that no other member's quota grows.
    pub(super) fn next_rank(&self, id: &str) -> u64 {
        let last = self.members.iter().filter_map(|member| member.rank).max();
        rank(last.map_or(0, |last| (last >> 32) + 1), id)
    }

    /// Returns the shards that the member `id` should campaign for, given the id of each shard's owner.
    ///
    /// The spare shards are dealt out in the order of their numbers. So when one has moved, the others stay in the same
    /// parts, and members agree although they list at different moments.
    pub(super) fn part(&self, id: &str, owners: &[Option<&str>]) -> BTreeSet<u32> {
        let mut room: HashMap<&str, u32> = self.quotas.iter().map(|(id, quota)| (&**id, *quota)).collect();
        let mut spare = Vec::new();
        for (shard, owner) in (0..).zip(owners) {
            match owner.and_then(|owner| room.get_mut(owner)) {
                Some(room) if *room > 0 => *room -= 1,
                _ => spare.push(shard),
            }
        }
        let mut takers: Vec<&str> = Vec::new();
        for (member, _) in &self.quotas {
            takers.extend(std::iter::repeat_n(&**member, room[&**member] as usize));
        }
        // If the limits leave shards over, vacant ones come first.
        spare.sort_by_key(|shard| owners[*shard as usize].is_some());
        spare.truncate(takers.len());
        spare.sort_unstable();
        spare.into_iter().zip(takers).filter(|(_, taker)| *taker == id).map(|(shard, _)| shard).collect()
    }
}

/// The hash keeps apart the ranks of members that settle at the same time.
fn rank(generation: u64, id: &str) -> u64 {
    (generation << 32) | u64::from(crc32fast::hash(id.as_bytes()))
}

fn is_newcomer(member: &Entry) -> bool {
    member.rank.is_none() && !member.announced.is_leaving
}

/// One record settles all founders at once. Otherwise the first to settle would take every shard.
fn rank_founders(members: &mut [Entry]) {
    let named: BTreeSet<_> =
        members.iter().filter_map(|member| member.announced.last_founder.as_ref()).collect();
    let founders = members.iter().rposition(|member| named.contains(&member.id)).map_or(0, |last| last + 1);
    for member in members[..founders].iter_mut().filter(|member| is_newcomer(member)) {
        member.rank = Some(rank(0, &member.id));
    }
}

/// An heir has its rank from the moment that the member is leaving, so the other quotas never change. It is the youngest
/// newcomer, because older records may be what a crash loop has left.
fn rank_heirs(members: &mut [Entry]) {
    let leaving = members.iter().filter(|member| member.announced.is_leaving);
    let mut ranks: Vec<_> = leaving.filter_map(|member| member.announced.rank).collect();
    ranks.retain(|rank| members.iter().all(|member| member.rank != Some(*rank)));
    for (heir, rank) in members.iter_mut().rev().filter(|member| is_newcomer(member)).zip(ranks) {
        heir.rank = Some(rank);
    }
}

/// Deals out the shards one by one in the order of rank, skipping members at their limit.
fn quotas(shards: u32, members: &[Entry]) -> Vec<(String, u32)> {
    let mut ranked: Vec<_> = members.iter().filter(|member| member.rank.is_some()).collect();
    ranked.sort_by_key(|member| member.rank);
    let mut quotas: Vec<_> = ranked.iter().map(|member| (member.id.clone(), 0)).collect();
    let mut open: Vec<_> = (0..ranked.len()).collect();
    let mut left = shards as usize;
    while left > 0 && !open.is_empty() {
        open.retain(|&index| quotas[index].1 < ranked[index].announced.limit);
        open.truncate(left);
        open.iter().for_each(|&index| quotas[index].1 += 1);
        left -= open.len();
    }
    quotas
}

#[cfg(test)]
mod tests {
    use super::Announcement;

    #[test]
    fn the_format_of_an_announcement_is_fixed_and_unknown_fields_are_skipped() {
        let stored = "shards=64&limit=1000&rank=7&leaving=true&last_founder=a";
        let announcement = Announcement::decode(format!("{stored}&zone=eu").as_bytes()).unwrap();
        assert_eq!(announcement.encode(), stored);
    }
}

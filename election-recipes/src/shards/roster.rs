//! [`Roster`]: the members' quotas and parts, as pure functions of the group's queue and the shards' owners.
//!
//! All members compute the same from the same lists, so they rarely want the same shard. If they do, the shard's election
//! decides.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use election_core::CandidateStatus;

use super::announcement::{Announcement, Standing};

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) id: String,
    pub(super) announced: Announcement,
    /// The announced rank, or that which it has as a founder or an heir. `None` if it is a newcomer or leaving.
    pub(super) rank: Option<u64>,
}

impl Entry {
    pub(super) fn is_healthy(&self) -> bool {
        self.rank.is_some() && !self.announced.is_unhealthy
    }
}

/// The members of a group at one moment.
#[derive(Debug, Default)]
pub(super) struct Roster {
    /// In the order of joining.
    pub(super) members: Vec<Entry>,
    /// The ids of the members that have a rank, in its order, and of the newcomers that get shards, with their quotas.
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

    /// Whether another member than `id` is in good standing and below its limit.
    pub(super) fn has_room_beside(&self, id: &str) -> bool {
        let mut others = self.members.iter().filter(|it| it.id != id && it.rank.is_some());
        others.any(|it| it.announced.standing == Standing::Good && self.quota(&it.id) < it.announced.limit)
    }

    /// Returns how long new members must wait. Only members that could take more shards instead may delay them.
    pub(super) fn quarantine(&self) -> Duration {
        let healthy = self.members.iter().filter(|it| it.is_healthy());
        let length = |it: &Entry| it.announced.quarantine.filter(|_| self.quota(&it.id) < it.announced.limit);
        healthy.filter_map(length).max().unwrap_or_default()
    }

    /// Returns the standing of the member on which `shard` is failing, if any.
    pub(super) fn fails_on(&self, shard: u32) -> Option<Standing> {
        Some(self.member_failing(shard)?.announced.standing)
    }

    fn member_failing(&self, shard: u32) -> Option<&Entry> {
        self.members.iter().find(|it| it.announced.failing.contains(&shard))
    }

    pub(super) fn failing(&self) -> BTreeSet<u32> {
        self.members.iter().flat_map(|it| &it.announced.failing).copied().collect()
    }

    /// Returns a new rank for `id`: the last, so that no other member's quota grows.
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
        // Shards that their owner gives up move first. Other failing shards move last, so that a probation is not
        // decided by a shard's own fault. So do those that a member has given up before, or they would fail there again.
        let failing = self.failing();
        let avoided: BTreeSet<_> = self.members.iter().flat_map(|it| &it.announced.avoids).collect();
        let is_given_up = |shard: u32, owner: Option<&str>| {
            failing.contains(&shard)
                && owner.and_then(|id| self.member(id)).is_some_and(|owner| owner.announced.gives_up(shard))
        };
        // A failing shard is vacant for a moment between two attempts.
        let owner = |shard: u32| owners[shard as usize].or_else(|| Some(&self.member_failing(shard)?.id));
        let mut shards: Vec<_> = (0..owners.len() as u32).map(|shard| (shard, owner(shard))).collect();
        shards.sort_by_cached_key(|(shard, owner)| {
            (is_given_up(*shard, *owner), !failing.contains(shard), !avoided.contains(shard))
        });
        for (shard, owner) in shards {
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
///
/// Heirs that have read the queue at different moments may announce the same rank. The older one then gets another.
fn rank_heirs(members: &mut [Entry]) {
    let has_quarantine = members.iter().any(|it| it.is_healthy() && it.announced.quarantine.is_some());
    let leaving = members.iter().filter(|member| member.announced.is_leaving);
    // Otherwise the replacement of a broken process would bypass the quarantine as its heir.
    let leaving = leaving.filter(|member| !(has_quarantine && member.announced.is_unhealthy));
    let ranks: Vec<_> = leaving.filter_map(|member| member.announced.rank).collect();
    let mut taken = BTreeSet::new();
    let (duplicates, others): (Vec<_>, Vec<_>) =
        members.iter_mut().rev().partition(|member| member.rank.is_some_and(|rank| !taken.insert(rank)));
    for heir in duplicates.into_iter().chain(others.into_iter().filter(|member| is_newcomer(member))) {
        let following = heir.rank.into_iter().flat_map(|rank| rank..=u64::MAX);
        heir.rank = ranks.iter().copied().chain(following).find(|rank| taken.insert(*rank));
    }
}

fn quotas(shards: u32, members: &[Entry]) -> Vec<(String, u32)> {
    let mut ranked: Vec<_> = members.iter().filter(|it| it.rank.is_some()).map(|it| (it, 0)).collect();
    ranked.sort_by_key(|(member, _)| member.rank);
    let mut left = shards;
    deal(&mut left, &mut ranked, |member| match member.standing {
        Standing::Good | Standing::Suspect => member.limit,
        Standing::Probation => member.limit.min(member.keeps.saturating_add(1)),
        Standing::Suspended => member.limit.min(member.keeps),
    });
    // Unless it is a cold start, what is left over goes to newcomers. The oldest is first, so that a join takes from none.
    let mut newcomers = Vec::new();
    if left < shards {
        for member in members.iter().filter(|member| is_newcomer(member)) {
            let quota = left.min(member.announced.limit);
            left -= quota;
            newcomers.extend((quota > 0).then_some((member, quota)));
        }
    }
    // An owner whose work has failed is better than none.
    deal(&mut left, &mut ranked, |member| member.limit);
    ranked.into_iter().chain(newcomers).map(|(member, quota)| (member.id.clone(), quota)).collect()
}

/// Deals out the shards that are `left` one by one, skipping members at their `limit`.
fn deal(left: &mut u32, quotas: &mut [(&Entry, u32)], limit: impl Fn(&Announcement) -> u32) {
    let mut open: Vec<_> = quotas.iter_mut().collect();
    while !open.is_empty() {
        open.retain(|(member, quota)| *quota < limit(&member.announced));
        open.truncate(*left as usize);
        for (_, quota) in &mut open {
            *quota += 1;
            *left -= 1;
        }
    }
}

//! [`Roster`]: computes each member's quota and the shards that it should campaign for (its *part*). Both are
//! pure functions of the group's queue and the shards' owners.
//!
//! All members compute the same result from the same input, so two members rarely want the same shard. If
//! they do, the shard's election decides between them.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use election_core::CandidateStatus;

use super::announcement::{Announcement, Standing};

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) id: String,
    pub(super) announced: Announcement,
    /// The member's position in the order in which shards are shared out. The member announced this rank,
    /// received it when the whole group started, or inherited it from a leaving member. `None` if the member is
    /// leaving, or is new and still waits for its share.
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
    /// The members, in the order in which they joined.
    pub(super) members: Vec<Entry>,
    /// Member ids with their quotas: first the ranked members in rank order, then the newcomers that get
    /// shards.
    pub(super) quotas: Vec<(String, u32)>,
}

impl Roster {
    /// Builds the roster from the group's queue. Ignores candidates that do not announce the same number of
    /// shards, because they are about to be refused.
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

    /// Returns whether a member other than `id` is in good standing (its circuit breaker reports no problem),
    /// and may own more shards.
    pub(super) fn has_room_beside(&self, id: &str) -> bool {
        let mut others = self.members.iter().filter(|it| it.id != id && it.rank.is_some());
        others.any(|it| it.announced.standing == Standing::Good && self.quota(&it.id) < it.announced.limit)
    }

    /// Returns the minimum time for which new members must wait before they get their share of the shards.
    /// Only healthy members with room for more shards may request such a wait.
    pub(super) fn quarantine(&self) -> Duration {
        let healthy = self.members.iter().filter(|it| it.is_healthy());
        let length = |it: &Entry| it.announced.quarantine.filter(|_| self.quota(&it.id) < it.announced.limit);
        healthy.filter_map(length).max().unwrap_or_default()
    }

    /// Returns the circuit breaker state of the member on which `shard` is failing, if any.
    pub(super) fn fails_on(&self, shard: u32) -> Option<Standing> {
        Some(self.member_failing(shard)?.announced.standing)
    }

    fn member_failing(&self, shard: u32) -> Option<&Entry> {
        self.members.iter().find(|it| it.announced.failing.contains(&shard))
    }

    pub(super) fn failing(&self) -> BTreeSet<u32> {
        self.members.iter().flat_map(|it| &it.announced.failing).copied().collect()
    }

    /// Returns a rank for `id` that follows all existing ranks, so that no other member's quota grows.
    pub(super) fn next_rank(&self, id: &str) -> u64 {
        let last = self.members.iter().filter_map(|member| member.rank).max();
        rank(last.map_or(0, |last| (last >> 32) + 1), id)
    }

    /// Returns the shards that the member `id` should campaign for, given the id of each shard's owner.
    ///
    /// Spare shards (vacant, or above their owner's quota) are assigned in numerical order. After one spare
    /// shard has moved to its new owner, the remaining spare shards are therefore still assigned to the same
    /// members. So members agree even if they list the owners at different times.
    pub(super) fn part(&self, id: &str, owners: &[Option<&str>]) -> BTreeSet<u32> {
        let mut room: HashMap<&str, u32> = self.quotas.iter().map(|(id, quota)| (&**id, *quota)).collect();
        let mut spare = Vec::new();
        // Sort the shards by how much their owner should keep them. An owner above its quota loses, in order:
        // 1. Failing shards that it has asked to give up.
        // 2. Ordinary shards.
        // 3. Shards that some member gave up earlier, which could return to that member and fail there again.
        // 4. Other failing shards. If a faulty shard moved to a member on probation, that member would fail its
        //    trial even if it has recovered.
        let failing = self.failing();
        let avoided: BTreeSet<_> = self.members.iter().flat_map(|it| &it.announced.avoids).collect();
        let is_given_up = |shard: u32, owner: Option<&str>| {
            failing.contains(&shard)
                && owner.and_then(|id| self.member(id)).is_some_and(|owner| owner.announced.gives_up(shard))
        };
        // A failing shard is briefly vacant between two attempts. Count the member that reports it as its
        // owner.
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
        // If the members' limits do not cover all spare shards, prefer the vacant shards.
        spare.sort_by_key(|shard| owners[*shard as usize].is_some());
        spare.truncate(takers.len());
        spare.sort_unstable();
        spare.into_iter().zip(takers).filter(|(_, taker)| *taker == id).map(|(shard, _)| shard).collect()
    }
}

/// Builds a rank: a position in the order in which shards are shared out. Ranks sort by the counter
/// `generation`, and then by a hash of `id`. The hash gives different ranks to members that choose the same
/// `generation` at the same time.
fn rank(generation: u64, id: &str) -> u64 {
    (generation << 32) | u64::from(crc32fast::hash(id.as_bytes()))
}

fn is_newcomer(member: &Entry) -> bool {
    member.rank.is_none() && !member.announced.is_leaving
}

/// When the whole group starts, gives all initial members (the *founders*) a rank, and thus a share of the
/// shards, at the same time. This happens as soon as one member announces `last_founder`. Otherwise the first
/// member to finish its initial wait would take every shard.
fn rank_founders(members: &mut [Entry]) {
    let named: BTreeSet<_> =
        members.iter().filter_map(|member| member.announced.last_founder.as_ref()).collect();
    let founders = members.iter().rposition(|member| named.contains(&member.id)).map_or(0, |last| last + 1);
    for member in members[..founders].iter_mut().filter(|member| is_newcomer(member)) {
        member.rank = Some(rank(0, &member.id));
    }
}

/// Passes the rank of each leaving member to a newcomer (its *heir*).
///
/// The heir has the rank as soon as the member starts leaving, so the other members' quotas never change. The
/// youngest newcomer is chosen, because older records may be left over from a crash loop.
///
/// Heirs that read the queue at different times may announce the same rank. The older heir then gets a
/// different rank.
fn rank_heirs(members: &mut [Entry]) {
    let has_quarantine = members.iter().any(|it| it.is_healthy() && it.announced.quarantine.is_some());
    let leaving = members.iter().filter(|member| member.announced.is_leaving);
    // While new members are made to wait (a quarantine), no newcomer inherits an unhealthy member's rank.
    // Otherwise the replacement of a broken process would get shards immediately, and skip that wait.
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
    // Shards that exceed the established members' limits go to new members that have no share yet. This is
    // skipped if no shard has been assigned, as when the whole group starts. The oldest new member is served
    // first, so that a process that joins later takes no shards from it.
    let mut newcomers = Vec::new();
    if left < shards {
        for member in members.iter().filter(|member| is_newcomer(member)) {
            let quota = left.min(member.announced.limit);
            left -= quota;
            newcomers.extend((quota > 0).then_some((member, quota)));
        }
    }
    // Give any remaining shards to suspended members or those on probation, which is better than no owner.
    deal(&mut left, &mut ranked, |member| member.limit);
    ranked.into_iter().chain(newcomers).map(|(member, quota)| (member.id.clone(), quota)).collect()
}

/// Distributes the `left` shards round-robin, skipping members that have reached their `limit`.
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

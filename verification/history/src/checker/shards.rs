//! Checks the laws of a shard group.
//!
//! Each shard is an election, and must satisfy the safety laws S1, S2 and S4 and the checkpoint laws C1 to
//! C4. A shard's work must not skip a unit or repeat an acknowledged unit (G1). After the last fault, every
//! shard must have an owner and the group must be balanced (G2).

use std::collections::HashMap;

use super::{Law, Run, RunMetadata, Violation, checkpoints, safety};
use crate::{History, Op, Phase};

/// Checks all shards. `run` is the election in which the members campaign as well.
pub(super) fn check(history: &History, run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let shards: Vec<_> = (0..metadata.shards)
        .map(|shard| {
            Run::of_shard(history, &metadata.election, Some(shard)).with_restarts(metadata.has_lock_files)
        })
        .collect();
    let mut violations = Vec::new();
    for (number, shard) in shards.iter().enumerate() {
        let found = [
            safety::mutual_exclusion(shard, metadata),
            safety::token_order(shard, metadata),
            safety::no_late_check(shard, metadata),
            checkpoints::check(shard),
            counting(shard),
        ];
        let name =
            |found: Violation| Violation { message: format!("shard {number}: {}", found.message), ..found };
        violations.extend(found.into_iter().flatten().map(name));
    }
    violations.extend(balance(run, &shards, metadata));
    violations
}

/// G1. The work does a unit and then saves its number, so each save stands for a unit.
fn counting(shard: &Run<'_>) -> Vec<Violation> {
    let mut events = shard.events.clone();
    // A paused owner may record its unit after its successor's.
    events.sort_by_key(|event| event.token);
    let (mut done, mut saved) = (0, 0);
    let mut violations = Vec::new();
    for event in events {
        match (event.op, event.phase, event.unit) {
            (Op::Load, ..) if event.loaded.is_some_and(|loaded| loaded.may_be_stale) => saved = 0,
            (Op::Save, Phase::Ok, Some(unit)) => saved = unit,
            (Op::Save, Phase::Invoke, Some(unit)) => {
                if !(saved + 1..=done + 1).contains(&unit) {
                    let (id, at) = (&event.id, shard.at(event.mono_ns));
                    let message =
                        format!("{id} did unit {unit} at {at}, when {done} were done and {saved} saved");
                    violations.push(Violation {
                        law: Law::G1,
                        message,
                        from_ns: event.mono_ns,
                        until_ns: event.mono_ns,
                    });
                }
                done = done.max(unit);
            }
            _ => {}
        }
    }
    violations
}

/// G2, at the harness's snapshots once the last fault is over. One of them suffices: a busy machine can cost a session.
fn balance(run: &Run<'_>, shards: &[Run<'_>], metadata: &RunMetadata) -> Option<Violation> {
    let recovered = run.settled(u64::MAX, metadata.bounds.takeover.as_nanos() as u64)?;
    let mut last = None;
    for at in run.snapshots.iter().map(|snapshot| snapshot.ended).filter(|at| *at >= recovered) {
        let members = run.campaigns.iter().map(|campaign| &run.processes[campaign.process]);
        let alive =
            members.filter(|member| member.lines.0 <= at && member.ended.is_none_or(|(end, _)| at < end));
        let mut shares: HashMap<u32, usize> = alive.map(|member| (member.pid, 0)).collect();
        for shard in shards {
            let owner =
                shard.claims.iter().rfind(|claim| (claim.start.latest..=claim.last_moment()).contains(&at));
            if let Some(share) = owner.and_then(|owner| shares.get_mut(&shard.processes[owner.process].pid)) {
                *share += 1;
            }
        }
        let mut shares: Vec<usize> = shares.into_values().collect();
        shares.sort_unstable();
        if shares.iter().sum::<usize>() == shards.len() && shares.iter().all(|share| *share <= shares[0] + 1)
        {
            return None;
        }
        let message = format!("at {} the members owned {shares:?} of {} shards", run.at(at), shards.len());
        last = Some(Violation { law: Law::G2, message, from_ns: recovered, until_ns: at });
    }
    last
}

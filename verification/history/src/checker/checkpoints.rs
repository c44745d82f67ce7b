//! Checks the checkpoint laws, C1 to C4: a load sees acknowledged saves, and saves take effect in order.
//!
//! A save is identified and ordered by its leadership's token and its sequence number. Each load is compared
//! with the saves and loads that had finished before the load began.

use std::collections::HashSet;

use super::{Law, Run, Violation};
use crate::{Event, Loaded, Op, Phase};

type Save = (u64, u64);

pub(super) fn check(run: &Run<'_>) -> Vec<Violation> {
    let saves = |phase| {
        let events = run.events.iter().filter(move |event| (event.op, event.phase) == (Op::Save, phase));
        events.filter_map(|event| Some((event.mono_ns, (event.token?, event.unit?))))
    };
    let made: HashSet<Save> = saves(Phase::Invoke).map(|(_, save)| save).collect();
    // In the order of time, each with the highest so far.
    let highest = |so_far: &mut Save, (at, save): (u64, Save)| {
        *so_far = save.max(*so_far);
        Some((at, *so_far))
    };
    let acknowledged: Vec<(u64, Save)> = saves(Phase::Ok).scan((0, 0), highest).collect();
    let loads: Vec<(&Event, Loaded)> =
        run.events.iter().filter_map(|event| Some((*event, event.loaded?))).collect();

    let mut violations = Vec::new();
    for &(load, loaded) in &loads {
        let began = load.earliest();
        let acknowledged = acknowledged[..acknowledged.partition_point(|(at, _)| *at < began)].last();
        let earlier = loads[..loads.partition_point(|(earlier, _)| earlier.mono_ns < began)].last();
        let by_earlier = || earlier.and_then(|(earlier, found)| against_load(load, loaded, earlier, *found));
        let broken = match loaded.save {
            Some(save) if !made.contains(&save) => Some((Law::C1, "which was never made".to_owned())),
            _ => acknowledged.and_then(|(_, save)| against_save(load, loaded, *save)).or_else(by_earlier),
        };
        violations.extend(broken.map(|(law, why)| Violation {
            law,
            message: format!("{} loaded {} at {}, {why}", load.id, name(loaded.save), run.at(began)),
            from_ns: began,
            until_ns: load.mono_ns,
        }));
    }
    violations
}

/// Compares a load with the highest save that was acknowledged before it.
fn against_save(load: &Event, loaded: Loaded, save: Save) -> Option<(Law, String)> {
    let is_own = load.token == Some(save.0);
    let law = match loaded {
        Loaded { may_be_stale: true, .. } if is_own => {
            return Some((Law::C4, "which may be stale, although it had saved itself".into()));
        }
        Loaded { may_be_stale: true, .. } => return None,
        Loaded { save: found, .. } if found >= Some(save) => return None,
        Loaded { save: Some((token, _)), .. } if token == save.0 && is_own => Law::C3,
        Loaded { .. } => Law::C1,
    };
    Some((law, format!("although {} had been acknowledged", name(Some(save)))))
}

/// Compares a load with the last one that ended before it.
fn against_load(load: &Event, loaded: Loaded, earlier: &Event, found: Loaded) -> Option<(Law, String)> {
    let token = loaded.save.map(|(token, _)| token);
    // The service has forgotten, or this is a deposed leader that has not heard of it.
    if loaded.may_be_stale || load.token < earlier.token {
        return None;
    }
    let law = if loaded.save == found.save {
        found.may_be_stale.then_some(Law::C4)?
    } else if token < earlier.token {
        Law::C2
    } else {
        (loaded.save < found.save).then_some(Law::C3)?
    };
    let stale = if found.may_be_stale { " as perhaps stale" } else { "" };
    Some((law, format!("after token {} had loaded {}{stale}", earlier.token.unwrap_or(0), name(found.save))))
}

fn name(save: Option<Save>) -> String {
    save.map_or("nothing".into(), |(token, number)| format!("save {number} of token {token}"))
}

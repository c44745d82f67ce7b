//! Checks the laws for scheduled jobs: at most once (T1) and at least once (T2). The checks assume a job with
//! one tick per second, which catches up on every missed tick and retries every failed tick.

use std::collections::{BTreeMap, HashMap};

use super::{Law, Run, Violation};
use crate::{Event, Guarantee, Op, Phase};

pub(super) fn check(run: &Run<'_>) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut report = |law, from: &Event, until: &Event, what: String| {
        let message = format!(
            "{what}: see {} at {} and {} at {}",
            from.id,
            run.at(from.mono_ns),
            until.id,
            run.at(until.mono_ns)
        );
        violations.push(Violation { law, message, from_ns: from.mono_ns, until_ns: until.mono_ns });
    };

    for (tick, starts) in ticks(run, Guarantee::AtMostOnce, Phase::Invoke) {
        if let [first, second, ..] = starts[..] {
            report(Law::T1, first, second, format!("tick {tick} started twice"));
        }
    }

    let started = ticks(run, Guarantee::AtLeastOnce, Phase::Invoke);
    let completed = ticks(run, Guarantee::AtLeastOnce, Phase::Ok);
    // In the order of ticks, so each leadership's last one stays.
    let last: HashMap<_, _> = started.values().flatten().map(|start| (start.token, start.unit)).collect();
    for (tick, starts) in &started {
        let mut starts = starts.clone();
        // A paused leader may record its start after its successor's.
        starts.sort_by_key(|start| start.token);
        for pair in starts.windows(2) {
            if pair[0].token == pair[1].token || last[&pair[0].token] != Some(*tick) {
                report(Law::T2, pair[0], pair[1], format!("tick {tick} was repeated, but not interrupted"));
            }
        }
        if let Some((next, later)) = started.range(tick + 1..).next() {
            if !completed.contains_key(tick) {
                report(Law::T2, starts[0], later[0], format!("tick {tick} was never completed"));
            } else if *next > tick + 1 {
                report(Law::T2, starts[0], later[0], format!("tick {} never started", tick + 1));
            }
        }
    }
    violations
}

/// The events of one job in one phase, by tick.
fn ticks<'h>(run: &Run<'h>, job: Guarantee, phase: Phase) -> BTreeMap<u64, Vec<&'h Event>> {
    let mut ticks = BTreeMap::<_, Vec<_>>::new();
    for event in
        run.events.iter().filter(|event| (event.op, event.phase, event.job) == (Op::Tick, phase, Some(job)))
    {
        ticks.entry(event.unit.unwrap_or(0)).or_default().push(*event);
    }
    ticks
}

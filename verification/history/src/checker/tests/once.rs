//! Tests of the laws for checkpoints and scheduled jobs.

use super::scenario::{MS, Scenario};
use super::{Law, broken};
use crate::{Event, Guarantee, Loaded, Op, Phase};

/// Steps that follow one another, each of a leadership with this token.
#[derive(Clone, Copy)]
enum Step {
    Saves(u64, u64),
    /// A save whose outcome is unknown.
    Sends(u64, u64),
    Loads(u64, Option<(u64, u64)>),
    LoadsStale(u64, Option<(u64, u64)>),
    Starts(u64, u64),
    Runs(u64, u64),
}
use Step::{Loads, LoadsStale, Runs, Saves, Sends, Starts};

fn laws(job: Guarantee, steps: &[Step]) -> Vec<Law> {
    let mut scenario = Scenario::default();
    for (at, step) in (10..).step_by(10).zip(steps) {
        let (op, token, unit) = match *step {
            Saves(token, number) | Sends(token, number) => (Op::Save, token, Some(number)),
            Loads(token, _) | LoadsStale(token, _) => (Op::Load, token, None),
            Starts(token, tick) | Runs(token, tick) => (Op::Tick, token, Some(tick)),
        };
        let event = |phase| Event { token: Some(token), unit, job: Some(job), ..Event::new(op, phase) };
        if let Loads(_, save) | LoadsStale(_, save) = *step {
            let loaded = Some(Loaded { save, may_be_stale: matches!(step, LoadsStale(..)) });
            scenario.add("a", at + 1, Event { began_ns: Some(at * MS), loaded, ..event(Phase::Ok) });
            continue;
        }
        scenario.add("a", at, event(Phase::Invoke));
        if matches!(step, Saves(..) | Runs(..)) {
            scenario.add("a", at + 1, event(Phase::Ok));
        }
    }
    broken(&scenario)
}

#[test]
fn each_fault_of_a_checkpoint_breaks_its_law() {
    let cases: &[(&[Step], &[Law])] = &[
        (
            &[
                Loads(1, None),
                Saves(1, 1),
                Sends(1, 2),
                Loads(2, Some((1, 1))),
                Saves(2, 1),
                Loads(3, Some((2, 1))),
            ],
            &[],
        ),
        (&[Saves(1, 1), Sends(1, 2), Loads(1, Some((1, 1))), Loads(2, Some((1, 2)))], &[]),
        (&[Saves(1, 1), LoadsStale(2, None), LoadsStale(3, None), Saves(3, 1), Loads(3, Some((3, 1)))], &[]),
        // A stale load, a lost save, an invented one.
        (&[Saves(1, 1), Saves(1, 2), Loads(2, Some((1, 1)))], &[Law::C1]),
        (&[Saves(1, 1), Loads(2, None)], &[Law::C1]),
        (&[Loads(2, Some((1, 1)))], &[Law::C1]),
        // A save that only the leader's own check guards.
        (&[Saves(1, 1), Sends(1, 2), Loads(2, Some((1, 1))), Loads(2, Some((1, 2)))], &[Law::C2]),
        // A late duplicate.
        (&[Sends(1, 1), Saves(1, 2), Loads(1, Some((1, 1)))], &[Law::C3]),
        (&[Sends(1, 1), Sends(1, 2), Loads(1, Some((1, 2))), Loads(1, Some((1, 1)))], &[Law::C3]),
        (&[LoadsStale(1, None), Loads(2, None)], &[Law::C4]),
        (&[Saves(1, 1), LoadsStale(1, Some((1, 1)))], &[Law::C4]),
    ];
    for (case, (steps, expected)) in cases.iter().enumerate() {
        assert_eq!(laws(Guarantee::AtMostOnce, steps), *expected, "case {case}");
    }
}

#[test]
fn each_fault_of_a_job_breaks_its_law() {
    let cases: &[(&[Step], &[Law], &[Law])] = &[
        (&[Runs(1, 5), Runs(1, 6), Runs(2, 7), Starts(2, 8)], &[], &[]),
        // Interrupted, during the work and before its outcome was saved.
        (&[Starts(1, 5), Runs(2, 5), Runs(3, 5), Runs(3, 6)], &[Law::T1], &[]),
        (&[Runs(1, 5), Runs(1, 6), Runs(2, 5)], &[Law::T1], &[Law::T2]),
        (&[Runs(1, 5), Runs(1, 5)], &[Law::T1], &[Law::T2]),
        (&[Runs(1, 5), Runs(2, 7)], &[], &[Law::T2]),
        (&[Starts(1, 5), Runs(2, 6)], &[], &[Law::T2]),
    ];
    for (case, (steps, at_most_once, at_least_once)) in cases.iter().enumerate() {
        assert_eq!(laws(Guarantee::AtMostOnce, steps), *at_most_once, "case {case}");
        assert_eq!(laws(Guarantee::AtLeastOnce, steps), *at_least_once, "case {case}");
    }
}

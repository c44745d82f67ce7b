//! Tests that the checker rejects a run whose required faults did not take effect.

use super::scenario::Candidacy;
use super::*;
use crate::{Effect, Event, Fault};

const A: Candidacy = Candidacy("a", 1, 5);
const B: Candidacy = Candidacy("b", 1, 9);

fn verdict(scenario: &Scenario, kind: &str, times: usize, exercise: Exercise) -> Verdict {
    let required = vec![Requirement { kind: kind.into(), times, exercise }];
    check(&scenario.history(), &RunMetadata { required, ..scenario.metadata() }).verdict()
}

/// `a` leads from 1 to 2 s; `target` is paused from 2.001 s to `until`; then `b` leads.
fn paused(target: &str, until: u64) -> Scenario {
    let mut scenario = Scenario::default();
    scenario.campaigns(A, 900).campaigns(B, 950).leads(A, 1000, 2000).fault(
        "pause",
        Effect::Pauses,
        target,
        2001,
        until,
    );
    scenario.fails(A, 3100, "Unproven").drops(A, 3101).leads(B, 3102, 4000).resigns(B, 4001);
    scenario.ends("a", 4500).ends("b", 4500);
    scenario
}

#[test]
fn a_run_without_a_leader_is_not_exercised() {
    let mut scenario = Scenario::default();
    scenario.campaigns(A, 900).cancels(A, 1000).ends("a", 1001);
    assert_eq!(check(&scenario.history(), &scenario.metadata()).verdict(), Verdict::NotExercised);
}

#[test]
fn a_requirement_matches_kind_count_and_criterion() {
    let (scenario, exercise) = (paused("a", 3090), Exercise::OutlastedDeadline);
    assert_eq!(verdict(&scenario, "pause", 1, exercise), Verdict::Passed);
    assert_eq!(verdict(&scenario, "pause", 2, exercise), Verdict::NotExercised);
    assert_eq!(verdict(&scenario, "kill", 1, exercise), Verdict::NotExercised);
    assert_eq!(verdict(&scenario, "pause", 1, Exercise::Confirmed), Verdict::NotExercised);
}

/// After the pause, the leader learned that its session had expired just before it would have checked its deadline.
#[test]
fn a_pause_counts_whatever_loss_reason_the_leader_reports() {
    let mut scenario = paused("a", 3090);
    let learns = |event: &&mut Event| event.reason.as_deref() == Some("Unproven");
    scenario.events.iter_mut().find(learns).unwrap().reason = Some("SessionExpired".into());
    assert_eq!(verdict(&scenario, "pause", 1, Exercise::OutlastedDeadline), Verdict::Passed);
}

#[test]
fn a_short_pause_or_a_pause_of_a_non_leader_does_not_count() {
    assert_eq!(verdict(&paused("b", 3090), "pause", 1, Exercise::OutlastedDeadline), Verdict::NotExercised);
    assert_eq!(verdict(&paused("a", 2500), "pause", 1, Exercise::OutlastedDeadline), Verdict::NotExercised);
}

#[test]
fn a_pause_within_the_deadline_does_not_count_even_if_confirmed() {
    for (until, expected) in [(2500, Verdict::NotExercised), (3090, Verdict::Passed)] {
        let mut scenario = paused("a", until);
        for event in &mut scenario.events {
            if let Some(fault) = &mut event.fault {
                (fault.kind, fault.exercised) = ("pause-leader".into(), Some(true));
            }
        }
        let exercise = Exercise::OutlastedDeadline;
        let required = vec![Requirement { kind: "pause-leader".into(), times: 1, exercise }];
        assert_eq!(
            check(&scenario.history(), &RunMetadata { required, ..scenario.metadata() }).verdict(),
            expected
        );
    }
}

#[test]
fn a_pause_of_a_former_leader_does_not_count() {
    let mut scenario = paused("b", 3090);
    scenario.fault("late", Effect::Pauses, "a", 4100, 4200);
    assert_eq!(verdict(&scenario, "late", 1, Exercise::OutlastedDeadline), Verdict::NotExercised);
}

#[test]
fn a_confirmed_requirement_needs_the_harness_to_confirm() {
    for (exercised, expected) in
        [(None, Verdict::NotExercised), (Some(false), Verdict::NotExercised), (Some(true), Verdict::Passed)]
    {
        let mut scenario = paused("a", 3090);
        scenario.fault_on(Fault { kind: "minority".into(), exercised, ..Fault::default() }, 1200, 1300);
        assert_eq!(verdict(&scenario, "minority", 1, Exercise::Confirmed), expected);
    }
}

#[test]
fn a_violation_takes_precedence_over_not_exercised() {
    let mut scenario = paused("a", 3090);
    scenario.checks(B, 3900, 3800);
    assert_eq!(verdict(&scenario, "kill", 1, Exercise::Confirmed), Verdict::Violated);
}

//! Tests of the safety laws for leaders, S1 to S4.

use super::scenario::{Candidacy, MS, VALID, pid};
use super::*;
use crate::{Effect, Event, Fault, Op, Phase};

const A: Candidacy = Candidacy("a", 1, 5);
const B: Candidacy = Candidacy("b", 1, 9);

/// `a` leads from 1 to 2 s and resigns; `b` has been waiting, leads from 2.01 to 3 s and resigns.
fn handover() -> Scenario {
    let mut scenario = Scenario::default();
    scenario.campaigns(A, 900).campaigns(B, 950).leads(A, 1000, 2000).resigns(A, 2001);
    scenario.leads(B, 2010, 3000).resigns(B, 3001).ends("a", 3500).ends("b", 3500);
    scenario
}

#[test]
fn a_handover_breaks_no_law_and_its_margin_is_known() {
    let scenario = handover();
    let report = check(&scenario.history(), &scenario.metadata());
    assert_eq!(report.verdict(), Verdict::Passed, "{report}");
    assert_eq!(report.counts.leaderships, 2);
    assert_eq!(report.counts.takeovers, 1);
    // From 2000 ms to 2 µs before 2010 ms.
    let margin = report.margin.unwrap();
    assert_eq!((margin.nanos, margin.old, margin.new), (10 * MS as i64 - 2000, 5, 9));
    assert_eq!(report.undecided, [Law::S3, Law::S5, Law::S6, Law::L3, Law::L5]);
}

#[test]
fn s1_concurrent_successful_checks_are_a_violation() {
    let mut scenario = Scenario::default();
    scenario.campaigns(A, 900).campaigns(B, 950).leads(A, 1000, 2000).leads(B, 1990, 2500).resigns(A, 2001);
    scenario.ends("a", 3500).ends("b", 3500);
    let report = check(&scenario.history(), &scenario.metadata());
    let violation = &report.violations[0];
    assert_eq!(violation.law, Law::S1);
    assert_eq!((violation.from_ns, violation.until_ns), (1990 * MS, 2001 * MS));
    for part in ["a/1 and b/1", "11.000 ms", "token 5", "token 9", "gave up at 1.101000 s"] {
        assert!(violation.message.contains(part), "{part:?} is not in {:?}", violation.message);
    }
}

#[test]
fn s1_a_killed_leader_claims_until_its_deadline() {
    for (begins, law) in [(2000 + VALID - 1, vec![Law::S1]), (2000 + VALID + 1, vec![])] {
        let mut scenario = Scenario::default();
        // `a` is killed at 2 s, so its claim lasts until its deadline.
        scenario.campaigns(A, 900).campaigns(B, 950).leads(A, 1000, 2000);
        scenario.fault("kill", Effect::Kills, "a", 2001, 2003);
        scenario.leads(B, begins, 4000).resigns(B, 4001).ends("b", 4500);
        assert_eq!(broken(&scenario), law, "b begins at {begins}");
    }
}

#[test]
fn s1_no_leader_starts_before_the_old_deadline_even_after_a_notification() {
    for (begins, law) in [(2102, vec![Law::S1]), (2000 + VALID + 1, vec![])] {
        let mut scenario = Scenario::default();
        scenario
            .campaigns(A, 900)
            .campaigns(B, 950)
            .leads(A, 1000, 2000)
            .fails(A, 2100, "SessionExpired")
            .drops(A, 2101);
        scenario.leads(B, begins, 4000).resigns(B, 4001).ends("a", 4500).ends("b", 4500);
        assert_eq!(broken(&scenario), law, "b begins at {begins}");
    }
}

#[test]
fn s1_refused_renewals_excuse_an_early_successor_but_no_overlap() {
    for (begins, law) in [(2102, vec![]), (1990, vec![Law::S1])] {
        let mut scenario = Scenario::default();
        scenario.campaigns(A, 900).campaigns(B, 950).leads(A, 1000, 2000);
        scenario.fails(A, 2100, "SessionExpired").drops(A, 2101);
        scenario.fault("end-session", Effect::RefusesRenewals, "a", 1900, 2102);
        scenario.leads(B, begins, 4000).resigns(B, 4001).ends("a", 4500).ends("b", 4500);
        assert_eq!(broken(&scenario), law, "b begins at {begins}");
    }
}

#[test]
fn s1_a_notification_noticed_after_the_deadline_is_no_violation() {
    let mut scenario = Scenario::default();
    scenario
        .campaigns(A, 900)
        .campaigns(B, 950)
        .leads(A, 1000, 2000)
        .fails(A, 3000, "SessionExpired")
        .drops(A, 3001);
    scenario.leads(B, 2000 + VALID + 1, 3500).resigns(B, 3501).ends("a", 4000).ends("b", 4000);
    assert_eq!(broken(&scenario), []);
}

#[test]
fn s1_a_claim_lasts_until_the_resignation_not_the_last_check() {
    for reason in ["Resigned", "Closed", "Stopped(Shutdown)"] {
        for (begins, law) in [(1990, vec![Law::S1]), (2003, vec![])] {
            let mut scenario = Scenario::default();
            // The last successful check is 100 ms before the resignation.
            scenario
                .campaigns(A, 900)
                .campaigns(B, 950)
                .leads(A, 1000, 1900)
                .resigns(A, 2001)
                .fails(A, 2002, reason);
            scenario.leads(B, begins, 3000).resigns(B, 3001).ends("a", 3500).ends("b", 3500);
            assert_eq!(broken(&scenario), law, "b begins at {begins}, after {reason}");
        }
    }
}

#[test]
fn s1_a_check_recorded_late_is_dated_before_its_deadline() {
    let mut scenario = Scenario::default();
    // One check that started at 1 s with a deadline of 1.9 s, and was recorded at 3 s.
    scenario.campaigns(A, 900).campaigns(B, 950).wins(A, 1000).checks(A, 3000, 1900);
    let check = scenario.events.last_mut().unwrap();
    check.began_ns = Some(1000 * MS);
    check.clock_ns = Some(1000 * MS + 100);
    scenario.leads(B, 1500, 2500).resigns(B, 2501).ends("b", 3500);
    let report = super::check(&scenario.history(), &scenario.metadata());
    let found =
        report.violations.iter().find(|found| found.law == Law::S1).expect("they led at the same time");
    assert_eq!((found.from_ns, found.until_ns), (1900 * MS, 1900 * MS));
}

#[test]
fn s1_an_unknown_order_is_no_violation() {
    let mut scenario = Scenario::default();
    scenario.campaigns(A, 900).campaigns(B, 950);
    // One check each, with a one-second pause between the clock read and the check: their order is unknown.
    for (of, from, until) in [(A, 1000, 2000), (B, 1100, 2100)] {
        scenario.wins(of, from).checks(of, until, until + 50);
        scenario.events.last_mut().unwrap().began_ns = Some(from * MS);
        scenario.fails(of, until + 60, "SessionExpired").drops(of, until + 61);
    }
    scenario.ends("a", 3500).ends("b", 3500);
    assert!(!broken(&scenario).contains(&Law::S1));
    let report = check(&scenario.history(), &scenario.metadata());
    assert!(report.not_exercised.iter().any(|message| message.contains("cannot determine")), "{report}");
}

#[test]
fn s1_and_s2_a_deletion_excuses_an_overlap_until_the_notification_is_due() {
    // In the last case `a` learns of its win only after its record was deleted.
    for (first, last, law) in [(1000, 2300, vec![]), (1000, 2700, vec![Law::S1]), (2200, 2300, vec![])] {
        let mut scenario = Scenario::default();
        scenario
            .campaigns(A, 900)
            .campaigns(B, 950)
            .leads(A, first, last)
            .fails(A, last + 1, "Deposed")
            .drops(A, last + 2);
        let fault =
            Fault { kind: "delete".into(), effect: Effect::Deposes, token: Some(5), ..Fault::default() };
        scenario.fault_on(fault, 2000, 2100);
        scenario.leads(B, 2110, 3000).resigns(B, 3001).ends("a", 3500).ends("b", 3500);
        let found = broken(&scenario).into_iter().filter(|law| [Law::S1, Law::S2].contains(law));
        assert_eq!(found.collect::<Vec<_>>(), law, "a checks from {first} until {last}");
    }
}

#[test]
fn s1_a_deletion_without_effect_excuses_no_overlap() {
    for (removed, found) in [(true, vec![]), (false, vec![Law::S1])] {
        let mut scenario = Scenario::default();
        scenario.campaigns(A, 900).campaigns(B, 950).leads(A, 1000, 2300).drops(A, 2302);
        let fault =
            Fault { kind: "delete".into(), effect: Effect::Deposes, token: Some(5), ..Fault::default() };
        scenario.fault_on(fault, 2000, 2100);
        if !removed {
            scenario.deletion_found_nothing();
        }
        scenario.leads(B, 2110, 3000).resigns(B, 3001).ends("a", 3500).ends("b", 3500);
        assert_eq!(broken(&scenario), found, "removed: {removed}");
    }
}

#[test]
fn s1_a_paused_leader_claims_until_it_resumes() {
    // `a` is paused until 2.7 s with a deadline of 2.9 s, and on resuming learns at once that its session has ended.
    for (begins, found) in [(2300, vec![Law::S1]), (2000 + VALID + 1, vec![])] {
        let mut scenario = Scenario::default();
        scenario.campaigns(A, 900).campaigns(B, 950).leads(A, 1000, 2000);
        scenario
            .fault("pause", Effect::Pauses, "a", 2001, 2700)
            .fails(A, 2701, "SessionExpired")
            .drops(A, 2702);
        scenario.leads(B, begins, 4000).resigns(B, 4001).ends("a", 4100).ends("b", 4100);
        assert_eq!(broken(&scenario), found, "b begins at {begins}");
    }
}

#[test]
fn s1_another_fault_delays_a_deletion_notification_by_at_most_one_ttl() {
    // Deleted by 2.1 s, so the notification is due by 2.6 s, or by 3.6 s during a network fault.
    for (last, found) in [(3500, vec![]), (3700, vec![Law::S1, Law::L5])] {
        let mut scenario = Scenario::default();
        scenario.campaigns(A, 900).campaigns(B, 950).leads(A, 1000, last);
        scenario.fails(A, last + 1, "Deposed").drops(A, last + 2);
        let fault =
            Fault { kind: "delete".into(), effect: Effect::Deposes, token: Some(5), ..Fault::default() };
        scenario.fault_on(fault, 2000, 2100).fault("bridge", Effect::Disturbs, "b", 2200, 4500);
        scenario.leads(B, 2110, 4000).resigns(B, 4001).ends("a", 4600).ends("b", 4600);
        assert_eq!(broken(&scenario), found, "until {last}");
    }
}

#[test]
fn s1_a_deletion_without_a_token_excuses_only_its_target_process() {
    for (victim, found) in [("a", vec![]), ("b", vec![Law::S1])] {
        let mut scenario = Scenario::default();
        scenario.campaigns(A, 900).campaigns(B, 950).leads(A, 1000, 2300).drops(A, 2302);
        scenario.fault("delete", Effect::Deposes, victim, 2000, 2100);
        scenario.leads(B, 2110, 3000).resigns(B, 3001).ends("a", 3500).ends("b", 3500);
        assert_eq!(broken(&scenario), found, "{victim} was deposed");
    }
}

#[test]
fn s1_ending_a_session_also_excuses_its_next_leadership() {
    const AGAIN: Candidacy = Candidacy("a", 2, 7);
    for (named, until, found) in
        [(true, 2100, vec![]), (false, 2100, vec![Law::S1]), (true, 1590, vec![Law::S1])]
    {
        let mut scenario = Scenario::default();
        scenario.campaigns(A, 900).leads(A, 1000, 1500).resigns(A, 1501);
        scenario.campaigns(AGAIN, 1550).leads(AGAIN, 1600, 2300).drops(AGAIN, 2302);
        let fault = Fault {
            kind: "end-session".into(),
            effect: Effect::Deposes,
            token: Some(5),
            pid: named.then(|| pid("a")),
            ..Fault::default()
        };
        scenario.fault_on(fault, 1560, until);
        scenario.campaigns(B, 1650).leads(B, 2110, 3000).resigns(B, 3001).ends("a", 3500).ends("b", 3500);
        assert_eq!(broken(&scenario), found, "named: {named}, over at {until}");
    }
}

#[test]
fn s2_decreasing_and_reused_tokens_are_violations() {
    let mut scenario = handover();
    let later = Candidacy("a", 2, 7);
    scenario.events.retain(|event| event.op != Op::Close && event.op != Op::Run);
    scenario.campaigns(later, 3100).leads(later, 3110, 3500).resigns(later, 3501);
    assert_eq!(broken(&scenario), [Law::S2]);

    let mut scenario = handover();
    for event in &mut scenario.events {
        event.token = event.token.map(|token| if token == 9 { 5 } else { token });
    }
    assert_eq!(broken(&scenario), [Law::S2]);
}

#[test]
fn s2_an_excused_higher_token_hides_no_other() {
    // Token 7 led before token 5's record was deleted. The deletion excuses only leaders that started after it.
    const C: Candidacy = Candidacy("c", 1, 7);
    let mut scenario = Scenario::default();
    scenario.campaigns(A, 900).campaigns(B, 950).campaigns(C, 960);
    scenario.leads(C, 1000, 1500).resigns(C, 1501);
    let fault = Fault { kind: "delete".into(), effect: Effect::Deposes, token: Some(5), ..Fault::default() };
    scenario.fault_on(fault, 2000, 2100);
    scenario.leads(B, 2110, 3000).resigns(B, 3001);
    scenario.leads(A, 2200, 2300).fails(A, 2301, "Deposed").drops(A, 2302);
    scenario.ends("a", 3500).ends("b", 3500).ends("c", 3500);
    let report = check(&scenario.history(), &scenario.metadata());
    let violation = report.violations.iter().find(|violation| violation.law == Law::S2).unwrap();
    assert!(violation.message.contains("token 7"), "{}", violation.message);
}

fn row(place: u64, unit: u64, token: u64) -> SinkRow {
    SinkRow { place, unit, token, writer: "a/1".into() }
}

#[test]
fn s3_the_sink_is_consistent_and_matches_the_writers_results() {
    let scenario = handover();
    let with = |rows: Vec<SinkRow>| RunMetadata { sink: Some(rows), ..scenario.metadata() };
    assert!(broken_with(&scenario, &with(vec![row(1, 1, 5), row(2, 2, 5), row(3, 3, 9)])).is_empty());
    assert_eq!(broken_with(&scenario, &with(vec![row(1, 1, 9), row(2, 2, 5)])), [Law::S3]);
    assert_eq!(broken_with(&scenario, &with(vec![row(1, 1, 5), row(2, 1, 9)])), [Law::S3]);

    for (phase, rows, law) in [
        (Phase::Ok, vec![row(1, 1, 5)], vec![]),
        (Phase::Ok, vec![], vec![Law::S3]),
        (Phase::Fail, vec![], vec![]),
        (Phase::Fail, vec![row(1, 1, 5)], vec![Law::S3]),
        // Killed before the response: both outcomes are valid.
        (Phase::Info, vec![row(1, 1, 5)], vec![]),
        (Phase::Info, vec![], vec![]),
    ] {
        let mut scenario = handover();
        scenario.add("a", 1500, Event { unit: Some(1), token: Some(5), ..Event::new(Op::Unit, phase) });
        let metadata = RunMetadata { sink: Some(rows), ..scenario.metadata() };
        assert_eq!(broken_with(&scenario, &metadata), law, "{phase:?}");
    }
}

#[test]
fn s4_a_check_after_the_deadline_after_a_failure_or_after_a_long_pause() {
    let mut scenario = handover();
    scenario.checks(A, 1950, 1900);
    assert_eq!(broken(&scenario), [Law::S4]);

    let mut scenario = handover();
    scenario.fails(A, 1950, "SessionExpired");
    let found = [Law::S1, Law::S4, Law::L4];
    assert_eq!(broken(&scenario), found, "and its resign should have been refused");

    for (until, law) in [(1900, vec![]), (2300, vec![Law::S4])] {
        let mut scenario = Scenario::default();
        scenario.campaigns(A, 900).leads(A, 1000, 1100).fault("pause", Effect::Pauses, "a", 1101, until);
        scenario.checks(A, until + 1, until + 100).resigns(A, until + 2).ends("a", until + 10);
        assert_eq!(broken(&scenario), law, "paused until {until}");
    }
}

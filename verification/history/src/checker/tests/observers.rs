//! Tests of the observer laws, S5 and S6.

use std::time::Duration;

use super::scenario::Candidacy;
use super::*;
use crate::{Effect, Event, Fault, Op, Phase, View};

const A: Candidacy = Candidacy("a", 1, 5);
const B: Candidacy = Candidacy("b", 1, 9);

/// `a` leads from 1 to 2 s, then `b` from 2.01 to 3 s; both are gone after that.
fn truth() -> Scenario {
    let mut scenario = Scenario::default();
    scenario.campaigns(A, 900).campaigns(B, 950).leads(A, 1000, 2000).resigns(A, 2001);
    scenario.leads(B, 2010, 3000).resigns(B, 3001).ends("a", 3500).ends("b", 3500);
    scenario
}

#[test]
fn correct_observations_pass_even_with_an_outage() {
    let mut scenario = truth();
    scenario
        .observes("o", 1, 800)
        .views("o", 1, 801, View::Vacant)
        .sees("o", 1, 1001, A)
        .sees("o", 1, 2012, B);
    scenario.views("o", 1, 3003, View::Vacant).stops_observing("o", 1, 9000);
    // A second observer also reports an outage.
    scenario.observes("p", 1, 800).views("p", 1, 801, View::Vacant).sees("p", 1, 1002, A);
    scenario.views("p", 1, 2500, View::Disconnected { last: Some(5) });
    scenario.fault_on(Fault { kind: "cut".into(), ..Fault::default() }, 2400, 2700);
    scenario.sees("p", 1, 2701, B).views("p", 1, 3003, View::Vacant).stops_observing("p", 1, 9000);
    assert_eq!(broken(&scenario), []);
}

/// The messages of all violations. Panics if there is none.
fn complaint(scenario: &Scenario) -> String {
    let report = check(&scenario.history(), &scenario.metadata());
    let complaints: Vec<String> = report.violations.iter().map(ToString::to_string).collect();
    assert!(!complaints.is_empty(), "nothing was found");
    complaints.join("\n")
}

#[test]
fn s5_leaders_are_seen_in_order() {
    let mut scenario = truth();
    scenario.observes("o", 1, 800).sees("o", 1, 2012, B).sees("o", 1, 2013, A).stops_observing("o", 1, 2014);
    assert!(complaint(&scenario).contains("tokens never decrease along a stream"));

    let mut scenario = truth();
    scenario.observes("o", 1, 800).sees("o", 1, 1100, A).views("o", 1, 2005, View::Vacant);
    scenario.sees("o", 1, 2006, A).stops_observing("o", 1, 2007);
    assert!(complaint(&scenario).contains("an end is final"));
}

#[test]
fn s5_a_campaign_that_a_fault_has_hit_may_have_had_an_earlier_record() {
    let mut scenario = truth();
    scenario.fault_on(Fault { kind: "cut".into(), ..Fault::default() }, 910, 990);
    scenario.observes("o", 1, 800).sees("o", 1, 950, Candidacy("a", 1, 4)).sees("o", 1, 1001, A);
    scenario.stops_observing("o", 1, 1002);
    assert_eq!(broken(&scenario), []);
}

#[test]
fn s5_only_true_states_are_seen() {
    let early = Candidacy("c", 1, 5);
    for (at, who, message) in [
        (1100, Candidacy("stranger", 1, 5), "no campaign used"),
        (1100, Candidacy("a", 2, 5), "no campaign used"),
        (1100, Candidacy("a", 1, 4), "it won with token 5"),
        (1100, B, "though token 5 still led"),
        (1100, early, "its campaign started only at"),
    ] {
        let mut scenario = truth();
        scenario.campaigns(early, 1200).cancels(early, 1201);
        scenario.observes("o", 1, 800).sees("o", 1, at, who).stops_observing("o", 1, at + 1);
        assert!(complaint(&scenario).contains(message), "{who:?}: {}", complaint(&scenario));
    }
    let mut scenario = truth();
    scenario
        .observes("o", 1, 800)
        .sees("o", 1, 1100, A)
        .views("o", 1, 1200, View::Vacant)
        .stops_observing("o", 1, 1201);
    assert!(complaint(&scenario).contains("a vacancy, though token 5 still led"));
}

#[test]
fn s5_the_newest_state_is_delivered() {
    // `a` leads from 1 s on, so the observer must see it by 1.5 s.
    for (seen, law) in [(1400, vec![]), (1700, vec![Law::S5])] {
        let mut scenario = truth();
        scenario
            .observes("o", 1, 990)
            .views("o", 1, 991, View::Vacant)
            .sees("o", 1, seen, A)
            .stops_observing("o", 1, 1900);
        assert_eq!(broken(&scenario), law, "seen at {seen}");
    }
    // The final vacancy, confirmed by the service at 3.002 s.
    for (until, law) in [(3450, vec![]), (3600, vec![Law::S5])] {
        let mut scenario = truth();
        scenario.observes("o", 1, 2100).sees("o", 1, 2101, B).stops_observing("o", 1, until);
        assert_eq!(broken(&scenario), law, "looked until {until}");
    }
}

#[test]
fn s5_a_recent_fault_excuses_late_delivery() {
    let mut scenario = truth();
    scenario.observes("o", 1, 990).views("o", 1, 991, View::Vacant).stops_observing("o", 1, 1900);
    assert_eq!(broken(&scenario), [Law::S5]);
    scenario.fault("cut", Effect::Disturbs, "o", 995, 1850);
    assert_eq!(broken(&scenario), []);
}

/// Whether S5 holds on a machine that may be busy.
fn s5_holds_if_busy(scenario: &Scenario) -> bool {
    let mut metadata = scenario.metadata();
    metadata.outage_after = Some(Duration::from_millis(300));
    check(&scenario.history(), &metadata).violations.iter().all(|found| found.law != Law::S5)
}

#[test]
fn s5_an_outage_without_a_fault_is_true_only_if_the_leader_had_it_too() {
    // The leader's saves are answered every 100 ms, except between 2 s and 2.8 s.
    for (lost, back, holds) in [
        (2700, 2850, true),
        (2850, 2900, true),
        (1700, 1710, false),
        (3200, 3210, false),
        (2700, 3400, false),
    ] {
        let mut scenario = Scenario::default();
        scenario.campaigns(A, 900).leads(A, 1000, 4000).resigns(A, 4001);
        for unit in (11..=20).chain(28..40) {
            for phase in [Phase::Invoke, Phase::Ok] {
                let save = Event::new(Op::Save, phase);
                scenario.add(
                    "a",
                    unit * 100,
                    Event { number: Some(A.1), token: Some(A.2), unit: Some(unit), ..save },
                );
            }
        }
        scenario.observes("o", 1, 1000).sees("o", 1, 1001, A);
        scenario.views("o", 1, lost, View::Disconnected { last: Some(A.2) });
        scenario.sees("o", 1, back, A).stops_observing("o", 1, 3900);
        assert_eq!(s5_holds_if_busy(&scenario), holds, "disconnected from {lost} to {back}");
        assert!(broken(&scenario).contains(&Law::S5), "by default, only a fault excuses it");
    }
}

#[test]
fn s5_a_stream_that_saw_the_vacancy_may_end_in_a_short_outage() {
    for (saw_vacancy, lost, holds) in [(true, 8900, true), (true, 8000, false), (false, 8900, false)] {
        let mut scenario = truth();
        scenario.observes("o", 1, 2100).sees("o", 1, 2101, B);
        if saw_vacancy {
            scenario.views("o", 1, 3003, View::Vacant);
        }
        scenario.views("o", 1, lost, View::Disconnected { last: Some(B.2) }).stops_observing("o", 1, 9000);
        assert_eq!(s5_holds_if_busy(&scenario), holds, "{saw_vacancy}, disconnected at {lost}");
    }
}

#[test]
fn s6_an_observation_begun_after_a_claim_reports_nothing_older() {
    let mut scenario = truth();
    scenario.observes("o", 1, 2500).sees("o", 1, 2501, A).stops_observing("o", 1, 2502);
    assert!(broken(&scenario).contains(&Law::S6));

    let mut scenario = truth();
    scenario.observes("o", 1, 2500).views("o", 1, 2501, View::Vacant).stops_observing("o", 1, 2502);
    assert_eq!(broken(&scenario), [Law::S6], "a vacancy is older than the claim, too");

    // The observation started before the claim, when the older state was still current.
    let mut scenario = truth();
    scenario.observes("o", 1, 1999).sees("o", 1, 2020, A).stops_observing("o", 1, 2021);
    assert_eq!(broken(&scenario), []);
}

#[test]
fn only_wrong_observations_break_safety_and_late_ones_do_not() {
    let report = |scenario: &Scenario| check(&scenario.history(), &scenario.metadata());
    let mut late = truth();
    late.observes("o", 1, 800).stops_observing("o", 1, 9000);
    let mut lied = truth();
    lied.observes("o", 1, 800).sees("o", 1, 2012, B).sees("o", 1, 2013, A).stops_observing("o", 1, 2014);
    let mut older = truth();
    older.observes("o", 1, 2500).sees("o", 1, 2501, A).stops_observing("o", 1, 2502);
    for (scenario, safety_broken) in [(late, false), (lied, true), (older, true)] {
        let report = report(&scenario);
        assert_eq!((report.verdict(), report.safety_broken), (Verdict::Violated, safety_broken), "{report}");
        assert_eq!(report.to_string().contains("SAFETY BROKEN"), safety_broken);
    }
}

//! Property tests: a random valid history violates no law, and each mutated history violates the expected
//! law.

use proptest::prelude::*;
use proptest::sample::Index;

use super::scenario::{Candidacy, MS, VALID};
use super::*;
use crate::{Effect, Op, View};

const IDS: [&str; 5] = ["a", "b", "c", "d", "e"];

#[derive(Clone, Copy, Debug)]
enum Leave {
    Resign,
    Drop,
    Kill,
    Lapse,
}

/// One leadership: its process, its duration, how it ends, the gap to the next one, and the observer's lag.
#[derive(Clone, Debug)]
struct Term {
    who: usize,
    lasts: u64,
    leave: Leave,
    gap: u64,
    lag: u64,
}

/// A valid history and its leaderships, each with the time until which it certainly held.
struct ValidRun {
    scenario: Scenario,
    metadata: RunMetadata,
    led: Vec<(Candidacy, u64)>,
}

fn terms() -> impl Strategy<Value = Vec<Term>> {
    let leave = prop_oneof![
        4 => Just(Leave::Resign), 2 => Just(Leave::Drop), 1 => Just(Leave::Kill), 1 => Just(Leave::Lapse)
    ];
    let term = (0..IDS.len(), 50..1500u64, leave, 5..300u64, 1..200u64);
    let term = term.prop_map(|(who, lasts, leave, gap, lag)| Term { who, lasts, leave, gap, lag });
    prop::collection::vec(term, 2..12)
}

fn valid_run(terms: &[Term]) -> ValidRun {
    let mut scenario = Scenario::default();
    let mut campaigns = [0; IDS.len()];
    let mut killed = [false; IDS.len()];
    let (mut led, mut rows) = (Vec::new(), Vec::new());
    let (mut at, mut token, mut seen_at) = (1000, 1, 0);
    scenario.observes("o", 1, 990).views("o", 1, 991, View::Vacant);
    for term in terms {
        let Some(who) = (0..IDS.len()).map(|i| (term.who + i) % IDS.len()).find(|who| !killed[*who]) else {
            break;
        };
        campaigns[who] += 1;
        token += term.gap;
        let of = Candidacy(IDS[who], campaigns[who], token);
        scenario.campaigns(of, at - 1).leads(of, at, at + term.lasts);
        rows.push(SinkRow {
            place: rows.len() as u64,
            unit: rows.len() as u64,
            token,
            writer: String::new(),
        });
        // The observer sees each leader after its start, and in order.
        seen_at = (at + term.lag).max(seen_at + 1);
        scenario.sees("o", 1, seen_at, of);
        let end = at + term.lasts + 1;
        let held = match term.leave {
            Leave::Resign => {
                scenario.resigns(of, end);
                end
            }
            Leave::Drop => {
                scenario.drops(of, end);
                end
            }
            Leave::Kill => {
                scenario.fault("kill", Effect::Kills, IDS[who], end, end + 2);
                killed[who] = true;
                end - 1 + VALID
            }
            Leave::Lapse => {
                let lapsed = end - 1 + VALID;
                scenario.fails(of, lapsed + 1, "Unproven").drops(of, lapsed + 2);
                lapsed
            }
        };
        led.push((of, held));
        at = held + term.gap + 2;
    }
    seen_at = at.max(seen_at + 1);
    scenario.views("o", 1, seen_at, View::Vacant);
    for (who, id) in IDS.iter().enumerate().filter(|(who, _)| campaigns[*who] > 0 && !killed[*who]) {
        scenario.ends(id, at + who as u64);
    }
    scenario.stops_observing("o", 1, seen_at + 9000);
    let metadata = RunMetadata { records: Some(Vec::new()), sink: Some(rows), ..scenario.metadata() };
    ValidRun { scenario, metadata, led }
}

/// The ways to corrupt a valid history.
#[derive(Clone, Copy, Debug)]
enum Mutation {
    Shift,
    Swap,
    Reuse,
    LateCheck,
    OldRow,
    NoVacancy,
    Backwards,
    StaleObservation,
}

const MUTATIONS: [(Mutation, Law); 8] = [
    (Mutation::Shift, Law::S1),
    (Mutation::Swap, Law::S2),
    (Mutation::Reuse, Law::S2),
    (Mutation::LateCheck, Law::S4),
    (Mutation::OldRow, Law::S3),
    (Mutation::NoVacancy, Law::S5),
    (Mutation::Backwards, Law::S5),
    (Mutation::StaleObservation, Law::S6),
];

fn mutate(mutation: Mutation, valid_run: &mut ValidRun, first: usize) {
    let (old, held) = valid_run.led[first];
    let (new, _) = valid_run.led[first + 1];
    let scenario = &mut valid_run.scenario;
    match mutation {
        // One millisecond before the old claim's certain end.
        Mutation::Shift => drop(scenario.checks(new, held - 1, held + 500).events.len()),
        Mutation::Swap => {
            for event in &mut scenario.events {
                event.token = match event.token {
                    Some(token) if token == old.2 => Some(new.2),
                    Some(token) if token == new.2 => Some(old.2),
                    token => token,
                };
            }
        }
        Mutation::Reuse => {
            for event in scenario.events.iter_mut().filter(|event| event.token == Some(new.2)) {
                event.token = Some(old.2);
            }
        }
        Mutation::LateCheck => {
            let check =
                scenario.events.iter_mut().rfind(|event| event.op == Op::Check && event.token == Some(new.2));
            let check = check.unwrap();
            check.valid_until = check.clock_ns.map(|clock| clock - 1);
            check.phase = crate::Phase::Ok;
        }
        Mutation::OldRow => valid_run.metadata.sink.as_mut().unwrap()[first + 1].token = old.2 - 1,
        Mutation::NoVacancy => {
            let last = scenario.events.iter().rposition(|event| event.view == Some(View::Vacant)).unwrap();
            scenario.events.remove(last);
        }
        Mutation::Backwards => {
            let sees = |token| move |event: &crate::Event| matches!(event.view, Some(View::Elected { token: seen, .. }) if seen == token);
            let (i, j) = (
                scenario.events.iter().position(sees(old.2)).unwrap(),
                scenario.events.iter().position(sees(new.2)).unwrap(),
            );
            let view = scenario.events[i].view.take();
            scenario.events[i].view = scenario.events[j].view.replace(view.unwrap());
        }
        Mutation::StaleObservation => {
            let claimed =
                scenario.events.iter().find(|event| event.op == Op::Check && event.token == Some(new.2));
            let at = claimed.unwrap().mono_ns / MS + 1;
            scenario.observes("p", 1, at).sees("p", 1, at + 1, old).stops_observing("p", 1, at + 2);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(200) })]

    #[test]
    fn a_valid_history_breaks_no_law(terms in terms()) {
        let valid_run = valid_run(&terms);
        let report = check(&valid_run.scenario.history(), &valid_run.metadata);
        prop_assert_eq!(report.verdict(), Verdict::Passed, "{}", report);
        prop_assert_eq!(report.counts.leaderships, valid_run.led.len());
        prop_assert!(report.margin.is_none_or(|margin| margin.nanos > 0), "{}", report);
    }

    #[test]
    fn every_mutation_is_detected(terms in terms(), mutation in 0..MUTATIONS.len(), at in any::<Index>()) {
        let mut valid_run = valid_run(&terms);
        prop_assume!(valid_run.led.len() > 1);
        let (mutation, law) = MUTATIONS[mutation];
        let first = at.index(valid_run.led.len() - 1);
        mutate(mutation, &mut valid_run, first);
        let report = check(&valid_run.scenario.history(), &valid_run.metadata);
        prop_assert!(report.violations.iter().any(|found| found.law == law), "{:?} at {}: {}", mutation, first, report);
        for violation in &report.violations {
            prop_assert!(roxmltree::Document::parse(&render(&valid_run.scenario.history(), "e", violation)).is_ok());
        }
    }
}

/// Ten minutes of 300 ms leaderships. A checker quadratic in the number of events would time out.
#[test]
fn a_long_run_is_checked_too() {
    let term = |i: usize| Term {
        who: i % IDS.len(),
        lasts: 300,
        leave: if i.is_multiple_of(3) { Leave::Drop } else { Leave::Resign },
        gap: 5,
        lag: 3,
    };
    let terms: Vec<Term> = (0..2000).map(term).collect();
    let mut valid_run = valid_run(&terms);
    let scenario = &mut valid_run.scenario;
    let led: Vec<(Candidacy, u64)> = valid_run.led.clone();
    for (number, &(of, held)) in led.iter().enumerate() {
        // A check every 2 ms, and one observation per leadership.
        for at in (held - 299..held - 1).step_by(2) {
            scenario.checks(of, at, at + VALID);
        }
        scenario.observes("p", number as u64, held - 200).sees("p", number as u64, held - 199, of);
        scenario.stops_observing("p", number as u64, held - 50);
        scenario.snapshot(held - 100, &[of.2]);
        if number.is_multiple_of(10) {
            let fault = crate::Fault { kind: "cut".into(), ..Default::default() };
            scenario.fault_on(fault, held - 90, held - 80);
        }
    }
    let history = valid_run.scenario.history();
    assert!(history.events.len() > 300_000);
    let report = check(&history, &valid_run.metadata);
    assert_eq!(report.verdict(), Verdict::Passed, "{report}");
    assert!(roxmltree::Document::parse(&render_all(&history, "e")).is_ok());
}

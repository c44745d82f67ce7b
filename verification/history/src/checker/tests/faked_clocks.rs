//! Tests of the checker with skewed and jumping clocks, and with interrupted clock reads.

use super::scenario::{Candidacy, MS, VALID};
use super::*;
use crate::{Event, Op};

const A: Candidacy = Candidacy("a", 1, 5);
const B: Candidacy = Candidacy("b", 1, 9);

/// `a` leads from 1 s on, with a clock `rate` times as fast as the host's, and records nothing after 3 s. `b` leads
/// from `begins` on.
fn scenario(rate: f64, begins: u64) -> Scenario {
    let mut scenario = Scenario::default();
    scenario.campaigns(A, 900).campaigns(B, 950).leads(A, 1000, 3000);
    for event in scenario.events.iter_mut().filter(|event| event.op == Op::Check) {
        // The deadline is `VALID` ahead on the process's own clock.
        let clock = 77_000.0 * MS as f64 + event.began_ns.unwrap() as f64 * rate;
        event.clock_ns = Some(clock as u64 + 100);
        event.valid_until = Some(clock as u64 + VALID * MS);
    }
    scenario.leads(B, begins, begins + 500).resigns(B, begins + 501).ends("b", begins + 600);
    scenario
}

#[test]
fn a_fast_clock_shortens_a_claim_and_a_slow_one_lengthens_it() {
    for (rate, overlaps, does_not) in [(1.5, 3500, 3610), (0.66, 4300, 4370), (1.0, 3870, 3910)] {
        assert!(broken(&scenario(rate, overlaps)).contains(&Law::S1), "×{rate}, b begins at {overlaps}");
        assert!(!broken(&scenario(rate, does_not)).contains(&Law::S1), "×{rate}, b begins at {does_not}");
    }
}

#[test]
fn an_old_clock_jump_does_not_distort_the_rate() {
    for (begins, law) in [(3800, vec![Law::S1]), (3910, vec![])] {
        let mut scenario = scenario(1.0, begins);
        // The clock jumps by an hour, one second into the leadership.
        for event in
            scenario.events.iter_mut().filter(|event| event.op == Op::Check && event.mono_ns > 2000 * MS)
        {
            event.clock_ns = event.clock_ns.map(|clock| clock + 3_600_000 * MS);
            event.valid_until = event.valid_until.map(|until| until + 3_600_000 * MS);
        }
        assert_eq!(broken(&scenario), law, "b begins at {begins}");
    }
}

#[test]
fn a_clock_jump_ends_a_claim_at_an_unknown_time() {
    // `a` finds its deadline passed at 3.1 s, 800 ms early.
    let mut jumped = scenario(1.0, 3200);
    assert!(broken(&jumped).contains(&Law::S1));
    jumped.fails(A, 3100, "Unproven");
    assert_eq!(broken(&jumped), []);
}

#[test]
fn an_interruption_between_the_two_clock_reads_is_corrected() {
    for (begins, law) in [(3870, vec![Law::S1]), (3910, vec![])] {
        let mut scenario = scenario(1.0, begins);
        for event in scenario.events.iter_mut().filter(|event| event.op == Op::Check) {
            event.clock_ns = event.began_ns.map(|began| began + 100);
            event.valid_until = event.clock_ns.map(|clock| clock + VALID * MS);
        }
        // The last check of `a`: CLOCK_BOOTTIME was read half a second after CLOCK_MONOTONIC.
        let last =
            scenario.events.iter_mut().rfind(|event: &&mut Event| event.op == Op::Check && event.id == "a");
        last.unwrap().boot_ns += 500 * MS;
        assert_eq!(broken(&scenario), law, "b begins at {begins}");
    }
}

//! Tests of the liveness laws, L1 to L5.

use super::scenario::{Candidacy, VALID, pid};
use super::*;
use crate::{Effect, Event, Fault, Op, Phase};

const A: Candidacy = Candidacy("a", 1, 5);
const B: Candidacy = Candidacy("b", 1, 9);

/// `a` is killed at 2 s; `b` takes over at `at`.
fn takeover(at: u64) -> Scenario {
    let mut scenario = Scenario::default();
    scenario.campaigns(A, 900).campaigns(B, 950).leads(A, 1000, 2000).fault(
        "kill",
        Effect::Kills,
        "a",
        2001,
        2003,
    );
    scenario.leads(B, at, at + 1000).resigns(B, at + 1001).ends("b", at + 1010);
    scenario
}

#[test]
fn l1_a_takeover_within_the_bound_after_the_last_fault() {
    assert_eq!(broken(&takeover(4000)), []);
    assert_eq!(broken(&takeover(4100)), [Law::L1]);
    // The bound starts at the end of the last fault.
    let mut scenario = takeover(4700);
    scenario.fault_on(Fault { kind: "cut".into(), ..Fault::default() }, 2500, 3000);
    assert_eq!(broken(&scenario), []);
}

/// Every worker stops campaigning at the end of a run, before the records are read.
#[test]
fn l1_a_process_that_stopped_campaigning_is_no_candidate() {
    let mut scenario = Scenario::default();
    scenario.campaigns(A, 900).leads(A, 1000, 2000).resigns(A, 2001);
    scenario.add("a", 2002, Event::new(Op::Run, Phase::Info));
    scenario.campaigns(B, 9000).leads(B, 9010, 9500).resigns(B, 9501).ends("b", 9502).ends("a", 9600);
    assert_eq!(broken(&scenario), []);
}

#[test]
fn l1_no_leader_is_required_without_a_candidate() {
    let mut scenario = Scenario::default();
    scenario.campaigns(A, 900).leads(A, 1000, 2000).resigns(A, 2001).ends("a", 2002);
    scenario.campaigns(B, 7000).leads(B, 7010, 8000).resigns(B, 8001).ends("b", 8002);
    assert_eq!(broken(&scenario), []);
}

#[test]
fn l2_a_waiter_is_woken_by_a_resign() {
    for (at, law) in [(2400, vec![]), (2600, vec![Law::L2])] {
        let mut scenario = Scenario::default();
        scenario.campaigns(A, 900).campaigns(B, 950).leads(A, 1000, 2000).resigns(A, 2001);
        scenario.leads(B, at, 3000).resigns(B, 3001).ends("a", 3500).ends("b", 3500);
        assert_eq!(broken(&scenario), law, "woken at {at}");
    }
    // A candidate that withdrew in the meantime need not be elected.
    let mut scenario = Scenario::default();
    scenario.campaigns(A, 900).campaigns(B, 950).leads(A, 1000, 2000).resigns(A, 2001).cancels(B, 2300);
    scenario.ends("a", 3500).ends("b", 3500);
    assert_eq!(broken(&scenario), []);
}

#[test]
fn l3_nothing_is_left_behind() {
    let scenario = takeover(3500);
    let with = |records: Vec<LeftoverRecord>| RunMetadata { records: Some(records), ..scenario.metadata() };
    assert_eq!(broken_with(&scenario, &with(vec![])), []);
    let metadata = with(vec![LeftoverRecord { token: 5, value: "a/1/1".into() }]);
    let report = check(&scenario.history(), &metadata);
    assert_eq!(report.violations[0].law, Law::L3);
    assert!(report.violations[0].message.contains("was won"), "{}", report.violations[0]);

    // A snapshot during the run may show the killed leader's record at 3.9 s, but no longer at 6.2 s.
    for (at, law) in [(3900, vec![]), (6200, vec![Law::L3])] {
        let mut scenario = takeover(3500);
        scenario.snapshot(at, &[5, 9]);
        assert_eq!(broken(&scenario), law, "looked at {at}");
    }
}

#[test]
fn l4_resign_ends_the_leadership_and_fails_after_a_loss() {
    let handover = |mutate: &dyn Fn(&mut Scenario)| {
        let mut scenario = Scenario::default();
        scenario.campaigns(A, 900).campaigns(B, 950).leads(A, 1000, 2000).resigns(A, 2001);
        scenario.leads(B, 2010, 3000);
        mutate(&mut scenario);
        scenario.ends("a", 3500).ends("b", 3500);
        broken(&scenario)
    };
    assert_eq!(
        handover(&|scenario| {
            scenario.resigns(B, 3001);
        }),
        []
    );
    let check_after = handover(&|scenario| {
        scenario.resigns(B, 3001).checks(B, 3005, 3900);
    });
    assert_eq!(check_after, [Law::L4]);
    let confirmed_late = handover(&|scenario| {
        scenario.fails(B, 3001, "Unproven").resigns(B, 3010);
    });
    assert_eq!(confirmed_late, [Law::L4]);
    let refused = handover(&|scenario| {
        scenario.fails(B, 3001, "Unproven");
        let event = |phase| Event { number: Some(1), token: Some(9), ..Event::new(Op::Resign, phase) };
        scenario.add("b", 3010, event(Phase::Invoke)).add("b", 3011, event(Phase::Fail));
    });
    assert_eq!(refused, []);
    let hangs = handover(&|scenario| {
        let event = |phase| Event { number: Some(1), token: Some(9), ..Event::new(Op::Resign, phase) };
        scenario.add("b", 3010, event(Phase::Invoke));
        scenario.add("b", 3400, Event { reason: Some("hangs".into()), ..event(Phase::Info) });
    });
    assert_eq!(hangs, [Law::L4]);
}

/// `b` loses its record at 2.5 s.
fn deposed() -> Scenario {
    let mut scenario = Scenario::default();
    scenario.campaigns(A, 900).campaigns(B, 950).leads(A, 1000, 2000).resigns(A, 2001).leads(B, 2010, 2500);
    let lost = Event {
        number: Some(1),
        token: Some(9),
        reason: Some("Deposed".into()),
        ..Event::new(Op::Lost, Phase::Info)
    };
    scenario.add("b", 2501, lost).fails(B, 2502, "Deposed").drops(B, 2503).ends("a", 3500).ends("b", 3500);
    scenario
}

#[test]
fn l4_only_an_administrator_may_delete_a_leaders_record() {
    let report = check(&deposed().history(), &deposed().metadata());
    assert_eq!(report.violations[0].law, Law::L4);
    assert!(report.violations[0].message.contains("a/1 gave up token 5"), "{}", report.violations[0]);

    let mut unheard = deposed();
    unheard.events.retain(|event| event.op != Op::Lost);
    assert_eq!(broken(&unheard), [Law::L4], "a check notices it, too");

    // Deleted before the last successful check, and between it and the failed check.
    for from in [2450, 2501] {
        let mut scenario = deposed();
        let fault =
            Fault { kind: "delete".into(), effect: Effect::Deposes, token: Some(9), ..Fault::default() };
        scenario.fault_on(fault, from, from + 1);
        assert_eq!(broken(&scenario), [], "deleted at {from}");

        // Another election may have the same token.
        let faults = scenario.events.iter_mut().filter(|event| event.op == Op::Fault);
        faults.for_each(|event| "another".clone_into(&mut event.election));
        assert_eq!(broken(&scenario), [Law::L4], "deleted at {from} from another election");
    }
}

/// Ending a session removes its own records, not those that the process creates in its next session.
#[test]
fn l4_the_end_of_a_session_excuses_no_campaign_that_began_later() {
    for (ended, law) in [(2290, vec![]), (900, vec![Law::L4])] {
        let mut scenario = deposed();
        let fault = Fault {
            kind: "end-session".into(),
            effect: Effect::Deposes,
            token: Some(5),
            pid: Some(pid("b")),
            ..Fault::default()
        };
        scenario.fault_on(fault, ended, 2490);
        assert_eq!(broken(&scenario), law, "ended at {ended}");
    }
}

/// The deletion found no record, or the record was still there afterwards.
#[test]
fn l4_a_deletion_without_effect_excuses_no_loss() {
    let mut scenario = deposed();
    let fault = Fault { kind: "delete".into(), effect: Effect::Deposes, token: Some(9), ..Fault::default() };
    scenario.fault_on(fault, 2450, 2490);
    scenario.deletion_found_nothing();
    assert_eq!(broken(&scenario), [Law::L4]);
}

#[test]
fn l5_a_candidate_without_a_record_must_not_claim() {
    for (tokens, law) in [(vec![9], vec![]), (vec![11], vec![Law::L5])] {
        let mut scenario = takeover(2000 + VALID + 10);
        scenario.snapshot(3200, &tokens);
        assert_eq!(broken(&scenario), law, "{tokens:?}");
    }
    // A waiting candidate paused for longer than its session survives has no record when it resumes.
    for (until, law) in [(3900, vec![]), (4200, vec![Law::L5])] {
        let mut scenario = Scenario::default();
        scenario.campaigns(A, 900).leads(A, 1000, 5000).campaigns(B, 950).fault(
            "pause",
            Effect::Pauses,
            "b",
            2000,
            until,
        );
        scenario.resigns(A, 5001).leads(B, 5002, 5500).resigns(B, 5501).ends("a", 5600).ends("b", 5600);
        assert_eq!(broken(&scenario), law, "paused until {until}");
    }
    // A candidate whose record is deleted while it waits must not win, however soon its turn comes. Without a token, as
    // in a Raft group, the pid identifies the record.
    for token in [Some(9), None] {
        for (deleted, law) in [(3000, vec![Law::L5]), (4990, vec![])] {
            let mut scenario = Scenario::default();
            scenario.campaigns(A, 900).leads(A, 1000, 5000).campaigns(B, 950).resigns(A, 5001);
            scenario.leads(B, 5002, 5100).resigns(B, 5101).ends("a", 5600).ends("b", 5600);
            let fault = Fault {
                kind: "delete".into(),
                effect: Effect::Deposes,
                token,
                pid: Some(pid("b")),
                exercised: Some(true),
                ..Fault::default()
            };
            scenario.fault_on(fault, deleted, deleted + 20);
            assert_eq!(broken(&scenario), law, "deleted at {deleted}, {token:?}");
        }
    }
    // Deleted at 3 s, so the leader must know by 3.5 s, unless the deletion may never have reached the service.
    for (at, exercised, law) in
        [(3000, None, vec![Law::L5]), (3450, None, vec![]), (3000, Some(false), vec![])]
    {
        let mut scenario = takeover(2000 + VALID + 10);
        let fault = Fault {
            kind: "delete".into(),
            effect: Effect::Deposes,
            token: Some(9),
            exercised,
            ..Fault::default()
        };
        scenario.fault_on(fault, at, at + 5);
        assert_eq!(broken(&scenario), law, "deleted at {at}, {exercised:?}");
    }
}

/// `b` has token 9, and claims for 700 ms after a snapshot without its record.
#[test]
fn l5_only_a_deleted_leader_that_is_cut_off_may_claim_after_a_snapshot_without_it() {
    for (token, cut, law) in [(9, true, vec![]), (9, false, vec![Law::L5]), (11, true, vec![Law::L5])] {
        let mut scenario = takeover(2000 + VALID + 10);
        let deletion =
            Fault { kind: "delete".into(), effect: Effect::Deposes, token: Some(token), ..Fault::default() };
        scenario.fault_on(deletion, 3000, 3005).snapshot(3200, &[]);
        if cut {
            scenario.fault_on(Fault { kind: "cut".into(), ..Fault::default() }, 3010, 3900);
        }
        assert_eq!(broken(&scenario), law, "token {token} deleted, cut off: {cut}");
    }
}

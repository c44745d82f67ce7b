//! Tests of the laws for shard groups.

use super::scenario::{Candidacy, MS, Scenario};
use super::{Law, RunMetadata, broken_with};
use crate::{Event, Loaded, Op, Phase};

/// Adds the events of `write` to those of a shard.
fn in_shard(scenario: &mut Scenario, shard: u32, write: impl FnOnce(&mut Scenario)) {
    let from = scenario.events.len();
    write(scenario);
    scenario.events[from..].iter_mut().for_each(|event| event.shard = Some(shard));
}

fn laws(scenario: &Scenario, shards: u32) -> Vec<Law> {
    broken_with(scenario, &RunMetadata { shards, ..scenario.metadata() })
}

#[test]
fn two_owners_break_the_law_only_in_one_shard() {
    for (second, expected) in [(1, vec![]), (0, vec![Law::S1])] {
        let mut scenario = Scenario::default();
        in_shard(&mut scenario, 0, |shard| _ = shard.leads(Candidacy("a", 1, 1), 10, 500));
        in_shard(&mut scenario, second, |shard| _ = shard.leads(Candidacy("b", 1, 2), 200, 700));
        assert_eq!(laws(&scenario, 2), expected);
    }
}

#[test]
fn only_a_unit_that_was_not_saved_is_repeated_and_none_is_skipped() {
    // The first owner saves unit 1, and does unit 2.
    for (is_stale, next, expected) in [
        (false, 1, vec![Law::G1]),
        (false, 2, vec![]),
        (false, 3, vec![]),
        (false, 4, vec![Law::G1]),
        (true, 1, vec![]),
    ] {
        let mut scenario = Scenario::default();
        let save = |token, unit, phase| Event {
            token: Some(token),
            unit: Some(unit),
            ..Event::new(Op::Save, phase)
        };
        let loaded = Some(Loaded { save: (!is_stale).then_some((1, 1)), may_be_stale: is_stale });
        let load =
            Event { token: Some(2), began_ns: Some(39 * MS), loaded, ..Event::new(Op::Load, Phase::Ok) };
        in_shard(&mut scenario, 0, |shard| {
            shard.add("a", 10, save(1, 1, Phase::Invoke)).add("a", 20, save(1, 1, Phase::Ok));
            shard.add("a", 30, save(1, 2, Phase::Invoke));
            shard.add("b", 40, load).add("b", 50, save(2, next, Phase::Invoke));
        });
        assert_eq!(laws(&scenario, 1), expected, "unit {next}");
    }
}

#[test]
fn in_the_end_all_shards_are_owned_and_evenly_spread() {
    for (owners, is_broken) in [(&["a", "b", "a"][..], false), (&["a", "b"], true), (&["a", "a", "a"], true)]
    {
        let mut scenario = Scenario::default();
        scenario.campaigns(Candidacy("a", 1, 1), 1).campaigns(Candidacy("b", 1, 2), 2).snapshot(300, &[1, 2]);
        for (shard, owner) in (0..).zip(owners) {
            in_shard(&mut scenario, shard, |shard| _ = shard.leads(Candidacy(owner, 1, 1), 10, 500));
        }
        assert_eq!(laws(&scenario, 3).contains(&Law::G2), is_broken, "{owners:?}");
    }
}

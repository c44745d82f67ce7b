//! Tests of the fences: a fixed scenario, defective fences that must fail it, and a model-based property test.

use std::collections::HashMap;
use std::sync::Mutex;

use proptest::prelude::*;

use super::*;

fn name(name: &str) -> ElectionName {
    ElectionName::new(name).unwrap()
}

const fn token(value: u64) -> FencingToken {
    FencingToken::new(value)
}

/// A synchronous token fence, correct or defective.
trait Fence {
    fn check_token(&mut self, election: &ElectionName, token: FencingToken) -> Result<()>;
    fn highest(&mut self, election: &ElectionName) -> Result<Option<FencingToken>>;
}

impl Fence for MemoryFence {
    fn check_token(&mut self, election: &ElectionName, token: FencingToken) -> Result<()> {
        Self::check_token(self, election, token)
    }

    fn highest(&mut self, election: &ElectionName) -> Result<Option<FencingToken>> {
        Ok(Self::highest(self, election))
    }
}

/// The scenario: election, token, and whether the token must be accepted.
const SCENARIO: &[(&str, u64, bool)] = &[
    ("billing", 7, true),    // any first token is accepted
    ("billing", 7, true),    // the same leader again
    ("billing", 6, false),   // a former leader
    ("billing", 40, true),   // a successor; tokens have gaps
    ("billing", 7, false),   // the predecessor wakes up
    ("billing", 40, true),   // the successor is unaffected
    ("billing-2", 3, true),  // another election with a common prefix
    ("billing", 39, false),  // each election has its own highest token
    ("billing-2", 2, false), //
];

/// Returns the index of the first step of the scenario at which the fence misbehaves.
fn deviation(fence: &mut dyn Fence) -> Option<usize> {
    let mut highest = HashMap::<&str, u64>::new();
    SCENARIO.iter().position(|&(election, value, accepted)| {
        let outcome = fence.check_token(&name(election), token(value));
        let seen = highest.entry(election).or_default();
        *seen = (*seen).max(value);
        let fenced = outcome.as_ref().err().and_then(Error::downcast_ref::<Fenced>).copied();
        let right = if accepted {
            outcome.is_ok()
        } else {
            fenced == Some(Fenced { token: token(value), highest: token(*seen) })
        };
        !right || fence.highest(&name(election)).unwrap() != Some(token(*seen))
    })
}

#[test]
fn the_memory_fence_passes_the_scenario() {
    assert_eq!(deviation(&mut MemoryFence::default()), None);
}

#[test]
fn a_refusal_is_not_leader_not_retryable_and_says_both_tokens() {
    let mut fence = MemoryFence::default();
    fence.check_token(&name("billing"), token(9)).unwrap();
    let error = fence.check_token(&name("billing"), token(8)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotLeader);
    assert!(!error.is_retryable());
    assert_eq!(error.election(), Some("billing"));
    assert!(error.to_string().contains("token 8 is below 9"), "{error}");
    assert_eq!(Error::new(ErrorKind::NotLeader, Operation::Fence).downcast_ref::<Fenced>(), None);
}

/// Defect: rejects every different token, not only lower ones.
#[derive(Default)]
struct EqualityFence(MemoryFence);

impl Fence for EqualityFence {
    fn check_token(&mut self, election: &ElectionName, token: FencingToken) -> Result<()> {
        match self.0.highest(election) {
            Some(highest) if token != highest => Err(Fenced { token, highest }.into()),
            _ => self.0.check_token(election, token),
        }
    }

    fn highest(&mut self, election: &ElectionName) -> Result<Option<FencingToken>> {
        Ok(self.0.highest(election))
    }
}

/// Defect: one highest token for all elections.
#[derive(Default)]
struct GlobalFence(MemoryFence);

impl Fence for GlobalFence {
    fn check_token(&mut self, _: &ElectionName, token: FencingToken) -> Result<()> {
        self.0.check_token(&name("all"), token)
    }

    fn highest(&mut self, _: &ElectionName) -> Result<Option<FencingToken>> {
        Ok(self.0.highest(&name("all")))
    }
}

/// Defect: remembers the last token, not the highest.
#[derive(Default)]
struct LastTokenFence(HashMap<ElectionName, FencingToken>);

impl Fence for LastTokenFence {
    fn check_token(&mut self, election: &ElectionName, token: FencingToken) -> Result<()> {
        match self.0.insert(election.clone(), token) {
            Some(highest) if token < highest => Err(Fenced { token, highest }.into()),
            _ => Ok(()),
        }
    }

    fn highest(&mut self, election: &ElectionName) -> Result<Option<FencingToken>> {
        Ok(self.0.get(election).copied())
    }
}

#[test]
fn the_scenario_detects_defective_fences() {
    // The step at which each defect is detected.
    assert_eq!(deviation(&mut EqualityFence::default()), Some(3));
    assert_eq!(deviation(&mut GlobalFence::default()), Some(6));
    assert_eq!(deviation(&mut LastTokenFence::default()), Some(2));
}

/// Returns the first pair of consecutive writes whose tokens decrease.
fn out_of_order(writes: &[u64]) -> Option<(u64, u64)> {
    writes.windows(2).find(|pair| pair[0] > pair[1]).map(|pair| (pair[0], pair[1]))
}

#[test]
fn threads_behind_one_lock_never_write_out_of_order() {
    let data = Mutex::new((MemoryFence::default(), Vec::new()));
    std::thread::scope(|threads| {
        for first in 0..4 {
            let data = &data;
            threads.spawn(move || {
                for value in (first..2000).step_by(4) {
                    let (fence, writes) = &mut *data.lock().unwrap();
                    if fence.check_token(&name("billing"), token(value)).is_ok() {
                        writes.push(value);
                    }
                }
            });
        }
    });
    let (fence, writes) = data.into_inner().unwrap();
    assert_eq!(out_of_order(&writes), None);
    assert_eq!(fence.highest(&name("billing")), Some(token(1999)));
}

proptest! {
    #[test]
    fn the_fence_in_memory_agrees_with_the_model(
        offers in prop::collection::vec((0..3_u8, prop_oneof![0..8_u64, any::<u64>()]), 0..60)
    ) {
        let mut fence = MemoryFence::default();
        let mut model = HashMap::<u8, u64>::new();
        for (election, value) in offers {
            let highest = model.get(&election).copied();
            let expected = highest.is_none_or(|highest| value >= highest);
            let election_name = name(&format!("e{election}"));
            prop_assert_eq!(fence.check_token(&election_name, token(value)).is_ok(), expected);
            if expected {
                model.insert(election, value);
            }
            prop_assert_eq!(fence.highest(&election_name).map(FencingToken::get), model.get(&election).copied());
        }
    }
}

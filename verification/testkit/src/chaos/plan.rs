//! The seeded schedule of faults.

use std::time::Duration;

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};

use crate::faults::{Area, Kind};

/// Faults that are injected at one time.
#[derive(Clone, Debug)]
pub(super) struct Round {
    pub(super) injections: Vec<Injection>,
    /// The pause after the round.
    pub(super) quiet: Duration,
}

#[derive(Clone, Debug)]
pub(super) struct Injection {
    pub(super) kind: &'static Kind,
    pub(super) seed: u64,
    pub(super) lasts: Duration,
}

/// An endless sequence of rounds. Every fault occurs once before any repeats.
pub(super) struct Plan {
    rng: StdRng,
    kinds: Vec<&'static Kind>,
    /// The faults remaining in the current cycle.
    ahead: Vec<&'static Kind>,
    ttl: Duration,
    /// The servers are workers, too.
    members: bool,
    at_once: Option<usize>,
}

impl Plan {
    pub(super) fn new(
        seed: u64,
        kinds: &[&'static Kind],
        ttl: Duration,
        members: bool,
        at_once: Option<usize>,
    ) -> Self {
        let (rng, kinds) = (StdRng::seed_from_u64(seed), kinds.to_vec());
        Self { rng, kinds, ahead: Vec::new(), ttl, members, at_once }
    }

    fn area(&self, kind: &Kind) -> Area {
        if self.members && kind.area == Area::Servers { Area::Workers } else { kind.area }
    }
}

impl Iterator for Plan {
    type Item = Round;

    fn next(&mut self) -> Option<Round> {
        if self.ahead.is_empty() {
            self.ahead.clone_from(&self.kinds);
            self.ahead.shuffle(&mut self.rng);
        }
        let mut chosen = vec![self.ahead.pop()?];
        let count = self.at_once.unwrap_or_else(|| 1 + usize::from(self.rng.random_bool(0.25)));
        while chosen.len() < count {
            let is_free = |kind: &&Kind| chosen.iter().all(|other| self.area(other) != self.area(kind));
            let Some(next) = self.ahead.iter().rposition(is_free) else { break };
            chosen.push(self.ahead.remove(next));
        }
        let rng = &mut self.rng;
        let inject = |kind: &'static Kind| Injection {
            kind,
            seed: rng.random(),
            lasts: kind.draw_duration(rng, self.ttl),
        };
        let injections = chosen.into_iter().map(inject).collect();
        Some(Round { injections, quiet: self.ttl.mul_f64(self.rng.random_range(0.5..1.5)) })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::faults::KINDS;

    fn plan(seed: u64, members: bool, at_once: Option<usize>) -> Plan {
        Plan::new(seed, &KINDS.iter().collect::<Vec<_>>(), Duration::from_secs(2), members, at_once)
    }

    #[test]
    fn a_seed_decides_everything() {
        let rounds = |seed| format!("{:?}", plan(seed, false, None).take(50).collect::<Vec<_>>());
        assert_eq!(rounds(7), rounds(7));
        assert_ne!(rounds(7), rounds(8));
    }

    #[test]
    fn each_fault_comes_once_before_any_comes_again() {
        let injections = plan(1, false, None).take(KINDS.len()).flat_map(|round| round.injections);
        let names: Vec<&str> = injections.map(|injection| injection.kind.name).collect();
        for all in names.chunks_exact(KINDS.len()) {
            assert_eq!(all.iter().collect::<HashSet<_>>().len(), KINDS.len());
        }
    }

    #[test]
    fn concurrent_faults_affect_different_areas() {
        let mut most = 0;
        for round in plan(1, true, Some(3)).take(200) {
            let areas = round.injections.iter().map(|injection| match injection.kind.area {
                Area::Servers => Area::Workers,
                other => other,
            });
            let areas: Vec<Area> = areas.collect();
            assert!(areas.iter().enumerate().all(|(i, area)| !areas[..i].contains(area)), "{round:?}");
            most = most.max(areas.len());
        }
        assert_eq!(most, 3);
    }
}

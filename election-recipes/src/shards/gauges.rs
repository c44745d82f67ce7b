//! [`Gauges`]: a member's contribution to its group's metrics.

use metrics::{Gauge, gauge};

/// A member's gauges. Dropping this removes the member's contribution from the metrics.
pub(super) struct Gauges {
    pub(super) owned: Part,
    pub(super) working: Part,
    pub(super) vacant: Gauge,
}

impl Gauges {
    pub(super) fn new(group: &str) -> Self {
        let part = |gauge| Part { gauge, shards: 0 };
        Self {
            owned: part(gauge!("election_shards_owned", "group" => group.to_owned())),
            working: part(gauge!("election_shards_working", "group" => group.to_owned())),
            vacant: gauge!("election_shards_vacant", "group" => group.to_owned()),
        }
    }
}

impl Drop for Gauges {
    fn drop(&mut self) {
        self.owned.set(0);
        self.working.set(0);
        self.vacant.set(0);
    }
}

/// One member's contribution to a gauge that sums over all members in the process.
pub(super) struct Part {
    gauge: Gauge,
    shards: usize,
}

impl Part {
    pub(super) fn set(&mut self, shards: usize) {
        self.gauge.increment(shards as f64 - self.shards as f64);
        self.shards = shards;
    }
}

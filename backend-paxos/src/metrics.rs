//! The Paxos metrics of a member, in addition to [`election_embedded::metrics`]. A test checks that the README lists them.

use election_embedded::metrics::{self, Metric, MetricType, Unit};
pub(crate) use election_embedded::metrics::{CANDIDACIES, CONNECTIONS, ELECTIONS, SESSIONS, count, set};

pub(crate) const LEADER_ID: &str = "election_paxos_leader_id";
pub(crate) const IS_LEADER: &str = "election_paxos_is_leader";
pub(crate) const VOTERS: &str = "election_paxos_voters";
pub(crate) const LEADERSHIPS: &str = "election_paxos_leaderships_total";
pub(crate) const FOUNDINGS: &str = "election_paxos_foundings_total";

const ALL: &[Metric] = &[
    (
        LEADER_ID,
        MetricType::Gauge,
        Unit::Count,
        "id of the proposer that this member follows, 0 if there is none or this member may not vote yet",
    ),
    (IS_LEADER, MetricType::Gauge, Unit::Count, "1 while this member serves as the proposer"),
    (
        VOTERS,
        MetricType::Gauge,
        Unit::Count,
        "voting members that answer this proposer, itself included; 0 on the others",
    ),
    (LEADERSHIPS, MetricType::Counter, Unit::Count, "times that this member became the proposer"),
    (
        FOUNDINGS,
        MetricType::Counter,
        Unit::Count,
        "groups that this member has founded; each ends all sessions",
    ),
];

/// Registers the descriptions of all metrics with the recorder.
pub(crate) fn describe() {
    metrics::describe(ALL);
    metrics::describe(metrics::ALL);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_readme_lists_every_metric_and_no_other() {
        let row = |(name, kind, _, what): &Metric| {
            format!("| `{name}` | {} | {what} |", format!("{kind:?}").to_lowercase())
        };
        let listed = include_str!("../README.md").lines().filter(|line| line.starts_with("| `election_"));
        assert_eq!(listed.collect::<Vec<_>>(), ALL.iter().map(row).collect::<Vec<_>>());
    }
}

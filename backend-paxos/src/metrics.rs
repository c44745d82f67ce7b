//! The Paxos metrics of a member, in addition to [`election_embedded::metrics`]. A test checks that the README lists them.

pub(crate) use election_embedded::metrics::{
    CANDIDACIES, CONNECTIONS, ELECTIONS, SESSIONS, count, describe, set,
};

election_embedded::declare_metrics! {
    pub(crate) prefix "election_paxos_";
    LEADER_ID = "leader_id", Gauge, Count, "id of the proposer that this member follows, 0 if there is none or this member may not vote yet";
    IS_LEADER = "is_leader", Gauge, Count, "1 while this member serves as the proposer";
    VOTERS = "voters", Gauge, Count, "on the proposer, the number of voters that answer it, itself included; 0 on other members";
    LEADERSHIPS = "leaderships_total", Counter, Count, "times that this member became the proposer";
    FOUNDINGS = "foundings_total", Counter, Count, "groups that this member has bootstrapped; each bootstrap ends all sessions";
}

#[cfg(test)]
mod tests {
    use election_embedded::metrics::Metric;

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

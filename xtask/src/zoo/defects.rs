//! The planted defects, and the test that catches each.

/// A defect, and a test that catches it. Some are there once more, for another test.
#[derive(Debug)]
pub(crate) struct Defect {
    /// Its name: the value of `ELECTION_ZOO` that brings it to life.
    pub(crate) name: &'static str,
    /// What is wrong with it.
    pub(crate) what: &'static str,
    /// The package of the test that catches it.
    pub(crate) package: &'static str,
    /// The target of that test: `lib`, or the name of an integration test.
    pub(crate) target: &'static str,
    /// The test.
    pub(crate) test: &'static str,
    /// Who plants it.
    pub(crate) planted: Planted,
}

/// Who plants a defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Planted {
    /// `cargo xtask zoo`, by its name: the test must pass without it and fail with it.
    ByName,
    /// The test itself, which passes if the defect is found.
    ByTest,
}

macro_rules! zoo {
    ($($how:ident $name:literal: $what:literal, $package:literal $target:literal $test:literal;)*) => {
        &[$(Defect {
            name: $name, what: $what, package: $package, target: $target, test: $test, planted: Planted::$how,
        }),*]
    };
}

/// All of them.
pub(crate) const ZOO: &[Defect] = zoo! {
    ByName "flag-set-by-a-timer": "validity is a flag that a timer clears, not a comparison with the clock",
        "election-core" "lib"
        "leadership::tests::the_first_check_after_a_pause_past_the_deadline_fails_and_so_does_every_later_one";
    ByName "deadline-from-receipt": "the deadline counts from when the answer came, not from before it was asked for",
        "election-core" "lib" "deadline::tests::the_deadline_counts_from_when_the_renewal_was_sent";
    ByName "monotonic-clock": "the clock stands still in suspend",
        "election-core" "lib" "clock::tests::the_boot_clock_counts_time_in_suspend";
    ByName "monotonic-clock": "the same, in a process that leads, and is suspended",
        "testkit" "hard_cases" "leader_suspended::etcd";
    ByName "wall-clock": "the clock can be set",
        "election-core" "lib" "clock::tests::the_boot_clock_advances_and_agrees_with_the_kernel";
    ByName "drift-ignored": "the deadline trusts the clock's rate, however slow the clock may be",
        "testkit" "hard_cases" "clock_rates::etcd";
    ByName "claim-outlives-resign": "the claim ends only when the service has confirmed the resignation",
        "election-core" "lib" "leadership::tests::a_resign_ends_the_claim_before_the_record_is_touched";
    ByName "late-watch-event-applied": "an observer is shown a leader older than the one it has seen",
        "election-core" "lib" "backend::observe::tests::tokens_never_decrease_and_no_event_repeats";
    ByName "fence-compares-for-equality": "the fence refuses every token but the first, instead of lower ones",
        "election-core" "lib" "fencing::tests::the_memory_fence_passes_the_scenario";

    ByName "etcd-keep-alive-trusted": "an answered keep-alive counts as proof",
        "testkit" "hard_cases" "deposed_server::a_leader_of_etcd_that_was_frozen_and_cut_off_proves_nothing";
    ByName "etcd-keep-alive-trusted": "the same, and no server is frozen",
        "testkit" "hard_cases" "deposed_server::a_leader_of_etcd_that_was_cut_off_proves_nothing";
    ByName "etcd-keep-alive-trusted": "the same, and the server that leads is frozen and thawed",
        "testkit" "hard_cases" "leading_server_paused::etcd";
    ByName "etcd-no-ownership-check": "a waiter leads when its predecessor goes, whether or not its record exists",
        "election-etcd" "etcd" "lost_records::waiters_whose_lease_is_revoked_fail_and_never_win";
    ByName "etcd-unguarded-renewal": "a renewal writes the record again without comparing it",
        "election-etcd" "lib" "session::tests::a_record_that_vanished_is_deposed_and_the_others_are_moved";
    ByName "etcd-resign-by-key": "a resignation deletes whatever has the key, also a later candidacy",
        "testkit" "conformance" "etcd::resign::a_stale_resign_spares_the_next_leadership_of_its_process";
    ByName "etcd-cancelled-candidate-stays": "a cancelled campaign leaves its record",
        "election-etcd" "etcd" "cancel::a_campaign_dropped_with_its_request_in_flight_leaves_no_record";
    ByName "etcd-no-list-after-compaction": "what was compacted away during an outage is not read anew",
        "election-etcd" "etcd" "observers::an_observer_rereads_after_a_compaction_during_an_outage";

    ByName "zk-any-rival-overlooked": "a new record is taken for the only one, whatever the servers say",
        "election-zookeeper" "zk" "queue::a_rival_in_a_recreated_election_is_not_overlooked";
    ByName "zk-next-behind-anyone": "the end of the one ahead is taken for a turn, whoever is ahead of that one",
        "election-zookeeper" "zk" "queue::a_waiter_keeps_waiting_when_its_predecessor_withdraws";
    ByName "zk-events-in-any-order": "events count as told in their order, though the connection was lost between them",
        "election-zookeeper" "zk" "queue::a_predecessor_deletion_after_a_reconnect_is_not_enough_to_win";
    ByName "zk-pings-trusted": "what a server answers by itself counts as proof",
        "testkit" "hard_cases" "server_cut_off::zookeeper";
    ByName "zk-pings-trusted": "the same, of the server that leads the others",
        "testkit" "hard_cases" "deposed_server::a_leader_of_zookeeper_that_was_cut_off_proves_nothing";
    ByName "zk-waits-for-expired": "the leadership lasts until the client says Expired",
        "election-zookeeper" "zk" "lost_records::a_leader_whose_session_expires_loses_before_the_next_one_leads";
    ByName "zk-no-ownership-check": "a waiter leads when its predecessor goes, whether or not its record exists",
        "election-zookeeper" "zk" "lost_records::a_waiter_whose_record_or_session_vanishes_fails_and_never_leads";
    ByName "zk-sequence-as-token": "the token is the sequence, which starts anew with its parent",
        "election-zookeeper" "zk" "lost_records::tokens_grow_when_the_election_is_removed_and_created_again";
    ByName "zk-second-record-after-a-lost-reply": "a create whose reply was lost is sent again unseen",
        "election-zookeeper" "zk" "cancel::a_create_whose_reply_was_lost_is_found_again";
    ByName "zk-cancelled-candidate-stays": "a cancelled campaign leaves its record",
        "testkit" "conformance" "zk::cancel::a_campaign_dropped_anywhere_leaves_nothing";

    ByName "raft-observation-left-behind": "the stream of an election goes on when its last observer has gone",
        "testkit" "conformance" "raft::leaks::an_observation_dropped_anywhere_leaves_nothing";
    ByName "raft-term-as-token": "the token is a term, which outlives a grant",
        "election-raft" "lib" "state_machine::tests::no_sequence_of_commands_breaks_an_election";
    ByName "raft-renewal-without-quorum": "a Raft leader renews sessions without asking anybody",
        "election-raft" "raft" "recovery::a_raft_leader_without_a_quorum_renews_nobody";
    ByName "raft-renewal-without-quorum": "the same, and the Raft leader that is cut off goes on to serve its clients",
        "testkit" "hard_cases" "server_cut_off::raft";
    ByName "raft-votes-right-after-a-restart": "a member votes before it can know whether a leader counts on it",
        "election-raft" "lib" "node::tests::a_node_does_not_vote_right_after_a_restart";
    ByName "raft-vote-without-fsync": "vote and log are acknowledged before they are on disk",
        "election-raft" "lib" "store::crash_tests::a_power_loss_at_any_step_loses_nothing_acknowledged";
    ByName "raft-snapshot-name-not-synced": "a new snapshot's name is not on disk when the log before it is purged",
        "election-raft" "lib" "store::crash_tests::a_power_loss_at_any_step_loses_nothing_acknowledged";
    ByName "raft-row-without-checksum": "records on disk are not compared with their checksum",
        "election-raft" "lib" "store::crash_tests::no_byte_rots_unseen";
    ByName "raft-log-without-secret": "a commit begins with what every client is told, and a value can look like one",
        "election-raft" "lib" "store::tests::a_value_that_looks_like_a_commit_is_none";
    ByName "raft-lost-commit-unnoticed": "a log that lost acknowledged commits is taken for whole",
        "election-raft" "lib" "store::crash_tests::no_byte_rots_unseen";
    ByName "raft-snapshot-forgets-used-ids": "a snapshot does not say which members' ids were used before",
        "election-raft" "raft" "member_identity::a_lost_disk_comes_back_under_a_new_id_only_and_no_id_is_used_twice";
    ByName "raft-any-disk-will-do": "a member that lost its disk goes on under its old id",
        "election-raft" "raft" "member_identity::a_lost_disk_comes_back_under_a_new_id_only_and_no_id_is_used_twice";
    ByName "raft-change-left-half-done": "a leader does not finish the change of members that the one before it began",
        "election-raft" "lib" "node::tests::membership::an_interrupted_change_is_completed";
    ByName "raft-removed-member-not-told": "a member that was removed is still listened to, and not told",
        "election-raft" "raft" "membership::a_member_is_added_replaced_and_removed_and_no_leadership_is_lost";

    ByTest "simulated-raft-term-as-token": "the same as without the first word, found by simulation",
        "sim" "mutants" "term_as_token";
    ByTest "simulated-raft-votes-right-after-a-restart": "the same as without the first word, found by simulation",
        "sim" "mutants" "votes_right_after_a_restart";
    ByTest "simulated-raft-vote-without-fsync": "the same as without the first word, found by simulation",
        "sim" "mutants" "vote_without_fsync";
    ByTest "simulated-raft-renewal-without-quorum": "the same as without the first word, found by simulation",
        "sim" "mutants" "renewal_without_quorum";
    ByTest "simulated-flag-set-by-a-timer": "the same as without the first word, found by simulation",
        "sim" "mutants" "flag_set_by_a_timer";
    ByTest "simulated-claim-outlives-resign": "the same as without the first word, found by simulation",
        "sim" "mutants" "claim_outlives_resign";
    ByTest "simulated-deadline-from-receipt": "the same as without the first word, found by simulation",
        "sim" "mutants" "deadline_from_receipt";
    ByTest "simulated-fence-compares-for-equality": "the same as without the first word, found by simulation",
        "sim" "mutants" "fence_compares_for_equality";
    ByTest "simulated-raft-snapshot-name-not-synced": "the same as without the first word, found by simulation",
        "sim" "mutants" "snapshot_name_not_synced";

    ByTest "no-fence": "writes are accepted without comparing their tokens",
        "examples" "billing" "the_fence_keeps_late_charges_out";
};

#[cfg(test)]
mod tests {
    use super::ZOO;
    use crate::metadata;

    #[test]
    fn every_defect_has_a_test_target() {
        let packages = metadata::packages().unwrap();
        for defect in ZOO {
            let package = packages.iter().find(|package| package.name == defect.package);
            let has = |target: &str| {
                target == "lib" || package.is_some_and(|it| it.tests.iter().any(|it| it == target))
            };
            assert!(package.is_some() && has(defect.target), "{defect:?}");
        }
    }
}

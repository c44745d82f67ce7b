//! The conformance tests in a process that embeds the Raft leader, except the tests that cut links or stop
//! the service.

use election_conformance::{Fixture, Needs, conformance_tests};
use testkit::{Backend, conformance::raft::Members};

async fn members(_needs: Needs) -> impl Fixture {
    Members::form(Backend::Raft).await.expect("a group")
}

conformance_tests! { @topics [] (|needs, law| election_conformance::run(needs, members(needs), law))
    campaign Shared {
        a_sole_candidate_is_elected
        a_leadership_outlives_many_ttls
        a_second_candidate_waits_until_the_first_resigns
        candidates_lead_in_the_order_of_arrival
        one_process_may_run_many_campaigns
        an_invalid_name_is_rejected
    }
    cancel Shared {
        a_campaign_dropped_anywhere_leaves_nothing
        a_first_campaign_dropped_anywhere_leaves_nothing
        a_waiting_campaign_dropped_anywhere_leaves_nothing
        a_campaign_dropped_while_it_wins_leaves_nothing
        a_waiter_that_leaves_does_not_disturb_the_queue
    }
    lead Shared {
        a_lead_dropped_anywhere_leaves_nothing
        lead_drops_the_work_on_loss_and_leaves_nothing
    }
    leaks Own {
        an_observation_dropped_anywhere_leaves_nothing
    }
    takeover Shared {
        a_handover_is_far_faster_than_a_takeover
    }
    resign Shared {
        resign_ends_the_leadership_and_removes_the_record
        a_resign_dropped_anywhere_resigns
        dropping_a_leadership_resigns
        a_late_resign_does_not_affect_the_successor
        a_stale_resign_spares_the_next_leadership_of_its_process
    }
    loss Shared {
        an_expired_session_ends_its_leaderships_permanently
        a_deleted_record_deposes_its_leader
    }
    session Shared {
        an_expired_session_fails_its_waiting_campaign
        a_candidate_whose_session_has_gone_never_wins
        a_waiter_whose_record_is_deleted_fails
        a_waiter_without_a_record_never_wins
        a_new_session_replaces_an_expired_one
        repeated_expiries_leave_nothing
    }
    load Alone {
        a_thousand_elections_share_one_session
    }
    tokens Shared {
        tokens_increase_from_leadership_to_leadership
        tokens_increase_over_the_removal_of_an_election
        a_removed_election_can_be_used_again
        tokens_are_unique_under_contention
    }
    observe Shared {
        the_current_state_comes_first
        an_observation_is_never_older_than_a_claim_before_it
        a_vacancy_is_seen
        the_final_state_is_never_lost
        a_hundred_observers_see_a_change
        concurrent_observers_all_get_the_current_state
        an_observer_outlives_its_process_session
        next_is_cancel_safe
        an_observation_ends_with_its_coordinator
    }
    isolation Shared {
        elections_never_interfere
        observers_see_their_own_election_only
        removals_touch_no_other_election
    }
    values Shared {
        values_round_trip
        ids_round_trip
        an_oversized_value_is_rejected
    }
    close Shared {
        close_ends_everything
        a_dropped_close_still_closes
    }
}

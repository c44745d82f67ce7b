//! The laws on a process that is a member of the Raft group itself, and its Raft leader, among clients: all but those about
//! links that are cut and services that are stopped.

use election_core::conformance::{Fixture, Needs, conformance_tests};
use testkit::conformance::raft::Members;

async fn members(_needs: Needs) -> Option<impl Fixture> {
    Some(Members::form().await.expect("a group"))
}

conformance_tests! { @themes (members)
    campaign Shared {
        a_sole_candidate_is_elected
        a_leadership_outlives_many_ttls
        a_second_waits_until_the_first_resigns
        candidates_lead_in_the_order_of_arrival
        one_process_may_stand_many_times
        a_name_out_of_bounds_is_refused
    }
    cancel Shared {
        a_campaign_dropped_anywhere_leaves_nothing
        a_first_campaign_dropped_anywhere_leaves_nothing
        a_waiting_campaign_dropped_anywhere_leaves_nothing
        a_campaign_dropped_while_it_wins_leaves_nothing
        a_waiter_that_leaves_the_queue_harms_nobody
    }
    lead Shared {
        a_lead_dropped_anywhere_leaves_nothing
        a_lead_that_was_lost_ends_at_once_and_leaves_nothing
    }
    leftovers Own {
        an_observation_dropped_anywhere_leaves_nothing
    }
    takeover Shared {
        a_handover_is_far_faster_than_a_takeover
    }
    resign Shared {
        a_resigned_leadership_is_over
        a_resign_dropped_anywhere_resigns
        a_dropped_leadership_frees_the_seat
        a_late_resign_harms_nobody
        a_stale_resign_spares_the_next_leadership_of_its_process
    }
    loss Shared {
        an_expired_session_ends_its_leaderships_for_good
        a_deleted_record_deposes_its_leader
    }
    session Shared {
        an_expired_session_fails_its_waiting_campaign
        a_candidate_whose_session_has_gone_never_wins
        a_waiter_whose_record_is_deleted_fails
        a_waiter_without_a_record_is_no_phantom
        a_new_session_takes_the_place_of_an_expired_one
        a_storm_of_expiries_leaves_nothing
        a_thousand_elections_share_one_session
    }
    tokens Shared {
        tokens_increase_from_leadership_to_leadership
        tokens_increase_over_the_removal_of_an_election
        an_election_that_is_removed_begins_anew
        tokens_are_unique_under_contention
    }
    observe Shared {
        the_present_state_comes_first
        an_observation_is_never_older_than_a_claim_before_it
        a_vacancy_is_seen
        the_final_state_is_never_lost
        a_hundred_observers_see_a_change
        observers_that_begin_at_once_are_all_told
        an_observer_outlives_its_process_session
        a_next_dropped_anywhere_loses_nothing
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
        one_byte_more_is_refused
    }
    close Shared {
        close_ends_everything
        a_close_that_is_dropped_closes
    }
}

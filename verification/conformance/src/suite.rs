//! The list of all laws, and the macro that generates their tests.

use std::future::{Future, poll_fn};
use std::pin::Pin;

use tokio::sync::RwLock;

use super::fixture::{Fixture, Needs};
use super::stalls::Stalls;

/// A law (a conformance test) as a function pointer.
// The future is not required to be `Send`, because the compiler would have to check that bound again for each
// law on each fixture.
pub type Law = for<'a> fn(&'a dyn Fixture) -> Pin<Box<dyn Future<Output = ()> + 'a>>;

/// Generates a `#[test]` for every law, in one module per topic.
///
/// The first argument is an `async fn(`[`Needs`]`) -> impl Fixture`. To run the laws with a custom runner, for
/// example in paused time, pass `run = ` followed by a `fn(Needs, `[`Law`]`)` instead. Two options may follow,
/// in this order:
///
/// - `without = [leaks, restart, session_file]` omits these topics, or some of them. Each needs an optional
///   method of [`Fixture`].
/// - `ignore = "reason"` marks all tests as ignored.
///
/// The laws that measure speed or generate heavy load are always marked as ignored. Run them with
/// `cargo test -- --include-ignored`.
#[macro_export]
macro_rules! conformance_tests {
    (run = $run:expr $(, without = [$($without:ident),*])? $(, ignore = $reason:literal)?) => {
        $crate::conformance_tests! { @topics [$($($without)*)?] ($run $(, $reason)?)
            campaign Shared {
                a_sole_candidate_is_elected
                a_leadership_outlives_many_ttls
                a_second_candidate_waits_until_the_first_resigns
                candidates_lead_in_the_order_of_arrival
                one_process_may_run_many_campaigns
                one_of_two_attempts_with_the_same_id_wins
                a_leadership_outlives_the_runtime_that_it_was_won_on
                an_invalid_name_is_rejected
            }
            cancel Shared {
                a_campaign_dropped_anywhere_leaves_nothing
                a_campaign_dropped_after_any_delay_leaves_nothing
                a_first_campaign_dropped_anywhere_leaves_nothing
                a_waiting_campaign_dropped_anywhere_leaves_nothing
                a_campaign_dropped_while_it_wins_leaves_nothing
                a_waiter_that_leaves_does_not_disturb_the_queue
                a_campaign_dropped_in_a_partition_is_removed_within_the_ttl
            }
            lead Shared {
                a_lead_dropped_anywhere_leaves_nothing
                lead_drops_the_work_on_loss_and_leaves_nothing
            }
            worker Shared {
                a_worker_that_has_shut_down_leaves_no_record
                a_standby_is_ready_only_while_it_reaches_the_service
            }
            leaks Own {
                an_observation_dropped_anywhere_leaves_nothing
            }
            takeover Shared {
                a_successor_leads_in_time_after_a_crash
                a_partitioned_leader_stops_before_its_successor_starts
                a_leadership_survives_a_short_partition
                #[ignore = "extended: measures speed"]
                a_handover_is_far_faster_than_a_takeover
                a_crashed_waiter_is_skipped
                a_crash_loop_hides_no_crashed_waiter
                short_campaigns_get_past_crashed_waiters
                a_single_attempt_replaces_a_leader_that_died_unwatched
            }
            resign Shared {
                resign_ends_the_leadership_and_removes_the_record
                a_resign_dropped_anywhere_resigns
                dropping_a_leadership_resigns
                a_late_resign_does_not_affect_the_successor
                a_stale_resign_spares_the_next_leadership_of_its_process
                resign_in_a_partition_fails_in_bounded_time
                resign_completes_when_the_partition_heals
            }
            linger Shared {
                a_successor_waits_for_work_that_was_cut_off
                a_successor_does_not_wait_for_work_that_has_finished
            }
            loss Shared {
                an_expired_session_ends_its_leaderships_permanently
                a_partitioned_leader_stops_at_its_deadline
                a_deleted_record_deposes_its_leader
                a_deleted_record_ends_a_graceful_shutdown
                a_deposed_leader_in_a_partition_stops_at_its_deadline
                a_leader_whose_work_hangs_is_replaced
                the_margin_holds_when_the_library_gives_up_a_leadership
                a_candidate_that_hangs_while_it_waits_loses_its_turn
            }
            session Shared {
                an_expired_session_fails_its_waiting_campaign
                a_candidate_whose_session_has_gone_never_wins
                a_partitioned_waiter_fails_at_its_deadline
                a_waiter_whose_record_is_deleted_fails
                a_waiter_without_a_record_never_wins
                a_new_session_replaces_an_expired_one
                repeated_expiries_leave_nothing
            }
            #[cfg(target_os = "linux")]
            restart Shared {
                a_restart_ends_only_the_dead_session
            }
            #[cfg(target_os = "linux")]
            session_file Shared {
                ending_a_stored_session_elects_the_successor_at_once
                ending_a_stored_session_removes_all_its_records
                close_removes_the_file
            }
            tokens Shared {
                tokens_increase_from_leadership_to_leadership
                tokens_increase_over_a_loss
                tokens_increase_over_the_removal_of_an_election
                a_removed_election_can_be_used_again
                tokens_are_unique_under_contention
            }
            observe Shared {
                the_current_state_comes_first
                an_observation_is_never_older_than_a_claim_before_it
                a_vacancy_is_seen
                a_takeover_is_seen
                the_final_state_is_never_lost
                a_hundred_observers_see_a_change
                concurrent_observers_all_get_the_current_state
                a_partitioned_observer_reports_disconnected_and_recovers
                an_observer_outlives_its_process_session
                next_is_cancel_safe
                an_observation_outlives_the_runtime_that_it_began_on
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
                a_changed_value_is_seen_under_the_same_token
                a_dropped_change_never_undoes_a_later_one
                a_deposed_leader_changes_no_value
                set_value_in_a_partition_fails_with_the_leadership
            }
            list_candidates Shared {
                candidates_are_listed_in_the_order_of_the_queue
                a_list_is_never_older_than_a_claim_before_it
                only_a_living_leader_is_listed_as_alive
                many_elections_are_read_like_single_ones
                a_list_dropped_anywhere_changes_nothing
                listing_fails_in_bounded_time
            }
            checkpoint Shared {
                a_successor_loads_the_last_save
                a_save_outlives_a_crash
                a_leader_saves_during_a_graceful_shutdown
                a_deposed_leader_saves_nothing
                a_dropped_save_never_undoes_a_later_one
                saves_keep_their_order_and_hold_up_nothing
                an_oversized_checkpoint_is_refused
                only_a_retired_election_loses_its_checkpoint
            }
            yielding Shared {
                a_transfer_elects_the_named_candidate
                a_failed_transfer_leaves_the_leader_alone
                a_transfer_never_reports_a_dead_leader
                a_transfer_without_a_target_passes_over_dead_candidates
                a_request_ends_nothing_by_itself
                the_queue_is_sorted_by_priority
                a_higher_priority_preempts_if_it_wants_to
                only_the_fit_lead
                every_request_reaches_its_candidacy
            }
            listing Shared {
                elections_are_listed_with_their_leaders
                every_change_of_a_queue_is_seen
                an_observer_of_a_queue_sees_deaths_and_outlives_a_partition
            }
            shards Shared {
                a_join_and_a_crash_move_only_the_shards_that_they_must
            }
            close Shared {
                close_ends_everything
                close_in_a_partition_fails_in_bounded_time
                a_dropped_close_still_closes
                an_unpolled_campaign_ends_with_its_coordinator
            }
            partition Shared {
                a_campaign_in_a_partition_fails_retryably_in_bounded_time
                lead_resumes_when_the_partition_heals
                a_waiter_keeps_its_place_through_a_short_outage
            }
            load Alone {
                #[ignore = "extended: generates heavy load"]
                a_thousand_elections_share_one_session
                many_large_values_are_listed
            }
            outage Own {
                observers_survive_a_restart
                lead_resumes_when_the_service_restarts
                claims_end_and_tokens_increase_over_a_restart
                every_candidate_leads_after_a_restart
            }
        }
    };
    (@topics $without:tt $options:tt $($(#[$cfg:meta])? $topic:ident $needs:ident $laws:tt)*) => {
        $($(#[$cfg])? $crate::conformance_tests! { @topic $topic $without $options $needs $laws })*
    };
    // Search `without` for the topic, and generate the topic's module if the search reaches the end.
    (@topic leaks [leaks $($others:ident)*] $($rest:tt)*) => {};
    (@topic restart [restart $($others:ident)*] $($rest:tt)*) => {};
    (@topic session_file [session_file $($others:ident)*] $($rest:tt)*) => {};
    (@topic $topic:ident [$other:ident $($others:ident)*] $($rest:tt)*) => {
        $crate::conformance_tests! { @topic $topic [$($others)*] $($rest)* }
    };
    (@topic $topic:ident [] ($run:expr $(, $reason:literal)?) $needs:ident $laws:tt) => {
        $crate::conformance_tests! { @module $topic ($run) [$($reason)?] $needs $laws }
    };
    (@module $topic:ident ($run:expr) $reason:tt $needs:ident { $($(#[ignore = $own:literal])? $law:ident)* }) => {
        mod $topic {
            // The fixture's name is resolved where the macro is called.
            use super::*;

            const RUN: fn($crate::Needs, $crate::Law) = $run;

            $($crate::conformance_tests! { @law $topic $needs $law $reason [$($own)?] })*
        }
    };
    // A test can have only one reason to be ignored.
    (@law $topic:ident $needs:ident $law:ident [$reason:literal] [$own:literal]) => {
        $crate::conformance_tests! { @law $topic $needs $law [$reason] [] }
    };
    (@law $topic:ident $needs:ident $law:ident [$($reason:literal)?] [$($own:literal)?]) => {
        #[test]
        $(#[ignore = $reason])?
        $(#[ignore = $own])?
        fn $law() {
            RUN($crate::Needs::$needs, |fixture| ::std::boxed::Box::pin($crate::$topic::$law(fixture)));
        }
    };
    ($fixture:expr $(, $($options:tt)*)?) => {
        $crate::conformance_tests!(run = |needs, law| $crate::run(needs, $fixture(needs), law) $(, $($options)*)?);
    };
}

/// Runs one law on a new runtime. Called by the tests that [`conformance_tests!`](crate::conformance_tests) generates.
///
/// # Panics
/// If the law is violated. Also, with a message that begins with `TIMING`, if the machine stalls for half a TTL.
pub fn run<F: Fixture>(needs: Needs, fixture: impl Future<Output = F>, law: Law) {
    // Two threads, so that the backend's tasks run in parallel with the law, as in production.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.expect("a runtime");
    runtime.block_on(async {
        // Create the fixture before waiting for other laws to finish. The fixture keeps a shared service
        // running in the meantime.
        let fixture = fixture.await;
        let watched = async {
            let stalls = Stalls::watch();
            let mut running = law(&fixture);
            poll_fn(|context| {
                // A stall can expire sessions that the law relies on, so stop before the law reports a false
                // violation.
                stalls.assert_below(fixture.ttl() / 2);
                running.as_mut().poll(context)
            })
            .await;
        };
        in_turn(needs, watched).await;
    });
    // A backend's blocking call must not hold up the next test.
    runtime.shutdown_background();
}

/// Runs a law concurrently with the other laws of this process, unless one of them needs to run alone.
pub(super) async fn in_turn(needs: Needs, law: impl Future<Output = ()>) {
    static RUNNING: RwLock<()> = RwLock::const_new(());
    if needs == Needs::Alone {
        let _alone = RUNNING.write().await;
        law.await;
    } else {
        let _beside_others = RUNNING.read().await;
        law.await;
    }
}

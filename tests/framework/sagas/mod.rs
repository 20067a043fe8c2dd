//! Tests sagas against each supported database.

mod console;
mod deployments;
mod guide_example;
mod hard_cases;
mod locks;
mod middleware;
mod one_queue;
mod operations;
mod outages;
mod remote_broker;
mod send_options;
mod senders;
mod settlement;
mod tally;
mod trip;
mod unknown_fields;

use corriere::prelude::*;
use corriere::testing::RunningTestApp;

use self::tally::{Fault, Tally};

/// A relay whose lease expires on a slow machine would publish duplicates.
const LONG_LEASE: &str = "10m";

async fn start(url: &str) -> RunningTestApp {
    start_with(url, Tally::DEFS).await
}

async fn start_with(url: &str, listeners: impl IntoIterator<Item = ListenerDef>) -> RunningTestApp {
    test_app(url)
        .listeners(listeners)
        .set("data_sources.db.lease", LONG_LEASE)
        .start()
        .await
}

fn test_app(url: &str) -> TestApp {
    TestApp::new()
        .bean(Fault::default())
        .set("data_sources.db.url", url)
}

on_each_database! {
    // Some scenarios open the database twice, so the test kit must not choose a schema.
    postgres_options = "?postgres.schema=public";
    console::abort_leaves_a_completed_instance_and_its_failed_message,
    console::abort_is_refused_while_a_step_hangs_and_works_after_its_cancellation,
    console::pasted_space_hides_no_instance,
    deployments::interrupted_step_is_rolled_back_and_keeps_its_attempts_and_its_place,
    hard_cases::concurrent_starts_create_one_instance,
    hard_cases::parallel_messages_on_two_applications_lose_no_update_and_never_fail,
    hard_cases::early_messages_wait_for_the_start,
    hard_cases::stored_message_expires,
    hard_cases::early_message_is_dead_lettered_after_an_hour,
    hard_cases::duplicates_and_late_messages_change_nothing,
    hard_cases::timeout_fires_once_unless_it_is_cancelled_or_restarted,
    hard_cases::timeout_is_cancelled_even_if_its_message_is_in_the_broker,
    hard_cases::failed_step_changes_nothing_and_sends_nothing,
    hard_cases::failure_is_not_recorded_after_a_duplicate_has_succeeded,
    hard_cases::state_timeouts_and_early_messages_survive_a_crash,
    hard_cases::older_state_is_upgraded_and_newer_state_is_left_alone,
    hard_cases::newer_state_is_failing_and_its_messages_wait_outside_the_broker,
    hard_cases::corrupt_instance_is_failing_until_it_is_retried_or_aborted,
    hard_cases::steps_that_wait_for_one_instance_take_no_connections,
    hard_cases::lost_timeout_is_sent_again_and_fires_once,
    hard_cases::unprocessed_timeout_is_sent_less_and_less_often,
    hard_cases::held_copy_reaches_no_other_recipient_of_the_original,
    hard_cases::early_message_beyond_the_limit_is_dead_lettered,
    hard_cases::wildcard_method_receives_the_copy_from_each_destination,
    hard_cases::any_key_works_except_an_empty_or_missing_one,
    locks::wait_for_an_instance_does_not_count_towards_the_timeout,
    one_queue::early_messages_are_applied_in_order_before_later_ones,
    one_queue::each_early_message_waits_for_its_own_hour,
    one_queue::failing_message_holds_back_only_its_own_instance,
    one_queue::failing_start_is_retried_before_the_early_messages,
    one_queue::sends_keep_their_order_after_a_rejection,
    one_queue::request_is_answered_at_every_stage,
    one_queue::late_message_is_dead_lettered_unless_it_is_ignored_or_starts_again,
    one_queue::timeout_has_its_payload_and_headers_and_waits_for_earlier_messages,
    operations::operator_finds_retries_and_aborts_instances,
    operations::ended_instances_are_deleted_after_the_retention,
    operations::only_large_counts_are_reused,
}

/// The guide's example is a `#[test]` function, which rustdoc does not run.
#[test]
fn guide_contains_the_example_file() {
    assert!(
        include_str!("../../../docs/reference/sagas.md").contains(include_str!("guide_example.rs"))
    );
}

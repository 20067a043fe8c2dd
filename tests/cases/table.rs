//! Maps known real-world failure cases to the tests that cover them.

use std::fmt;

/// The expected behaviour for each case id. `C-nn` cases come from public bug reports against messaging
/// systems, and `Spring n` cases are known pitfalls of Spring JMS. Ids are not consecutive.
#[rustfmt::skip]
pub(crate) const DESCRIPTIONS: &[(&str, &str)] = &[
    ("C-02", "Prefetched messages that never reach the application do not count as delivered."),
    ("C-03", "Exponential backoff depends on each message's own delivery count."),
    ("C-05", "An unconvertible message does not affect the session's other unacknowledged messages."),
    ("C-06", "An unreadable stored message does not block the messages behind it."),
    ("C-07", "A repeated ack is harmless, and an ack after a close has a defined result."),
    ("C-08", "Consumers can acknowledge messages out of order."),
    ("C-09", "After a close or restart, only messages that were received are flagged as redelivered."),
    ("C-10", "`recover` redelivers in order, up to the redelivery limit, even inside a listener."),
    ("C-12", "API misuse fails with a specific error."),
    ("C-13", "A commit fails if the broker rejected a send or an ack in the transaction."),
    ("C-14", "A transacted handler's sends commit or roll back with the received message."),
    ("C-16", "Receive timeouts distinguish not waiting from waiting indefinitely."),
    ("C-17", "Templates and listener containers recover after a broker outage."),
    ("C-19", "Messages that expire in the prefetch buffer do not stall delivery."),
    ("C-22", "A dead letter records its cause, and can expire or fail again after it is resent."),
    ("C-23", "The prefetch window stays correct across unacknowledged deliveries and rollbacks."),
    ("C-26", "Selectors use three-valued logic and Java's numeric promotion."),
    ("C-27", "`LIKE` honours `ESCAPE` and gives regular expression syntax no meaning."),
    ("C-28", "Blank selectors and header fields work the same on every path."),
    ("C-29", "Property names such as `sentry-trace` are handled consistently."),
    ("C-30", "Properties keep their types in transit and convert as JMS specifies."),
    ("C-33", "Durable subscriptions reject invalid operations and lose no messages on reconnect."),
    ("C-34", "A client id is exclusive to one connection and is released when that connection fails."),
    ("C-35", "An abandoned request leaks no temporary queue and does not block the responder."),
    ("C-36", "Each reply reaches its own caller, even through a shared reply queue."),
    ("C-41", "Shutdown neither hangs nor requeues a message that was already handled."),
    ("C-43", "Unusual destination names work unchanged or are rejected, and only consumers use wildcards."),
    ("C-46", "A full or failing store rejects sends without hanging, and loses no confirmed message."),
    ("C-49", "A delayed message is delivered once and never early, across restarts and crashes."),
    ("C-50", "Schedules are transactional and independent, and an invalid schedule fails the send."),
    ("C-51", "A cron schedule fires once per slot across daylight saving changes and clock jumps."),
    ("C-52", "STOMP escapes headers, identifies acknowledgements and reports errors as each version specifies."),
    ("C-53", "Credentials and permissions are enforced, and dead-lettering needs no permission."),
    ("C-54", "Priority order holds across prefetch, rollbacks and restarts."),
    ("C-55", "Large bodies stay intact across disconnects, expiry and dead-lettering."),
    ("C-56", "Reading a body as the wrong type neither loses the message nor redelivers it forever."),
    ("C-57", "Deleted and idle destinations leave nothing behind, and their names can be reused."),
    ("Spring 1", "Template sends from a failed transacted listener never become visible."),
    ("Spring 2", "A failed message is redelivered before later messages in every ack mode."),
    ("Spring 3", "A message that arrives during a stop is either handled or left in the queue."),
    ("Spring 6", "`receive_and_convert` does not lose a message that it cannot convert."),
    ("Spring 7", "Sends in a transacted template callback commit only if the callback succeeds."),
    ("Spring 8", "A send rolls back with its enclosing transaction; a send after a commit is not lost."),
    ("Spring 14", "Listeners resume if the broker is unavailable at startup or restarts under load."),
    ("Spring 15", "An indefinite receive inside a transaction can be interrupted."),
    ("Spring 16", "A handler's provider error or a failing observer does not close the connection."),
];

/// A test scenario, or one variant of a scenario, and how it is covered.
#[derive(Debug)]
pub(crate) struct Case {
    /// The scenario id, as listed in [`DESCRIPTIONS`].
    pub(crate) id: &'static str,
    /// Describes which variant of the failure case this row covers. The text may start with a letter that
    /// labels the variant.
    pub(crate) variant: &'static str,
    pub(crate) coverage: Coverage,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Coverage {
    /// The scenario is covered by the listed tests, each named as `binary::module::test`.
    Tests(&'static [&'static str]),
    Skipped(SkipReason),
}

/// The reason a case is skipped.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SkipReason {
    /// The case needs an unimplemented feature.
    Needs(MissingFeature),
    /// The scenario cannot be written with the Rust API, for the given reason.
    NotExpressible(&'static str),
    /// The behaviour is intentionally unsupported.
    ByDesign(&'static str),
}

/// An unimplemented feature.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MissingFeature {
    Authorisation,
}

impl fmt::Display for SkipReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Needs(missing) => write!(f, "requires {missing:?}"),
            Self::NotExpressible(reason) => write!(f, "not expressible: {reason}"),
            Self::ByDesign(reason) => write!(f, "unsupported by design: {reason}"),
        }
    }
}

const fn covered(id: &'static str, variant: &'static str, tests: &'static [&'static str]) -> Case {
    Case { id, variant, coverage: Coverage::Tests(tests) }
}

const fn skipped(id: &'static str, variant: &'static str, reason: SkipReason) -> Case {
    Case { id, variant, coverage: Coverage::Skipped(reason) }
}

use MissingFeature::Authorisation;
use SkipReason::{ByDesign, Needs, NotExpressible};

#[rustfmt::skip]
pub(crate) const CASES: &[Case] = &[
    covered("C-02", "a consumer that closes", &[
        "client::redelivery::prefetching_a_message_does_not_increment_its_delivery_count",
        "model::scenarios::rollback_does_not_increase_the_delivery_count_of_prefetched_messages",
        "durability::delivery_counts::restart_does_not_increase_the_delivery_count_of_prefetched_messages",
        "listeners::prefetch::failing_message_does_not_affect_the_prefetched_messages_behind_it",
    ]),
    covered("C-02", "a connection that is dropped", &[
        "remote::network_failure::disconnect_does_not_increment_the_delivery_count_of_prefetched_messages",
    ]),
    covered("C-03", "(a) non-blocking redelivery", &[
        "client::backoff::each_message_backs_off_independently_with_non_blocking_redelivery",
        "model::scenarios::backoff_is_independent_for_each_poison_message",
    ]),
    covered("C-03", "(b) blocking redelivery", &[
        "client::backoff::backoff_restarts_for_each_message_when_redelivery_blocks_the_consumer",
        "model::scenarios::next_message_waits_for_the_failed_message_in_blocking_redelivery_mode",
    ]),
    covered("C-03", "(c) very long delays", &[
        "client::backoff::backoff_is_capped_at_maximum_delay",
        "client::backoff::backoff_without_a_maximum_delay_does_not_overflow",
    ]),
    covered("C-05", "", &[
        "listeners::in_progress::unconvertible_message_does_not_affect_unacked_messages",
        "listeners::failures::unconvertible_message_is_dead_lettered_without_affecting_other_messages",
    ]),
    covered("C-06", "", &[
        "durability::unreadable::corrupt_message_is_skipped_when_evaluating_a_selector",
        "durability::unreadable::corrupt_message_is_quarantined_and_delivery_continues",
    ]),
    covered("C-07", "(a) a repeated ack", &["client::acknowledgement::acknowledging_a_message_twice_has_no_further_effect", "client::individual::acknowledging_a_message_twice_sends_only_one_ack_to_the_broker"]),
    covered("C-07", "(b) after consumer close", &["client::acknowledgement::message_can_be_acknowledged_after_its_consumer_is_closed"]),
    covered("C-07", "(c) after session close", &["client::acknowledgement::acknowledging_a_message_fails_after_its_session_is_closed"]),
    covered("C-07", "(d) after a disconnect", &[
        "client::out_of_order::ack_from_another_thread_fails_after_the_connection_is_closed",
        "client::individual::individual_ack_fails_after_connection_loss",
        "remote::network_failure::ack_fails_after_a_disconnect_and_the_message_is_redelivered",
    ]),
    covered("C-08", "(a) client acks", &[
        "client::listener::sessions_sharing_a_queue_can_ack_out_of_dispatch_order",
        "model::scenarios::consumers_may_ack_out_of_order",
    ]),
    covered("C-08", "(b) individual acks", &[
        "client::out_of_order::listeners_can_ack_out_of_order",
        "model::scenarios::consumers_may_ack_out_of_order",
    ]),
    covered("C-08", "(c) gaps within one consumer", &[
        "client::individual::closing_the_session_redelivers_only_unacked_messages_in_their_original_order",
        "model::scenarios::messages_left_unacked_in_individual_ack_mode_are_redelivered_in_order",
    ]),
    covered("C-09", "a clean restart", &[
        "client::acknowledgement::closing_a_session_marks_messages_as_redelivered_only_if_they_were_received",
        "durability::delivery_counts::graceful_stop_preserves_delivery_counts_and_the_redelivered_flag",
        "durability::delivery_counts::prefetched_and_unacked_messages_are_marked_as_redelivered_after_a_graceful_stop",
    ]),
    covered("C-09", "a crash", &["durability::delivery_counts::persisted_delivery_counts_are_neither_lost_nor_inflated_by_a_crash"]),
    covered("C-10", "recover inside the listener", &[
        "client::acknowledgement::message_is_dead_lettered_if_its_listener_keeps_calling_recover",
        "listeners::acknowledgement::calling_recover_in_a_handler_redelivers_the_message_up_to_the_redelivery_limit",
    ]),
    covered("C-10", "recover with others waiting", &["client::acknowledgement::session_recover_redelivers_unacked_messages_in_order_before_new_messages"]),
    covered("C-12", "commit, rollback and recover in the wrong session mode", &[
        "client::misuse::commit_and_rollback_require_transacted_session",
        "client::misuse::recover_is_rejected_in_transacted_session",
    ]),
    covered("C-12", "a transaction inside a transaction", &["machine::commands::broker_rejects_commands_that_reuse_an_existing_id"]),
    skipped("C-12", "a send with no message", NotExpressible("a send takes a message")),
    covered("C-12", "a send to no destination", &["client::misuse::send_with_missing_or_conflicting_destination_fails"]),
    covered("C-12", "an invalid priority or delivery mode", &[
        "client::misuse::priority_above_nine_is_rejected",
        "config::invalid::invalid_priority_or_delivery_mode_is_rejected",
    ]),
    covered("C-12", "use after close", &["client::misuse::using_a_closed_resource_returns_an_error_that_names_the_resource"]),
    covered("C-12", "a second close", &["client::connection::close_is_idempotent"]),
    covered("C-13", "a send rejected by a resource limit", &[
        "client::transactions::commit_fails_and_rolls_back_if_a_send_was_rejected",
        "durability::full_store::transaction_is_rolled_back_if_a_full_store_rejects_a_send",
    ]),
    skipped("C-13", "an unauthorised send", Needs(Authorisation)),
    covered("C-13", "a rejected acknowledgement", &[
        "client::rejected_acks::commit_fails_and_rolls_back_if_the_broker_rejects_an_ack",
    ]),
    covered("C-14", "a success at the third delivery", &[
        "application::templates_in_handlers::messages_sent_by_a_template_in_a_transacted_handler_are_visible_only_after_commit",
        "templates::transactions::messages_sent_by_a_template_are_part_of_the_handler_transaction",
        "listeners::replies::transacted_sends_become_visible_when_the_handler_succeeds",
    ]),
    covered("C-14", "a handler that always fails", &[
        "application::templates_in_handlers::messages_sent_in_a_transacted_handler_are_discarded_if_the_request_is_dead_lettered",
        "templates::transactions::handler_that_always_fails_sends_nothing_and_its_message_is_dead_lettered",
        "listeners::replies::transacted_sends_are_discarded_when_the_handler_fails",
    ]),
    covered("C-14", "a template outside the transaction", &[
        "application::templates_in_handlers::messages_sent_outside_the_listener_transaction_are_not_rolled_back",
        "templates::transactions::template_does_not_join_the_transaction_if_it_is_detached_or_uses_another_factory",
        "listeners::replies::sends_on_a_separate_session_are_not_rolled_back_when_the_handler_fails",
    ]),
    covered("C-16", "a template", &[
        "templates::receive_timeouts::no_wait_receive_returns_none_if_the_queue_is_empty",
        "templates::receive_timeouts::no_wait_receive_never_misses_a_message_that_is_already_queued",
        "templates::receive_timeouts::receive_times_out_exactly_at_deadline",
        "templates::receive_timeouts::receive_without_a_timeout_waits_until_a_message_arrives",
        "config::valid::receive_timeout_accepts_duration_or_milliseconds",
    ]),
    covered("C-16", "a consumer", &[
        "client::receive::receive_with_a_zero_timeout_returns_immediately",
        "client::receive::receive_times_out_exactly_at_deadline",
        "client::receive::receive_with_the_maximum_timeout_does_not_overflow",
        "client::receive::receive_no_wait_returns_a_message_whenever_the_queue_is_not_empty",
    ]),
    covered("C-17", "a broker restart and a longer outage", &[
        "remote::reconnect::template_and_container_resume_after_outages_without_duplicates",
        "listeners::reconnect::container_reconnects_after_broker_restart",
        "templates::concurrency::template_reconnects_after_connection_loss",
    ]),
    covered("C-17", "a connection that is cut", &[
        "remote::reconnect::template_and_container_resume_after_outages_without_duplicates",
    ]),
    covered("C-17", "a durable subscription of the container", &[
        "remote::reconnect::container_with_durable_subscription_gets_each_message_once_across_outages",
    ]),
    skipped("C-17", "temporarily rejected tasks", NotExpressible("containers spawn on Tokio, which never rejects a task")),
    covered("C-19", "(a) client acks", &["client::expiry::expiry_of_prefetched_messages_frees_the_prefetch_window"]),
    covered("C-19", "(b) transacted", &["client::expiry::expiry_of_prefetched_messages_frees_the_prefetch_window"]),
    covered("C-19", "(c) every second message expires", &["client::expiry::expired_messages_release_their_credit_even_if_interleaved_with_unexpired_messages"]),
    covered("C-19", "(d) client clock skew", &["client::expiry::broker_accepts_that_a_message_has_expired_even_if_the_client_clock_is_ahead"]),
    covered("C-22", "resending an expired message", &[
        "client::dead_letters::expired_message_can_expire_again_after_it_is_resent_from_the_dlq",
        "durability::dead_letters::expired_message_is_dead_lettered_once_across_restarts",
    ]),
    covered("C-22", "resending a failed message", &[
        "client::dead_letters::dead_lettered_message_records_its_original_destination_and_last_failure_cause",
        "client::dead_letters::resent_dead_letter_gets_a_new_delivery_count_and_failure_cause",
        "durability::dead_letters::dead_letter_keeps_its_original_destination_and_latest_cause_across_restarts",
        "application::templates_in_handlers::new_failure_cause_is_recorded_when_a_message_is_dead_lettered_again",
    ]),
    covered("C-23", "(a) unacknowledged deliveries", &["client::window::prefetch_window_grows_by_at_most_half_the_prefetch_size_in_client_ack_mode"]),
    covered("C-23", "(b) repeated rollbacks", &[
        "client::window::rollbacks_do_not_change_the_size_of_the_prefetch_window",
        "model::scenarios::prefetch_window_keeps_its_size_across_rollbacks",
    ]),
    covered("C-23", "(c) a late consumer", &["client::window::consumer_that_joins_late_gets_a_fair_share_of_the_messages"]),
    covered("C-26", "", &["remote::selection::broker_evaluates_selector_expressions"]),
    covered("C-27", "", &["remote::selection::broker_evaluates_selector_expressions"]),
    covered("C-28", "", &[
        "remote::selection::selectors_filter_messages_for_queue_consumers_topic_subscribers_and_browsers",
        "remote::selection::changing_the_selector_recreates_a_durable_subscription",
    ]),
    covered("C-29", "names that are set", &["remote::properties::valid_property_names_round_trip_and_invalid_names_are_rejected"]),
    covered("C-29", "headers of templates and listeners", &[
        "templates::send::send_fails_if_a_property_name_is_invalid",
        "listeners::header_names::dead_letter_cause_includes_the_name_of_an_invalid_reply_property",
        "listeners::header_names::listener_can_read_properties_whose_names_are_not_valid_in_jms",
        "remote::properties::invalid_property_names_round_trip_if_set_without_validation",
    ]),
    covered("C-29", "names in a selector", &["remote::selection::broker_evaluates_selector_expressions"]),
    covered("C-30", "", &[
        "remote::properties::property_types_round_trip_and_follow_the_jms_conversion_table",
        "remote::properties::string_properties_are_parsed_on_read_and_missing_properties_read_as_none",
        "remote::properties::received_message_can_be_cleared_and_resent",
    ]),
    covered("C-33", "(a) an unknown subscription", &["client::unsubscribe::unsubscribe_fails_for_unknown_subscription"]),
    covered("C-33", "(b) a subscription in use", &[
        "client::unsubscribe::unsubscribe_fails_while_the_subscription_has_an_active_consumer",
        "client::unsubscribe::unsubscribe_fails_while_a_transaction_is_open",
    ]),
    covered("C-33", "(c) a restart after unsubscribe", &["durability::unsubscribe::unsubscribe_is_durable_and_frees_disk_space"]),
    covered("C-33", "(d) no client id", &["client::unsubscribe::durable_subscribe_and_unsubscribe_fail_without_a_client_id_but_leave_the_session_usable"]),
    covered("C-33", "(e) rapid reconnects", &["remote::durable_reconnect::reconnecting_subscriber_gets_each_message_once_in_order"]),
    covered("C-34", "a second connection", &[
        "remote::connect::client_id_is_exclusive_to_one_connection",
        "remote::network_failure::broker_frees_the_client_id_and_requeues_the_messages_when_a_connection_dies",
    ]),
    covered("C-34", "a half-open connection", &[
        "remote::network_failure::broker_frees_the_client_id_and_requeues_the_messages_when_a_connection_dies",
        "remote::network_failure::broker_releases_the_durable_subscription_of_a_dead_connection",
    ]),
    skipped("C-34", "an id that is set late, or twice", NotExpressible("the client id is set only on the connection factory")),
    covered("C-34", "a pool", &["templates::concurrency::client_id_can_be_shared_by_pooled_sessions_but_not_by_two_templates"]),
    covered("C-35", "(a) timeouts and late replies", &[
        "templates::request_reply::timed_out_calls_leak_nothing_and_their_late_replies_are_discarded",
        "templates::request_reply::cancelled_requests_leak_no_pending_replies_or_temporary_queues",
    ]),
    covered("C-35", "(b) the requester disconnects", &[
        "templates::request_reply::pending_request_fails_if_the_temporary_reply_queue_is_lost",
        "listeners::replies::reply_to_deleted_temporary_queue_is_dropped_without_retry",
    ]),
    covered("C-35", "(c) another connection consumes", &[
        "client::temporary::other_connections_can_send_to_a_temporary_destination_but_cannot_consume_from_it",
    ]),
    covered("C-35", "(d) another connection sends", &[
        "client::temporary::other_connections_can_send_to_a_temporary_destination_but_cannot_consume_from_it",
    ]),
    covered("C-35", "(e) deletion with an open consumer", &[
        "client::temporary::deleting_a_temporary_queue_fails_if_it_has_a_consumer_or_is_already_deleted",
    ]),
    covered("C-35", "(f) one of many requesters closes", &[
        "client::temporary::closing_a_requester_connection_does_not_affect_replies_to_other_requesters",
    ]),
    covered("C-36", "the correlation id of a reply", &[
        "listeners::replies::reply_inherits_the_correlation_id_of_the_request_unless_overridden",
    ]),
    covered("C-36", "a shared reply queue", &[
        "templates::request_reply::templates_that_share_a_fixed_reply_queue_get_their_own_replies",
    ]),
    covered("C-36", "duplicate and unusual ids", &[
        "templates::request_reply::each_caller_gets_its_own_reply_even_if_correlation_ids_are_duplicated",
    ]),
    covered("C-36", "no reply", &[
        "pipeline::small_examples::request_reply_example_prints_two_quotes_and_a_timeout",
    ]),
    covered("C-41", "(a) a running handler", &["listeners::shutdown::stop_waits_for_running_handler"]),
    covered("C-41", "(b) an idle container", &["listeners::prefetch::idle_container_stops_cleanly_regardless_of_the_prefetch_size"]),
    covered("C-41", "(c) a stuck handler", &[
        "listeners::shutdown::stuck_handler_is_aborted_and_reported_when_the_shutdown_timeout_expires",
        "application::shutdown::handlers_that_exceed_the_shutdown_timeout_are_reported_as_abandoned",
    ]),
    covered("C-41", "(d) a repeated or early stop", &[
        "listeners::shutdown::stop_waits_for_running_handler",
        "listeners::reconnect::container_can_start_and_stop_while_the_broker_is_unavailable",
    ]),
    covered("C-41", "(e) not accepting while it stops", &[
        "listeners::prefetch::prefetched_messages_are_requeued_on_stop_with_their_delivery_count_unchanged",
        "listeners::all_modes::messages_sent_while_the_container_is_stopping_stay_in_the_queue",
    ]),
    skipped("C-41", "(e) accepting while it stops", ByDesign("a stopping container accepts no new messages")),
    covered("C-41", "(f) SIGTERM", &["application::shutdown::sigterm_triggers_graceful_shutdown"]),
    covered("C-43", "", &[
        "client::names::queues_with_unusual_names_support_send_receive_and_dead_lettering",
        "remote::routing::unsupported_uses_of_wildcards_and_composites_are_rejected",
    ]),
    covered("C-46", "", &[
        "durability::full_store::transacted_sender_can_close_cleanly_when_the_store_is_full",
        "durability::full_store::blocked_send_resumes_when_space_is_freed",
        "durability::full_disk::all_messages_can_be_consumed_when_a_real_disk_is_full",
        "durability::failing_disk::send_fails_on_an_io_error_but_earlier_messages_survive_a_restart",
    ]),
    covered("C-49", "", &[
        "durability::scheduling::delayed_messages_arrive_once_and_in_time_order_across_restarts",
        "durability::scheduling::repeating_schedule_delivers_each_message_exactly_once_despite_a_crash_at_any_point",
        "durability::scheduling::delivery_delay_follows_jms_rules_and_scheduled_delay_follows_activemq_rules",
        "durability::scheduling::scheduled_message_survives_deletion_of_its_queue_unless_the_queue_is_temporary",
    ]),
    covered("C-50", "", &[
        "durability::scheduling::delay_of_a_scheduled_message_is_measured_from_the_send_rather_than_the_commit",
        "durability::scheduling::clock_jump_does_not_cause_extra_deliveries_of_a_recurring_message",
        "durability::scheduling::invalid_schedule_fails_the_send",
        "durability::scheduling::delivery_delay_follows_jms_rules_and_scheduled_delay_follows_activemq_rules",
    ]),
    // The unit tests of the broker's calendar cover the daylight saving changes.
    covered("C-51", "", &[
        "durability::scheduling::clock_jump_does_not_cause_extra_deliveries_of_a_recurring_message",
    ]),
    covered("C-52", "", &[
        "acceptors::stomp::delivery::unsubscribe_frame_deletes_a_durable_subscription_even_if_it_is_active",
        "acceptors::stomp::errors::broker_sends_an_error_frame_with_the_reason_before_closing_a_connection",
        "acceptors::stomp::errors::receipts_for_earlier_frames_are_sent_before_the_error_frame",
        "acceptors::stomp::scenarios::ack_of_an_unknown_id_returns_an_error_frame_with_the_receipt_id",
        "acceptors::stomp::scenarios::body_may_contain_nul_if_content_length_is_set",
        "acceptors::stomp::delivery::consumer_can_distinguish_text_from_bytes",
        "acceptors::stomp::scenarios::ack_identifies_the_message_by_the_header_that_each_stomp_version_defines",
        "acceptors::stomp::scenarios::jms_headers_and_escaped_properties_are_preserved",
    ]),
    covered("C-53", "", &[
        "admin::security::dead_letter_is_visible_to_an_administrator_but_not_to_its_unprivileged_sender",
        "admin::security::each_operation_is_allowed_only_for_users_with_the_required_permissions",
        "admin::security::every_operation_except_health_probes_requires_credentials",
        "openwire::security::authentication::all_invalid_credentials_get_the_same_security_error",
        "openwire::security::routing::user_needs_permission_for_every_destination_that_a_name_can_match",
        "openwire::security::permissions::most_specific_permission_rule_takes_precedence_for_each_operation",
        "openwire::security::permissions::dead_lettering_needs_no_permission_on_the_dead_letter_queue",
        "openwire::security::permissions::user_cannot_take_over_another_users_durable_subscription_by_reusing_the_client_id",
    ]),
    covered("C-54", "", &["durability::paged_backlog::paged_backlog_stays_in_order_across_rollbacks_and_restarts"]),
    covered("C-55", "at every stage", &[
        "durability::large_bodies::body_stays_intact_through_restarts_redelivery_and_dead_lettering",
        "durability::large_bodies::expired_large_message_is_dead_lettered_intact",
        "durability::large_bodies::many_large_messages_stay_within_memory_limit",
        "client::bodies::bodies_up_to_64_mib_are_intact_after_redelivery_and_dead_lettering",
        "client::bodies::large_messages_are_distributed_between_two_consumers",
    ]),
    covered("C-55", "half sent", &[
        "remote::network_failure::partially_sent_message_is_discarded",
        "durability::large_bodies::large_message_is_stored_atomically_if_the_broker_crashes_during_the_send",
    ]),
    covered("C-55", "half received", &["remote::network_failure::partially_received_message_is_requeued_intact"]),
    covered("C-55", "the frame size limit", &["remote::network_failure::send_that_exceeds_the_frame_limit_fails_but_the_connection_stays_open"]),
    covered("C-56", "auto", &[
        "remote::type_mismatch::text_body_is_still_readable_after_reading_it_as_the_wrong_type",
        "remote::type_mismatch::first_conversion_failure_does_not_set_the_redelivered_flag_in_auto_ack_modes",
    ]),
    covered("C-56", "dups-ok", &[
        "remote::type_mismatch::text_body_is_still_readable_after_reading_it_as_the_wrong_type",
        "remote::type_mismatch::first_conversion_failure_does_not_set_the_redelivered_flag_in_auto_ack_modes",
    ]),
    covered("C-56", "client and transacted", &[
        "remote::type_mismatch::conversion_failure_increments_the_delivery_count_in_client_and_transacted_modes",
    ]),
    covered("C-56", "no body, null and empty", &["remote::type_mismatch::missing_null_and_empty_bodies_stay_distinct"]),
    covered("C-56", "a template", &[
        "templates::conversion::first_conversion_failure_does_not_increment_the_delivery_count",
        "templates::conversion::message_is_dead_lettered_after_repeated_conversion_failures",
        "templates::conversion::conversion_failure_in_a_transaction_increments_the_delivery_count",
        "templates::conversion::message_stays_in_the_queue_if_its_body_cannot_be_converted",
        "templates::conversion::null_and_empty_text_round_trip",
    ]),
    covered("C-57", "deletion and idle removal", &[
        "application::deletion::deleted_and_recreated_destination_contains_no_old_messages",
        "application::deletion::idle_queues_are_removed_from_memory_and_store",
        "application::deletion::offline_subscriber_timeout_counts_from_the_last_disconnect_even_after_a_restart",
    ]),
    covered("Spring 1", "", &[
        "application::templates_in_handlers::messages_sent_by_a_template_in_a_transacted_handler_are_visible_only_after_commit",
        "application::templates_in_handlers::messages_sent_in_a_transacted_handler_are_discarded_if_the_request_is_dead_lettered",
    ]),
    covered("Spring 2", "", &["listeners::all_modes::failed_message_is_redelivered_before_later_messages"]),
    covered("Spring 3", "", &[
        "listeners::all_modes::messages_sent_while_the_container_is_stopping_stay_in_the_queue",
        "listeners::all_modes::message_sent_concurrently_with_a_stop_is_either_handled_or_left_in_the_queue",
        "listeners::prefetch::prefetched_messages_are_requeued_on_stop_with_their_delivery_count_unchanged",
    ]),
    covered("Spring 6", "auto", &[
        "templates::conversion::first_conversion_failure_does_not_increment_the_delivery_count",
        "templates::conversion::message_is_dead_lettered_after_repeated_conversion_failures",
        "templates::conversion::message_stays_in_the_queue_if_its_body_cannot_be_converted",
    ]),
    covered("Spring 6", "transacted", &["templates::conversion::conversion_failure_in_a_transaction_increments_the_delivery_count"]),
    skipped("Spring 6", "client", ByDesign("template sessions are auto or transacted, never client")),
    covered("Spring 7", "", &["templates::transactions::transacted_template_commits_all_messages_sent_in_an_execute_callback_atomically"]),
    covered("Spring 8", "an enclosing transaction that rolls back", &["templates::transactions::messages_sent_by_a_template_are_part_of_the_handler_transaction"]),
    covered("Spring 8", "after a commit", &["application::templates_in_handlers::message_sent_after_an_explicit_commit_belongs_to_the_next_transaction"]),
    covered("Spring 14", "", &[
        "remote::reconnect::template_and_container_resume_after_outages_without_duplicates",
        "listeners::reconnect::container_reconnects_after_broker_restart",
        "listeners::reconnect::container_can_start_and_stop_while_the_broker_is_unavailable",
    ]),
    covered("Spring 15", "", &[
        "templates::transactions::transaction_can_commit_after_an_indefinite_receive_is_cancelled",
        "application::templates_in_handlers::handler_blocked_in_receive_is_aborted_when_the_shutdown_timeout_expires",
    ]),
    covered("Spring 16", "", &["listeners::broker_errors::container_does_not_reconnect_after_a_handler_error_or_an_observer_panic"]),
];

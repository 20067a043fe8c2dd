//! The tests that are slow or need slow peers, which `cargo xtask release-check slow` runs instead
//! of `interop`.
//!
//! Most are of the broker's features, which rarely change. CI keeps each provider, one check of
//! each main protocol, and a short form of each kind of fault.

/// Selects those of [`SLOW_TESTS`] that only repeat another test. They are left to
/// `cargo xtask soak`.
pub(crate) const REPETITIONS: &str = "with_faults_100_times";

/// The names of test functions, or of modules if they end with `::`. All are marked `#[ignore]`.
pub(crate) const SLOW_TESTS: &[&str] = &[
    // Larger forms of tests that `cargo test` runs.
    "all_messages_can_be_consumed_when_a_real_disk_is_full",
    "crashes_at_each_point_cover_every_event",
    "delayed_messages_of_several_index_pages_arrive_in_time_order_across_restarts",
    "long_workloads_with_repeated_crashes_cover_every_event",
    "many_random_operation_sequences_never_reorder_or_starve_messages",
    "one_damaged_record_costs_one_record_in_many_places",
    "random_operation_sequences_cover_every_event",
    "replay_handles_a_flip_of_every_bit_in_the_journal_tail",
    "replay_handles_a_truncation_at_every_byte_of_the_journal_tail",
    "rollback_stays_fast_when_many_unrelated_sends_are_blocked",
    "scheduled_messages_arrive_in_delivery_time_order_from_many_index_pages",
    "transaction_of_100k_messages_is_atomic",
    // The whole table of pairs, with an inbox.
    "pairs_with_inbox::",
    // Schedules, fan-outs and unique sends on further brokers, and rates in real time.
    "job_features::elsewhere::",
    // Waits for the summary of an instance to expire.
    "message_that_a_consumer_has_is_not_missing_on_rabbitmq",
    // Further states of a service whose alerts CI tests.
    "backlog_behind_a_shared_rate_limit_is_silent",
    "lost_broker_fires_in_every_role",
    "lost_database_fires_in_every_role_until_it_is_back",
    // Waits for the collector in each round.
    "dead_letters_collected_in_a_data_source",
    // Waits for the timeouts of statements.
    "timeouts_of_our_own_statements_add_no_sessions_during_a_long_lock",
    // Waits for RabbitMQ's heartbeat timeout.
    "handler_that_blocks_the_runtime_beyond_the_heartbeat_runs_once",
    // Waits for the renewal of a silent consumer on RabbitMQ.
    "listener_receives_from_a_queue_that_is_recreated_at_once",
    // Further cases in which RabbitMQ's consumers are renewed, after long waits.
    "auto_delete_queue_survives_a_pause",
    "instances_that_become_slow_together_return_no_message_twice",
    "listener_does_not_bring_back_a_queue_that_is_being_deleted",
    "single_active_consumer_keeps_its_turn_whatever_its_speed",
    "straggler_holds_up_nothing_that_a_slow_listener_was_about_to_return",
    // Waits for the timeouts of Kafka's and NATS's clients, or for a slow link.
    "idle_connection_ends_when_the_cluster_is_unreachable",
    "instances_at_different_distances_take_turns_at_a_slow_rate",
    "large_row_passes_a_thin_link_once_to_nats",
    "large_row_passes_a_thin_link_once_to_rabbitmq",
    "listener_resumes_after_an_outage_of_the_identity_provider",
    "new_message_of_a_recreated_stream_is_not_taken_for_a_held_one",
    "offsets_of_a_distant_topic_are_not_queried_one_partition_at_a_time",
    "standby_is_down_while_its_coordinator_is_lost_and_takes_over_afterwards",
    // Stored retries at scale, and on further peers.
    "fifty_thousand_failures_stop_no_healthy_message",
    "retries_of_kafka_wait_in_postgres",
    "retries_of_nats_wait_in_mariadb",
    "retries_of_rabbitmq_wait_in_postgres",
    // Repetitions, bounds and timeouts of tests with `faults`.
    "checkout_passes_with_faults_100_times",
    "correct_services_of_every_kind_pass_with_faults_100_times",
    "corrected_services_pass_with_faults_100_times",
    "orders_pass_with_faults_100_times",
    "reminders_pass_with_faults_100_times",
    "runs_with_a_fault_are_bounded_unless_all_are_asked_for",
    "service_with_sixty_steps_passes_with_faults",
    "ten_orders_get_ten_emails",
    "test_that_a_fault_makes_hang_is_reported",
    // A minute of faults in PostgreSQL.
    "inbox_jobs_that_fill_a_pooler_for_a_whole_lease_run_once",
    "jobs_of_25_seconds_run_once_while_a_session_is_terminated_every_two_seconds",
    // PgBouncer.
    "abandoned_statements_stay_within_the_limits_behind_a_pooler",
    "cancel_stops_only_the_handlers_statement_behind_a_pooler",
    "errors_name_the_setting_that_a_pooler_lacks",
    "queues_work_behind_a_pooler_and_warn_that_they_poll",
    // Comparisons with ActiveMQ.
    "activemq_5_client_passes_its_part_of_the_suite_against_both_brokers",
    "activemq_passes_every_stomp_scenario",
    "bitronix_recovers_after_activemq_is_killed",
    "java_test_suite_passes_against_activemq",
    "java_test_suite_passes_against_an_in_memory_broker_with_the_activemq_preset",
    "many_rounds_of_odd_input_find_no_further_difference_from_activemq",
    "random_selectors_evaluate_to_the_same_result_as_in_activemq",
    "translated_configuration_routes_and_authorizes_as_the_original_does",
    // Each pair of protocols.
    "delayed_dead_lettered_and_routed_messages_can_be_forwarded_between_any_two_protocols",
    "ids_destinations_and_reply_addresses_survive_a_round_trip_between_any_two_protocols",
    "rollback_keeps_the_order_and_flags_only_the_received_message_on_every_protocol",
    // Clients in other languages, and the rarer protocols.
    "axis_gets_replies_and_faults_from_a_listener",
    "bitronix_recovers_after_corriere_is_killed",
    "c_client_orders_over_amqp",
    "cpp_client_orders_over_amqp",
    "csharp_client_orders_over_rest",
    "java_client_orders_over_openwire",
    "perl_client_orders_over_stomp",
    "php_client_orders_over_stomp",
    "ruby_client_orders_over_stomp",
    "scenarios_pass_on_mosquitto",
    "slixmpp_reaches_a_listener_and_sees_the_message_of_a_template_in_the_room",
    "zeep_publishes_subscribes_and_pulls_notifications",
    "inbox_handles_each_record_that_kafka_streams_splits_off_and_skips_a_repeated_outbox_row",
    // Long timeouts and large numbers.
    "listener_stays_ready_while_the_cluster_replaces_its_coordinator_and_leader",
    "claims_read_as_few_pages_behind_100_000_messages_as_behind_1_000",
    "idle_window_shrinks_to_the_prefetch_size",
    "first_page_of_100k_dead_letters_is_quick",
    "listener_that_has_become_slow_shares_what_it_has_prefetched",
    // Outages.
    "idle_listener_is_healthy_until_the_cluster_freezes_and_resumes_afterwards",
    // Networks of brokers.
    "bridge_forwards_queue_topic_and_reply_messages_to_and_from_activemq",
    "brokers_clients_and_peers_find_each_other",
    "durable_subscriptions_create_lasting_demand_to_and_from_activemq",
    "forged_announcements_cannot_exhaust_the_broker_or_stall_a_bystander",
    "java_failover_client_moves_to_a_broker_that_it_has_learned_of",
    "queue_on_activemq_gets_a_message_once_if_the_bridge_loses_its_confirmation",
    "topic_message_that_is_repeated_to_activemq_keeps_its_original_id",
    "typed_virtual_topic_message_reaches_a_queue_on_activemq_once_or_with_a_flagged_duplicate",
    "virtual_topic_message_reaches_each_consumer_on_activemq_once",
    // Rarer repairs of a member.
    "member_with_a_damaged_index_page_keeps_voting_while_its_messages_are_consumed",
    "members_without_an_intact_copy_keep_their_files_and_serve_what_they_can_read",
    "snapshot_that_does_not_fit_is_removed_and_sent_ever_more_rarely",
    // Takeovers.
    "held_messages_are_redelivered_when_their_node_is_killed",
    "loses_no_message_when_the_master_is_killed_or_paused_or_the_database_crashes",
    "real_cluster_keeps_its_guarantees_despite_faults",
    "rust_and_java_clients_lose_nothing_when_the_leader_is_wiped_paused_or_terminated",
    "rust_and_java_clients_lose_nothing_when_the_master_is_killed_20_times",
    "every_order_gets_its_email_when_the_queue_leader_is_killed",
    "every_order_produces_an_email_even_if_the_activemq_master_is_killed",
    "no_confirmed_message_is_lost_in_a_network_partition_and_consumers_resume",
    "spring_boot_application_with_a_camel_route_processes_each_order_once_through_takeovers",
    // Larger forms of tests that `interop` runs.
    "timelines::of_a_thousand_orders::",
    "backlogs_reach_each_distant_broker_once",
    "two_relays_lose_and_reorder_nothing_on_each_broker",
    "unanswered_sends_are_repeated_on_each_broker",
    "job_that_crashes_becomes_a_dead_letter_on_nats_alone",
    "job_that_crashes_becomes_a_dead_letter_on_the_other_brokers",
    "each_northwind_order_is_shipped_or_compensated_once_despite_kills_and_disorder",
    "every_northwind_order_gets_its_email_when_the_master_is_killed",
    // A test of the relay that writes a million rows.
    "relay_continues_if_its_search_for_other_destinations_times_out",
    // Scenarios that `interop` runs on another server.
    "abandoned_statements_stay_within_the_limits_on_mariadb",
    "each_order_has_one_outcome_with_two_processes_on_rabbitmq",
    "every_northwind_order_gets_its_email_on_kafka",
    "every_northwind_order_gets_its_email_on_nats",
    "history::table::on_mariadb::",
    "job_features_on_the_embedded_broker",
    "outbox::on_mariadb::",
    "sagas::on_mariadb::",
    "committed_messages_survive_a_restart_on_mariadb",
    "open_transaction_does_not_block_the_relay_on_mariadb",
    "outage_dead_letters_nothing_on_mariadb",
    "own_connections_commit_whatever_the_default_of_mariadb",
    "two_relays_lose_reorder_and_repeat_nothing_on_nats",
    "wait_for_an_abandoned_transaction_costs_no_attempt_on_mariadb",
    "spring_and_rust_exchange_json_requests_through_a_corriere_broker",
    // Compiles the framework a second time.
    "macro_diagnostics_match_snapshots",
    // A real schema registry.
    "schemas_are_shared_with_confluent_through_a_real_registry",
    // Operations.
    "operator_resolves_ten_incidents_through_a_web_process",
    "drain_moves_each_message_once_although_the_command_and_both_brokers_are_killed",
    "operator_can_retry_a_dead_letter_and_open_every_console_page",
    "scrubber_finds_damage_that_the_page_cache_hides",
    "java_client_logs_in_with_a_certificate_a_token_and_a_directory_password",
    "prometheus_scrapes_the_depth_of_a_stalled_queue",
    "change_in_the_directory_disconnects_only_the_affected_users",
    "directory_logins_are_cached_and_guesses_are_throttled_in_any_spelling",
    "every_query_of_the_dashboard_and_every_metric_of_the_alerts_has_data",
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace::Workspace;

    /// A name that matches nothing would move a renamed test back into CI, and out of the release
    /// check.
    #[test]
    fn each_slow_test_exists() {
        let workspace = Workspace::load().unwrap();
        let files = ["broker", "container", "examples", "providers", "tests"]
            .into_iter()
            .flat_map(|directory| workspace.rust_files(directory).unwrap());
        let source: String = files
            .map(|file| std::fs::read_to_string(file).unwrap())
            .collect();
        for name in SLOW_TESTS {
            if let Some(path) = name.strip_suffix("::") {
                let exists = |module| source.contains(&format!("mod {module}"));
                assert!(path.split("::").all(exists), "`{name}` is not a module");
                continue;
            }

            // A macro that declares tests takes each as `name: arguments`.
            let is_declared =
                source.contains(&format!("fn {name}(")) || source.contains(&format!(" {name}: "));
            assert!(is_declared, "`{name}` is not a test");
        }
    }
}

//! Tests the transactional outbox and inbox against each supported database.

mod brokers;
mod confirmations;
mod connections;
mod crashes;
mod data_sources;
mod database_errors;
mod delays;
mod group_rates;
mod guest;
mod inbox;
mod inbox_keys;
mod instances;
mod leases;
mod messages;
mod mysql;
mod outcome_log;
mod postgres;
mod relay;
mod resends;
mod schemas;
mod sender_keys;
mod sessions;
mod sql_sends;
mod statements;
mod stored_schedules;
mod subscriptions;
mod support;
mod takeovers;
mod test_kit;
mod tls;
mod tracked;
mod turns;
mod write_lock;

use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere_tests::broker_helpers::vm_factory;
use corriere_tests::client_helpers::wait_until;
use corriere_tests::databases::{Database, PASSWORD};
use sqlx::Postgres;
use support::Fixture;

use crate::jobs;

on_each_database! {
    // The scenarios name our tables without a schema, as on the other databases.
    postgres_options = "?postgres.schema=public";
    relay::only_committed_sends_are_published,
    relay::scheduled_message_is_cancelled_in_the_outbox_and_in_the_broker,
    relay::relay_continues_after_the_database_clock_is_set_back,
    relay::relay_spares_a_new_row_with_the_id_of_a_published_one,
    relay::several_instances_publish_each_group_once_and_in_order,
    relay::transaction_can_read_and_then_write_while_the_relay_runs,
    relay::undeliverable_row_blocks_only_its_group,
    relay::rejecting_destination_does_not_starve_the_others,
    relay::message_that_the_broker_would_always_reject_is_refused,
    turns::flood_of_one_group_does_not_hold_up_the_others,
    confirmations::relay_waits_for_a_late_confirmation,
    confirmations::cancellation_waits_for_a_row_in_flight,
    stored_schedules::schedule_is_stored_replaced_and_cancelled_with_its_transaction,
    stored_schedules::missed_occurrences_collapse_into_a_new_message,
    stored_schedules::bad_schedule_shows_its_error_and_holds_back_no_other,
    stored_schedules::schedules_are_fired_in_batches_paged_run_and_deleted,
    tracked::each_end_is_recorded_with_and_without_an_inbox,
    tracked::cancelled_message_is_skipped_but_a_running_handler_continues,
    tracked::unique_key_is_freed_by_the_start_or_by_each_end,
    tracked::holder_commits_while_a_sender_has_locked_its_key,
    tracked::message_fails_if_its_process_dies_during_the_last_attempt,
    tracked::attempt_after_a_crash_is_not_failed_for_that_crash,
    tracked::last_attempt_that_a_shutdown_interrupts_has_not_failed,
    tracked::workers_that_start_together_each_get_their_own_row,
    tracked::start_waits_for_a_sender_that_has_found_the_key_taken,
    tracked::message_that_has_left_its_queue_is_missing_until_it_returns,
    tracked::message_that_the_broker_has_dead_lettered_has_failed,
    tracked::dropped_send_replaces_a_holder_that_has_left_its_queue,
    tracked::fan_out_gets_one_summary_and_is_pruned_with_its_rows,
    tracked::ended_rows_are_pruned_before_cancelled_and_delayed_rows,
    group_rates::instances_share_each_groups_rate_and_its_override,
    statements::statement_sends_its_messages_in_order_if_it_commits,
    statements::statement_sends_large_and_many_messages_whole,
    schemas::newer_tables_are_used,
    brokers::database_feeds_one_broker,
    delays::outbox_delays_and_cancels_for_a_broker_without_a_scheduler,
    delays::failed_commit_keeps_its_delayed_message_only_if_it_is_in_doubt,
    jobs::runs_of_two_instances_do_not_overlap,
    inbox::failed_handler_leaves_no_rows_and_sends_nothing,
    inbox::duplicates_are_skipped_until_the_key_expires,
    inbox::messages_that_share_only_their_key_are_all_handled,
    inbox::batch_skips_only_its_duplicates,
    inbox::released_row_of_a_batch_gets_no_key,
    inbox::leftover_task_cannot_send_with_the_inbox_of_a_later_call,
    crashes::each_order_has_one_effect_after_a_kill_at_any_step,
}

/// Creates a PostgreSQL database in which our tables need no schema, and returns its URL.
fn postgres_url() -> String {
    Database::shared_postgres().create_unique() + "?postgres.schema=public"
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn open_transaction_does_not_block_the_relay_on_postgres() {
    relay::open_transaction_does_not_block_the_relay(&postgres_url()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MariaDB; run `cargo xtask release-check slow`"]
async fn open_transaction_does_not_block_the_relay_on_mariadb() {
    relay::open_transaction_does_not_block_the_relay(&Database::shared_mariadb().create_unique())
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn committed_messages_survive_a_restart_on_postgres() {
    brokers::committed_messages_survive_a_restart(&Database::shared_postgres().create_unique())
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MariaDB; run `cargo xtask release-check slow`"]
async fn committed_messages_survive_a_restart_on_mariadb() {
    brokers::committed_messages_survive_a_restart(&Database::shared_mariadb().create_unique())
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MariaDB; run `cargo xtask release-check slow`"]
async fn own_connections_commit_whatever_the_default_of_mariadb() {
    let database = Database::mariadb();
    let url = database.create("db_autocommit");
    database.execute(
        "db_autocommit",
        "CREATE TABLE marks (id INT); SET GLOBAL autocommit = 0",
    );
    let app = brokers::with_database_url(&url).start().await.unwrap();
    let mut pooled = app
        .bean::<sqlx::AnyPool>("database")
        .unwrap()
        .acquire()
        .await
        .unwrap();
    let mut own = corriere_database::DataSource::from_url(&url)
        .unwrap()
        .connect()
        .await
        .unwrap();
    database.execute("db_autocommit", "SET GLOBAL autocommit = 1");
    for connection in [&mut *pooled, &mut own] {
        sqlx::query("INSERT INTO marks VALUES (1)")
            .execute(connection)
            .await
            .unwrap();
    }

    assert_eq!(
        database.execute("db_autocommit", "SELECT COUNT(*) FROM marks"),
        "2"
    );
    drop(pooled);
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn wrong_password_missing_right_and_newer_schema_fail_startup() {
    let database = Database::shared_postgres();
    let url = database.create("db_startup");
    Fixture::start(&url).await.app.stop().await;

    assert_startup_fails(
        &url.replace(PASSWORD, &format!("{PASSWORD}x")),
        "password authentication failed",
    )
    .await;
    database.execute(
        "db_startup",
        "REVOKE DELETE ON corriere_queues.corriere_outbox FROM corriere",
    );
    assert_startup_fails(&url, "permission denied for table corriere_outbox").await;
    database.execute("db_startup", "CREATE OR REPLACE VIEW corriere_queues.corriere_schema (component, version) AS VALUES ('queue', 2), ('outbox', 99::bigint)");
    assert_startup_fails(&url, "schema version 99").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn outage_dead_letters_nothing_on_postgres() {
    outage_dead_letters_nothing(&mut Database::postgres()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MariaDB; run `cargo xtask release-check slow`"]
async fn outage_dead_letters_nothing_on_mariadb() {
    outage_dead_letters_nothing(&mut Database::mariadb()).await;
}

async fn outage_dead_letters_nothing(database: &mut Database) {
    let listener = ListenerDef::new("record", inbox::record).queue("orders");
    let fixture = Fixture::start_with(&database.url(), |builder| {
        builder
            .add_listener(listener.set("redelivery.maximum_redeliveries", "0"))
            .set("data_sources.db.acquire_timeout", "2s")
    })
    .await;
    database.stop();
    fixture
        .template
        .convert_and_send_to("orders", &1)
        .await
        .unwrap();
    wait_until("a delivery has failed", || {
        fixture
            .app
            .listener_registry()
            .get("record")
            .unwrap()
            .status()
            .failed
            > 0
    })
    .await;
    assert_eq!(
        fixture.app.health().readiness().await.status,
        HealthStatus::Down
    );
    database.start();
    fixture.wait_for_count("effects", 1).await;
    fixture.app.stop().await;
}

#[tokio::test]
async fn invalid_data_source_fails_startup() {
    assert_startup_fails(
        &format!("oracle://shop:{PASSWORD}@db/shop"),
        "invalid database URL",
    )
    .await;
    assert_startup_fails("sqlite:unused.db", "a `url` for this kind of database").await;
}

#[tokio::test]
async fn inbox_without_a_data_source_asks_for_one() {
    let broker = support::broker();
    let listener = ListenerDef::new("record", async |_: Inbox| {}).queue("orders");
    let error = Application::without_config()
        .listeners([])
        .connection_factory("broker", vm_factory(&broker, ""))
        .add_listener(listener)
        .start()
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string().trim_end(),
        "listener `record` needs a data source for argument 1, but none is defined; add \
         `[data_sources.NAME]` with its `url`"
    );
}

#[tokio::test]
async fn startup_fails_if_an_inbox_listener_is_misconfigured() {
    let record = || ListenerDef::new("record", inbox::record);
    for (listener, factory, expected) in [
        (
            record().set("ack", "manual"),
            "broker",
            "`Inbox` listener with `ack",
        ),
        (
            ListenerDef::new("twice", async |_: Inbox, _: Inbox| {}),
            "broker",
            "several `Inbox` arguments",
        ),
        (record(), "other", "a different `connection_factory`"),
    ] {
        let broker = support::broker();
        let builder = support::builder(&broker, "sqlite:unused.db")
            .connection_factory("other", vm_factory(&broker, ""))
            .set("data_sources.db.connection_factory", "broker")
            .set("listener_containers.default.connection_factory", factory);
        let error = builder
            .add_listener(listener.queue("orders"))
            .start()
            .await
            .unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

async fn assert_startup_fails(url: &str, expected: &str) {
    let broker = support::broker();
    let listener = ListenerDef::new("typed", async |_: Inbox<Postgres>| {}).queue("orders");
    let error = support::builder(&broker, url)
        .add_listener(listener)
        .start()
        .await
        .unwrap_err();
    let text = format!("{error} {error:?}");
    assert!(
        text.contains(expected) && !text.contains(PASSWORD),
        "{text}"
    );
    assert!(
        !text.contains("configuration errors"),
        "expected no follow-up errors: {text}"
    );
}

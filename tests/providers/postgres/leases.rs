//! What happens to claimed messages when their process is slow, stops or dies.

use ::corriere::listener_container::HoldReason;

use super::*;

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn slow_handler_keeps_its_message_beyond_the_lease_but_not_those_behind_it() {
    let schema = Schema("slow_handler");
    let slow = schema.process(SHORT_LEASE);
    send(&slow, ["hang", "prefetched"]).await;
    let (busy, calls) = listen(&slow, "", "1");
    calls.wait_for(1).await;
    let claimed_at = schema.sql("SELECT now()");

    let (idle, calls) = listen(&schema.process(""), "", "1");
    let has_outlived =
        format!("SELECT renewed_at - lease > '{claimed_at}' FROM queue_leases WHERE lease = '3 s'");
    schema.wait_for(&has_outlived, "t").await;
    assert_eq!(calls.wait_for(1).await, [first("prefetched")]);

    or_timeout(busy.stop()).await;
    assert_eq!(calls.wait_for(2).await[1], nth("hang", 2));
    assert_eq!(schema.sql("SELECT failures FROM queue_messages"), "0");
    or_timeout(idle.stop()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn message_that_kills_its_process_is_dead_lettered_and_prefetched_ones_lose_nothing() {
    const ONE_ATTEMPT: &str = "jms.redeliveryPolicy.maximumRedeliveries=0";
    let schema = Schema("crasher");
    let survivor = schema.process("");
    send(&survivor, ["crasher", "innocent"]).await;
    let _connection = survivor.connect("").await;
    // Nobody knows whether the first delivery has reached a handler, so only the second one counts.
    for expected in [first("crasher"), nth("crasher", 2)] {
        let (process, proxy) = schema.mortal_process().await;
        let session = process
            .connect(ONE_ATTEMPT)
            .await
            .create_session(AcknowledgeMode::Client)
            .await
            .unwrap();
        let consumer = session.create_consumer(&jobs()).await.unwrap();
        let delivery = next(&consumer).await;
        delivery.attempt_recorded().await;
        assert_eq!(DeliverySummary::of(&delivery), expected);
        proxy.go_offline();
        schema
            .wait_for(
                "SELECT count(*) FROM queue_messages WHERE state = 'ready'",
                "2",
            )
            .await;
    }
    assert_eq!(
        schema.sql("SELECT failures FROM queue_messages ORDER BY id"),
        "1\n0"
    );

    let (container, calls) = listen(&survivor, ONE_ATTEMPT, "1");
    assert_eq!(calls.wait_for(1).await, [nth("innocent", 2)]);
    assert_eq!(text(&survivor.dead_letters(&jobs(), 1).await[0]), "crasher");
    or_timeout(container.stop()).await;
}

/// Lets a process die with a message that has one attempt left after `failures`. Returns a listener
/// in another process, which is running a long job.
async fn survivor_of_a_crash(schema: Schema, failures: u32) -> (ListenerContainer, Calls) {
    let (process, proxy) = schema.mortal_process().await;
    send(&process, ["claimed", "hang"]).await;
    schema.sql(&format!(
        "UPDATE queue_messages SET failures = {failures} WHERE id = (SELECT min(id) FROM queue_messages)"
    ));
    let dead = consumer(&process, 0).await;
    next(&dead).await;

    let options = format!("jms.redeliveryPolicy.maximumRedeliveries={failures}");
    let (container, calls) = listen(&schema.process(""), &options, "2-8");
    assert_eq!(calls.wait_for(1).await, [first("hang")]);
    proxy.go_offline();
    (container, calls)
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn crash_of_a_peer_does_not_stop_a_listener_without_retries() {
    let schema = Schema("peer_crash");
    let (container, calls) = survivor_of_a_crash(schema, 0).await;
    assert_eq!(calls.wait_for(2).await[1], nth("claimed", 2));

    send(&schema.process(""), ["new"; 100]).await;
    calls.wait_for(102).await;
    or_timeout(container.stop()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn suspect_that_waits_to_run_alone_shows_as_a_hold() {
    let (container, calls) = survivor_of_a_crash(Schema("waiting_suspect"), 1).await;
    wait_until("the listener names the hold", || {
        container
            .status()
            .hold
            .is_some_and(|hold| hold.reason == HoldReason::CrashSuspect && !hold.is_fault)
    })
    .await;
    assert_eq!(calls.all(), [first("hang")]);
    or_timeout(container.stop()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn single_worker_does_not_overtake_the_messages_of_its_dead_process() {
    let schema = Schema("order_after_crash");
    let (process, proxy) = schema.mortal_process().await;
    send(&process, ["claimed", "waiting"]).await;
    let dead = consumer(&process, 0).await;
    next(&dead).await;
    proxy.go_offline();
    let (container, calls) = listen(&schema.process(""), "", "1");
    assert_eq!(
        calls.wait_for(2).await,
        [nth("claimed", 2), first("waiting")]
    );
    or_timeout(container.stop()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn dead_process_loses_its_client_id_its_temporary_queue_and_its_plain_subscription() {
    let schema = Schema("leftovers");
    let ((process, proxy), survivor) = (schema.mortal_process().await, schema.process(""));
    let session = process
        .connect("jms.clientID=shop")
        .await
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let (topic, temporary) = (
        Destination::topic("prices").unwrap(),
        session.create_temporary_queue().await.unwrap(),
    );
    let _subscriber = session
        .create_consumer_with_prefetch(&topic, 0)
        .await
        .unwrap();
    let sender = survivor.session(AcknowledgeMode::Auto).await;
    for destination in [&topic, temporary.destination()] {
        send_text(&sender, destination, "left over").await;
    }

    assert_eq!(schema.sql("SELECT count(*) FROM queue_messages"), "2");
    proxy.go_offline();
    let leftovers = "SELECT (SELECT count(*) FROM queue_messages) + (SELECT count(*) FROM queue_subscriptions) \
                     + (SELECT count(*) FROM queue_temporaries) + (SELECT count(*) FROM queue_consumers)";
    schema.wait_for(leftovers, "0").await;
    survivor.connect("jms.clientID=shop").await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn listener_reports_a_frozen_server_and_resumes_on_the_next_one() {
    let schema = Schema("frozen_server");
    let (process, proxy) = schema.mortal_process().await;
    let (container, calls) = listen(&process, "", "1");
    or_timeout(container.ready()).await;
    proxy.blackhole();
    wait_until("the listener reports the outage", || {
        container.status().connection_error.is_some()
    })
    .await;

    // The old connections stay open and silent.
    proxy.resume_for_new_connections();
    send(&schema.process(""), ["after"]).await;
    assert_eq!(calls.wait_for(1).await, [first("after")]);
    or_timeout(container.stop()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn listener_reports_read_only_sessions_and_resumes_when_new_ones_can_write() {
    let server = shared_postgres();
    let peer = Peer::on_postgres(server.create("read_only"));
    let (container, calls) = listen(&peer, "", "1");
    or_timeout(container.ready()).await;
    server.execute(
        "postgres",
        "ALTER DATABASE read_only SET default_transaction_read_only = on",
    );
    server.execute(
        "postgres",
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'read_only'",
    );
    wait_until("the listener names the problem", || {
        container
            .status()
            .connection_error
            .is_some_and(|error| error.contains("read-only"))
    })
    .await;

    server.execute(
        "postgres",
        "ALTER DATABASE read_only RESET default_transaction_read_only",
    );
    send(&peer, ["after"]).await;
    assert_eq!(calls.wait_for(1).await, [first("after")]);
    or_timeout(container.stop()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn login_that_takes_longer_than_a_renewal_may_does_not_end_the_lease() {
    let schema = Schema("slow_login");
    let peer = schema.process("postgres.lease=7000&options[post_auth_delay]=4");
    let connection = peer.factory("").create_connection().await.unwrap();
    let renewed = format!(
        "SELECT bool_or(renewed_at > '{}') FROM queue_leases",
        schema.sql("SELECT now()")
    );
    schema.wait_for(&renewed, "t").await;
    assert!(connection.is_open());
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn lease_is_renewed_while_the_only_thread_of_the_runtime_is_blocked() {
    let schema = Schema("blocked_runtime");
    let peer = schema.process(SHORT_LEASE);
    send(&peer, ["job"]).await;
    let holder = consumer(&peer, 0).await;
    let delivery = next(&holder).await;
    let has_outlived = format!(
        "SELECT bool_or(renewed_at - lease > '{}') FROM queue_leases",
        schema.sql("SELECT now()")
    );
    assert!((0..300).any(|_| {
        std::thread::sleep(Duration::from_millis(200));
        schema.sql(&has_outlived) == "t"
    }));
    delivery.acknowledge().await.unwrap();
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn newcomer_takes_a_lapsed_client_id_but_ends_other_leases_only_once_they_are_long_missed() {
    let schema = Schema("newcomer");
    schema.process("").connect("").await.close().await.unwrap();
    schema.sql(
        "INSERT INTO queue_leases (process, renewed_at, lease) \
         VALUES (1, now() - interval '1 day', '1 s'), (2, now() - interval '1 day', '1 h'), (3, now() - interval '1 day', '1 h'); \
         INSERT INTO queue_clients (process, client_id) VALUES (1, 'shop'), (2, 'other'), (3, 'missed')",
    );
    let _connection = schema.process("").connect("jms.clientID=shop").await;
    schema.sql("UPDATE queue_leases SET missed_at = now() - interval '7 h' WHERE process = 3");
    schema
        .wait_for(
            "SELECT client_id FROM queue_clients WHERE process BETWEEN 1 AND 3",
            "other",
        )
        .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn renewals_resume_when_a_process_connects_again_after_closing_its_last_connection() {
    let schema = Schema("renewals_resume");
    let peer = schema.process("");
    // Like an outbox, this handle keeps the provider's state between the connections.
    let queues = corriere_postgres::Queues::of(&peer.factory("")).unwrap();
    queues.migrate().await.unwrap();
    let is_renewing = "SELECT count(*) > 0 FROM pg_stat_activity \
                       WHERE query LIKE 'SELECT %renewals_resume%.queue_renew(%'";

    let connection = peer.connect("").await;
    schema.wait_for(is_renewing, "t").await;
    connection.close().await.unwrap();
    schema.wait_for(is_renewing, "f").await;

    let _connection = peer.connect("").await;
    schema.wait_for(is_renewing, "t").await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn first_connection_after_the_loss_of_the_schema_creates_it_again() {
    let schema = Schema("lost_schema");
    let peer = schema.process("");
    let connection = peer.connect("").await;

    // Dropping the schema instead could deadlock with a renewal.
    schema.sql("ALTER SCHEMA lost_schema RENAME TO former_schema");
    wait_until("the connection has ended", || !connection.is_open()).await;

    peer.connect("").await;
    assert_eq!(schema.sql("SELECT count(*) FROM queue_messages"), "0");
}

/// Processes that keep crashing never watch a lease for its whole length. They rely on the mark.
#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn renewal_marks_only_the_overdue_leases_as_missed() {
    let schema = Schema("missed_leases");
    schema.process("").connect("").await.close().await.unwrap();
    schema.sql(
        "INSERT INTO queue_leases (process, renewed_at, lease) \
         VALUES (1, now(), '1 h'), (2, now() - interval '30 min', '1 h'), (3, now() - interval '90 min', '1 h'); \
         SELECT queue_renew(1, '{}')",
    );

    let missed = "SELECT process FROM queue_leases WHERE lease = '1 h' AND missed_at IS NOT NULL";
    assert_eq!(schema.sql(missed), "3");
}

#[tokio::test]
async fn batch_that_can_linger_for_a_whole_lease_is_refused_at_startup() {
    use ::corriere::listener::{Batch, ListenerDef};
    use corriere_tests::application_helpers::application_builder;

    // Validation needs no server.
    let url = "postgres://127.0.0.1:1/shop";
    let errors = |url: &str, linger: &str| {
        let listener = ListenerDef::new("import", async |_: Batch<u32>| {})
            .queue("rows")
            .set("batch.linger", linger);
        let builder = application_builder(&format!("connection_factories.main.url = '{url}'"));
        let checked = builder.add_listener(listener).check();
        checked.err().map(|error| error.to_string())
    };

    let error = errors(url, "10s").unwrap();
    for part in ["`import`", "`batch.linger`", "10s", "`postgres.lease`"] {
        assert!(error.contains(part), "{error}");
    }
    assert!(errors(&format!("failover:({url})"), "1m").is_some());
    assert_eq!(errors(url, "9s"), None);
    assert_eq!(errors(&format!("{url}?postgres.lease=30000"), "20s"), None);
}

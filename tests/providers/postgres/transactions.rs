//! Commits, and sends and acknowledgements in the application's own transaction.

use corriere_container::internal::ListenerContainerInternals;
use corriere_core::message::REPLACE_KEY;
use corriere_core::{Delivery, JmsError, MessageId};
use corriere_postgres::{Queues, Refusal};
use corriere_templates::JmsTemplate;
use sqlx::{AssertSqlSafe, Connection, Executor, PgConnection};

use super::*;

async fn begin() -> PgConnection {
    let mut connection = PgConnection::connect(&shared_postgres().url())
        .await
        .unwrap();
    connection.execute("BEGIN").await.unwrap();
    connection
}

async fn queues(peer: &Peer) -> Queues {
    let queues = Queues::of(&peer.factory("")).unwrap();
    queues.migrate().await.unwrap();
    queues
}

/// Does what an inbox does at the beginning of its transaction.
async fn enlist(queues: &Queues, transaction: &mut PgConnection, deliveries: &[Delivery]) {
    transaction
        .execute(AssertSqlSafe(format!(
            "SELECT {}",
            queues.claimed(deliveries).unwrap().enlist_sql(true)
        )))
        .await
        .unwrap();
}

/// Does what an inbox does just before its commit.
async fn settle(
    queues: &Queues,
    transaction: &mut PgConnection,
    deliveries: &[Delivery],
) -> Result<(), Refusal> {
    let claimed = queues.claimed(deliveries).unwrap();
    let result = transaction
        .execute(AssertSqlSafe(claimed.delete_sql(true)))
        .await;
    result
        .map(drop)
        .map_err(|error| claimed.on_error(&error).unwrap())
}

fn keyed(text: &str) -> Message {
    let mut message = message(text);
    message.set_property(REPLACE_KEY, "reindex").unwrap();
    message
}

async fn insert(queues: &Queues, connection: &mut PgConnection, mut message: Message) {
    message.headers_mut().destination = Some(jobs());
    message.headers_mut().message_id = Some(MessageId::new(text(&message).into(), 1));
    queues.send(connection.into(), &message).await.unwrap();
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn rejected_commit_applies_neither_its_sends_nor_its_acknowledgements() {
    let schema = Schema("atomic");
    let peer = schema.process("");
    send(&peer, ["input"]).await;
    schema.sql("ALTER TABLE queue_messages ADD CHECK (queue <> 'queue://refused')");
    let session = peer.session(AcknowledgeMode::Transacted).await;
    let consumer = session.create_consumer(&jobs()).await.unwrap();
    next(&consumer).await;
    for name in ["accepted", "refused"] {
        send_text(&session, &queue(name), "output").await;
    }
    let error = session.commit().await.unwrap_err();
    assert!(
        matches!(error, JmsError::TransactionRolledBack { .. }),
        "{error}"
    );
    assert_eq!(
        schema.sql("SELECT queue FROM queue_messages"),
        "queue://jobs"
    );

    next(&consumer).await;
    send_text(&session, &queue("accepted"), "output").await;
    // The input's removal is deferred to the output's transaction, or else this trigger fails it.
    schema.sql(
        "CREATE FUNCTION has_output() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
         PERFORM 1 / count(*) FROM atomic.queue_messages WHERE xmin::text = pg_current_xact_id()::text; RETURN NULL; END $$; \
         CREATE CONSTRAINT TRIGGER together AFTER DELETE ON queue_messages INITIALLY DEFERRED \
         FOR EACH ROW EXECUTE FUNCTION has_output()",
    );
    session.commit().await.unwrap();
    assert_eq!(
        schema.sql("SELECT queue FROM queue_messages"),
        "queue://accepted"
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn message_that_commits_late_still_arrives_before_the_next_one_of_its_sender() {
    let schema = Schema("late_commit");
    let peer = schema.process("");
    let (queues, mut late) = (queues(&peer).await, begin().await);
    insert(&queues, &mut late, message("late")).await;
    send(&peer, ["early", "early"]).await;
    let consumer = consumer(&peer, 0).await;

    // A renewal would move the cursor past the open transaction, if it ignored that.
    let renewed = format!(
        "SELECT bool_or(renewed_at > '{}') FROM queue_leases",
        schema.sql("SELECT now()")
    );
    schema.wait_for(&renewed, "t").await;
    for _ in 0..2 {
        next(&consumer).await.acknowledge().await.unwrap();
    }

    late.execute("COMMIT").await.unwrap();
    send(&peer, ["next"]).await;
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        [first("late"), first("next")]
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn group_continues_after_a_transaction_has_settled_its_head_and_the_process_has_died() {
    let schema = Schema("settled_then_dead");
    let (process, proxy) = schema.mortal_process().await;
    send(&process, ["a 1", "a 2"]).await;
    let (holder, queues) = (consumer(&process, 0).await, queues(&process).await);
    let (delivery, mut transaction) = (next(&holder).await, begin().await);
    settle(&queues, &mut transaction, &[delivery])
        .await
        .unwrap();
    proxy.go_offline();

    let waiter = consumer(&schema.process(""), 0).await;
    assert!(available(&waiter).await.is_empty());
    schema
        .wait_for("SELECT count(*) FROM queue_clients WHERE has_ended", "1")
        .await;
    assert!(
        available(&waiter).await.is_empty(),
        "the open transaction may still be rolled back"
    );
    transaction.execute("COMMIT").await.unwrap();
    assert_eq!(DeliverySummary::of(&next(&waiter).await), first("a 2"));
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn takeover_ends_the_transaction_of_a_silent_process() {
    let schema = Schema("dead_transaction");
    let (process, proxy) = schema.mortal_process().await;
    send(&process, ["job"]).await;
    let (holder, queues) = (consumer(&process, 0).await, queues(&process).await);
    let (deliveries, mut dead) = ([next(&holder).await], begin().await);
    enlist(&queues, &mut dead, &deliveries).await;
    settle(&queues, &mut dead, &deliveries).await.unwrap();
    proxy.blackhole();

    let survivor = consumer(&schema.process(""), 0).await;
    assert_eq!(DeliverySummary::of(&next(&survivor).await), nth("job", 2));
    dead.execute("COMMIT").await.unwrap_err();
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn eviction_ends_a_transaction_despite_a_short_statement_timeout() {
    const LOCK: &str = "SELECT pg_advisory_xact_lock_shared(hurried.queue_lock_key('client 1'))";
    const EVICT: &str = "SELECT hurried.queue_evict('client 1')";
    queues(&Schema("hurried").process("")).await;
    let mut frozen = begin().await;
    frozen.execute(LOCK).await.unwrap();

    // Without a timeout, an eviction first waits for 500 ms.
    let mut survivor = PgConnection::connect(&shared_postgres().url())
        .await
        .unwrap();
    survivor
        .execute("SET statement_timeout = '400ms'")
        .await
        .unwrap();

    // On a busy machine, any single call can time out.
    with_timeout("the eviction", async {
        while !matches!(
            sqlx::query_scalar(EVICT).fetch_one(&mut survivor).await,
            Ok(true)
        ) {}
    })
    .await;
    frozen.execute("COMMIT").await.unwrap_err();
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn eviction_ends_a_transaction_although_the_login_switches_its_role() {
    const LOCK: &str = "BEGIN; SELECT corriere_queues.queue_lock('client 1', false)";
    const EVICT: &str = "SELECT corriere_queues.queue_evict('client 1')";
    let url = shared_postgres().create("switched");
    shared_postgres().switch_role_at_login("switched");
    let peer = Peer::on_postgres(url.clone());
    peer.connect("").await.close().await.unwrap();
    let mut frozen = PgConnection::connect(&url).await.unwrap();
    frozen.execute(LOCK).await.unwrap();

    let mut survivor = PgConnection::connect(&url).await.unwrap();
    survivor.execute("BEGIN").await.unwrap();
    survivor.execute(EVICT).await.unwrap();
    frozen.execute("SELECT pg_sleep(30)").await.unwrap_err();

    // A handler can follow in the same transaction, and must not run as the login role.
    let role = sqlx::query_scalar::<_, String>("SELECT current_user::text");
    let role = role.fetch_one(&mut survivor).await.unwrap();
    assert_eq!(role, "owner_of_switched");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn process_ends_its_own_transactions_whose_connections_it_has_lost() {
    let schema = Schema("orphaned_transaction");
    let (process, proxy) = schema.process_behind_proxy("").await;
    send(&process, ["job"]).await;
    let (holder, queues) = (consumer(&process, 0).await, queues(&process).await);
    let (deliveries, mut orphans) = ([next(&holder).await], [begin().await, begin().await]);
    for orphan in &mut orphans {
        or_timeout(enlist(&queues, orphan, &deliveries)).await;
        or_timeout(settle(&queues, orphan, &deliveries))
            .await
            .unwrap();
    }
    // The second one still locks the row.
    proxy.cut();
    or_timeout(deliveries[0].acknowledge()).await.unwrap();
    assert_eq!(schema.sql("SELECT count(*) FROM queue_messages"), "0");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn transaction_cannot_settle_a_message_that_has_been_taken_over() {
    let schema = Schema("fence");
    let peer = schema.process("");
    send(&peer, ["job"]).await;
    let (holder, queues) = (consumer(&peer, 0).await, queues(&peer).await);
    let (delivery, mut transaction) = (next(&holder).await, begin().await);
    schema.sql("UPDATE queue_messages SET consumer = consumer + 1");
    assert_eq!(
        settle(&queues, &mut transaction, &[delivery]).await,
        Err(Refusal::LeaseLost)
    );
    transaction.execute("COMMIT").await.unwrap();
    assert_eq!(schema.sql("SELECT count(*) FROM queue_messages"), "1");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn concurrent_sends_with_one_key_do_not_wait_for_each_other_and_are_delivered_once() {
    let peer = Schema("concurrent_keys").process("");
    let (queues, mut transactions) = (queues(&peer).await, [begin().await, begin().await]);
    for (transaction, text) in transactions.iter_mut().zip(["a old", "a new"]) {
        let mut message = message(text);
        message.set_property(REPLACE_KEY, "reindex").unwrap();
        or_timeout(insert(&queues, transaction, message)).await;
    }
    for transaction in &mut transactions {
        transaction.execute("COMMIT").await.unwrap();
    }
    assert_eq!(peer.drain(&jobs(), 1).await, [first("a new")]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn running_job_neither_replaces_nor_aborts_a_transaction_that_commits_later() {
    let peer = Schema("late_key").process("");
    let (queues, mut late, mut early, mut repeatable) = (
        queues(&peer).await,
        begin().await,
        begin().await,
        begin().await,
    );
    insert(&queues, &mut late, keyed("late")).await;
    insert(&queues, &mut early, keyed("early")).await;
    early.execute("COMMIT").await.unwrap();
    repeatable
        .execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        .await
        .unwrap();
    let consumer = consumer(&peer, 0).await;
    assert_eq!(DeliverySummary::of(&next(&consumer).await), first("early"));

    insert(&queues, &mut repeatable, keyed("rolled_back")).await;
    repeatable.execute("ROLLBACK").await.unwrap();
    late.execute("COMMIT").await.unwrap();
    assert_eq!(DeliverySummary::of(&next(&consumer).await), first("late"));
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn job_that_fails_after_its_replacement_has_run_is_dropped() {
    let schema = Schema("outdated_retry");
    let peer = schema.process("");
    let session = peer.session(AcknowledgeMode::Auto).await;
    // A single worker waits for its retry, and several leave it to the database.
    for (concurrency, delay_ms) in [("1", 200), ("2-2", 200), ("2-2", 0)] {
        let (calls, may_fail) = (Calls::default(), Arc::new(tokio::sync::Notify::new()));
        let shared = (calls.clone(), Arc::clone(&may_fail));
        let handler = move |delivery: Delivery| {
            let (calls, may_fail) = shared.clone();
            async move {
                calls.0.lock().unwrap().push(DeliverySummary::of(&delivery));
                if DeliverySummary::of(&delivery) == first("old") {
                    may_fail.notified().await;
                    return Err(ListenerError::redeliver("failed"));
                }
                Ok(())
            }
        };
        let start = || {
            let options = format!(
                "jms.redeliveryPolicy.initialRedeliveryDelay={delay_ms}&jms.prefetchPolicy.all=0"
            );
            let mut settings = ContainerSettings::new(
                schema.process("").factory(&options),
                jobs(),
                Arc::new(JsonConverter::new()),
            );
            settings.concurrency = concurrency.parse().unwrap();
            ListenerContainer::start(ListenerDef::new("jobs", handler.clone()), settings).unwrap()
        };
        let containers = [start(), start()];
        for (count, text) in [(1, "old"), (2, "new")] {
            session
                .send(&jobs(), &keyed(text), &SendOptions::default())
                .await
                .unwrap();
            calls.wait_for(count).await;
        }
        schema
            .wait_for("SELECT count(*) FROM queue_messages", "1")
            .await;
        may_fail.notify_one();
        schema
            .wait_for("SELECT count(*) FROM queue_messages", "0")
            .await;
        assert_eq!(
            calls.all(),
            [first("old"), first("new")],
            "{concurrency}, {delay_ms} ms"
        );
        for container in containers {
            or_timeout(container.stop()).await;
        }
    }
    schema.sql("SELECT queue_sweep()");
    assert_eq!(schema.sql("SELECT count(*) FROM queue_replacements"), "0");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn replacement_does_not_wait_out_the_backoff_of_the_message_that_it_replaces() {
    for peer in [
        Peer::corriere().await,
        Schema("replaced_backoff").process(""),
    ] {
        for (concurrency, prefetch) in [("1", 0), ("1", 10), ("2-2", 0), ("2-2", 10)] {
            for is_sent_during_the_job in [false, true] {
                println!(
                    "{}: {concurrency}, {prefetch}, {is_sent_during_the_job}",
                    peer.url()
                );
                replace_a_failing_job(&peer, concurrency, prefetch, is_sent_during_the_job).await;
            }
        }
    }
}

async fn replace_a_failing_job(
    peer: &Peer,
    concurrency: &str,
    prefetch: u32,
    is_sent_during_the_job: bool,
) {
    let calls = Calls::default();
    let may_fail = Arc::new(tokio::sync::Notify::new());
    let shared = (calls.clone(), Arc::clone(&may_fail));
    let listener = ListenerDef::new("jobs", move |delivery: Delivery| {
        let (calls, may_fail) = shared.clone();
        async move {
            calls.0.lock().unwrap().push(DeliverySummary::of(&delivery));
            if text(&delivery) == "a old" {
                may_fail.notified().await;
                return Err(ListenerError::retry_after(
                    Duration::from_secs(3_600),
                    "failed",
                ));
            }
            Ok(())
        }
    });
    let container = start(
        listener,
        peer,
        &format!("jms.prefetchPolicy.all={prefetch}"),
        concurrency,
    );
    let session = peer.session(AcknowledgeMode::Auto).await;
    session
        .send(&jobs(), &keyed("a old"), &SendOptions::default())
        .await
        .unwrap();
    send_in(&session, "a between").await;
    calls.wait_for(1).await;

    if !is_sent_during_the_job {
        may_fail.notify_one();
        wait_until("the job has failed", || container.status().failed == 1).await;
    }
    session
        .send(&jobs(), &keyed("a new"), &SendOptions::default())
        .await
        .unwrap();
    may_fail.notify_one();

    assert_eq!(
        calls.wait_for(3).await,
        ["a old", "a between", "a new"].map(first)
    );
    wait_until("both jobs are done", || container.status().handled == 2).await;
    or_timeout(container.stop()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn retry_that_a_single_worker_has_inherited_can_still_be_replaced() {
    let (schema, delay) = (Schema("inherited_retry"), Duration::from_secs(5));
    let options = format!(
        "jms.redeliveryPolicy.initialRedeliveryDelay={}",
        delay.as_millis()
    );
    let peer = schema.process("");
    let session = peer.session(AcknowledgeMode::Auto).await;
    session
        .send(&jobs(), &keyed("fail"), &SendOptions::default())
        .await
        .unwrap();
    let began = std::time::Instant::now();
    let (predecessor, _) = listen(&peer, &options, "1");
    schema
        .wait_for(
            "SELECT count(*) FROM queue_messages WHERE failures = 0",
            "0",
        )
        .await;
    or_timeout(predecessor.stop()).await;

    let version = schema.sql("SELECT xmin FROM queue_messages");
    let (successor, calls) = listen(&schema.process(""), &options, "1");
    // The claim writes a new version of the row.
    let unclaimed = format!("SELECT count(*) FROM queue_messages WHERE xmin::text = '{version}'");
    schema.wait_for(&unclaimed, "0").await;
    session
        .send(&jobs(), &keyed("new"), &SendOptions::default())
        .await
        .unwrap();
    // On a slow machine, the retry may rightly have come first.
    if began.elapsed() < delay {
        assert_eq!(calls.wait_for(1).await[0], first("new"));
    }
    or_timeout(successor.stop()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn retry_with_a_replace_key_keeps_its_attempts_and_its_place_before_a_single_worker() {
    let peer = Schema("keyed_retry").process("");
    let session = peer.session(AcknowledgeMode::Auto).await;
    session
        .send(&jobs(), &keyed("fail"), &SendOptions::default())
        .await
        .unwrap();
    send(&peer, ["next"]).await;
    let (container, calls) = listen(
        &peer,
        &format!("{IMMEDIATE_REDELIVERY}&jms.prefetchPolicy.all=10"),
        "1",
    );
    assert_eq!(calls.wait_for(4).await[3], first("next"));
    peer.dead_letters(&jobs(), 1).await;
    or_timeout(container.stop()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn replacement_keeps_the_place_at_any_isolation_level_but_never_overtakes_its_group() {
    let peer = Schema("replaced_place").process("");
    let queues = queues(&peer).await;
    for level in ["READ COMMITTED", "REPEATABLE READ"] {
        for (last, expected) in [("third", ["third", "a 1"]), ("a 2", ["a 1", "a 2"])] {
            for message in [keyed("first"), message("a 1"), keyed("second"), keyed(last)] {
                let mut transaction = begin().await;
                let isolation = AssertSqlSafe(format!("SET TRANSACTION ISOLATION LEVEL {level}"));
                transaction.execute(isolation).await.unwrap();
                insert(&queues, &mut transaction, message).await;
                transaction.execute("COMMIT").await.unwrap();
            }
            assert_eq!(peer.drain(&jobs(), 2).await, expected.map(first), "{level}");
        }
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn replacement_keeps_the_place_unless_its_group_has_other_messages() {
    let peer = Schema("replaced_in_group").process("");
    let queues = queues(&peer).await;
    for (other, expected) in [("b 1", ["a 4", "b 1"]), ("a 2", ["a 2", "a 4"])] {
        for message in [keyed("a 1"), message(other), keyed("a 3"), keyed("a 4")] {
            let mut transaction = begin().await;
            insert(&queues, &mut transaction, message).await;
            transaction.execute("COMMIT").await.unwrap();
        }
        assert_eq!(peer.drain(&jobs(), 2).await, expected.map(first));
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn delayed_messages_are_listed_and_cancelled_and_reach_a_later_subscriber() {
    const HOUR: Duration = Duration::from_secs(3_600);
    let schema = Schema("delays");
    let (peer, topic) = (schema.process(""), Destination::topic("events").unwrap());
    let template = JmsTemplate::builder(peer.factory("")).build().unwrap();
    for destination in [&jobs(), &topic] {
        let cancelled = template
            .to(destination)
            .delay(HOUR)
            .convert_and_send("cancelled")
            .await
            .unwrap();
        let kept = template
            .to(destination)
            .delay(2 * HOUR)
            .convert_and_send("kept")
            .await
            .unwrap();
        for is_scheduled in [true, false] {
            assert_eq!(
                template
                    .cancel_scheduled(destination, &cancelled)
                    .await
                    .unwrap(),
                is_scheduled
            );
        }
        let listed = or_timeout(template.scheduled(destination)).await.unwrap();
        let listed: Vec<_> = listed
            .into_iter()
            .map(|it| (it.id, it.schedule.delay))
            .collect();
        assert_eq!(listed, [(kept.to_string(), Some(2 * HOUR))]);

        let consumer = peer
            .session(AcknowledgeMode::Auto)
            .await
            .create_consumer(destination)
            .await
            .unwrap();
        schema.sql("UPDATE queue_messages SET due_at = now() WHERE state = 'scheduled'");
        assert_eq!(
            next(&consumer)
                .await
                .property::<String>("scheduledJobId")
                .unwrap(),
            Some(kept.to_string())
        );
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn send_that_waits_for_a_duplicate_id_delays_only_its_destination() {
    let schema = Schema("blocked_send");
    let peer = schema.process("");
    let session = peer.session(AcknowledgeMode::Auto).await;
    let mut holder = begin().await;
    holder
        .execute("SELECT blocked_send.send('jobs', '1', duplicate_id => 'a')")
        .await
        .unwrap();
    let mut duplicate = message("duplicate");
    duplicate
        .set_property(corriere_core::message::DUPLICATE_ID, "a")
        .unwrap();
    let send = async |name: &str, message: Message| {
        session
            .send(&queue(name), &message, &SendOptions::default())
            .await
    };

    let healthy = async {
        send("healthy", message("healthy")).await.unwrap();
        holder.execute("ROLLBACK").await.unwrap();
    };
    // The blocked send would fail if the healthy one, after which the lock ends, had to wait for
    // it.
    let (blocked, later, ()) = or_timeout(futures_util::future::join3(
        send("jobs", duplicate),
        send("jobs", message("later")),
        healthy,
    ))
    .await;
    blocked.and(later).unwrap();
    assert_eq!(
        available(&consumer(&peer, 10).await).await,
        ["duplicate", "later"]
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn only_one_open_transaction_notifies_and_the_others_are_announced() {
    let schema = Schema("one_notifier");
    let mut notifications = sqlx::postgres::PgListener::connect(&shared_postgres().url())
        .await
        .unwrap();
    let mut senders = Vec::new();
    for name in ["first", "second"] {
        let queues = queues(&schema.process("")).await;
        let mut transaction = begin().await;
        insert(&queues, &mut transaction, message(name)).await;
        senders.push((queues, transaction));
    }

    notifications.listen(schema.0).await.unwrap();
    // A transaction's own notification names no process.
    for (is_own, (_, transaction)) in [false, true].into_iter().zip(senders.iter_mut().rev()) {
        transaction.execute("COMMIT").await.unwrap();
        let notification = or_timeout(notifications.recv()).await.unwrap();
        assert!(
            notification.payload().ends_with(" queue://jobs"),
            "{notification:?}"
        );
        assert_eq!(
            notification.payload().starts_with("0 "),
            is_own,
            "{notification:?}"
        );
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn delay_that_is_committed_long_after_its_end_is_found_behind_the_cursor() {
    let schema = Schema("late_delay");
    let peer = schema.process("");
    let consumer = consumer(&peer, 10).await;
    send(&peer, ["early"]).await;
    let renewed = format!(
        "SELECT bool_or(renewed_at > '{}') FROM queue_leases",
        schema.sql("SELECT now()")
    );
    schema.wait_for(&renewed, "t").await;
    schema.sql("CREATE TABLE sample AS SELECT headers, body FROM queue_messages");
    next(&consumer).await.acknowledge().await.unwrap();
    schema.sql(
        "INSERT INTO queue_messages (queue, state, due_at, priority, headers, body) \
         SELECT 'queue://jobs', 'scheduled', now() - interval '1 h', 4, headers, body FROM sample",
    );
    assert_eq!(DeliverySummary::of(&next(&consumer).await), first("early"));
}

//! Which messages a claim takes, and what it costs.

use corriere_core::provider::{Cause, CauseKind};
use corriere_core::redelivery::RetryScope;
use corriere_core::{ConsumerOptions, Priority, RedeliveryOverrides, Release};
use corriere_templates::JmsTemplate;
use sqlx::postgres::PgListener;
use sqlx::{Connection, Executor, PgConnection};

use super::*;

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn group_moves_to_another_process_only_when_it_is_settled() {
    let schema = Schema("group_moves");
    let (one, other) = (schema.process(""), schema.process(""));
    send(&one, ["a 1", "a 2", "b 1", "a 3"]).await;
    let (holder, waiter) = (consumer(&one, 0).await, consumer(&other, 0).await);
    let first = next(&holder).await;
    assert_eq!(available(&waiter).await, ["b 1"]);
    first.acknowledge().await.unwrap();
    assert_eq!(
        [
            text(next(&waiter).await.message()),
            text(next(&waiter).await.message())
        ],
        ["a 2", "a 3"]
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn groups_keep_their_order_when_two_processes_settle_and_claim_hundreds_at_once() {
    const MESSAGES: usize = 2_000;
    let schema = Schema("hundreds");
    let mut expected: Vec<_> = (0..MESSAGES)
        .map(|number| format!("{:03} {number}", number % 400))
        .collect();
    send(&schema.process(""), &expected).await;
    let seen = Mutex::new(Vec::new());
    let consume = async || {
        let peer = schema.process("");
        let session = peer.session(AcknowledgeMode::Client).await;
        let consumer = session
            .create_consumer_with_prefetch(&jobs(), 200)
            .await
            .unwrap();
        while seen.lock().unwrap().len() < MESSAGES {
            let texts = available(&consumer).await;
            seen.lock().unwrap().extend(texts);
            session.acknowledge().await.unwrap();
        }
    };
    or_timeout(futures_util::future::join(
        Box::pin(consume()),
        Box::pin(consume()),
    ))
    .await;
    let mut seen = seen.into_inner().unwrap();
    for texts in [&mut seen, &mut expected] {
        texts.sort_by_key(|text| text[..3].to_owned());
    }

    assert_eq!(seen, expected);
    schema
        .wait_for("SELECT count(*) FROM queue_messages", "0")
        .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn priority_passes_other_messages_but_not_its_own_group() {
    let peer = Schema("priorities").process("");
    let session = peer.session(AcknowledgeMode::Auto).await;
    for (text, level) in [("a low", 1), ("normal", 4), ("a high", 9), ("high", 8)] {
        let options = SendOptions::default().with_priority(Priority::new(level).unwrap());
        session
            .send(&jobs(), &message(text), &options)
            .await
            .unwrap();
    }
    let texts: Vec<_> = peer
        .drain(&jobs(), 4)
        .await
        .into_iter()
        .map(|delivery| delivery.text)
        .collect();
    assert_eq!(texts, ["high", "normal", "a low", "a high"]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn slow_group_does_not_keep_the_other_workers_from_the_messages_behind_it() {
    let peer = Schema("slow_group").process("");
    send(
        &peer,
        (0..1_500)
            .map(|number| format!("hang {number}"))
            .chain(["quick 1".to_owned()]),
    )
    .await;
    let (container, calls) = listen(&peer, "", "2-2");
    assert!(
        calls.wait_for(2).await.contains(&first("quick 1")),
        "{:?}",
        calls.all()
    );
    or_timeout(container.stop()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn busy_groups_leave_a_turn_to_a_later_one_and_keep_their_order() {
    let peer = Schema("turns").process("");
    let busy = (0..1_450).map(|number| format!("{} {number:04}", number % 8));
    send(&peer, busy.chain(["ninth 1".to_owned()])).await;
    let session = peer.session(AcknowledgeMode::Individual).await;
    let mut workers = Vec::new();
    for _ in 0..4 {
        workers.push(
            session
                .create_consumer_with_prefetch(&jobs(), 1)
                .await
                .unwrap(),
        );
    }

    let mut seen = Vec::new();
    for worker in workers.iter().cycle().take(100) {
        let Some(delivery) = worker.receive_no_wait().await.unwrap() else {
            continue;
        };
        seen.push(text(&delivery).to_owned());
        delivery.acknowledge().await.unwrap();
    }
    assert!(seen.iter().any(|text| text == "ninth 1"), "{seen:?}");
    seen.sort_by_key(|text| text.chars().next());
    assert!(seen.is_sorted(), "{seen:?}");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn transaction_receives_more_of_a_group_than_one_claim_takes() {
    let peer = Schema("long_group").process("");
    let session = peer.session(AcknowledgeMode::Transacted).await;
    let consumer = session.create_consumer(&jobs()).await.unwrap();
    let _competitor = session.create_consumer(&jobs()).await.unwrap();
    let texts: Vec<_> = (0..300).map(|number| format!("a {number}")).collect();
    send(&peer, &texts).await;
    assert_eq!(
        receive_summaries(&consumer, 300).await,
        Vec::from_iter(texts.iter().map(|text| first(text)))
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn retries_wait_in_the_database_and_hold_back_only_their_groups() {
    const LONG_DELAY: &str = "jms.redeliveryPolicy.initialRedeliveryDelay=600000";
    // More than the kit keeps in a process.
    const FAILING: usize = 1_100;
    let schema = Schema("retries");
    let peer = schema.process("");
    let failing =
        (0..FAILING).flat_map(|group| [format!("fail{group} 1"), format!("fail{group} 2")]);
    send(&peer, failing.chain(["up 1".to_owned()])).await;
    let (container, calls) = listen(&peer, LONG_DELAY, "1");
    assert_eq!(
        calls.wait_for(FAILING + 1).await.last(),
        Some(&first("up 1"))
    );
    schema
        .wait_for(
            "SELECT count(*) FROM queue_messages",
            &(2 * FAILING).to_string(),
        )
        .await;
    or_timeout(container.stop()).await;

    let (container, calls) = listen(&schema.process(""), LONG_DELAY, "1");
    send(&peer, ["up 2"]).await;
    assert_eq!(calls.wait_for(1).await, [first("up 2")]);
    schema.sql("UPDATE queue_messages SET due_at = now() WHERE id = 1");
    assert_eq!(calls.wait_for(2).await[1], nth("fail0 1", 2));
    or_timeout(container.stop()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn single_worker_continues_the_delay_and_the_count_of_its_previous_process() {
    const DELAY: &str = "jms.redeliveryPolicy.initialRedeliveryDelay=600000&jms.redeliveryPolicy.maximumRedeliveries=1";
    let schema = Schema("inherited_delay");
    let peer = schema.process("");
    send(&peer, ["fail", "later"]).await;
    let (container, _) = listen(&peer, DELAY, "1");
    schema
        .wait_for(
            "SELECT failures, due_at > now() + '9 min' FROM queue_messages WHERE id = 1",
            "1|t",
        )
        .await;
    or_timeout(container.stop()).await;

    schema.sql("UPDATE queue_messages SET due_at = now() + '1 s' WHERE id = 1 AND due_at > now() + '5 min'");
    let (container, calls) = listen(&schema.process(""), DELAY, "1");
    assert_eq!(calls.wait_for(2).await, [nth("fail", 2), first("later")]);
    peer.dead_letters(&jobs(), 1).await;
    or_timeout(container.stop()).await;
}

/// What a consumer finds in front of the messages that it can take.
#[derive(Clone, Copy, Debug)]
enum Obstacle {
    /// The backlog is behind them.
    None,
    HotGroup,
    GroupInBackoff,
    Delayed,
    /// Retries that wait for their turn.
    DueRetries,
    /// Consumed messages that an open transaction, which has written but not sent, keeps from being
    /// removed.
    DeadRows,
    /// The same, for messages that were delayed.
    DeadDelays,
}

/// The pages that the provider's exchanges have read, for each row that they had to park and for
/// each message after that.
#[derive(Debug)]
struct Pages {
    parking: f64,
    claiming: f64,
}

async fn count_pages(database: &Database, obstacle: Obstacle, backlog: usize) -> Pages {
    const MESSAGES: usize = 50;
    const SAMPLES: usize = 5;
    let name = format!("{obstacle:?}_{backlog}").to_lowercase();
    // The provider must go on renewing its lease meanwhile.
    let sql = |sql: &str| {
        tokio::task::block_in_place(|| {
            database.execute(
                "corriere",
                &format!("SET search_path = {name}, public; {sql}"),
            )
        })
    };
    let peer = Peer::on_postgres(format!("{}?postgres.schema={name}", database.url()));
    let fill = |count: usize, group: u32, delay_ms: u32| {
        sql(&format!(
            "SELECT count(queue_send('queue://jobs', headers, body, 4, {group}, '', '', {delay_ms}, number::text)) \
             FROM (SELECT headers, body FROM queue_messages WHERE id = 1) AS sample, generate_series(1, {count}) AS number"
        ))
    };
    let session = peer.session(AcknowledgeMode::Auto).await;
    send_text(&session, &queue("sample"), "sample").await;
    // The planner is left with the statistics of an empty table.
    sql("ALTER TABLE queue_messages SET (autovacuum_enabled = off); ANALYZE queue_messages");
    let (mut holder, mut snapshot) = (None, None);
    match obstacle {
        Obstacle::None => {}
        Obstacle::HotGroup => {
            fill(backlog, 7, 0);
            next(holder.insert(consumer(&peer, 0).await)).await;
        }
        Obstacle::GroupInBackoff => {
            fill(backlog, 7, 0);
            sql(
                "UPDATE queue_messages SET state = 'retrying', due_at = now() + '1 h' WHERE id = 2",
            );
        }
        Obstacle::Delayed => _ = fill(backlog, 0, 3_600_000),
        Obstacle::DueRetries => {
            sql(&format!(
                "INSERT INTO queue_messages (queue, state, due_at, priority, headers, body) \
                 SELECT 'queue://jobs', 'retrying', now(), 4, headers, body \
                 FROM queue_messages, generate_series(1, {backlog}) WHERE id = 1"
            ));
        }
        Obstacle::DeadRows | Obstacle::DeadDelays => {
            fill(
                backlog,
                0,
                u32::from(matches!(obstacle, Obstacle::DeadDelays)),
            );
            sql(
                "UPDATE queue_messages SET due_at = now() - interval '1 min' WHERE state = 'scheduled'",
            );
            let connection = snapshot.insert(PgConnection::connect(&database.url()).await.unwrap());
            connection
                .execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_current_xact_id()")
                .await
                .unwrap();
            sql("DELETE FROM queue_messages WHERE id > 1");
        }
    }
    fill(
        if matches!(obstacle, Obstacle::None) {
            backlog
        } else {
            MESSAGES + 10
        },
        0,
        0,
    );
    // A renewal lets the cursor advance.
    let renewed = format!(
        "SELECT bool_or(renewed_at > '{}') FROM {name}.queue_leases",
        sql("SELECT now()")
    );
    wait_for_sql(database, &renewed, "t").await;

    let (consumer, mut total) = (consumer(&peer, 0).await, 0.0);
    let mut receive = async |count: usize| {
        for _ in 0..count {
            next(&consumer).await.acknowledge().await.unwrap();
        }
        let pages = sql(&format!(
            "SELECT sum(shared_blks_hit + shared_blks_read) FROM pg_stat_statements WHERE query LIKE 'CALL \"{name}\".%'"
        ));
        let before = std::mem::replace(&mut total, pages.parse::<f64>().unwrap());
        total - before
    };
    let parking = receive(10).await / backlog as f64;
    // The median leaves out a one-time cost of about 2,000 pages, which falls into the runs with
    // either backlog at random.
    let mut samples = Vec::new();
    for _ in 0..SAMPLES {
        samples.push(receive(MESSAGES / SAMPLES).await / (MESSAGES / SAMPLES) as f64);
    }
    samples.sort_by(f64::total_cmp);
    Pages {
        parking,
        claiming: samples[SAMPLES / 2],
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask release-check slow`"]
async fn claims_read_as_few_pages_behind_100_000_messages_as_behind_1_000() {
    use Obstacle::{DeadDelays, DeadRows, Delayed, DueRetries, GroupInBackoff, HotGroup};
    let database = Database::postgres();
    database.execute("corriere", "CREATE EXTENSION pg_stat_statements");
    for obstacle in [
        Obstacle::None,
        HotGroup,
        GroupInBackoff,
        Delayed,
        DueRetries,
        DeadRows,
        DeadDelays,
    ] {
        let small = Box::pin(count_pages(&database, obstacle, 1_000)).await;
        let large = Box::pin(count_pages(&database, obstacle, 100_000)).await;
        println!("{obstacle:?}: {small:.1?} and {large:.1?}");
        // An index that is a hundred times as large has one more level.
        assert!(
            large.claiming < 1.75 * small.claiming,
            "{obstacle:?}: {small:?} and {large:?}"
        );
        assert!(
            large.parking < 1.75 * small.parking,
            "{obstacle:?}: {small:?} and {large:?}"
        );
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn postponed_and_untried_messages_take_turns_if_each_gets_a_new_consumer() {
    let schema = Schema("turns_of_new_consumers");
    let peer = schema.process("");
    send(&peer, ["x polls", "y polls"]).await;
    send(
        &peer,
        &Vec::from_iter((0..40).map(|number| format!("{number} untried"))),
    )
    .await;

    let polls = handle_each_with_a_new_consumer(schema, &peer, 40).await;
    assert!(
        (14..=26).contains(&polls.len()),
        "of 40 turns, the postponed messages had {polls:?}"
    );
    assert!(
        polls[2..].windows(2).any(|pair| pair[0] != pair[1]),
        "one message had all turns: {polls:?}"
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn due_retries_take_turns_with_each_other_if_each_gets_a_new_consumer() {
    let schema = Schema("turns_of_due_retries");
    let peer = schema.process("");
    let texts = ["x polls", "y polls", "z polls"];
    send(&peer, texts).await;

    let polls = handle_each_with_a_new_consumer(schema, &peer, 15).await;
    for text in texts {
        assert!(polls[9..].iter().any(|it| it == text), "{polls:?}");
    }
}

/// Handles `count` messages, and returns the texts of those that it has postponed.
///
/// A listener closes its consumer like this while it waits for a slow limit.
async fn handle_each_with_a_new_consumer(schema: Schema, peer: &Peer, count: usize) -> Vec<String> {
    let session = peer.session(AcknowledgeMode::Individual).await;
    let mut redelivery = RedeliveryOverrides::default();
    redelivery.scope = RetryScope::GroupOrConsumer;
    let options = ConsumerOptions::default()
        .with_prefetch(2)
        .with_redelivery(redelivery);

    let mut polls = Vec::new();
    for _ in 0..count {
        let consumer = session
            .create_consumer_with(&jobs(), &options)
            .await
            .unwrap();
        let delivery = next(&consumer).await;
        if text(delivery.message()).ends_with("polls") {
            polls.push(text(delivery.message()).to_owned());
            let cause = Cause::failure("not ready").with_kind(CauseKind::Postponed);
            let delay = Some(Duration::from_millis(100));
            delivery
                .release(Release::Redeliver { delay, cause })
                .await
                .unwrap();
        } else {
            delivery.acknowledge().await.unwrap();
        }
        consumer.close().await.unwrap();
        schema
            .wait_for(
                "SELECT count(*) FROM queue_messages WHERE due_at > now()",
                "0",
            )
            .await;
    }
    polls
}

/// Below the floor, a real queue has only dead rows and parked messages. A live row stands in for
/// the dead rows here, because the result then shows whether the rotation has read it.
#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn rotation_reads_below_the_floor_only_if_a_message_is_parked() {
    let schema = Schema("rotation_floor");
    send(&schema.process(""), ["a 1", "a 2", "a 3"]).await;
    let rotate = "SELECT ids FROM queue_rotate( \
                  'queue://jobs', p_floor => 2, p_level => 4::smallint, p_count => 1, \
                  rotation => -9223372036854775808)";
    assert_eq!(schema.sql(rotate), "{2}");

    schema.sql("UPDATE queue_messages SET state = 'parked' WHERE id = 3");
    assert_eq!(schema.sql(rotate), "{1}");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn page_of_scheduled_messages_reads_no_other_rows() {
    let schema = Schema("scheduled_page");
    send(&schema.process(""), ["a"]).await;
    schema.sql(
        "INSERT INTO queue_messages (id, queue, state, due_at, priority, headers, body) \
         SELECT id, 'queue://' || id % 2, 'scheduled', now() + '1 h', 4, '{}', '' \
         FROM generate_series(2, 2000) AS id",
    );

    // The second page is the last one, which must end with its queue.
    for (after, expected) in [(0, "10|10"), (1_990, "5|5")] {
        let page_and_reads = schema.sql(&format!(
            "WITH page AS MATERIALIZED \
             (SELECT queue_in_state('queue://0', 'scheduled', {after}, 10) AS ids) \
             SELECT cardinality(ids), (SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid)) \
             FROM pg_index WHERE indrelid = 'queue_messages'::regclass AND ids IS NOT NULL) \
             FROM page"
        ));
        assert_eq!(page_and_reads, expected, "after {after}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn closing_consumer_asks_the_other_processes_to_poll() {
    let schema = Schema("announced_close");
    let peer = schema.process("");
    send(&peer, ["a 1"]).await;
    let session = peer.session(AcknowledgeMode::Individual).await;
    let holder = session.create_consumer(&jobs()).await.unwrap();
    next(&holder).await.acknowledge().await.unwrap();
    let mut listener = PgListener::connect(&shared_postgres().url()).await.unwrap();
    listener.listen(schema.0).await.unwrap();

    // The end of the consumer may have freed a group.
    holder.close().await.unwrap();
    with_timeout("a notification without a destination", async {
        while !listener.recv().await.unwrap().payload().ends_with(' ') {}
    })
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn group_continues_when_a_consumer_returns_a_message_whose_row_is_gone() {
    let schema = Schema("returned_head");
    let peer = schema.process("");
    send(&peer, ["a 1"]).await;
    let session = peer.session(AcknowledgeMode::Individual).await;
    let holder = session.create_consumer(&jobs()).await.unwrap();
    let _unsettled = next(&holder).await;

    // Another consumer has parked the group's next message. Then a handler's transaction has
    // deleted the first message, but the holder has not heard of the commit.
    schema.sql(
        "SELECT send('jobs', '2'); \
         WITH head AS (DELETE FROM queue_messages WHERE state = 'claimed' RETURNING group_key) \
         UPDATE queue_messages SET state = 'parked', group_key = head.group_key FROM head WHERE state = 'ready'",
    );
    session.close().await.unwrap();

    let waiter = consumer(&schema.process(""), 0).await;
    assert_eq!(text(next(&waiter).await.message()), "2");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn template_deletes_a_message_and_claims_the_next_in_one_round_trip() {
    const MESSAGES: u64 = 200;
    let schema = Schema("receive_loop");
    let (peer, proxy) = schema.process_behind_proxy("").await;
    send(&peer, (0..MESSAGES).map(|number| number.to_string())).await;
    let template = JmsTemplate::builder(peer.factory("")).build().unwrap();

    let before = proxy.round_trips();
    for number in 0..MESSAGES {
        let received = or_timeout(template.from("jobs").receive_and_convert()).await;
        assert_eq!(received.unwrap(), Some(number));
    }
    let round_trips = proxy.round_trips() - before;
    // The last message is deleted although no pull follows.
    let count = "SELECT count(*) FROM queue_messages";
    schema.wait_for(count, "0").await;
    assert!(round_trips < MESSAGES * 3 / 2, "{round_trips}");
}

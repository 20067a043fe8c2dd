//! Key order, offsets, rebalances and crashes.

use std::collections::HashSet;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use corriere::listener_container::HoldReason;
use corriere::prelude::*;
use corriere_core::internal::ConsumerInternals;
use parking_lot::Mutex;
use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use rdkafka::{Message as _, Offset, TopicPartitionList};
use tokio::sync::Semaphore;

use crate::support::{
    TIMEOUT, connect, create_topics, native_client, native_reader, next_text, or_timeout, problem,
    queue, send, start, url, wait_until,
};

const KEYS: u32 = 10;

async fn send_keyed(app: &Application, name: &str, number: u32) {
    app.template()
        .unwrap()
        .to(queue(name))
        .group((number % KEYS).to_string())
        .convert_and_send(&number)
        .await
        .unwrap();
}

/// Writes each number as a record with its key, to one partition.
pub(crate) fn fill(topic: &str, partition: i32, records: impl Iterator<Item = (String, u32)>) {
    let producer: BaseProducer = native_client(topic)
        .set("enable.idempotence", "true")
        .create()
        .unwrap();
    for (key, number) in records {
        producer
            .send(
                BaseRecord::to(topic)
                    .partition(partition)
                    .key(&key)
                    .payload(&number.to_string()),
            )
            .unwrap();
    }
    producer.flush(TIMEOUT).unwrap();
}

/// Asserts that `handled` has each number below `count` once, and those of each key in order.
fn assert_key_order(mut handled: Vec<u32>, count: u32) {
    let mut expected = Vec::from_iter(0..count);
    expected.sort_by_key(|number| number % KEYS);
    handled.sort_by_key(|number| number % KEYS);
    assert_eq!(handled, expected);
}

/// Commits the beginning of the first partition of the queue `name`, with `metadata`.
async fn commit_as_predecessor(name: &str, metadata: &str) {
    let mut commit = TopicPartitionList::new();
    let mut entry = commit.add_partition(name, 0);
    entry.set_offset(Offset::Offset(0)).unwrap();
    entry.set_metadata(metadata);
    let predecessor: BaseConsumer = native_client(&format!("corriere.queue.{name}"))
        .create()
        .unwrap();
    wait_until("the commit is stored", || {
        predecessor.commit(&commit, CommitMode::Sync).is_ok()
    })
    .await;
}

async fn wait_for_commit(name: &str, offset: i64) {
    let consumer: BaseConsumer = native_client(&format!("corriere.queue.{name}"))
        .create()
        .unwrap();
    let request = TopicPartitionList::from_iter([(name.to_owned(), 0, Offset::Invalid)]);
    let committed = || {
        consumer
            .committed_offsets(request.clone(), TIMEOUT)
            .unwrap()
            .elements()[0]
            .offset()
    };
    wait_until("the offset is committed", || {
        committed() == Offset::Offset(offset)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn failing_record_holds_back_only_its_key_and_the_offset_also_across_a_restart() {
    static HANDLED: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    static IS_REPAIRED: AtomicBool = AtomicBool::new(false);
    let handler = async |number: u32| -> anyhow::Result<()> {
        anyhow::ensure!(
            number != 3 || IS_REPAIRED.load(Ordering::Relaxed),
            "not yet"
        );
        HANDLED.lock().push(number);
        Ok(())
    };
    let listener = ListenerDef::new("held", handler)
        .queue("held")
        .set("concurrency", "4-4");
    let url = url(
        "&jms.redeliveryPolicy.maximumRedeliveries=-1&jms.redeliveryPolicy.initialRedeliveryDelay=100",
    );
    let app = start(&url, listener.clone()).await;
    for number in 0..100 {
        send_keyed(&app, "held", number).await;
    }
    wait_until("the other keys are handled", || HANDLED.lock().len() >= 90).await;
    or_timeout(app.stop()).await;
    wait_for_commit("held", 3).await;

    IS_REPAIRED.store(true, Ordering::Relaxed);
    let app = start(&url, listener).await;
    wait_for_commit("held", 100).await;
    or_timeout(app.stop()).await;
    assert_key_order(HANDLED.lock().clone(), 100);
}

/// Leaves the group of `topic` with a first record that waits for a retry, and `count - 1` finished
/// ones behind it.
async fn finish_all_but_the_first(topic: &str, count: u32) {
    create_topics(&[topic], 1).await;
    fill(
        topic,
        0,
        (0..count).map(|number| (number.min(1).to_string(), number)),
    );
    let handler = async |number: u32| {
        if number == 0 {
            Err(anyhow::anyhow!("stuck"))
        } else {
            Ok(())
        }
    };
    let url = url(
        "&jms.redeliveryPolicy.maximumRedeliveries=-1&jms.redeliveryPolicy.initialRedeliveryDelay=500",
    );
    let app = start(&url, ListenerDef::new("stuck", handler).queue(topic)).await;
    let listener = app.listener_registry().get("stuck").unwrap();
    wait_until("the others are handled", || {
        listener.status().handled == u64::from(count) - 1
    })
    .await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn restart_with_fewer_redeliveries_passes_a_stuck_record_and_repeats_nothing() {
    static RUNS: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    finish_all_but_the_first("stuck", 10_000).await;
    let handler = async |number: u32| {
        anyhow::ensure!(number != 0, "stuck");
        RUNS.lock().push(number);
        Ok(())
    };
    fill(
        "stuck",
        0,
        (10_000..10_010).map(|number| ("1".to_owned(), number)),
    );
    let listener = ListenerDef::new("stuck", handler)
        .queue("stuck")
        .set("redelivery.maximum_redeliveries", "0");
    let app = start(&url(""), listener).await;
    wait_for_commit("stuck", 10_010).await;
    or_timeout(app.stop()).await;
    assert!(RUNS.lock().iter().copied().eq(10_000..10_010));

    let letters = native_reader("DLQ.stuck");
    assert_eq!(
        or_timeout(letters.recv()).await.unwrap().payload(),
        Some(&b"0"[..])
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn new_records_at_finished_offsets_are_delivered_after_a_topic_is_restored() {
    const KEPT: u32 = 5_000;
    const NEW: u32 = 6_000;
    static RUNS: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    finish_all_but_the_first("restored", 10_000).await;
    let group: BaseConsumer = native_client("corriere.queue.restored").create().unwrap();
    let request = TopicPartitionList::from_iter([("restored".to_owned(), 0, Offset::Invalid)]);
    let committed = group.committed_offsets(request, TIMEOUT).unwrap();

    // The topic has its first records again, with old timestamps, and the group has its last
    // commit.
    let admin: AdminClient<_> = native_client("admin").create().unwrap();
    admin
        .delete_topics(&["restored"], &AdminOptions::new())
        .await
        .unwrap()
        .remove(0)
        .unwrap();
    create_topics(&["restored"], 1).await;
    wait_until("the topic is empty", || {
        group.fetch_watermarks("restored", 0, TIMEOUT) == Ok((0, 0))
    })
    .await;
    let producer: BaseProducer = native_client("restored")
        .set("enable.idempotence", "true")
        .create()
        .unwrap();
    let an_hour_ago = corriere_core::Clock::system().now().as_millis() - 3_600_000;
    for number in 0..KEPT {
        let payload = number.to_string();
        producer
            .send(
                BaseRecord::to("restored")
                    .key("1")
                    .payload(&payload)
                    .timestamp(an_hour_ago),
            )
            .unwrap();
    }
    producer.flush(TIMEOUT).unwrap();
    fill(
        "restored",
        0,
        (KEPT..KEPT + NEW).map(|number| ("1".to_owned(), number)),
    );
    let mut commit = TopicPartitionList::new();
    let mut entry = commit.add_partition("restored", 0);
    entry.set_offset(Offset::Offset(0)).unwrap();
    entry.set_metadata(committed.elements()[0].metadata());
    wait_until("the commit is stored", || {
        group.commit(&commit, CommitMode::Sync).is_ok()
    })
    .await;

    let listener = ListenerDef::new("restored", async |number: u32| RUNS.lock().push(number));
    let app = start(&url(""), listener.queue("restored")).await;
    wait_for_commit("restored", (KEPT + NEW).into()).await;
    or_timeout(app.stop()).await;
    assert!(
        RUNS.lock()
            .iter()
            .copied()
            .filter(|number| *number >= KEPT)
            .eq(KEPT..KEPT + NEW)
    );
}

/// Each consumer leaves records behind that librdkafka has already handed out.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn backlog_that_was_decoded_ahead_reaches_the_next_consumer_in_order() {
    create_topics(&["ahead"], 1).await;
    fill(
        "ahead",
        0,
        (0..6_000).map(|number| ((number % KEYS).to_string(), number)),
    );
    for numbers in [0..200, 200..3_000, 3_000..6_000] {
        let session = connect(&url("&jms.prefetchPolicy.all=10")).await.unwrap();
        let consumer = session.create_consumer(&queue("ahead")).await.unwrap();
        for number in numbers {
            let delivery = or_timeout(consumer.receive()).await.unwrap().unwrap();
            assert_eq!(delivery.native_record().unwrap().offset(), Some(number));
        }
        or_timeout(session.connection().close()).await.unwrap();
    }
    wait_for_commit("ahead", 6_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn handler_that_deployments_abort_costs_no_attempt() {
    static RUNS: Mutex<u32> = Mutex::new(0);
    let hangs = async |_: u32| {
        *RUNS.lock() += 1;
        std::future::pending::<()>().await;
    };
    let listener = ListenerDef::new("deployed", hangs)
        .queue("deployed")
        .set("shutdown_timeout", "10ms");
    // A counted attempt would dead-letter the record.
    let url = url("&jms.redeliveryPolicy.maximumRedeliveries=0");
    for deployment in 1..=4 {
        let app = start(&url, listener.clone()).await;
        if deployment == 1 {
            send_keyed(&app, "deployed", 0).await;
        }
        wait_until("the handler runs", || *RUNS.lock() == deployment).await;
        assert_eq!(or_timeout(app.stop()).await.abandoned.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn single_worker_continues_with_other_keys_during_a_long_retry() {
    static HANDLED: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    let handler = async |number: u32| -> anyhow::Result<()> {
        anyhow::ensure!(number != 3, "down");
        HANDLED.lock().push(number);
        Ok(())
    };
    let listener = ListenerDef::new("passed", handler).queue("passed");
    let app = start(
        &url("&jms.redeliveryPolicy.initialRedeliveryDelay=3600000"),
        listener,
    )
    .await;
    for number in 0..100 {
        send_keyed(&app, "passed", number).await;
    }
    wait_until("the other keys are handled", || HANDLED.lock().len() >= 90).await;
    or_timeout(app.stop()).await;
    assert!(HANDLED.lock().iter().all(|number| number % KEYS != 3));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn partitions_move_between_applications_without_loss_repetition_or_reordering() {
    static HANDLED: Mutex<Vec<(&str, u32)>> = Mutex::new(Vec::new());
    let listener = |name: &'static str| {
        let handler = async move |number: u32| {
            tokio::time::sleep(Duration::from_millis(10)).await;
            HANDLED.lock().push((name, number));
        };
        ListenerDef::new(name, handler)
            .queue("moving")
            .set("concurrency", "4-4")
    };
    let url = url("&kafka.partitions=4");
    let first = start(&url, listener("first")).await;
    let mut count = 0;
    let mut send_until_handled_by = async |name: &str| {
        while HANDLED
            .lock()
            .iter()
            .filter(|(handler, _)| *handler == name)
            .count()
            < 20
        {
            send_keyed(&first, "moving", count).await;
            count += 1;
        }
    };
    or_timeout(send_until_handled_by("first")).await;
    let second = start(&url, listener("second")).await;
    or_timeout(send_until_handled_by("second")).await;
    or_timeout(first.stop()).await;
    wait_until("all records are handled", || {
        HANDLED.lock().len() >= count as usize
    })
    .await;
    or_timeout(second.stop()).await;
    assert_key_order(
        HANDLED.lock().iter().map(|(_, number)| *number).collect(),
        count,
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn long_backlog_behind_a_failing_or_slow_key_lets_other_keys_pass_and_keeps_its_order() {
    const BACKLOG: u32 = 2_500;
    static HANDLED: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    static IS_REPAIRED: AtomicBool = AtomicBool::new(false);
    for (topic, concurrency, is_slow) in [
        ("failing.one", "1", false),
        ("failing.many", "4-4", false),
        ("slow", "4-4", true),
    ] {
        HANDLED.lock().clear();
        IS_REPAIRED.store(false, Ordering::Relaxed);
        create_topics(&[topic], 2).await;
        fill(
            topic,
            0,
            (0..BACKLOG).map(|number| ("hot".to_owned(), number)),
        );
        let handler = async move |number: u32| -> anyhow::Result<()> {
            let is_broken = || number == 0 && !IS_REPAIRED.load(Ordering::Relaxed);
            wait_until("the slow job may end", || !is_slow || !is_broken()).await;
            anyhow::ensure!(!is_broken(), "not yet");
            HANDLED.lock().push(number);
            Ok(())
        };
        let listener = ListenerDef::new("hot", handler)
            .queue(topic)
            .set("concurrency", concurrency);
        let app = start(
            &url("&jms.redeliveryPolicy.maximumRedeliveries=-1&jms.redeliveryPolicy.redeliveryDelay=1000"),
            listener,
        )
        .await;
        // The failing key's own partition continues too, because that wait can last for hours.
        let partitions: &[i32] = if is_slow { &[1] } else { &[0, 1] };
        for (round, &partition) in (1..).zip(partitions) {
            fill(
                topic,
                partition,
                (0..100).map(|index| (format!("{partition}.{index}"), BACKLOG + index)),
            );
            wait_until("the other keys are handled", || {
                HANDLED.lock().len() == 100 * round
            })
            .await;
        }
        IS_REPAIRED.store(true, Ordering::Relaxed);
        let total = BACKLOG as usize + 100 * partitions.len();
        wait_until("the backlog is handled", || HANDLED.lock().len() >= total).await;
        or_timeout(app.stop()).await;
        assert!(
            HANDLED
                .lock()
                .iter()
                .copied()
                .filter(|number| *number < BACKLOG)
                .eq(0..BACKLOG),
            "{topic}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn partition_that_stays_continues_while_one_that_moves_waits_for_a_long_job() {
    const LONG_JOB: u32 = 0;
    static STARTED: AtomicU32 = AtomicU32::new(0);
    static JOBS_MAY_END: Semaphore = Semaphore::const_new(0);
    static HANDLED_BY: Mutex<Vec<&str>> = Mutex::new(Vec::new());
    let listener = |name: &'static str| {
        let handler = async move |number: u32| {
            if number == LONG_JOB {
                STARTED.fetch_add(1, Ordering::Relaxed);
                drop(JOBS_MAY_END.acquire().await);
            } else {
                HANDLED_BY.lock().push(name);
            }
        };
        ListenerDef::new(name, handler)
            .queue("jobs")
            .set("concurrency", "4-4")
            .set("prefetch", "1")
    };
    create_topics(&["jobs"], 2).await;
    let first = start(&url(""), listener("first")).await;
    let send = |partition: i32, number: u32| {
        fill(
            "jobs",
            partition,
            [(format!("{partition}.{number}"), number)].into_iter(),
        );
    };
    send(0, LONG_JOB);
    send(1, LONG_JOB);
    wait_until("both jobs run", || STARTED.load(Ordering::Relaxed) == 2).await;
    let second = start(&url(""), listener("second")).await;

    // Once the rebalance has begun, only one record of each pair is handled.
    let mut sent = 0;
    while sent - HANDLED_BY.lock().len() < 5 {
        let before = HANDLED_BY.lock().len();
        send(0, 1);
        send(1, 1);
        sent += 2;
        wait_until("the partition that stays continues", || {
            HANDLED_BY.lock().len() > before
        })
        .await;
    }
    assert_eq!(problem(&first, "first"), None);
    JOBS_MAY_END.add_permits(1);
    wait_until("the other partition has moved", || {
        HANDLED_BY.lock().len() == sent
    })
    .await;
    assert!(HANDLED_BY.lock().contains(&"second"));
    assert_eq!(STARTED.load(Ordering::Relaxed), 2);
    or_timeout(first.stop()).await;
    or_timeout(second.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn workers_still_run_in_parallel_after_two_kills() {
    static RUNNING: AtomicU32 = AtomicU32::new(0);
    create_topics(&["killed"], 1).await;
    fill(
        "killed",
        0,
        (0..500).map(|number| (number.to_string(), number)),
    );
    // What a process leaves behind that was killed while it repeated the records of a killed one.
    commit_as_predecessor(
        "killed",
        r#"corriere:{"offset":0,"claim":200,"crashes":1,"suspect_end":500}"#,
    )
    .await;

    let handler = async |number: u32, headers: Headers| {
        assert_eq!(headers.redelivered(), number < 200);
        RUNNING.fetch_add(1, Ordering::Relaxed);
        wait_until("four handlers have started", || {
            RUNNING.load(Ordering::Relaxed) >= 4
        })
        .await;
    };
    let app = start(
        &url(""),
        ListenerDef::new("killed", handler)
            .queue("killed")
            .set("concurrency", "4-4"),
    )
    .await;
    wait_for_commit("killed", 500).await;
    assert_eq!(RUNNING.load(Ordering::Relaxed), 500);
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn suspect_that_waits_to_run_alone_shows_as_a_hold() {
    static JOBS_MAY_END: Semaphore = Semaphore::const_new(0);
    create_topics(&["alone"], 1).await;
    fill(
        "alone",
        0,
        (0..2).map(|number| (number.to_string(), number)),
    );
    commit_as_predecessor(
        "alone",
        r#"corriere:{"offset":0,"claim":2,"crashes":2,"suspect_end":2}"#,
    )
    .await;

    let listener = ListenerDef::new("alone", async |_: u32| drop(JOBS_MAY_END.acquire().await));
    let listener = listener
        .queue("alone")
        .set("concurrency", "2-2")
        .set("stall_threshold", "100ms");
    let app = start(&url(""), listener).await;
    let container = app.listener_registry().get("alone").unwrap();
    wait_until("the hold degrades the listener", || {
        container
            .status()
            .hold
            .is_some_and(|hold| hold.reason == HoldReason::CrashSuspect && hold.is_fault)
    })
    .await;

    JOBS_MAY_END.add_permits(1);
    wait_for_commit("alone", 2).await;
    wait_until("the hold has ended", || container.status().hold.is_none()).await;
    or_timeout(app.stop()).await;
}

/// Runs itself in child processes, whose listener exits on one record.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn only_the_record_that_kills_the_process_is_dead_lettered() {
    const CHILD_URL: &str = "CORRIERE_CHILD_URL";
    if let Ok(url) = std::env::var(CHILD_URL) {
        let handler = async |number: u32| {
            if number == 7 {
                std::process::exit(1)
            } else {
                number
            }
        };
        let listener = ListenerDef::new("fragile", handler)
            .queue("fatal")
            .set("send_to", "survivors");
        let _app = start(&url, listener.set("concurrency", "4-4")).await;
        return tokio::time::sleep(TIMEOUT).await;
    }

    let session = connect(&url(
        "&kafka.partitions=3&kafka.sticky.partitioning.linger.ms=0",
    ))
    .await
    .unwrap();
    for number in 0..30 {
        send(&session, "fatal", &number.to_string()).await.unwrap();
    }
    let survivors = session.create_consumer(&queue("survivors")).await.unwrap();
    let letters = session.create_consumer(&queue("DLQ.fatal")).await.unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--ignored", "only_the_record_that_kills_the_process"])
        .stdout(Stdio::null());
    // A static member takes over from its predecessor without waiting for the session timeout.
    command.env(
        CHILD_URL,
        url("&kafka.group.instance.id=child&jms.redeliveryPolicy.maximumRedeliveries=1"),
    );
    let mut child = command.spawn().unwrap();
    wait_until("there is a dead letter", || {
        if child.try_wait().unwrap().is_some() {
            child = command.spawn().unwrap();
        }
        letters.buffered() > 0
    })
    .await;
    assert_eq!(next_text(&letters).await, "7");
    let mut handled = HashSet::new();
    while handled.len() < 29 {
        handled.insert(next_text(&survivors).await);
    }
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(letters.receive_no_wait().await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn revoked_record_is_cancelled_and_its_prefetched_followers_are_skipped() {
    /// Each call's number, with a sender that closes when the call ends.
    static CALLS: Mutex<Vec<(u32, tokio::sync::oneshot::Sender<()>)>> = Mutex::new(Vec::new());
    create_topics(&["revoked"], 2).await;
    let hangs = async |number: u32| {
        let (sender, never) = tokio::sync::oneshot::channel();
        CALLS.lock().push((number, sender));
        _ = never.await;
    };
    let listener = ListenerDef::new("revoked", hangs)
        .queue("revoked")
        .set("concurrency", "2-2");
    let listener = listener
        .set("prefetch", "10")
        .set("shutdown_timeout", "10ms");
    let url = url("&kafka.group.id=revoked&kafka.max.poll.interval.ms=6000")
        .replace("session.timeout.ms=60000", "session.timeout.ms=6000");
    let first = start(&url, listener.clone()).await;
    for partition in 0..2 {
        fill(
            "revoked",
            partition,
            (0..3).map(|number| (partition.to_string(), number)),
        );
    }
    wait_until("both partitions have a running record", || {
        CALLS.lock().len() >= 2
    })
    .await;

    let second = start(&url, listener).await;
    wait_until("a call is cancelled", || {
        CALLS.lock().iter().any(|(_, call)| call.is_closed())
    })
    .await;
    wait_until("its record runs again", || CALLS.lock().len() > 2).await;
    or_timeout(second.stop()).await;
    or_timeout(first.stop()).await;
    assert!(CALLS.lock().iter().all(|(number, _)| *number == 0));
}

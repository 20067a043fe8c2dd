//! A listener that is held back must not delay the rebalances of its group.

use std::sync::Arc;

use corriere::listener_container::HoldReason;
use corriere::prelude::*;
use parking_lot::Mutex;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use tokio::sync::Notify;

use crate::partitions::fill;
use crate::support::{TIMEOUT, create_topics, native_client, or_timeout, start, url, wait_until};

/// The record whose handler begins the hold.
const TRIGGER: u32 = 1_000;
const HOURLY: [(&str, &str); 2] = [("rate_limit.messages", "1"), ("rate_limit.per", "1h")];

/// Holds a listener with `settings` back, and lets a second instance take over its two partitions.
async fn assert_partition_moves_during(
    reason: HoldReason,
    topic: &str,
    settings: &[(&'static str, &'static str)],
) {
    create_topics(&[topic], 2).await;
    let url = url(&format!("&kafka.group.id={topic}"));
    let triggered = Arc::new(Notify::new());
    let trigger = Arc::clone(&triggered);
    let mut listener = ListenerDef::new("held", async move |_: u32| {
        trigger.notify_one();
        match reason {
            HoldReason::RateLimited => Err(ListenerError::rate_limited(
                secs(3_600),
                anyhow::anyhow!("429"),
            )),
            HoldReason::CircuitBreaker => Err(ListenerError::redeliver("down")),
            _ => Ok(()),
        }
    });
    for (key, value) in settings {
        listener = listener.set(key, *value);
    }
    let directory = tempfile::tempdir().unwrap();
    let builder = Application::without_config()
        .set("connection_factories.main.url", url.as_str())
        .set(
            "data_sources.db.url",
            format!("sqlite://{}/db?mode=rwc", directory.path().display()),
        )
        .listeners([listener.queue(topic).set("prefetch", "100")]);
    let first = or_timeout(Box::pin(builder.start())).await.unwrap();
    let container = first.listener_registry().get("held").unwrap();
    let is_held = || {
        container
            .status()
            .hold
            .is_some_and(|hold| hold.reason == reason)
    };

    fill(topic, 0, [("trigger".to_owned(), TRIGGER)].into_iter());
    or_timeout(triggered.notified()).await;
    fill(topic, 0, (0..10).map(|number| ("low".to_owned(), number)));
    fill(topic, 1, (10..20).map(|number| ("high".to_owned(), number)));
    wait_until("the listener is held back", is_held).await;

    let handled = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&handled);
    let listener = ListenerDef::new("free", async move |number: u32, headers: Headers| {
        if number != TRIGGER {
            log.lock().push((number, headers.redelivered()));
        }
    });
    let second = start(&url, listener.queue(topic)).await;
    wait_until("a partition has moved", || handled.lock().len() >= 10).await;
    assert!(is_held());

    or_timeout(first.stop()).await;
    wait_until("both partitions have moved", || handled.lock().len() >= 20).await;
    or_timeout(second.stop()).await;
    handled.lock().sort_by_key(|(number, _)| number / 10);
    assert_eq!(
        *handled.lock(),
        Vec::from_iter((0..20).map(|number| (number, false)))
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn partition_moves_while_its_listener_is_rate_limited() {
    assert_partition_moves_during(HoldReason::RateLimited, "held.refused", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn partition_moves_while_its_listener_waits_for_its_rate_limit() {
    let settings = [
        HOURLY[0],
        HOURLY[1],
        ("concurrency", "2-2"),
        ("ack", "transacted"),
    ];
    assert_partition_moves_during(HoldReason::RateLimitReached, "held.local", &settings).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn partition_moves_while_its_listener_waits_for_a_shared_limit() {
    let settings = [HOURLY[0], HOURLY[1], ("rate_limit.shared", "true")];
    assert_partition_moves_during(HoldReason::RateLimitReached, "held.shared", &settings).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn partition_moves_while_the_circuit_breaker_is_open() {
    let settings = [
        ("circuit_breaker.failures", "1"),
        ("circuit_breaker.open_for", "1h"),
    ];
    assert_partition_moves_during(HoldReason::CircuitBreaker, "held.breaker", &settings).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn worker_continues_when_its_blocking_retry_has_moved() {
    static CALLS: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    const TOPIC: &str = "held.retry";
    create_topics(&[TOPIC], 2).await;
    let listener = ListenerDef::new("blocked", async |number: u32| {
        CALLS.lock().push(number);
        if number == TRIGGER {
            Err(ListenerError::retry_after(secs(3_600), "down"))
        } else {
            Ok(())
        }
    });
    // This strategy gives partition 0 to the client whose id sorts first.
    let url = |id: &str| {
        url(&format!(
            "&kafka.partition.assignment.strategy=range&kafka.client.id={id}"
        ))
    };
    let first = start(&url("b"), listener.clone().queue(TOPIC)).await;

    let producer: BaseProducer = native_client(TOPIC).create().unwrap();
    producer
        .send(
            BaseRecord::<(), _>::to(TOPIC)
                .partition(0)
                .payload(&TRIGGER.to_string()),
        )
        .unwrap();
    producer.flush(TIMEOUT).unwrap();
    let hold = || {
        first
            .listener_registry()
            .get("blocked")
            .unwrap()
            .status()
            .hold
            .map(|hold| hold.reason)
    };
    wait_until("the retry blocks the worker", || {
        hold() == Some(HoldReason::BlockingRetry)
    })
    .await;
    fill(TOPIC, 0, [("behind".to_owned(), 0)].into_iter());
    fill(TOPIC, 1, [("elsewhere".to_owned(), 1)].into_iter());

    let second = start(&url("a"), listener.queue(TOPIC)).await;
    wait_until("the other partition continues", || {
        CALLS.lock().contains(&1)
    })
    .await;
    or_timeout(first.stop()).await;
    or_timeout(second.stop()).await;
    assert_eq!(*CALLS.lock(), [TRIGGER, 1]);
}

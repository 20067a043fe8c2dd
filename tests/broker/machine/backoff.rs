//! Tests exponential backoff and jitter of redelivery delays.

use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_core::RedeliveryPolicy;

use super::harness::*;

const MILLISECOND: Duration = Duration::from_millis(1);

#[test]
fn backoff_is_capped_at_maximum_delay() {
    let policy = RedeliveryPolicy::default()
        .with_maximum_redeliveries(Some(40))
        .with_backoff_multiplier(Some(10.0))
        .with_maximum_delay(Some(Duration::from_secs(1)))
        .with_initial_delay(Duration::from_millis(100));
    let mut harness = Harness::with_config(BrokerConfig {
        redelivery: policy,
        ..BrokerConfig::default()
    });
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(10));
    harness.send(connection, message(&orders, 1));
    for count in 1..=41 {
        let received = harness.received(consumer);
        assert_eq!(delivery_counts(&received), [(1, count)]);
        harness.ack(consumer, received[0].number, received[0].number, failed());
        if count == 41 {
            break;
        }
        let delay = Duration::from_millis(if count == 1 { 100 } else { 1_000 });
        harness.advance(delay - MILLISECOND);
        assert!(
            harness.received(consumer).is_empty(),
            "delivery {count} came early"
        );
        harness.advance(MILLISECOND);
    }
    assert_eq!(harness.stats(&queue("DLQ.orders")).pending, 1);
}

#[test]
fn jitter_gives_different_redelivery_times_to_messages_that_fail_together() {
    const MESSAGE_COUNT: u64 = 100;
    let policy = RedeliveryPolicy::default()
        .with_non_blocking(true)
        .with_jitter_percent(15);
    let mut harness = Harness::with_config(BrokerConfig {
        redelivery: policy,
        ..BrokerConfig::default()
    });
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(200));
    for sequence in 1..=MESSAGE_COUNT {
        harness.send(connection, message(&orders, sequence));
    }

    harness.mark_delivered(consumer, MESSAGE_COUNT);
    for dispatch in harness.received(consumer) {
        harness.ack(consumer, dispatch.number, dispatch.number, failed());
    }
    harness.advance(Duration::from_millis(849));
    assert!(
        harness.received(consumer).is_empty(),
        "redelivered more than 15% early"
    );

    let mut distinct_times = 0;
    for _ in 0..302 {
        harness.advance(MILLISECOND);
        distinct_times += usize::from(!harness.received(consumer).is_empty());
    }

    assert!(
        distinct_times > 50,
        "only {distinct_times} distinct redelivery times for {MESSAGE_COUNT} messages"
    );
    assert_eq!(
        harness.stats(&orders).in_flight,
        MESSAGE_COUNT,
        "redelivered more than 15% late"
    );
}

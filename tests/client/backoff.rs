//! Tests exponential redelivery backoff. A message's delay depends only on how often that message
//! has failed.

use std::time::Duration;

use corriere_core::AcknowledgeMode::Auto;
use corriere_core::internal::ConsumerInternals;
use corriere_core::provider::Cause;
use corriere_core::{Consumer, Release};

use crate::support::{
    DeliverySummary, TestBroker, broker_config, nth, or_timeout, queue, try_receive_text,
};

const POISON_COUNT: usize = 100;

fn milliseconds(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Simulates a processing failure: receives the next available message and releases it for
/// redelivery. Returns a summary of the delivery.
async fn fail_next(consumer: &Consumer) -> Option<DeliverySummary> {
    let delivery = or_timeout(consumer.receive_unacked_timeout(Duration::ZERO))
        .await
        .unwrap()?;
    let cause = Cause::failure("poison");
    delivery
        .release(Release::Redeliver { delay: None, cause })
        .await
        .unwrap();
    Some(DeliverySummary::of(&delivery))
}

/// Starts a broker whose queue `q` holds 100 poison messages followed by a good one. The arguments
/// set the redelivery policy: `maximum` redeliveries, the backoff `factor` and a `cap` on the
/// delay.
async fn broker_with_poison(
    maximum: u32,
    factor: f64,
    cap: Option<Duration>,
    non_blocking: bool,
) -> TestBroker {
    let mut settings = broker_config();
    settings.redelivery.maximum_redeliveries = Some(maximum);
    settings.redelivery.initial_delay = milliseconds(100);
    settings.redelivery.backoff_multiplier = Some(factor);
    settings.redelivery.maximum_delay = cap;
    settings.redelivery.non_blocking = non_blocking;
    let broker = TestBroker::with_config(settings);
    broker.send_numbered(&queue("q"), POISON_COUNT).await;
    broker.send(&queue("q"), ["good"]).await;
    broker
}

#[tokio::test]
async fn backoff_restarts_for_each_message_when_redelivery_blocks_the_consumer() {
    let broker = broker_with_poison(3, 2.0, None, false).await;
    let session = broker.session(Auto).await;
    let consumer = session
        .create_consumer_with_prefetch(&queue("q"), 10)
        .await
        .unwrap();
    for number in 1..=POISON_COUNT {
        for (count, delay) in [(1, 100), (2, 200), (3, 400)] {
            assert_eq!(
                fail_next(&consumer).await,
                Some(nth(&format!("m{number}"), count))
            );
            broker.clock.advance(milliseconds(delay - 1));
            assert_eq!(
                try_receive_text(&consumer).await,
                None,
                "m{number} must block the consumer after failure {count}"
            );
            broker.clock.advance(milliseconds(1));
        }
        assert_eq!(
            fail_next(&consumer).await,
            Some(nth(&format!("m{number}"), 4))
        );
    }
    assert_eq!(try_receive_text(&consumer).await.as_deref(), Some("good"));
    assert_eq!(broker.stats(&queue("q")).dead_lettered, 100);
}

#[tokio::test]
async fn backoff_is_capped_at_maximum_delay() {
    for non_blocking in [true, false] {
        let broker = broker_with_poison(40, 10.0, Some(milliseconds(1_000)), non_blocking).await;
        let session = broker.session(Auto).await;
        let consumer = session
            .create_consumer_with_prefetch(&queue("q"), 10)
            .await
            .unwrap();
        // With blocking redelivery, only the first message is delivered.
        let failing = if non_blocking { POISON_COUNT } else { 1 };
        let fail_all = async |count| {
            for number in 1..=failing {
                assert_eq!(
                    fail_next(&consumer).await,
                    Some(nth(&format!("m{number}"), count))
                );
            }
        };
        for count in 1..=40 {
            fail_all(count).await;
            if non_blocking && count == 1 {
                assert_eq!(try_receive_text(&consumer).await.as_deref(), Some("good"));
            }
            let delay = if count == 1 { 100 } else { 1_000 };
            broker.clock.advance(milliseconds(delay - 1));
            assert_eq!(try_receive_text(&consumer).await, None, "failure {count}");
            broker.clock.advance(milliseconds(1));
        }
        fail_all(41).await;
        assert_eq!(broker.stats(&queue("q")).dead_lettered, failing as u64);
        assert_eq!(
            try_receive_text(&consumer).await.as_deref(),
            if non_blocking { None } else { Some("m2") }
        );
    }
}

#[tokio::test]
async fn backoff_without_a_maximum_delay_does_not_overflow() {
    let broker = broker_with_poison(40, 10.0, None, false).await;
    let session = broker.session(Auto).await;
    let consumer = session
        .create_consumer_with_prefetch(&queue("q"), 1)
        .await
        .unwrap();
    for count in 1..=40 {
        assert_eq!(fail_next(&consumer).await, Some(nth("m1", count)));
        assert_eq!(try_receive_text(&consumer).await, None, "failure {count}");
        broker
            .clock
            .advance(Duration::from_millis(100).saturating_mul(10_u32.saturating_pow(count - 1)));
        if broker.broker.delayed(&queue("q")) > 0 {
            assert!(
                count > 10,
                "failure {count}: the delay of 100 ms * 10^{} should have elapsed",
                count - 1
            );
            return;
        }
    }
    panic!("the delay never outgrew the clock advances");
}

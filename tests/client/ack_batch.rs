//! Tests ack batching, which applies to `DupsOk` topic consumers and to connections that set
//! `jms.optimizeAcknowledge`.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::AcknowledgeMode::{self, Auto, Client, DupsOk, Individual, Transacted};
use corriere_core::internal::DeliveryInternals;
use corriere_core::provider::Cause;
use corriere_core::{Connection, Consumer, Destination, Release, Session};
use tokio::sync::Semaphore;

use crate::recorder::{connect_with, take_acks, take_commands};
use crate::support::{
    TestBroker, first_deliveries, next, nth, or_timeout, queue, receive_summaries, text,
    try_receive_text,
};

const OPTIMIZED: &str = "jms.prefetchPolicy.all=10&jms.optimizeAcknowledge=true";

fn topic() -> Destination {
    Destination::topic("t").unwrap()
}

/// A consumer that has messages ready to receive. Its connection records every command sent to the
/// broker.
struct Fixture {
    broker: TestBroker,
    connection: Connection,
    session: Session,
    consumer: Consumer,
    destination: Destination,
}

impl Fixture {
    async fn start(
        options: &str,
        mode: AcknowledgeMode,
        destination: Destination,
        messages: usize,
    ) -> Self {
        let broker = TestBroker::start();
        let (connection, session) = connect_with(&broker, options, mode).await;
        let consumer = session.create_consumer(&destination).await.unwrap();
        broker.send_numbered(&destination, messages).await;
        Self {
            broker,
            connection,
            session,
            consumer,
            destination,
        }
    }

    /// Starts a `DupsOk` topic consumer with a prefetch of 10. `messages` is the number of messages
    /// to publish.
    async fn dups_ok(messages: usize) -> Self {
        Self::start("jms.prefetchPolicy.all=10", DupsOk, topic(), messages).await
    }

    async fn optimized(messages: usize) -> Self {
        Self::start(OPTIMIZED, Auto, queue("q"), messages).await
    }

    /// Returns the commands recorded since the last call, except for `MarkDelivered`.
    fn take_acks(&self) -> Vec<String> {
        take_acks(&self.broker)
    }
}

#[tokio::test]
async fn dups_ok_topic_consumer_flushes_acks_when_half_the_prefetch_is_consumed() {
    let fixture = Fixture::dups_ok(10).await;
    assert_eq!(
        receive_summaries(&fixture.consumer, 4).await,
        first_deliveries(1..=4)
    );
    assert!(fixture.take_acks().is_empty());
    receive_summaries(&fixture.consumer, 1).await;
    assert_eq!(fixture.take_acks(), ["STANDARD 1-5"]);
    receive_summaries(&fixture.consumer, 5).await;
    assert_eq!(fixture.take_acks(), ["STANDARD 6-10"]);
}

#[tokio::test]
async fn dups_ok_batch_size_is_half_the_prefetch_rounded_up() {
    for (prefetch, expected) in [
        (1, ["STANDARD 1"]),
        (2, ["STANDARD 1"]),
        (3, ["STANDARD 1-2"]),
    ] {
        let broker = TestBroker::start();
        let (_connection, session) = connect_with(&broker, "", DupsOk).await;
        let consumer = session
            .create_consumer_with_prefetch(&topic(), prefetch)
            .await
            .unwrap();
        broker.send_numbered(&topic(), 3).await;
        for _ in 0..prefetch.div_ceil(2) {
            assert!(take_acks(&broker).is_empty());
            next(&consumer).await;
        }
        assert_eq!(take_acks(&broker), expected, "prefetch {prefetch}");
    }
}

#[tokio::test]
async fn dups_ok_acks_are_not_batched_for_queue_or_pull_consumers() {
    for (destination, prefetch) in [(queue("q"), 10), (topic(), 0)] {
        let broker = TestBroker::start();
        let (_connection, session) = connect_with(&broker, "", DupsOk).await;
        let consumer = session
            .create_consumer_with_prefetch(&destination, prefetch)
            .await
            .unwrap();
        broker.send_numbered(&destination, 2).await;
        receive_summaries(&consumer, 2).await;
        assert_eq!(
            take_commands(&broker),
            ["STANDARD 1", "STANDARD 2"],
            "{destination}"
        );
    }
}

#[tokio::test]
async fn dups_ok_consumer_flushes_acks_when_idle() {
    let fixture = Fixture::dups_ok(3).await;
    receive_summaries(&fixture.consumer, 3).await;
    assert!(fixture.take_acks().is_empty());
    assert_eq!(try_receive_text(&fixture.consumer).await, None);
    assert_eq!(fixture.take_acks(), ["STANDARD 1-3"]);
    assert_eq!(fixture.broker.stats(&fixture.destination).pending, 0);
}

#[tokio::test]
async fn optimized_acks_are_flushed_at_65_percent_of_prefetch() {
    for (mode, destination) in [(Auto, queue("q")), (Auto, topic()), (DupsOk, queue("q"))] {
        let fixture = Fixture::start(OPTIMIZED, mode, destination, 20).await;
        receive_summaries(&fixture.consumer, 6).await;
        assert!(
            fixture.take_acks().is_empty(),
            "{mode:?} {}",
            fixture.destination
        );
        receive_summaries(&fixture.consumer, 1).await;
        assert_eq!(
            fixture.take_acks(),
            ["STANDARD 1-7"],
            "{mode:?} {}",
            fixture.destination
        );
        receive_summaries(&fixture.consumer, 13).await;
        assert_eq!(fixture.take_acks(), ["STANDARD 8-14"]);
        assert_eq!(try_receive_text(&fixture.consumer).await, None);
        assert!(
            fixture.take_acks().is_empty(),
            "optimized acks are not flushed when idle"
        );
    }
}

#[tokio::test]
async fn consumer_sends_only_one_batched_ack_if_no_message_is_redelivered() {
    for (fixture, ack) in [
        (Fixture::optimized(7).await, "STANDARD 1-7"),
        (Fixture::dups_ok(7).await, "STANDARD 1-5"),
    ] {
        receive_summaries(&fixture.consumer, 7).await;
        assert_eq!(take_commands(&fixture.broker), [ack]);
    }
}

/// A redelivered message must be acknowledged immediately. If its ack were batched and a later
/// message crashed the consumer, the ack would be lost and the message's delivery count would be
/// incremented again.
#[tokio::test]
async fn non_durable_subscriber_acks_a_redelivered_message_without_batching() {
    let fixture = Fixture::dups_ok(7).await;
    let receive = async || {
        or_timeout(fixture.consumer.receive_unacked())
            .await
            .unwrap()
            .unwrap()
    };
    let redeliver = || Release::Redeliver {
        delay: None,
        cause: Cause::failure("no"),
    };
    let (one, two) = (receive().await, receive().await);
    one.acknowledge().await.unwrap();
    two.release(redeliver()).await.unwrap();
    assert_eq!(
        take_commands(&fixture.broker),
        ["STANDARD 1", "REDELIVERED 2"]
    );
    // Redispatched messages get new delivery numbers.
    let redelivered = receive().await;
    assert_eq!(
        (text(&redelivered), redelivered.delivery_count()),
        ("m2", 2)
    );
    assert_eq!(take_commands(&fixture.broker), ["DELIVERED 8"]);
    receive_summaries(&fixture.consumer, 1).await;
    assert_eq!(
        take_commands(&fixture.broker),
        ["STANDARD 9"],
        "acks are not batched while a redelivery is unsettled"
    );
    redelivered.acknowledge().await.unwrap();
    assert_eq!(take_commands(&fixture.broker), ["STANDARD 8"]);
    receive_summaries(&fixture.consumer, 1).await;
    assert_eq!(take_commands(&fixture.broker), [""; 0], "batching resumes");

    receive().await.release(redeliver()).await.unwrap();
    assert_eq!(
        take_commands(&fixture.broker),
        ["STANDARD 10", "REDELIVERED 11"]
    );
    receive_summaries(&fixture.consumer, 1).await;
    assert_eq!(
        take_commands(&fixture.broker),
        ["STANDARD 14"],
        "the ack implies DELIVERED"
    );
    receive_summaries(&fixture.consumer, 1).await;
    assert_eq!(
        take_commands(&fixture.broker),
        [""; 0],
        "batching resumes for first deliveries"
    );
}

#[tokio::test]
async fn prefetch_of_one_disables_ack_batching() {
    let broker = TestBroker::start();
    let (_connection, session) = connect_with(&broker, OPTIMIZED, Auto).await;
    let consumer = session
        .create_consumer_with_prefetch(&queue("q"), 1)
        .await
        .unwrap();
    broker.send_numbered(&queue("q"), 2).await;
    receive_summaries(&consumer, 2).await;
    assert_eq!(take_commands(&broker), ["STANDARD 1", "STANDARD 2"]);
}

#[tokio::test]
async fn first_ack_after_the_batch_timeout_flushes_the_batch() {
    let fixture = Fixture::optimized(8).await;
    receive_summaries(&fixture.consumer, 2).await;
    fixture.broker.clock.advance(Duration::from_millis(299));
    receive_summaries(&fixture.consumer, 1).await;
    assert!(fixture.take_acks().is_empty());
    fixture.broker.clock.advance(Duration::from_millis(1));
    assert!(
        fixture.take_acks().is_empty(),
        "the timeout alone does not flush"
    );
    receive_summaries(&fixture.consumer, 1).await;
    assert_eq!(fixture.take_acks(), ["STANDARD 1-4"]);
    receive_summaries(&fixture.consumer, 1).await;
    assert!(
        fixture.take_acks().is_empty(),
        "the flush restarts the timeout"
    );

    let options = format!("{OPTIMIZED}&jms.optimizeAcknowledgeTimeOut=0");
    let fixture = Fixture::start(&options, Auto, queue("q"), 2).await;
    fixture.broker.clock.advance(Duration::from_secs(3600));
    receive_summaries(&fixture.consumer, 2).await;
    assert!(fixture.take_acks().is_empty(), "a timeout of 0 is disabled");
}

#[tokio::test]
async fn timer_flushes_batched_acks_even_if_no_more_messages_arrive() {
    let options = format!("{OPTIMIZED}&jms.optimizedAckScheduledAckInterval=1000");
    let fixture = Fixture::start(&options, Auto, queue("q"), 2).await;
    receive_summaries(&fixture.consumer, 2).await;
    // Keep advancing the clock, because the timer may not have started sleeping yet.
    crate::support::eventually("the acknowledgement", || {
        fixture.broker.clock.advance(Duration::from_millis(100));
        match fixture.broker.stats(&fixture.destination).acknowledged {
            2 => Ok(()),
            other => Err(other.to_string()),
        }
    })
    .await;
    assert_eq!(fixture.take_acks(), ["STANDARD 1-2"]);
}

#[tokio::test]
async fn optimize_acknowledge_option_affects_only_automatic_acks() {
    for mode in [Client, Individual, Transacted] {
        let fixture = Fixture::start(OPTIMIZED, mode, queue("q"), 8).await;
        receive_summaries(&fixture.consumer, 8).await;
        assert_eq!(take_commands(&fixture.broker), ["DELIVERED 5"], "{mode:?}");
    }
    let broker = TestBroker::start();
    let (_connection, session) = connect_with(&broker, OPTIMIZED, Auto).await;
    broker.send_numbered(&queue("q"), 8).await;
    let mut browser = session.create_browser(&queue("q")).await.unwrap();
    while or_timeout(browser.next()).await.unwrap().is_some() {}
    assert!(
        take_commands(&broker).is_empty(),
        "a browser acknowledges nothing"
    );
}

#[tokio::test]
async fn batched_acks_are_flushed_when_the_consumer_is_closed_or_dropped() {
    for fixture in [Fixture::dups_ok(4).await, Fixture::optimized(4).await] {
        receive_summaries(&fixture.consumer, 3).await;
        fixture.consumer.close().await.unwrap();
        assert_eq!(fixture.take_acks(), ["STANDARD 1-3", "close"]);
    }

    for fixture in [Fixture::dups_ok(4).await, Fixture::optimized(4).await] {
        receive_summaries(&fixture.consumer, 3).await;
        fixture.session.close().await.unwrap();
        assert_eq!(fixture.take_acks(), ["STANDARD 1-3", "close"]);
    }

    for fixture in [Fixture::dups_ok(4).await, Fixture::optimized(4).await] {
        receive_summaries(&fixture.consumer, 3).await;
        fixture.connection.close().await.unwrap();
        assert_eq!(fixture.take_acks(), ["STANDARD 1-3", "close"]);
    }

    for fixture in [Fixture::dups_ok(4).await, Fixture::optimized(4).await] {
        receive_summaries(&fixture.consumer, 3).await;
        let Fixture {
            broker, consumer, ..
        } = fixture;
        drop(consumer);
        assert_eq!(take_acks(&broker), ["STANDARD 1-3", "close"]);
    }

    let fixture = Fixture::optimized(4).await;
    receive_summaries(&fixture.consumer, 3).await;
    fixture.session.close().await.unwrap();
    assert_eq!(
        fixture.broker.drain(&fixture.destination).await,
        first_deliveries(4..=4)
    );
}

#[tokio::test]
async fn stopping_the_connection_flushes_batched_acks() {
    for fixture in [Fixture::dups_ok(4).await, Fixture::optimized(4).await] {
        receive_summaries(&fixture.consumer, 3).await;
        fixture.connection.stop().unwrap();
        assert_eq!(fixture.take_acks(), ["STANDARD 1-3"]);
        fixture.connection.start().unwrap();
        assert_eq!(
            receive_summaries(&fixture.consumer, 1).await,
            first_deliveries(4..=4)
        );
    }
}

#[tokio::test]
async fn explicit_acknowledge_call_flushes_batched_acks() {
    let fixture = Fixture::optimized(4).await;
    receive_summaries(&fixture.consumer, 2).await;
    fixture.consumer.acknowledge().await.unwrap();
    assert_eq!(fixture.take_acks(), ["STANDARD 1-2"]);
    receive_summaries(&fixture.consumer, 1).await;
    fixture.session.acknowledge().await.unwrap();
    assert_eq!(fixture.take_acks(), ["STANDARD 3"]);
    assert_eq!(fixture.broker.stats(&fixture.destination).acknowledged, 3);
}

#[tokio::test]
async fn recover_does_not_redeliver_messages_whose_acks_are_batched() {
    for fixture in [Fixture::dups_ok(4).await, Fixture::optimized(4).await] {
        receive_summaries(&fixture.consumer, 3).await;
        fixture.session.recover().await.unwrap();
        assert_eq!(fixture.take_acks(), ["STANDARD 1-3"]);
        assert_eq!(
            receive_summaries(&fixture.consumer, 1).await,
            first_deliveries(4..=4)
        );
    }
}

#[tokio::test]
async fn batched_acks_are_flushed_before_a_message_is_released() {
    let fixture = Fixture::optimized(5).await;
    let receive = async || {
        or_timeout(fixture.consumer.receive_unacked())
            .await
            .unwrap()
            .unwrap()
    };
    let mut deliveries = Vec::new();
    for _ in 0..4 {
        deliveries.push(receive().await);
    }

    fixture.take_acks();
    // Message m2 stays unacknowledged, so m1 and m3 cannot be acknowledged as one range.
    for number in [0, 2] {
        deliveries[number].acknowledge().await.unwrap();
        assert!(deliveries[number].is_settled());
    }

    assert!(fixture.take_acks().is_empty());
    deliveries[3]
        .release(Release::Redeliver {
            delay: None,
            cause: Cause::failure("no"),
        })
        .await
        .unwrap();
    assert_eq!(
        fixture.take_acks(),
        ["STANDARD 1", "STANDARD 3", "REDELIVERED 4"]
    );
    assert!(!deliveries[1].is_settled());

    deliveries[1].acknowledge().await.unwrap();
    assert_eq!(
        receive_summaries(&fixture.consumer, 2).await,
        [nth("m4", 2), crate::support::first("m5")]
    );
}

#[tokio::test]
async fn range_of_batched_acks_does_not_cover_a_released_message() {
    let fixture = Fixture::optimized(3).await;
    let receive = async || {
        or_timeout(fixture.consumer.receive_unacked())
            .await
            .unwrap()
            .unwrap()
    };
    let (one, two, three) = (receive().await, receive().await, receive().await);
    one.acknowledge().await.unwrap();
    three.acknowledge().await.unwrap();
    two.release(Release::Redeliver {
        delay: None,
        cause: Cause::failure("no"),
    })
    .await
    .unwrap();
    assert_eq!(
        fixture.take_acks(),
        ["STANDARD 1", "STANDARD 3", "REDELIVERED 2"]
    );
}

#[tokio::test]
async fn batched_acks_are_flushed_before_a_message_is_reported_as_expired() {
    let fixture = Fixture::optimized(2).await;
    let options = corriere_core::SendOptions::default().with_time_to_live(Duration::from_secs(1));
    let sender = fixture.broker.session(Auto).await;
    let message = corriere_core::Message::from_text("brief");
    sender
        .send(&fixture.destination, &message, &options)
        .await
        .unwrap();
    receive_summaries(&fixture.consumer, 2).await;
    let clock = &fixture.broker.clock;
    // The broker may expire the message before the client does.
    clock.advance(Duration::from_secs(2));
    assert_eq!(try_receive_text(&fixture.consumer).await, None);
    let acks = fixture.take_acks();
    assert!(
        acks == ["STANDARD 1-2", "EXPIRED 3"] || acks.is_empty(),
        "{acks:?}"
    );
}

#[tokio::test]
async fn batching_acks_does_not_stall_a_consumer_that_leaves_some_messages_unacked() {
    for prefetch in 1..=10 {
        let broker = TestBroker::start();
        let q = queue("q");
        broker.send_numbered(&q, 40).await;
        let (_connection, session) = connect_with(&broker, OPTIMIZED, Auto).await;
        let consumer = session
            .create_consumer_with_prefetch(&q, prefetch)
            .await
            .unwrap();
        let mut unsettled = Vec::new();
        for number in 0..40 {
            // Leave up to `prefetch - 1` messages unsettled and acknowledge the rest.
            if unsettled.len() + 1 < prefetch as usize && number % 3 == 0 {
                unsettled.push(
                    or_timeout(consumer.receive_unacked())
                        .await
                        .unwrap()
                        .unwrap(),
                );
            } else {
                next(&consumer).await;
            }
        }
        session.acknowledge().await.unwrap();
        assert_eq!(
            broker.stats(&q).acknowledged,
            40 - unsettled.len() as u64,
            "prefetch {prefetch}"
        );
    }
}

#[tokio::test]
async fn reducing_the_prefetch_flushes_batched_acks() {
    let fixture = Fixture::optimized(6).await;
    receive_summaries(&fixture.consumer, 6).await;
    assert!(fixture.take_acks().is_empty());
    fixture.consumer.set_prefetch(2).await.unwrap();
    assert_eq!(fixture.take_acks(), ["STANDARD 1-6"]);
    fixture.broker.send_numbered(&fixture.destination, 3).await;
    assert_eq!(
        receive_summaries(&fixture.consumer, 3).await,
        first_deliveries(1..=3)
    );
    assert_eq!(fixture.take_acks(), ["STANDARD 7-8"]);
}

#[tokio::test]
async fn ack_batch_does_not_include_a_message_whose_listener_failed() {
    for (options, mode, destination) in [
        ("jms.prefetchPolicy.all=10", DupsOk, topic()),
        (OPTIMIZED, Auto, queue("q")),
    ] {
        let fixture = Fixture::start(options, mode, destination, 0).await;
        let handled = Arc::new(Semaphore::new(0));
        let listener_handled = Arc::clone(&handled);
        fixture
            .consumer
            .set_message_listener(move |delivery| {
                let listener_handled = Arc::clone(&listener_handled);
                async move {
                    listener_handled.add_permits(1);
                    if delivery.delivery_count() == 1 && text(&delivery) == "m3" {
                        return Err("once".into());
                    }
                    Ok(())
                }
            })
            .unwrap();
        fixture.broker.send_numbered(&fixture.destination, 4).await;
        or_timeout(handled.acquire_many(5)).await.unwrap().forget();
        fixture.session.close().await.unwrap();
        let stats = fixture.broker.stats(&fixture.destination);
        assert_eq!(stats.pending, 0, "{mode:?} {stats:?}");
        let acks = fixture.take_acks();
        let release_index = acks.iter().position(|ack| ack == "REDELIVERED 3").unwrap();
        assert!(
            acks.iter()
                .all(|ack| !ack.starts_with("STANDARD 1-3") && ack != "STANDARD 3"),
            "{mode:?} {acks:?}"
        );
        assert!(
            release_index > 0,
            "{mode:?}: the batch must be flushed before the release: {acks:?}"
        );
    }
}

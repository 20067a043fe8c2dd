//! Tests message expiry, including messages that expire in a consumer's prefetch buffer.

use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::{
    AcknowledgeMode, Clock, DeliveryMode, Message, SendOptions, Session, Timestamp,
};

use crate::support::{
    TestBroker, first, first_deliveries, next, or_timeout, queue, receive_summaries, send_text,
    text, try_receive_text,
};

const SECOND: Duration = Duration::from_secs(1);

async fn send_with_ttl(
    session: &Session,
    q: &corriere_core::Destination,
    text: &str,
    time_to_live: Duration,
) {
    let options = SendOptions::default().with_time_to_live(time_to_live);
    session
        .send(q, &Message::from_text(text), &options)
        .await
        .unwrap();
}

/// The prefetch buffer holds 100 messages that expire, followed by one message without a time to
/// live.
#[tokio::test]
async fn expiry_of_prefetched_messages_frees_the_prefetch_window() {
    for mode in [Client, Transacted] {
        check_expiry_in_buffer(mode, |number| number == 100).await;
    }
}

/// Expiring and non-expiring messages alternate in the prefetch buffer.
#[tokio::test]
async fn expired_messages_release_their_credit_even_if_interleaved_with_unexpired_messages() {
    for mode in [Client, Transacted] {
        check_expiry_in_buffer(mode, |number| number % 2 == 0).await;
    }
}

/// Prefetches a mix of expiring and non-expiring messages and lets 100 of them expire. Then checks
/// that the consumer skips the expired messages and can still receive 200 new ones.
async fn check_expiry_in_buffer(mode: AcknowledgeMode, never_expires: impl Fn(usize) -> bool) {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(mode).await;
    let consumer = session
        .create_consumer_with_prefetch(&q, 400)
        .await
        .unwrap();
    let sender = broker.session(Auto).await;
    let (mut non_expiring, mut expiring, mut number) = (0, 0, 0);
    while expiring < 100 || non_expiring == 0 {
        if never_expires(number) {
            send_text(&sender, &q, "long").await;
            non_expiring += 1;
        } else {
            send_with_ttl(&sender, &q, "short", 4 * SECOND).await;
            expiring += 1;
        }
        number += 1;
    }

    assert_eq!(broker.stats(&q).in_flight, non_expiring + expiring);
    broker.clock.advance(5 * SECOND);
    for _ in 0..non_expiring {
        assert_eq!(text(&next(&consumer).await.into_message()), "long");
    }

    assert_eq!(try_receive_text(&consumer).await, None);
    settle(&session).await;
    let stats = broker.stats(&q);
    assert_eq!(
        (stats.in_flight, stats.pending, stats.acknowledged),
        (0, 0, non_expiring),
        "{mode:?}"
    );
    assert_eq!(stats.expired, 100);

    broker.send_numbered(&q, 200).await;
    assert_eq!(
        receive_summaries(&consumer, 200).await,
        first_deliveries(1..=200)
    );

    settle(&session).await;
    assert_eq!(broker.stats(&q).pending, 0);
    assert_eq!(
        broker.stats(&queue("DLQ.q")).moved_in,
        100,
        "each expired message is dead-lettered once"
    );
}

async fn settle(session: &Session) {
    if session.is_transacted() {
        session.commit().await.unwrap();
    } else {
        session.acknowledge().await.unwrap();
    }
}

#[tokio::test]
async fn expired_messages_do_not_stall_a_consumer_with_a_small_prefetch() {
    for prefetch in [1, 2] {
        let broker = TestBroker::start();
        let q = queue("q");
        let session = broker.session(Client).await;
        let consumer = session
            .create_consumer_with_prefetch(&q, prefetch)
            .await
            .unwrap();
        let sender = broker.session(Auto).await;
        for _ in 0..5 {
            send_with_ttl(&sender, &q, "short", SECOND).await;
        }
        send_text(&sender, &q, "long").await;
        broker.clock.advance(SECOND);
        assert_eq!(
            try_receive_text(&consumer).await.as_deref(),
            Some("long"),
            "prefetch {prefetch}"
        );
    }
}

#[tokio::test]
async fn listener_skips_expired_messages() {
    let broker = TestBroker::start();
    let q = queue("q");
    let connection = broker.connect().await;
    connection.stop().unwrap();
    let session = connection.create_session(Auto).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    let (texts, mut received) = tokio::sync::mpsc::unbounded_channel();
    consumer
        .set_message_listener(move |delivery| {
            let sent = texts.send(text(&delivery).to_owned());
            async move { Ok(sent?) }
        })
        .unwrap();
    let sender = broker.session(Auto).await;
    for number in 0..5 {
        send_with_ttl(&sender, &q, "short", SECOND).await;
        send_text(&sender, &q, &format!("long {number}")).await;
    }

    broker.clock.advance(SECOND);
    connection.start().unwrap();
    for number in 0..5 {
        assert_eq!(
            or_timeout(received.recv()).await.unwrap(),
            format!("long {number}")
        );
    }

    broker
        .wait_until(&q, |stats| stats.acknowledged == 5 && stats.pending == 0)
        .await;
    assert_eq!(broker.stats(&q).expired, 5);
}

#[tokio::test]
async fn broker_accepts_that_a_message_has_expired_even_if_the_client_clock_is_ahead() {
    let broker = TestBroker::start();
    let q = queue("q");
    let ahead = Clock::manual(broker.clock.now().saturating_add(30 * SECOND));
    let connection = broker
        .factory("")
        .with_clock(ahead)
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    let session = connection.create_session(Client).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    let sender = broker.session(Auto).await;
    for _ in 0..3 {
        send_with_ttl(&sender, &q, "short", 10 * SECOND).await;
    }

    send_text(&sender, &q, "long").await;
    assert_eq!(receive_summaries(&consumer, 1).await, [first("long")]);
    session.acknowledge().await.unwrap();
    let stats = broker.stats(&q);
    assert_eq!((stats.in_flight, stats.pending, stats.expired), (0, 0, 3));
}

#[tokio::test]
async fn expiration_is_computed_from_the_time_to_live_without_overflowing() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let now = broker.clock.now();
    let milliseconds = Duration::from_millis;
    for (time_to_live, expiration) in [
        (None, None),
        (Some(Duration::ZERO), None),
        (Some(milliseconds(1)), Some(Timestamp(now.0 + 1))),
        (Some(milliseconds(500)), Some(Timestamp(now.0 + 500))),
        (
            Some(milliseconds(i64::MAX as u64 - now.0 + 1)),
            Some(Timestamp(i64::MAX as u64 + 1)),
        ),
        (
            Some(milliseconds(i64::MAX as u64)),
            Some(Timestamp(i64::MAX as u64 + now.0)),
        ),
        (Some(Duration::MAX), Some(Timestamp(u64::MAX))),
    ] {
        let options = SendOptions::default().with_time_to_live(time_to_live);
        session
            .send(&q, &Message::from_text("m"), &options)
            .await
            .unwrap();
        assert_eq!(
            next(&consumer).await.headers().expiration,
            expiration,
            "{time_to_live:?}"
        );
        let producer = session
            .create_producer(Some(&q))
            .await
            .unwrap()
            .with_options(options);
        producer.send(&Message::from_text("m")).await.unwrap();
        assert_eq!(
            next(&consumer).await.headers().expiration,
            expiration,
            "{time_to_live:?}"
        );
    }
}

#[tokio::test]
async fn send_options_take_precedence_over_producer_defaults_and_message_headers() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let defaults = SendOptions::default()
        .with_time_to_live(SECOND)
        .with_delivery_mode(DeliveryMode::NonPersistent);
    let producer = session
        .create_producer(Some(&q))
        .await
        .unwrap()
        .with_options(defaults);
    let mut message = Message::from_text("m");
    message.headers_mut().expiration = Some(Timestamp(1));
    message.headers_mut().delivery_count = 7;
    producer.send(&message).await.unwrap();
    let received = next(&consumer).await;
    assert_eq!(
        received.headers().expiration,
        Some(broker.clock.now().saturating_add(SECOND))
    );
    assert_eq!(
        received.headers().delivery_mode,
        DeliveryMode::NonPersistent
    );
    assert_eq!(received.delivery_count(), 1);

    let overrides = SendOptions::default()
        .with_time_to_live(Duration::ZERO)
        .with_delivery_mode(DeliveryMode::Persistent);
    producer
        .send_with(None, &message, &overrides)
        .await
        .unwrap();
    let received = next(&consumer).await;
    assert_eq!(received.headers().expiration, None);
    assert_eq!(received.headers().delivery_mode, DeliveryMode::Persistent);
}

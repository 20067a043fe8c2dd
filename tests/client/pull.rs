//! Tests of pull consumers (prefetch 0).

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::internal::ConsumerInternals;
use corriere_core::provider::Cause;
use corriere_core::{Message, Release, SendOptions};

use crate::support::{
    TestBroker, first, first_deliveries, next, nth, or_timeout, queue, receive_summaries,
    run_other_tasks, send_text, text, try_receive_text,
};

/// Polls each future once and asserts that it is pending.
macro_rules! assert_pending {
    ($($future:ident),+) => {
        poll_fn(|cx| {
            $(assert!($future.as_mut().poll(cx).is_pending());)+
            Poll::Ready(())
        })
        .await
    };
}

#[tokio::test]
async fn cancelling_a_receive_revokes_its_pull_credit() {
    let broker = TestBroker::start();
    let q = queue("q");
    let (session, other) = (broker.session(Auto).await, broker.session(Auto).await);
    let consumer = session.create_consumer_with_prefetch(&q, 0).await.unwrap();
    let other = other.create_consumer_with_prefetch(&q, 0).await.unwrap();
    for _ in 0..10 {
        let mut receive = Box::pin(consumer.receive());
        assert_pending!(receive);
        drop(receive);
        broker.send_numbered(&q, 1).await;
        assert!(
            !consumer.has_buffered(),
            "the credit must have been revoked"
        );
        assert_eq!(receive_summaries(&other, 1).await, [first("m1")]);
    }
}

#[tokio::test]
async fn pending_receive_keeps_its_pull_credit_when_other_receive_calls_finish() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer_with_prefetch(&q, 0).await.unwrap();
    let mut waiting = Box::pin(consumer.receive());
    let mut dropped = Box::pin(consumer.receive());
    let mut timed = Box::pin(consumer.receive_timeout(Duration::from_secs(1)));
    assert_pending!(waiting, dropped, timed);
    drop(dropped);
    broker.clock.advance(Duration::from_secs(1));
    assert!(or_timeout(timed).await.unwrap().is_none());
    assert_eq!(try_receive_text(&consumer).await, None);
    broker.send_numbered(&q, 2).await;
    assert_eq!(text(&or_timeout(waiting).await.unwrap().unwrap()), "m1");
    assert!(
        !consumer.has_buffered(),
        "finished receives must leave no credit"
    );
    assert_eq!(broker.drain(&q).await, [first("m2")]);
}

#[tokio::test]
async fn message_pulled_by_a_cancelled_receive_is_returned_by_the_next_receive() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer_with_prefetch(&q, 0).await.unwrap();
    let mut receive = Box::pin(consumer.receive());
    assert_pending!(receive);
    broker.send_numbered(&q, 3).await;
    drop(receive);
    assert_eq!(broker.stats(&q).in_flight, 1);
    assert_eq!(receive_summaries(&consumer, 1).await, [first("m1")]);
    assert_eq!(
        broker.stats(&q).in_flight,
        0,
        "the second receive must not pull another message"
    );
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        first_deliveries(2..=3)
    );
}

#[tokio::test]
async fn pull_consumer_skips_expired_messages() {
    let broker = TestBroker::start();
    let q = queue("q");
    // The client's clock is ahead, so messages expire on the client before they do on the broker.
    let ahead =
        corriere_core::Clock::manual(broker.clock.now().saturating_add(Duration::from_secs(30)));
    let connection = broker
        .factory("")
        .with_clock(ahead)
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    let session = connection.create_session(Auto).await.unwrap();
    let consumer = session.create_consumer_with_prefetch(&q, 0).await.unwrap();
    let sender = broker.session(Auto).await;
    let short = SendOptions::default().with_time_to_live(Duration::from_secs(10));
    let receive = async {
        let delivery = next(&consumer).await;
        text(&delivery).to_owned()
    };
    let send = async {
        run_other_tasks().await;
        for _ in 0..3 {
            sender
                .send(&q, &Message::from_text("short"), &short)
                .await
                .unwrap();
        }
        send_text(&sender, &q, "long").await;
    };
    let (received, ()) = or_timeout(async { tokio::join!(receive, send) }).await;
    assert_eq!(received, "long");
    assert_eq!((broker.stats(&q).expired, broker.stats(&q).pending), (3, 0));

    // `receive_no_wait` also skips expired messages.
    sender
        .send(&q, &Message::from_text("short"), &short)
        .await
        .unwrap();
    send_text(&sender, &q, "long").await;
    assert_eq!(try_receive_text(&consumer).await.as_deref(), Some("long"));
}

#[tokio::test]
async fn consumer_does_not_pull_messages_while_its_connection_is_stopped() {
    let broker = TestBroker::start();
    let q = queue("q");
    let connection = broker.factory("").create_connection().await.unwrap();
    let session = connection.create_session(Auto).await.unwrap();
    let consumer = session.create_consumer_with_prefetch(&q, 0).await.unwrap();
    broker.send_numbered(&q, 2).await;
    assert_eq!(try_receive_text(&consumer).await, None);
    let mut receive = Box::pin(consumer.receive());
    assert_pending!(receive);
    assert_eq!(
        broker.stats(&q).in_flight,
        0,
        "messages must stay available to other consumers"
    );
    connection.start().unwrap();
    assert_eq!(text(&or_timeout(receive).await.unwrap().unwrap()), "m1");
}

#[tokio::test]
async fn pull_consumer_receives_rolled_back_messages_before_new_messages() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 3).await;
    let session = broker.session(Transacted).await;
    let consumer = session.create_consumer_with_prefetch(&q, 0).await.unwrap();
    for count in 1..=2 {
        assert_eq!(
            receive_summaries(&consumer, 2).await,
            [nth("m1", count), nth("m2", count)]
        );
        session.rollback().await.unwrap();
    }
    assert_eq!(
        receive_summaries(&consumer, 3).await,
        [nth("m1", 3), nth("m2", 3), first("m3")]
    );
    session.commit().await.unwrap();
    assert_eq!(broker.stats(&q).acknowledged, 3);
}

#[tokio::test]
async fn releasing_a_message_does_not_duplicate_the_next_buffered_message() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer_with_prefetch(&q, 0).await.unwrap();
    broker.send_numbered(&q, 1).await;
    let delivery = or_timeout(consumer.receive_unacked())
        .await
        .unwrap()
        .unwrap();
    let mut receive = Box::pin(consumer.receive());
    assert_pending!(receive);

    send_text(&session, &q, "m2").await;
    drop(receive);
    assert!(consumer.has_buffered());
    let cause = Cause::failure("again");
    delivery
        .release(Release::Redeliver { delay: None, cause })
        .await
        .unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        [nth("m1", 2), first("m2")]
    );
    assert_eq!(
        (broker.stats(&q).acknowledged, broker.stats(&q).pending),
        (2, 0)
    );
}

#[tokio::test]
async fn pending_receive_returns_none_when_the_pull_consumer_is_closed() {
    let broker = TestBroker::start();
    let session = broker.session(Auto).await;
    let consumer = session
        .create_consumer_with_prefetch(&queue("q"), 0)
        .await
        .unwrap();
    let close = async {
        run_other_tasks().await;
        consumer.close().await.unwrap();
    };
    let (received, ()) = or_timeout(async { tokio::join!(consumer.receive(), close) }).await;
    assert!(received.unwrap().is_none());
}

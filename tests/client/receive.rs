//! Tests of the consumer's `receive` methods and message stream.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::internal::DeliveryInternals;
use futures_core::Stream;

use crate::support::{
    TestBroker, first, next, or_timeout, queue, receive_summaries, run_other_tasks, send_text,
    text, try_receive_text,
};

#[tokio::test]
async fn receive_acknowledges_the_message_only_in_auto_mode() {
    for (mode, acknowledged) in [(Auto, 1), (Client, 0), (Transacted, 0)] {
        let broker = TestBroker::start();
        let q = queue("q");
        broker.send_numbered(&q, 1).await;
        let session = broker.session(mode).await;
        let consumer = session.create_consumer(&q).await.unwrap();
        let delivery = next(&consumer).await;
        assert_eq!(broker.stats(&q).acknowledged, acknowledged, "{mode:?}");
        assert_eq!(delivery.is_settled(), acknowledged == 1, "{mode:?}");
    }
}

#[tokio::test]
async fn receive_with_a_zero_timeout_returns_immediately() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    for prefetch in [0, 10] {
        let consumer = session
            .create_consumer_with_prefetch(&q, prefetch)
            .await
            .unwrap();
        assert!(
            or_timeout(consumer.receive_timeout(Duration::ZERO))
                .await
                .unwrap()
                .is_none()
        );
        broker.send_numbered(&q, 1).await;
        assert!(
            or_timeout(consumer.receive_timeout(Duration::ZERO))
                .await
                .unwrap()
                .is_some()
        );
    }
}

#[tokio::test]
async fn receive_times_out_exactly_at_deadline() {
    let broker = TestBroker::start();
    let session = broker.session(Auto).await;
    for prefetch in [0, 10] {
        let consumer = session
            .create_consumer_with_prefetch(&queue("q"), prefetch)
            .await
            .unwrap();
        let receive =
            tokio::spawn(async move { consumer.receive_timeout(Duration::from_millis(500)).await });
        run_other_tasks().await;
        broker.clock.advance(Duration::from_millis(499));
        run_other_tasks().await;
        assert!(!receive.is_finished(), "prefetch {prefetch}");
        broker.clock.advance(Duration::from_millis(1));
        assert!(
            or_timeout(receive).await.unwrap().unwrap().is_none(),
            "prefetch {prefetch}"
        );
    }
}

#[tokio::test]
async fn receive_with_the_maximum_timeout_does_not_overflow() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    for prefetch in [0, 10] {
        for timeout in [Duration::MAX, Duration::from_millis(i64::MAX as u64)] {
            let consumer = session
                .create_consumer_with_prefetch(&q, prefetch)
                .await
                .unwrap();
            let receive = tokio::spawn(async move { consumer.receive_timeout(timeout).await });
            run_other_tasks().await;
            broker.clock.advance(Duration::from_secs(3_600 * 24 * 365));
            run_other_tasks().await;
            assert!(!receive.is_finished());
            broker.send_numbered(&q, 1).await;
            assert!(or_timeout(receive).await.unwrap().unwrap().is_some());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receive_no_wait_returns_a_message_whenever_the_queue_is_not_empty() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let sender = broker.session(Auto).await;
    for prefetch in [0, 10] {
        let long_lived = session
            .create_consumer_with_prefetch(&queue("lasting"), prefetch)
            .await
            .unwrap();
        for number in 0..200 {
            assert_eq!(try_receive_text(&long_lived).await, None);
            send_text(&sender, &queue("lasting"), "m").await;
            assert!(
                try_receive_text(&long_lived).await.is_some(),
                "prefetch {prefetch}, number {number}"
            );

            send_text(&sender, &q, "m").await;
            let new = session
                .create_consumer_with_prefetch(&q, prefetch)
                .await
                .unwrap();
            assert!(
                try_receive_text(&new).await.is_some(),
                "prefetch {prefetch}, number {number}"
            );
            assert_eq!(try_receive_text(&new).await, None);
        }
    }
}

#[tokio::test]
async fn concurrent_receives_get_one_message_each() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let receives = async { tokio::join!(next(&consumer), next(&consumer), next(&consumer)) };
    let send = async {
        run_other_tasks().await;
        broker.send_numbered(&q, 4).await;
    };
    let ((one, two, three), ()) = or_timeout(async { tokio::join!(receives, send) }).await;
    let mut texts = [text(&one), text(&two), text(&three)];
    texts.sort_unstable();
    assert_eq!(texts, ["m1", "m2", "m3"]);
    assert_eq!(try_receive_text(&consumer).await.as_deref(), Some("m4"));
}

#[tokio::test]
async fn receive_is_cancel_safe() {
    let broker = TestBroker::start();
    let q = queue("q");
    for mode in [Auto, Client] {
        for prefetch in [0, 1, 10] {
            let session = broker.session(mode).await;
            let consumer = session
                .create_consumer_with_prefetch(&q, prefetch)
                .await
                .unwrap();
            for round in 0..20 {
                let mut receive = Box::pin(consumer.receive());
                let is_pending =
                    poll_fn(|cx| Poll::Ready(receive.as_mut().poll(cx).is_pending())).await;
                assert!(is_pending);
                if round % 2 == 0 {
                    // Wake the receive, then drop it before it is polled again.
                    broker.send_numbered(&q, 1).await;
                    drop(receive);
                } else {
                    drop(receive);
                    broker.send_numbered(&q, 1).await;
                }
                let delivery = next(&consumer).await;
                assert_eq!(
                    (text(&delivery), delivery.delivery_count()),
                    ("m1", 1),
                    "{mode:?}, prefetch {prefetch}"
                );
                delivery.acknowledge().await.unwrap();
            }
        }
    }
    assert_eq!(broker.stats(&q).pending, 0);
}

#[tokio::test]
async fn cancelling_one_of_two_pending_receives_passes_the_message_to_the_other() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    for prefetch in [0, 10] {
        let consumer = session
            .create_consumer_with_prefetch(&q, prefetch)
            .await
            .unwrap();
        let mut dropped = Box::pin(consumer.receive());
        let mut waiting = Box::pin(consumer.receive());
        poll_fn(|cx| {
            assert!(dropped.as_mut().poll(cx).is_pending());
            assert!(waiting.as_mut().poll(cx).is_pending());
            Poll::Ready(())
        })
        .await;
        broker.send_numbered(&q, 1).await;
        drop(dropped);
        assert!(
            or_timeout(waiting).await.unwrap().is_some(),
            "prefetch {prefetch}"
        );
    }
}

#[tokio::test]
async fn stream_yields_messages_in_order_until_the_consumer_is_closed() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    broker.send_numbered(&q, 3).await;
    let mut stream = consumer.stream();
    for number in 1..=3 {
        let delivery = or_timeout(poll_fn(|cx| Pin::new(&mut stream).poll_next(cx)))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(text(&delivery), format!("m{number}"));
    }
    let end = poll_fn(|cx| Pin::new(&mut stream).poll_next(cx));
    let (end, closed) = or_timeout(async { tokio::join!(end, consumer.close()) }).await;
    closed.unwrap();
    assert!(end.is_none());
}

#[tokio::test]
async fn stream_keeps_returning_none_after_it_is_closed_or_fails() {
    let broker = TestBroker::start();
    let session = broker.session(Auto).await;
    let closed = session.create_consumer(&queue("q")).await.unwrap();
    let lost = session.create_consumer(&queue("q")).await.unwrap();
    let (mut closed_stream, mut lost_stream) = (closed.stream(), lost.stream());
    closed.close().await.unwrap();
    for _ in 0..2 {
        assert!(
            or_timeout(poll_fn(|cx| Pin::new(&mut closed_stream).poll_next(cx)))
                .await
                .is_none()
        );
    }

    broker.broker.stop();
    assert!(matches!(
        or_timeout(poll_fn(|cx| Pin::new(&mut lost_stream).poll_next(cx))).await,
        Some(Err(_))
    ));

    for _ in 0..2 {
        assert!(
            or_timeout(poll_fn(|cx| Pin::new(&mut lost_stream).poll_next(cx)))
                .await
                .is_none()
        );
    }
}

#[tokio::test]
async fn dropping_stream_loses_no_messages() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    for _ in 0..5 {
        let mut stream = consumer.stream();
        poll_fn(|cx| {
            assert!(Pin::new(&mut stream).poll_next(cx).is_pending());
            Poll::Ready(())
        })
        .await;
        send_text(&session, &q, "m").await;
        drop(stream);
        assert_eq!(receive_summaries(&consumer, 1).await, [first("m")]);
    }
}

#[tokio::test]
async fn received_message_is_a_read_only_copy_of_the_sent_message() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let mut message = corriere_core::Message::from_text("body");
    message.set_property("table", 7).unwrap();
    message.headers_mut().correlation_id = Some("c".into());
    message.headers_mut().reply_to = Some(queue("answers"));
    message.headers_mut().message_type = Some("t".into());
    let id = session
        .send(&q, &message, &corriere_core::SendOptions::default())
        .await
        .unwrap();
    // Changes after the send must not affect the sent copy.
    message.set_property("table", 8).unwrap();

    let consumer = session.create_consumer(&q).await.unwrap();
    let received = next(&consumer).await;
    assert_eq!(received.headers().message_id, Some(id));
    assert_eq!(received.headers().destination, Some(q));
    assert_eq!(received.headers().timestamp, broker.clock.now());
    assert_eq!(received.headers().correlation_id.as_deref(), Some("c"));
    assert_eq!(received.headers().reply_to, Some(queue("answers")));
    assert_eq!(received.headers().message_type.as_deref(), Some("t"));
    assert_eq!(received.property::<i32>("table").unwrap(), Some(7));
    assert_eq!(
        received.property::<i32>("JMSXDeliveryCount").unwrap(),
        Some(1)
    );
    assert!(received.into_message().set_property("table", 9).is_err());
}

#[tokio::test]
async fn destination_prefetch_overrides_connection_factory_prefetch() {
    let broker = TestBroker::start();
    let q = queue("q?consumer.prefetchSize=2");
    broker.send_numbered(&q, 5).await;
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    assert_eq!(broker.stats(&q).in_flight, 2);
    consumer.close().await.unwrap();
    let consumer = session.create_consumer(&queue("q")).await.unwrap();
    assert_eq!(broker.stats(&q).in_flight, 5);
    consumer.close().await.unwrap();
    let consumer = session
        .create_consumer(&queue("q?consumer.prefetchSize=0"))
        .await
        .unwrap();
    assert_eq!(broker.stats(&q).in_flight, 0);
    assert_eq!(receive_summaries(&consumer, 1).await, [first("m1")]);
}

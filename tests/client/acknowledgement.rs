//! Tests the `Client` ack mode and `recover`. Also tests that messages returned by
//! `receive_unacked` can be acknowledged or released manually.

use corriere_core::AcknowledgeMode::{Auto, Client};
use corriere_core::internal::DeliveryInternals;
use corriere_core::provider::Cause;
use corriere_core::{JmsError, Release};

use crate::support::{
    TestBroker, first, first_deliveries, next, nth, or_timeout, queue, receive_summaries,
    send_text, try_receive_text,
};

fn redeliver() -> Release {
    Release::Redeliver {
        delay: None,
        cause: Cause::failure("again"),
    }
}

#[tokio::test]
async fn acknowledging_a_message_twice_has_no_further_effect() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 3).await;
    let session = broker.session(Client).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let m1 = next(&consumer).await;
    for _ in 0..2 {
        or_timeout(m1.acknowledge()).await.unwrap();
        assert_eq!(broker.stats(&q).acknowledged, 1);
    }
    or_timeout(next(&consumer).await.acknowledge())
        .await
        .unwrap();
    assert_eq!(broker.stats(&q).acknowledged, 2);
    session.close().await.unwrap();
    assert_eq!(broker.drain(&q).await, [first("m3")]);
}

#[tokio::test]
async fn individual_ack_in_client_mode_acknowledges_only_one_message() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 3).await;
    let session = broker.session(Client).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let single = next(&consumer).await.with_individual_ack();
    let later = next(&consumer).await;
    for _ in 0..2 {
        or_timeout(single.acknowledge()).await.unwrap();
        assert_eq!(broker.stats(&q).acknowledged, 1);
    }
    assert!(single.is_settled() && !later.is_settled());
    session.close().await.unwrap();
    assert_eq!(broker.drain(&q).await, [nth("m2", 2), first("m3")]);
}

#[tokio::test]
async fn message_can_be_acknowledged_after_its_consumer_is_closed() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 2).await;
    let session = broker.session(Client).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let m1 = next(&consumer).await;
    consumer.close().await.unwrap();
    drop(consumer);
    assert_eq!(broker.stats(&q).in_flight, 1);
    m1.acknowledge().await.unwrap();
    session.close().await.unwrap();
    assert_eq!(broker.drain(&q).await, [first("m2")]);
}

#[tokio::test]
async fn acknowledging_a_message_fails_after_its_session_is_closed() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 1).await;
    let session = broker.session(Client).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let m1 = next(&consumer).await;
    session.close().await.unwrap();
    for error in [
        or_timeout(m1.acknowledge()).await.unwrap_err(),
        or_timeout(m1.release(redeliver())).await.unwrap_err(),
        or_timeout(session.acknowledge()).await.unwrap_err(),
    ] {
        assert!(matches!(error, JmsError::IllegalState { .. }), "{error:?}");
    }
    assert!(!m1.is_settled());
    assert_eq!(broker.drain(&q).await, [nth("m1", 2)]);
}

#[tokio::test]
async fn closing_a_session_marks_messages_as_redelivered_only_if_they_were_received() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 10).await;
    let receive = async |count| {
        let session = broker.session(Client).await;
        let consumer = session.create_consumer_with_prefetch(&q, 0).await.unwrap();
        let seen = receive_summaries(&consumer, count).await;
        session.close().await.unwrap();
        seen
    };
    assert_eq!(receive(5).await, first_deliveries(1..=5));

    let mut expected: Vec<_> = (1..=5)
        .map(|number| nth(&format!("m{number}"), 2))
        .collect();
    expected.extend(first_deliveries(6..=10));
    assert_eq!(receive(10).await, expected);

    let expected: Vec<_> = (1..=10)
        .map(|number| nth(&format!("m{number}"), if number <= 5 { 3 } else { 2 }))
        .collect();
    let session = broker.session(Client).await;
    let consumer = session.create_consumer_with_prefetch(&q, 0).await.unwrap();
    assert_eq!(receive_summaries(&consumer, 10).await, expected);

    session.acknowledge().await.unwrap();
    assert_eq!(
        (broker.stats(&q).acknowledged, broker.stats(&q).pending),
        (10, 0)
    );
}

#[tokio::test]
async fn releasing_a_message_does_not_affect_messages_received_after_it() {
    for prefetch in [0, 10] {
        let broker = TestBroker::start();
        let q = queue("q");
        broker.send_numbered(&q, 5).await;
        let session = broker.session(Auto).await;
        let consumer = session
            .create_consumer_with_prefetch(&q, prefetch)
            .await
            .unwrap();
        let mut deliveries = Vec::new();
        for _ in 0..4 {
            deliveries.push(
                or_timeout(consumer.receive_unacked())
                    .await
                    .unwrap()
                    .unwrap(),
            );
        }
        deliveries[1].release(redeliver()).await.unwrap();
        assert!(deliveries[1].is_settled() && !deliveries[3].is_settled());
        for delivery in [&deliveries[3], &deliveries[0], &deliveries[2]] {
            delivery.acknowledge().await.unwrap();
        }
        assert_eq!(broker.stats(&q).acknowledged, 3, "prefetch {prefetch}");
        assert_eq!(
            receive_summaries(&consumer, 2).await,
            [nth("m2", 2), first("m5")],
            "prefetch {prefetch}"
        );
        assert_eq!(broker.stats(&q).pending, 0);
    }
}

#[tokio::test]
async fn releasing_a_message_can_discard_it_requeue_it_or_move_it_to_the_dlq() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 4).await;
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let receive = async || {
        or_timeout(consumer.receive_unacked())
            .await
            .unwrap()
            .unwrap()
    };
    receive().await.release(Release::Discard).await.unwrap();
    receive()
        .await
        .release(Release::DeadLetter {
            cause: Cause::failure("unreadable"),
        })
        .await
        .unwrap();
    let m3 = receive().await;
    m3.release(redeliver()).await.unwrap();

    // Settling a message a second time has no effect.
    m3.release(Release::DeadLetter {
        cause: Cause::failure("unreadable"),
    })
    .await
    .unwrap();
    m3.acknowledge().await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        [nth("m3", 2), first("m4")]
    );

    let stats = broker.stats(&q);
    assert_eq!(
        (stats.acknowledged, stats.dead_lettered, stats.pending),
        (3, 1, 0)
    );
}

#[tokio::test]
async fn released_message_is_redelivered_after_the_requested_delay() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 2).await;
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let delay = std::time::Duration::from_secs(5);
    let m1 = or_timeout(consumer.receive_unacked())
        .await
        .unwrap()
        .unwrap();
    m1.release(Release::Redeliver {
        delay: Some(delay),
        cause: Cause::failure("later"),
    })
    .await
    .unwrap();
    assert_eq!(
        try_receive_text(&consumer).await,
        None,
        "the delayed message blocks this consumer"
    );

    broker
        .clock
        .advance(delay - std::time::Duration::from_millis(1));
    assert_eq!(try_receive_text(&consumer).await, None);
    broker.clock.advance(std::time::Duration::from_millis(1));
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        [nth("m1", 2), first("m2")]
    );
}

#[tokio::test]
async fn message_is_acknowledged_even_if_the_ack_future_is_dropped() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 1).await;
    let session = broker.session(Client).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let m1 = next(&consumer).await;
    let mut acknowledge = Box::pin(m1.acknowledge());
    let _ =
        std::future::poll_fn(|cx| std::task::Poll::Ready(acknowledge.as_mut().poll(cx).is_ready()))
            .await;
    drop(acknowledge);
    broker.wait_until(&q, |stats| stats.acknowledged == 1).await;
}

#[tokio::test]
async fn message_is_dead_lettered_if_its_listener_keeps_calling_recover() {
    let mut settings = crate::support::broker_config();
    settings.redelivery.maximum_redeliveries = Some(6);
    let broker = TestBroker::with_config(settings);
    let q = queue("q");
    let session = broker.session(Client).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let (counts_tx, mut counts_rx) = tokio::sync::mpsc::unbounded_channel();
    consumer
        .set_message_listener(move |delivery| {
            let counts_tx = counts_tx.clone();
            async move {
                counts_tx.send(delivery.delivery_count())?;
                delivery.session().recover().await?;
                Ok(())
            }
        })
        .unwrap();
    broker.send_numbered(&q, 1).await;
    for expected in 1..=7 {
        assert_eq!(or_timeout(counts_rx.recv()).await, Some(expected));
    }

    broker
        .wait_until(&queue("DLQ.q"), |stats| stats.moved_in == 1)
        .await;
    assert_eq!(broker.stats(&q).pending, 0);
}

#[tokio::test]
async fn recover_redelivers_messages_to_all_consumers_of_the_session() {
    let broker = TestBroker::start();
    let (q, other) = (queue("q"), queue("other"));
    broker.send_numbered(&q, 2).await;
    broker.send_numbered(&other, 2).await;
    let session = broker.session(Client).await;
    let (one, two) = (
        session.create_consumer(&q).await.unwrap(),
        session.create_consumer(&other).await.unwrap(),
    );
    receive_summaries(&one, 1).await;
    let m1 = next(&two).await;
    session.recover().await.unwrap();
    assert!(m1.is_settled(), "recover settles the delivery");
    m1.acknowledge().await.unwrap();
    for consumer in [&one, &two] {
        assert_eq!(
            receive_summaries(consumer, 2).await,
            [nth("m1", 2), first("m2")]
        );
    }
}

#[tokio::test]
async fn session_recover_redelivers_nothing_in_auto_acknowledge_mode() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 2).await;
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1)
    );
    session.recover().await.unwrap();
    send_text(&session, &q, "m3").await;
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        first_deliveries(2..=3)
    );
}

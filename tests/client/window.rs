//! Tests for the prefetch window and how it grows while messages are unacknowledged.

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::internal::SessionInternals;

use crate::support::{
    TestBroker, first_deliveries, next, nth, or_timeout, queue, receive_summaries, try_receive_text,
};

#[tokio::test]
async fn prefetch_window_grows_by_at_most_half_the_prefetch_size_in_client_ack_mode() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 20).await;
    let session = broker.session(Client).await;
    let consumer = session.create_consumer_with_prefetch(&q, 5).await.unwrap();
    assert_eq!(broker.stats(&q).in_flight, 5);

    for received in 1..=8 {
        next(&consumer).await;
        let in_flight = broker.stats(&q).in_flight;
        assert!(
            in_flight <= 5 + received.min(3),
            "{in_flight} in flight with {received} received"
        );
    }

    assert_eq!(
        try_receive_text(&consumer).await,
        None,
        "the extension is limited to half the prefetch"
    );

    session.acknowledge().await.unwrap();
    assert_eq!(broker.stats(&q).in_flight, 5);
    receive_summaries(&consumer, 8).await;
    session.acknowledge().await.unwrap();
    receive_summaries(&consumer, 4).await;
    session.acknowledge().await.unwrap();
    assert_eq!(
        (broker.stats(&q).acknowledged, broker.stats(&q).pending),
        (20, 0)
    );
}

#[tokio::test]
async fn prefetch_window_grows_with_every_receive_if_prefetch_extension_is_unbounded() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 20).await;
    let factory =
        broker.factory("jms.prefetchPolicy.all=2&jms.prefetchPolicy.boundedExtension=false");
    let connection = factory.create_connection().await.unwrap();
    connection.start().unwrap();
    let session = connection.create_session(Client).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    for received in 1..=18 {
        next(&consumer).await;
        assert_eq!(
            broker.stats(&q).in_flight,
            received + 2,
            "each received message extends the window by one"
        );
    }

    receive_summaries(&consumer, 2).await;
    session.acknowledge().await.unwrap();
    assert_eq!(
        (broker.stats(&q).acknowledged, broker.stats(&q).pending),
        (20, 0)
    );
}

#[tokio::test]
async fn in_flight_messages_never_exceed_the_prefetch_in_auto_mode() {
    for prefetch in [1, 2, 5] {
        let broker = TestBroker::start();
        let q = queue("q");
        broker.send_numbered(&q, 20).await;
        let session = broker.session(Auto).await;
        let consumer = session
            .create_consumer_with_prefetch(&q, prefetch)
            .await
            .unwrap();
        for number in 1..=20 {
            assert!(broker.stats(&q).in_flight <= u64::from(prefetch));
            assert_eq!(
                receive_summaries(&consumer, 1).await,
                first_deliveries(number..=number)
            );
        }
    }
}

#[tokio::test]
async fn rollbacks_do_not_change_the_size_of_the_prefetch_window() {
    let mut settings = crate::support::broker_config();
    settings.redelivery.maximum_redeliveries = None;
    let broker = TestBroker::with_config(settings);
    let q = queue("q");
    broker.send_numbered(&q, 20).await;
    let session = broker.session(Transacted).await;
    let consumer = session.create_consumer_with_prefetch(&q, 5).await.unwrap();
    for count in 1..=10 {
        let seen = receive_summaries(&consumer, 3).await;
        assert_eq!(seen, [nth("m1", count), nth("m2", count), nth("m3", count)]);
        assert!(broker.stats(&q).in_flight <= 8);
        session.rollback().await.unwrap();
        assert!(broker.stats(&q).in_flight <= 5);
    }

    let mut expected: Vec<_> = (1..=3)
        .map(|number| nth(&format!("m{number}"), 11))
        .collect();
    expected.extend(first_deliveries(4..=20));
    assert_eq!(receive_summaries(&consumer, 20).await, expected);

    session.commit().await.unwrap();
    assert_eq!(broker.stats(&q).pending, 0);
    broker.send_numbered(&q, 20).await;
    assert_eq!(
        broker.stats(&q).in_flight,
        5,
        "the window size must be unchanged"
    );
}

#[tokio::test]
async fn consumer_that_joins_late_gets_a_fair_share_of_the_messages() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 20).await;
    let (one, other) = (broker.session(Client).await, broker.session(Client).await);
    let first = one.create_consumer_with_prefetch(&q, 5).await.unwrap();
    receive_summaries(&first, 3).await;
    let second = other.create_consumer_with_prefetch(&q, 1).await.unwrap();
    assert_eq!(
        broker.stats(&q).in_flight,
        9,
        "5 + 3 for the first consumer, 1 for the second"
    );

    let mut second_received = 0;
    while broker.stats(&q).pending > 0 {
        for (session, consumer) in [(&one, &first), (&other, &second)] {
            if or_timeout(consumer.receive_no_wait())
                .await
                .unwrap()
                .is_some()
                && consumer.session().is_same(&other)
            {
                second_received += 1;
            }
            session.acknowledge().await.unwrap();
        }
    }
    assert!(second_received >= 5, "{second_received}");
    assert_eq!(broker.stats(&q).acknowledged, 20);
}

#[tokio::test]
async fn consumer_with_prefetch_one_receives_all_messages_in_every_ack_mode() {
    for mode in [Auto, Client, Transacted] {
        let broker = TestBroker::start();
        let q = queue("q");
        broker.send_numbered(&q, 30).await;
        let session = broker.session(mode).await;
        let consumer = session.create_consumer_with_prefetch(&q, 1).await.unwrap();
        for number in 1..=30 {
            assert_eq!(
                receive_summaries(&consumer, 1).await,
                first_deliveries(number..=number)
            );
            session.acknowledge().await.unwrap();
        }
        if mode == Transacted {
            session.commit().await.unwrap();
        }
        assert_eq!(broker.stats(&q).pending, 0, "{mode:?}");
    }
}

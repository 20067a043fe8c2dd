//! Tests the connection lifecycle: start, stop, close and cleanup.

use std::time::{Duration, Instant};

use corriere_broker::internal::BrokerInternals;
use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::internal::{ConsumerInternals, DeliveryInternals};
use corriere_core::provider::ProviderError;
use corriere_core::{ConnectionFactory, JmsError, Message};

use crate::support::{
    HANG_TIMEOUT, Log, TestBroker, eventually, first, first_deliveries, next, nth, or_timeout,
    queue, receive_summaries, run_other_tasks, send_text, try_receive_text,
};

#[tokio::test]
async fn no_message_is_received_until_the_connection_is_started() {
    let broker = TestBroker::start();
    let q = queue("q");
    let connection = broker
        .factory("jms.prefetchPolicy.all=10")
        .create_connection()
        .await
        .unwrap();
    let session = connection.create_session(Auto).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    broker.send_numbered(&q, 2).await;
    assert_eq!(try_receive_text(&consumer).await, None);
    assert!(consumer.has_buffered());
    connection.start().unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        first_deliveries(1..=2)
    );
}

#[tokio::test]
async fn listener_is_not_called_until_the_connection_is_started() {
    let broker = TestBroker::start();
    let q = queue("q");
    let connection = broker.factory("").create_connection().await.unwrap();
    let session = connection.create_session(Auto).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    consumer.set_message_listener(|_| async { Ok(()) }).unwrap();
    broker.send_numbered(&q, 1).await;
    run_other_tasks().await;
    assert_eq!(broker.stats(&q).acknowledged, 0);
    connection.start().unwrap();
    broker.wait_until(&q, |stats| stats.acknowledged == 1).await;
}

#[tokio::test]
async fn receiving_on_an_unstarted_connection_logs_one_warning() {
    const WARNING: &str = "is not started; call `connection.start()`";
    let (log, _guard) = Log::capture();
    let broker = TestBroker::start();
    let q = queue("q");
    let connection = broker.factory("").create_connection().await.unwrap();
    let session = connection.create_session(Auto).await.unwrap();
    let (one, other) = (
        session.create_consumer(&q).await.unwrap(),
        session.create_consumer(&q).await.unwrap(),
    );
    let started_at = Instant::now();
    let receives = tokio::spawn(async move { tokio::join!(one.receive(), other.receive()) });

    // Incoming messages must not postpone the warning.
    while log.lines_with(WARNING) == 0 {
        assert!(
            started_at.elapsed() < HANG_TIMEOUT,
            "incoming messages postponed the warning"
        );
        broker.send_numbered(&q, 1).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    assert!(
        started_at.elapsed() >= Duration::from_millis(500),
        "warned too early, after {:?}",
        started_at.elapsed()
    );

    run_other_tasks().await;
    assert_eq!(log.lines_with(WARNING), 1);
    connection.start().unwrap();
    let (one, other) = or_timeout(receives).await.unwrap();
    assert!(one.unwrap().is_some() && other.unwrap().is_some());
}

#[tokio::test]
async fn stopping_the_connection_does_not_discard_prefetched_messages() {
    let broker = TestBroker::start();
    let q = queue("q");
    let connection = broker.connect().await;
    let session = connection.create_session(Auto).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    broker.send_numbered(&q, 5).await;
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1)
    );

    connection.stop().unwrap();
    assert_eq!(try_receive_text(&consumer).await, None);
    assert_eq!(broker.stats(&q).in_flight, 4);
    for _ in 0..1_000 {
        connection.start().unwrap();
        connection.stop().unwrap();
    }

    connection.start().unwrap();
    assert_eq!(
        receive_summaries(&consumer, 4).await,
        first_deliveries(2..=5)
    );
}

#[tokio::test]
async fn starting_the_connection_wakes_all_pending_receives() {
    let broker = TestBroker::start();
    let q = queue("q");
    let connection = broker.factory("").create_connection().await.unwrap();
    let session = connection.create_session(Auto).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    broker.send_numbered(&q, 3).await;
    let receives = async { tokio::join!(next(&consumer), next(&consumer), next(&consumer)) };
    let start = async {
        run_other_tasks().await;
        connection.start().unwrap();
    };
    or_timeout(async { tokio::join!(receives, start) }).await;
    assert_eq!(broker.stats(&q).acknowledged, 3);
}

#[tokio::test]
async fn close_cascades_to_sessions_producers_and_consumers() {
    let broker = TestBroker::start();
    let q = queue("q");
    let connection = broker.connect().await;
    let (auto, transacted) = (
        connection.create_session(Auto).await.unwrap(),
        connection.create_session(Transacted).await.unwrap(),
    );
    let producer = auto.create_producer(Some(&q)).await.unwrap();
    let consumer = transacted.create_consumer(&q).await.unwrap();
    let idle = auto.create_consumer(&queue("idle")).await.unwrap();
    broker.send_numbered(&q, 3).await;
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1)
    );
    send_text(&transacted, &q, "never committed").await;

    let (waiting, closed) =
        or_timeout(async { tokio::join!(idle.receive(), connection.close()) }).await;
    closed.unwrap();
    assert_eq!(
        waiting.unwrap().map(|delivery| delivery.delivery_count()),
        None
    );
    assert!(!connection.is_open());
    let assert_closed =
        |error: JmsError| assert!(matches!(error, JmsError::IllegalState { .. }), "{error:?}");
    assert_closed(connection.start().unwrap_err());
    assert_closed(connection.stop().unwrap_err());
    assert_closed(connection.create_session(Auto).await.unwrap_err());
    assert_closed(auto.create_consumer(&q).await.unwrap_err());
    assert_closed(auto.create_producer(None).await.unwrap_err());
    assert_closed(
        producer
            .send(&Message::from_text("late"))
            .await
            .unwrap_err(),
    );
    assert_closed(consumer.receive().await.unwrap_err());
    assert_closed(transacted.commit().await.unwrap_err());

    assert_eq!(broker.stats(&q).in_flight, 0);
    assert_eq!(
        broker.drain(&q).await,
        [nth("m1", 2), first("m2"), first("m3")]
    );
}

#[tokio::test]
async fn close_is_idempotent() {
    let broker = TestBroker::start();
    let connection = broker.connect().await;
    let session = connection.create_session(Auto).await.unwrap();
    let producer = session.create_producer(None).await.unwrap();
    let consumer = session.create_consumer(&queue("q")).await.unwrap();
    for _ in 0..2 {
        consumer.close().await.unwrap();
        producer.close().await.unwrap();
    }
    for _ in 0..2 {
        session.close().await.unwrap();
    }
    for _ in 0..2 {
        connection.close().await.unwrap();
        session.close().await.unwrap();
        consumer.close().await.unwrap();
        producer.close().await.unwrap();
    }
}

#[tokio::test]
async fn closing_a_session_producer_or_consumer_succeeds_on_a_closed_connection() {
    let broker = TestBroker::start();
    let connection = broker.connect().await;
    let session = connection.create_session(Client).await.unwrap();
    let producer = session.create_producer(None).await.unwrap();
    let consumer = session.create_consumer(&queue("q")).await.unwrap();
    connection.close().await.unwrap();
    producer.close().await.unwrap();
    consumer.close().await.unwrap();
    session.close().await.unwrap();
}

#[tokio::test]
async fn url_with_an_unknown_option_unknown_broker_or_unknown_scheme_is_rejected() {
    let broker = TestBroker::start();
    let error = ConnectionFactory::from_url("vm://local?jms.redeliveryPolicy.maximumRedelivery=1")
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("jms.redeliveryPolicy.maximumRedelivery"),
        "{error}"
    );
    assert!(
        error
            .to_string()
            .contains("did you mean `jms.redeliveryPolicy.maximumRedeliveries`"),
        "{error}"
    );

    let absent = ConnectionFactory::from_url("vm://missing-broker").unwrap();
    let error = absent.create_connection().await.unwrap_err();
    assert!(
        matches!(error, JmsError::Provider(ProviderError::Unreachable { .. })),
        "{error:?}"
    );
    assert!(error.to_string().contains("vm://missing-broker"), "{error}");
    assert!(error.to_string().contains(broker.broker.name()), "{error}");

    let unknown_scheme = ConnectionFactory::from_url("carrier-pigeon://roof");
    assert!(
        unknown_scheme
            .unwrap_err()
            .to_string()
            .contains("carrier-pigeon")
    );
    let unknown_scheme = ConnectionFactory::from_url("pigeon://roof").unwrap();
    let error = unknown_scheme.create_connection().await.unwrap_err();
    assert!(
        error
            .to_string()
            .contains("no provider for scheme `pigeon:`; available: `"),
        "{error}"
    );
    assert!(error.to_string().contains("`vm:`"), "{error}");
}

#[tokio::test]
async fn connection_factory_can_be_created_before_the_broker_starts() {
    let factory = ConnectionFactory::from_url("vm://started-later").unwrap();
    assert!(factory.create_connection().await.is_err());
    let broker = corriere_broker::Broker::start(
        "started-later",
        crate::support::broker_config(),
        std::sync::Arc::new(corriere_broker_store::MemoryStore),
        corriere_core::Clock::system(),
    )
    .unwrap();
    factory.create_connection().await.unwrap();
    broker.stop();
}

#[tokio::test]
async fn dropping_all_handles_releases_broker_resources() {
    let broker = TestBroker::start();
    let (q, t) = (queue("q"), corriere_core::Destination::topic("t").unwrap());
    let connection = broker
        .factory("jms.clientID=me")
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    let session = connection.create_session(Transacted).await.unwrap();
    let producer = session.create_producer(Some(&q)).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    let subscriber = session.create_consumer(&t).await.unwrap();
    broker.send_numbered(&q, 4).await;
    broker.send(&t, ["no subscriber"]).await;
    let received = receive_summaries(&consumer, 2).await;
    assert_eq!(received, first_deliveries(1..=2));
    producer
        .send(&Message::from_text("never committed"))
        .await
        .unwrap();
    // Drop the connection and session before the producer and consumers.
    drop((connection, session));
    drop((subscriber, producer));
    assert_eq!(
        broker.stats(&q).in_flight,
        4,
        "the consumer keeps its session alive"
    );
    drop(consumer);

    let stats = broker.stats(&q);
    assert_eq!((stats.in_flight, stats.pending, stats.enqueued), (0, 4, 4));
    assert_eq!(broker.stats(&t).pending, 0);
    assert_eq!(
        broker.drain(&q).await,
        [nth("m1", 2), nth("m2", 2), first("m3"), first("m4")]
    );
    // Reusing the client id proves that the connection was closed.
    broker
        .factory("jms.clientID=me")
        .create_connection()
        .await
        .unwrap();
}

#[tokio::test]
async fn holding_a_delivery_keeps_its_session_open() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 1).await;
    let delivery = {
        let session = broker.session(Client).await;
        let consumer = session.create_consumer(&q).await.unwrap();
        next(&consumer).await
    };
    delivery.acknowledge().await.unwrap();
    assert!(delivery.is_settled());
    assert_eq!(broker.stats(&q).acknowledged, 1);
}

#[tokio::test]
async fn unpolled_future_has_no_effect() {
    let broker = TestBroker::start();
    let q = queue("q");
    let connection = broker.connect().await;
    let session = connection.create_session(Auto).await.unwrap();
    drop(session.create_consumer(&q));
    let (message, options) = (
        Message::from_text("unsent"),
        corriere_core::SendOptions::default(),
    );
    drop(session.send(&q, &message, &options));
    drop(connection.create_session(Transacted));
    assert_eq!(broker.broker.counts(&q), None);
}

#[tokio::test]
async fn pending_receives_fail_when_the_broker_stops() {
    let (log, _guard) = Log::capture();
    let broker = TestBroker::start();
    let q = queue("q");
    let connection = broker.connect().await;
    let session = connection.create_session(Client).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    let pulling = session.create_consumer_with_prefetch(&q, 0).await.unwrap();
    let listening = session.create_consumer(&queue("other")).await.unwrap();
    listening
        .set_message_listener(|_| async { Ok(()) })
        .unwrap();
    let stop = async {
        run_other_tasks().await;
        broker.broker.stop();
    };
    let (one, other, ()) =
        or_timeout(async { tokio::join!(consumer.receive(), pulling.receive(), stop) }).await;
    for outcome in [one, other] {
        assert_eq!(
            outcome.unwrap_err(),
            JmsError::Provider(ProviderError::ConnectionLost)
        );
    }

    assert!(!connection.is_open());
    let error = session
        .send(
            &q,
            &Message::from_text("late"),
            &corriere_core::SendOptions::default(),
        )
        .await;
    assert_eq!(
        error.unwrap_err(),
        JmsError::Provider(ProviderError::ConnectionLost)
    );
    assert_eq!(
        session.acknowledge().await.unwrap_err(),
        JmsError::Provider(ProviderError::ConnectionLost)
    );

    eventually("the log", || {
        let lines = log.lines_with("message listener stopped");
        if lines == 1 {
            Ok(())
        } else {
            Err(format!("{lines} lines"))
        }
    })
    .await;
    consumer.close().await.unwrap();
    session.close().await.unwrap();
    connection.close().await.unwrap();
}

//! Tests for durable topic subscriptions.

use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::provider::ProviderError;
use corriere_core::{AcknowledgeMode, ConsumerOptions, Destination, Error, Session};

use crate::support::{
    TestBroker, first_deliveries, next, or_timeout, queue, receive_summaries, try_receive_text,
};

fn topic() -> Destination {
    Destination::topic("prices").unwrap()
}

/// Creates a session on a new connection with the client id `auditor`.
async fn session(broker: &TestBroker, mode: AcknowledgeMode) -> Session {
    let connection = broker.factory("jms.clientID=auditor").create_connection().await.unwrap();
    connection.start().unwrap();
    connection.create_session(mode).await.unwrap()
}

#[tokio::test]
async fn durable_subscription_retains_messages_while_its_subscriber_is_offline() {
    let broker = TestBroker::start();
    let first = session(&broker, Auto).await;
    let consumer = first.create_durable_consumer(&topic(), "audit").await.unwrap();
    assert_eq!(consumer.prefetch(), 100);
    first.connection().close().await.unwrap();
    broker.send_numbered(&topic(), 3).await;
    let second = session(&broker, Auto).await;
    let consumer = second.create_durable_consumer(&topic(), "audit").await.unwrap();
    assert_eq!(receive_summaries(&consumer, 3).await, first_deliveries(1..=3));
    second.connection().close().await.unwrap();
    let third = session(&broker, Auto).await;
    let consumer = third.create_durable_consumer(&topic(), "audit").await.unwrap();
    assert_eq!(try_receive_text(&consumer).await, None);
}

#[tokio::test]
async fn unsubscribing_an_unknown_name_fails_and_suggests_a_similar_name() {
    let broker = TestBroker::start();
    let session = session(&broker, Auto).await;
    drop(session.create_durable_consumer(&topic(), "audit").await.unwrap());
    match session.unsubscribe("audti").await.unwrap_err() {
        Error::Provider(ProviderError::UnknownSubscription { name, client_id, nearest }) => {
            assert_eq!((name.as_str(), client_id.as_str()), ("audti", "auditor"));
            assert_eq!(nearest.as_deref(), Some("audit"));
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn unsubscribe_fails_while_subscription_in_use() {
    let broker = TestBroker::start();
    let session = session(&broker, Transacted).await;
    let consumer = session.create_durable_consumer(&topic(), "audit").await.unwrap();
    let assert_in_use = |error: Error| {
        assert!(matches!(error, Error::Provider(ProviderError::SubscriptionInUse { .. })), "{error:?}");
    };
    assert_in_use(session.unsubscribe("audit").await.unwrap_err());
    broker.send_numbered(&topic(), 2).await;
    next(&consumer).await;
    consumer.close().await.unwrap();
    // The open transaction still holds the message.
    assert_in_use(session.unsubscribe("audit").await.unwrap_err());
    session.commit().await.unwrap();
    let second = session.create_durable_consumer(&topic(), "audit").await.unwrap();
    assert_eq!(receive_summaries(&second, 1).await, [crate::support::first("m2")]);
    session.commit().await.unwrap();
    second.close().await.unwrap();
    session.unsubscribe("audit").await.unwrap();
    broker.send_numbered(&topic(), 1).await;
    let recreated = session.create_durable_consumer(&topic(), "audit").await.unwrap();
    assert_eq!(try_receive_text(&recreated).await, None, "the recreated subscription starts empty");
}

#[tokio::test]
async fn durable_consumer_requires_a_non_temporary_topic_and_a_valid_subscription_name() {
    let broker = TestBroker::start();
    let session = session(&broker, Auto).await;
    let temporary = session.create_temporary_topic().await.unwrap();
    for destination in [&queue("q"), temporary.destination()] {
        let error = session.create_durable_consumer(destination, "audit").await.unwrap_err();
        assert!(matches!(error, Error::Provider(ProviderError::InvalidDestination { .. })), "{error:?}");
    }
    for name in ["", "a\nb", &"n".repeat(1_025)] {
        let error = session.create_durable_consumer(&topic(), name).await.unwrap_err();
        assert!(
            matches!(error, Error::IllegalState { operation: "create_durable_consumer", .. }),
            "{error:?}"
        );
        let error = session.unsubscribe(name).await.unwrap_err();
        assert!(matches!(error, Error::IllegalState { operation: "unsubscribe", .. }), "{error:?}");
        assert!(!error.to_string().contains('\n') && error.to_string().len() < 200, "{error}");
    }
    assert!(broker.broker.durable_subscriptions().is_empty());
}

#[tokio::test]
async fn invalid_client_id_is_rejected_before_connecting() {
    let broker = TestBroker::start();
    for (id, expected) in [
        ("a\nb", "invalid client id `a\\nb`: it contains a control character"),
        (" ", "invalid client id ` `: it is empty"),
        (&"i".repeat(1_025), "…`: it is longer than 1,024 bytes"),
    ] {
        let error = broker.factory("").with_client_id(id).create_connection().await.unwrap_err();
        assert!(matches!(error, Error::IllegalState { operation: "create_connection", .. }), "{error:?}");
        assert!(error.to_string().contains(expected), "{error}");
    }
}

/// This behaviour is required by Jakarta Messaging 3.1, section 8.3.3.
#[tokio::test]
async fn resubscribing_with_a_different_topic_recreates_the_durable_subscription() {
    let broker = TestBroker::start();
    let session = session(&broker, Auto).await;
    drop(session.create_durable_consumer(&topic(), "audit").await.unwrap());
    broker.send_numbered(&topic(), 2).await;
    let other = Destination::topic("other").unwrap();
    let consumer = session.create_durable_consumer(&other, "audit").await.unwrap();
    broker.send_numbered(&other, 1).await;
    assert_eq!(receive_summaries(&consumer, 1).await, first_deliveries(1..=1));
    assert_eq!(try_receive_text(&consumer).await, None);
    consumer.close().await.unwrap();
    let consumer = session.create_durable_consumer(&topic(), "audit").await.unwrap();
    assert_eq!(try_receive_text(&consumer).await, None, "recreating the subscription discarded its messages");
}

#[tokio::test]
async fn reconnecting_subscriber_gets_each_message_once_in_order() {
    let broker = TestBroker::start();
    let first = session(&broker, Auto).await;
    drop(first.create_durable_consumer(&topic(), "audit").await.unwrap());
    first.connection().close().await.unwrap();
    let sender = broker.session(Auto).await;
    let mut seen = Vec::new();
    let mut sent = 0;
    while seen.len() < 30 {
        for _ in 0..4 {
            if sent < 30 {
                sent += 1;
                crate::support::send_text(&sender, &topic(), &format!("m{sent}")).await;
            }
        }
        let session = session(&broker, Auto).await;
        let options = ConsumerOptions { prefetch: Some(5), ..ConsumerOptions::default() };
        let consumer = session.create_durable_consumer_with(&topic(), "audit", &options).await.unwrap();
        seen.extend(receive_summaries(&consumer, 2).await);
        or_timeout(session.connection().close()).await.unwrap();
    }
    assert_eq!(seen, first_deliveries(1..=30));
}

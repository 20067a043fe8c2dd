//! Tests for durable topic subscriptions.

use corriere_broker::internal::BrokerInternals;
use corriere_core::AcknowledgeMode::Auto;
use corriere_core::provider::ProviderError;
use corriere_core::{AcknowledgeMode, Destination, JmsError, Session};

use crate::support::{TestBroker, first_deliveries, queue, receive_summaries, try_receive_text};

fn topic() -> Destination {
    Destination::topic("prices").unwrap()
}

/// Creates a session on a new connection with the client id `auditor`.
async fn session(broker: &TestBroker, mode: AcknowledgeMode) -> Session {
    let connection = broker
        .factory("jms.clientID=auditor")
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    connection.create_session(mode).await.unwrap()
}

#[tokio::test]
async fn durable_subscription_retains_messages_while_its_subscriber_is_offline() {
    let broker = TestBroker::start();
    let first = session(&broker, Auto).await;
    let consumer = first
        .create_durable_consumer(&topic(), "audit")
        .await
        .unwrap();
    assert_eq!(consumer.prefetch(), 100);

    first.connection().close().await.unwrap();
    broker.send_numbered(&topic(), 3).await;
    let second = session(&broker, Auto).await;
    let consumer = second
        .create_durable_consumer(&topic(), "audit")
        .await
        .unwrap();
    assert_eq!(
        receive_summaries(&consumer, 3).await,
        first_deliveries(1..=3)
    );

    second.connection().close().await.unwrap();
    let third = session(&broker, Auto).await;
    let consumer = third
        .create_durable_consumer(&topic(), "audit")
        .await
        .unwrap();
    assert_eq!(try_receive_text(&consumer).await, None);
}

#[tokio::test]
async fn durable_consumer_requires_a_non_temporary_topic_and_a_valid_subscription_name() {
    let broker = TestBroker::start();
    let session = session(&broker, Auto).await;
    let temporary = session.create_temporary_topic().await.unwrap();
    for destination in [&queue("q"), temporary.destination()] {
        let error = session
            .create_durable_consumer(destination, "audit")
            .await
            .unwrap_err();
        assert!(
            matches!(
                error,
                JmsError::Provider(ProviderError::InvalidDestination { .. })
            ),
            "{error:?}"
        );
    }

    for name in ["", "a\nb", &"n".repeat(1_025)] {
        let error = session
            .create_durable_consumer(&topic(), name)
            .await
            .unwrap_err();
        assert!(
            matches!(
                error,
                JmsError::IllegalState {
                    operation: "create_durable_consumer",
                    ..
                }
            ),
            "{error:?}"
        );
        let error = session.unsubscribe(name).await.unwrap_err();
        assert!(
            matches!(
                error,
                JmsError::IllegalState {
                    operation: "unsubscribe",
                    ..
                }
            ),
            "{error:?}"
        );
        assert!(
            !error.to_string().contains('\n') && error.to_string().len() < 200,
            "{error}"
        );
    }
    assert!(broker.broker.durable_subscriptions().is_empty());
}

#[tokio::test]
async fn invalid_client_id_is_rejected_before_connecting() {
    let broker = TestBroker::start();
    for (id, expected) in [
        (
            "a\nb",
            "invalid client id `a\\nb`: it contains a control character",
        ),
        (" ", "invalid client id ` `: it is empty"),
        (&"i".repeat(1_025), "…`: it is longer than 1,024 bytes"),
    ] {
        let error = broker
            .factory("")
            .with_client_id(id)
            .create_connection()
            .await
            .unwrap_err();
        assert!(
            matches!(
                error,
                JmsError::IllegalState {
                    operation: "create_connection",
                    ..
                }
            ),
            "{error:?}"
        );
        assert!(error.to_string().contains(expected), "{error}");
    }
}

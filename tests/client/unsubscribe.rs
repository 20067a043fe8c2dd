//! Tests for deleting durable subscriptions.

use corriere_broker::internal::BrokerInternals;
use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::provider::ProviderError;
use corriere_core::{AcknowledgeMode, Destination, JmsError, Session};

use crate::support::{
    TestBroker, first, first_deliveries, nth, or_timeout, receive_summaries, send_text,
    try_receive_text,
};

fn topic() -> Destination {
    Destination::topic("news").unwrap()
}

/// Creates a session on a new connection with the client id `reader`.
async fn reader(broker: &TestBroker, mode: AcknowledgeMode) -> Session {
    let factory = broker.factory("jms.clientID=reader&jms.prefetchPolicy.all=10");
    let connection = or_timeout(factory.create_connection()).await.unwrap();
    connection.start().unwrap();
    connection.create_session(mode).await.unwrap()
}

fn assert_in_use(outcome: Result<(), JmsError>) {
    match outcome.unwrap_err() {
        JmsError::Provider(ProviderError::SubscriptionInUse {
            name,
            client_id,
            holder,
        }) => {
            assert_eq!((name.as_str(), client_id.as_str()), ("daily", "reader"));
            assert!(!holder.is_empty());
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn unsubscribe_fails_while_a_transaction_is_open() {
    for commits in [true, false] {
        let broker = TestBroker::start();
        let session = reader(&broker, Transacted).await;
        let consumer = session
            .create_durable_consumer(&topic(), "daily")
            .await
            .unwrap();
        broker.send_numbered(&topic(), 2).await;
        assert_eq!(
            receive_summaries(&consumer, 1).await,
            first_deliveries(1..=1)
        );
        // The transaction still holds the message after the consumer closes.
        consumer.close().await.unwrap();
        assert_in_use(or_timeout(session.unsubscribe("daily")).await);
        send_text(&session, &topic(), "m3").await;
        if commits {
            session.commit().await.unwrap();
        } else {
            session.rollback().await.unwrap();
        }
        let consumer = session
            .create_durable_consumer(&topic(), "daily")
            .await
            .unwrap();
        let expected = if commits {
            vec![first("m2"), first("m3")]
        } else {
            vec![nth("m1", 2), first("m2")]
        };
        assert_eq!(
            receive_summaries(&consumer, 2).await,
            expected,
            "commits: {commits}"
        );
        assert_eq!(try_receive_text(&consumer).await, None);
        session.commit().await.unwrap();
        consumer.close().await.unwrap();
        or_timeout(session.unsubscribe("daily")).await.unwrap();
        assert!(broker.broker.durable_subscriptions().is_empty());
    }
}

#[tokio::test]
async fn durable_subscribe_and_unsubscribe_fail_without_a_client_id_but_leave_the_session_usable() {
    let broker = TestBroker::start();
    let session = broker.session(Auto).await;
    for error in [
        or_timeout(session.create_durable_consumer(&topic(), "daily"))
            .await
            .map(drop)
            .unwrap_err(),
        or_timeout(session.unsubscribe("daily")).await.unwrap_err(),
    ] {
        assert!(matches!(error, JmsError::IllegalState { .. }), "{error:?}");
        assert!(error.to_string().contains("jms.clientID"), "{error}");
    }

    assert!(broker.broker.durable_subscriptions().is_empty());
    broker.send(&topic(), ["m1"]).await;
    let consumer = session.create_consumer(&topic()).await.unwrap();
    broker.send(&topic(), ["m2"]).await;
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        [first("m2")],
        "the session is usable"
    );
}

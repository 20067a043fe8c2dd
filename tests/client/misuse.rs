//! Tests that misusing the API returns a typed error and leaves the session usable.

use corriere_core::AcknowledgeMode::{Auto, Client, DupsOk, Individual, Transacted};
use corriere_core::provider::{
    Capabilities, Capability, ProviderConnection, ProviderError, ProviderScheme,
};
use corriere_core::{ConnectionFactory, JmsError, Message, MessageError, Priority, SendOptions};
use corriere_tests::interceptor::{Interceptor, intercepted_provider};

use crate::support::{TestBroker, first, next, queue, receive_summaries, send_text};

fn assert_illegal_state(error: &JmsError, fragment: &str) {
    assert!(matches!(error, JmsError::IllegalState { .. }), "{error:?}");
    assert!(error.to_string().contains(fragment), "{error}");
}

#[tokio::test]
async fn commit_and_rollback_require_transacted_session() {
    let broker = TestBroker::start();
    let q = queue("q");
    for mode in [Auto, Client] {
        let session = broker.session(mode).await;
        assert_illegal_state(
            &session.commit().await.unwrap_err(),
            "commit failed: the session is not transacted",
        );
        assert_illegal_state(
            &session.rollback().await.unwrap_err(),
            "rollback failed: the session is not transacted",
        );
        send_text(&session, &q, "m").await;
    }
    assert_eq!(broker.drain(&q).await, [first("m"), first("m")]);
}

#[tokio::test]
async fn recover_is_rejected_in_transacted_session() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 1).await;
    let session = broker.session(Transacted).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let m1 = next(&consumer).await;
    assert_illegal_state(&session.recover().await.unwrap_err(), "roll back instead");
    // JMS specifies that a transacted session ignores `acknowledge`.
    session.acknowledge().await.unwrap();
    m1.acknowledge().await.unwrap();
    assert_eq!(broker.stats(&q).acknowledged, 0);
    session.commit().await.unwrap();
    assert_eq!(broker.stats(&q).acknowledged, 1);
}

#[tokio::test]
async fn empty_transaction_can_commit_or_roll_back() {
    let broker = TestBroker::start();
    let session = broker.session(Transacted).await;
    for _ in 0..3 {
        session.commit().await.unwrap();
        session.rollback().await.unwrap();
    }
}

#[tokio::test]
async fn send_with_missing_or_conflicting_destination_fails() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let producer = session.create_producer(None).await.unwrap();
    let error = producer.send(&Message::from_text("m")).await.unwrap_err();
    assert!(
        matches!(
            &error,
            JmsError::Provider(ProviderError::InvalidDestination { .. })
        ),
        "{error:?}"
    );

    producer
        .send_with(Some(&q), &Message::from_text("m"), &SendOptions::default())
        .await
        .unwrap();
    let bound = session.create_producer(Some(&q)).await.unwrap();
    let conflicting = bound
        .send_with(
            Some(&queue("other")),
            &Message::from_text("m"),
            &SendOptions::default(),
        )
        .await;
    assert_illegal_state(
        &conflicting.unwrap_err(),
        "the producer is bound to queue://q",
    );

    bound
        .send_with(Some(&q), &Message::from_text("m"), &SendOptions::default())
        .await
        .unwrap();
    assert_eq!(broker.stats(&q).enqueued, 2);
    assert_eq!(broker.stats(&queue("other")).enqueued, 0);
}

#[test]
fn priority_above_nine_is_rejected() {
    for level in [10, 255] {
        assert!(
            matches!(Priority::new(level), Err(MessageError::Priority { level: found, .. }) if found == level)
        );
    }
}

#[tokio::test]
async fn using_a_closed_resource_returns_an_error_that_names_the_resource() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let producer = session.create_producer(Some(&q)).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    producer.close().await.unwrap();
    assert_illegal_state(
        &producer.send(&Message::from_text("m")).await.unwrap_err(),
        "the producer is closed",
    );
    consumer.close().await.unwrap();
    assert_illegal_state(
        &consumer.receive().await.unwrap_err(),
        "the consumer is closed",
    );
    assert_illegal_state(
        &consumer.receive_no_wait().await.unwrap_err(),
        "the consumer is closed",
    );
    assert_illegal_state(
        &consumer.receive_unacked().await.unwrap_err(),
        "the consumer is closed",
    );
    assert_illegal_state(
        &consumer
            .set_message_listener(|_| async { Ok(()) })
            .unwrap_err(),
        "the consumer is closed",
    );
    send_text(&session, &q, "m").await;
    let new_consumer = session.create_consumer(&q).await.unwrap();
    assert_eq!(receive_summaries(&new_consumer, 1).await, [first("m")]);

    session.close().await.unwrap();
    assert_illegal_state(
        &session.acknowledge().await.unwrap_err(),
        "the session is closed",
    );
    assert_illegal_state(
        &session.recover().await.unwrap_err(),
        "the session is closed",
    );
    assert_illegal_state(
        &session.commit().await.unwrap_err(),
        "the session is closed",
    );
    assert_illegal_state(
        &session.rollback().await.unwrap_err(),
        "the session is closed",
    );
    assert_illegal_state(
        &session.create_consumer(&q).await.unwrap_err(),
        "the session is closed",
    );
    assert_illegal_state(
        &session.create_producer(None).await.unwrap_err(),
        "the session is closed",
    );
    let send = session
        .send(&q, &Message::from_text("m"), &SendOptions::default())
        .await;
    assert_illegal_state(&send.unwrap_err(), "the session is closed");
    assert_illegal_state(&new_consumer.receive().await.unwrap_err(), "is closed");
    let other = session.connection().create_session(Auto).await.unwrap();
    send_text(&other, &q, "m").await;
    session.connection().close().await.unwrap();
    assert_illegal_state(&other.create_producer(None).await.unwrap_err(), "is closed");
}

#[tokio::test]
async fn client_rejects_features_that_the_provider_does_not_support() {
    let broker = TestBroker::start();
    let factory =
        ConnectionFactory::from_url(&format!("minimal://{}", broker.broker.name())).unwrap();
    let connection = factory.create_connection().await.unwrap();
    for (mode, capability) in [
        (DupsOk, Capability::DupsOkAcknowledge),
        (Individual, Capability::IndividualAcknowledge),
    ] {
        let error = connection.create_session(mode).await.unwrap_err();
        assert_eq!(error, JmsError::Unsupported(capability));
        assert!(
            error.to_string().contains(&capability.to_string()),
            "{error}"
        );
    }

    let session = connection.create_session(Auto).await.unwrap();
    let browser = session.create_browser(&queue("q")).await.unwrap_err();
    assert_eq!(browser, JmsError::Unsupported(Capability::Browse));
    for rejected in [
        session.create_temporary_queue().await,
        session.create_temporary_topic().await,
    ] {
        assert_eq!(
            rejected.unwrap_err(),
            JmsError::Unsupported(Capability::TemporaryDestinations)
        );
    }
    assert!(broker.broker.destinations().is_empty());
    send_text(&session, &queue("q"), "m").await;
}

inventory::submit! {
    ProviderScheme { scheme: "minimal", open: |name| intercepted_provider(name, || NoCapabilities) }
}

/// A provider wrapper that reports no optional capabilities.
#[derive(Debug)]
struct NoCapabilities;

impl Interceptor for NoCapabilities {
    fn capabilities(&self, _: &dyn ProviderConnection) -> Capabilities {
        Capabilities::default()
    }
}

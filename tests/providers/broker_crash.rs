//! Tests how the client behaves when the broker is killed.

use corriere_core::AcknowledgeMode::{Client, Transacted};
use corriere_core::provider::ProviderError;
use corriere_core::{JmsError, Message, SendOptions};

use crate::peer::{IMMEDIATE_REDELIVERY, Peer, next, or_timeout};

fn assert_lost<T: std::fmt::Debug>(outcome: Result<T, JmsError>) {
    match outcome.unwrap_err() {
        JmsError::Provider(error) => assert!(error.ends_connection(), "{error}"),
        other => panic!("{other}"),
    }
}

#[tokio::test]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn broker_crash_causes_pending_and_subsequent_client_calls_to_fail() {
    let (peer, broker) = Peer::dedicated_activemq();
    let q = peer.queue("q");
    peer.send_numbered(&q, 1).await;
    let connection = peer.connect(IMMEDIATE_REDELIVERY).await;
    let session = or_timeout(connection.create_session(Client)).await.unwrap();
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let pulling = or_timeout(session.create_consumer_with_prefetch(&peer.queue("other"), 0))
        .await
        .unwrap();
    let transacted = or_timeout(connection.create_session(Transacted))
        .await
        .unwrap();
    or_timeout(transacted.send(&q, &Message::from_text("m"), &SendOptions::default()))
        .await
        .unwrap();
    let received = next(&consumer).await;
    let waiting = async {
        let (one, other) = tokio::join!(consumer.receive(), pulling.receive());
        assert_lost(one);
        assert_lost(other);
    };
    let kill = async {
        tokio::task::yield_now().await;
        broker.kill();
    };
    or_timeout(async { tokio::join!(waiting, kill) }).await;
    assert!(!connection.is_open());
    assert_lost(
        or_timeout(session.send(&q, &Message::from_text("m"), &SendOptions::default())).await,
    );
    assert_lost(or_timeout(received.acknowledge()).await);
    assert_lost(or_timeout(transacted.commit()).await);
    assert_lost(or_timeout(connection.create_session(Client)).await);

    or_timeout(connection.close()).await.unwrap();
    let rejected = or_timeout(peer.factory("").create_connection())
        .await
        .unwrap_err();
    assert!(
        matches!(
            rejected,
            JmsError::Provider(ProviderError::Unreachable { .. })
        ),
        "{rejected}"
    );
}

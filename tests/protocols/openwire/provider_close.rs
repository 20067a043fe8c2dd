//! Tests of consumers that are closed by the provider.

use std::sync::Arc;

use corriere_activemq::Structure;
use corriere_activemq::structures::{ConsumerId, MessagePull, RemoveInfo};
use corriere_core::provider::{Dispatch, Event, ProviderError};
use corriere_core::{Message, SubscriptionId};

use crate::openwire::log::{capture_warnings, logged};
use crate::openwire::mock_provider::MockProvider;
use crate::openwire::peer::{Peer, queue};

/// Makes the mock provider end the most recently opened subscription. Asserts that the acceptor
/// asks the client to close `consumer`.
async fn close_from_provider(mock: &MockProvider, peer: &mut Peer, consumer: &ConsumerId) {
    let subscription = *mock.opened.lock().unwrap().last().unwrap();
    let reason = "its queue was removed".to_owned();
    let error = ProviderError::InvalidDestination {
        destination: "queue://orders".to_owned(),
        reason,
    };
    mock.notify(Event::SubscriptionEnded {
        subscription,
        error,
    });
    let Structure::ConsumerControl(control) = peer.next().await else {
        panic!("expected ConsumerControl")
    };
    assert_eq!(
        (control.consumer_id.as_ref(), control.close),
        (Some(consumer), true)
    );
}

fn dispatch(subscription: SubscriptionId) -> Dispatch {
    Dispatch {
        subscription,
        number: 1,
        epoch: 0,
        message: Arc::new(Message::from_text("x")),
        delivery_count: 1,
        is_last_attempt: false,
    }
}

#[tokio::test]
async fn client_can_still_remove_a_consumer_that_the_provider_has_closed() {
    capture_warnings();
    let (mock, _acceptor, mut peer) = MockProvider::start_with_client().await;
    peer.session(1).await;
    for _ in 0..3 {
        let consumer = peer.consumer((1, 1), &queue("orders"), 10).await;
        close_from_provider(&mock, &mut peer, &consumer).await;
        // These commands were already in flight when the client was notified.
        peer.request(MessagePull {
            consumer_id: consumer.clone(),
            ..Default::default()
        })
        .await;
        peer.request(Peer::remove_info(consumer.clone(), -1)).await;
        let (_, reason) = peer.expect_rejection(Peer::remove_info(consumer, -1)).await;
        assert!(reason.starts_with("unknown consumer"), "{reason}");
    }

    assert_eq!(mock.opened.lock().unwrap().len(), 3);
    assert!(
        mock.closed.lock().unwrap().is_empty(),
        "provider should not be asked to close them again"
    );
    assert!(logged().contains("cannot use queue://orders: its queue was removed"));
}

#[tokio::test]
async fn consumer_id_can_be_reused_after_the_provider_closes_the_consumer() {
    let (mock, _acceptor, mut peer) = MockProvider::start_with_client().await;
    peer.session(1).await;
    for round in 1..=2 {
        let consumer = peer.consumer((1, 1), &queue("orders"), 10).await;
        let subscription = {
            let opened = mock.opened.lock().unwrap();
            assert_eq!(opened.len(), round, "a new subscription should be opened");
            *opened.last().unwrap()
        };
        mock.deliver(dispatch(subscription));
        peer.dispatches(&["x"]).await;
        close_from_provider(&mock, &mut peer, &consumer).await;
        // Late deliveries are dropped.
        mock.deliver(dispatch(subscription));
        assert!(peer.is_idle().await);
    }

    peer.request(Peer::remove_info(peer.session_id(1), -1))
        .await;
    peer.request(RemoveInfo {
        object_id: Some(peer.connection.clone().into()),
        ..Default::default()
    })
    .await;
}

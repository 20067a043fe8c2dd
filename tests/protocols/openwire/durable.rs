//! Tests of durable subscriptions with a third-party client.

use std::sync::Arc;

use corriere_activemq::Structure;
use corriere_activemq::structures::{
    ConnectionInfo, ConsumerControl, ConsumerInfo, MessageDispatch, RemoveSubscriptionInfo,
};
use corriere_broker_openwire::acceptor::Acceptor;
use corriere_core::provider::{Capability, Dispatch, ProviderError};
use corriere_core::{Message, MessageId};

use crate::openwire::log::{capture_warnings, logged};
use crate::openwire::mock_provider::MockProvider;
use crate::openwire::peer::{Peer, sequence_of, topic};
use crate::openwire::server::Server;

/// Connects with the given client id and opens session 1.
async fn client(acceptor: &Acceptor, client_id: Option<&str>) -> Peer {
    let mut peer = Peer::handshake(acceptor.local_address()).await;
    let client_id = client_id.map(Into::into);
    peer.request(ConnectionInfo {
        client_id,
        ..peer.connection_info()
    })
    .await;
    peer.session(1).await;
    peer
}

fn durable(peer: &Peer, value: i64, name: &str) -> ConsumerInfo {
    let plain = peer.consumer_info((1, value), &topic("prices"), 100);
    ConsumerInfo {
        subscription_name: Some(name.into()),
        ..plain
    }
}

fn unsubscribe(name: &str, client_id: Option<&str>) -> RemoveSubscriptionInfo {
    RemoveSubscriptionInfo {
        subscription_name: Some(name.into()),
        client_id: client_id.map(Into::into),
        ..Default::default()
    }
}

#[tokio::test]
async fn subscribe_and_unsubscribe_commands_are_forwarded_to_the_provider() {
    let (mock, acceptor) = MockProvider::start(&[Capability::DurableSubscriptions]).await;
    let mut peer = client(&acceptor, Some("billing")).await;
    peer.request(ConsumerInfo {
        no_local: true,
        ..durable(&peer, 1, "audit")
    })
    .await;
    let subscribe = mock.last_opened();
    assert_eq!(
        (
            subscribe.kind.durable_name().map(|it| &**it),
            subscribe.no_local
        ),
        (Some("audit"), true)
    );

    // Some clients send an empty name for a non-durable consumer.
    peer.request(durable(&peer, 2, "")).await;
    assert_eq!(mock.last_opened().kind.name(), None);
    mock.take_commands();
    for client_id in [Some("billing"), Some(""), None] {
        peer.request(unsubscribe("audit", client_id)).await;
        assert_eq!(
            mock.take_commands(),
            ["Unsubscribe { name: \"audit\", is_shared: false }"]
        );
    }
}

#[tokio::test]
async fn provider_errors_are_mapped_to_the_same_exceptions_as_in_activemq() {
    let (mock, acceptor) = MockProvider::start(&[Capability::DurableSubscriptions]).await;
    let mut peer = client(&acceptor, Some("billing")).await;
    let (name, client_id) = ("audit".to_owned(), "billing".to_owned());
    let in_use = ProviderError::SubscriptionInUse {
        name: name.clone(),
        client_id: client_id.clone(),
        holder: "connection ID:a".to_owned(),
    };
    let in_use_message = "Durable consumer is in use for client: billing and subscriptionName: audit; it is used by connection ID:a";
    mock.fail_next(in_use.clone());
    let (class, message) = peer.expect_rejection(durable(&peer, 1, "audit")).await;
    assert_eq!(
        (class.as_str(), message.as_str()),
        ("javax.jms.JMSException", in_use_message)
    );

    mock.fail_next(in_use);
    let (class, message) = peer.expect_rejection(unsubscribe("audit", None)).await;
    assert_eq!(
        (class.as_str(), message.as_str()),
        ("javax.jms.JMSException", in_use_message)
    );

    mock.fail_next(ProviderError::UnknownSubscription {
        name,
        client_id,
        nearest: None,
    });
    let (class, message) = peer.expect_rejection(unsubscribe("audit", None)).await;
    assert_eq!(
        (class.as_str(), message.as_str()),
        (
            "javax.jms.InvalidDestinationException",
            "No durable subscription exists for clientID: billing and subscriptionName: audit"
        )
    );

    mock.fail_next(ProviderError::NoClientId {
        name: "audit".to_owned(),
    });
    assert_eq!(
        peer.expect_rejection(durable(&peer, 1, "audit")).await.0,
        "javax.jms.IllegalStateException"
    );
    // The rejected consumer's id is free, and the connection is still usable.
    peer.request(durable(&peer, 1, "audit")).await;
}

#[tokio::test]
async fn client_cannot_remove_the_durable_subscription_of_another_client() {
    let (mock, acceptor) = MockProvider::start(&[Capability::DurableSubscriptions]).await;
    for client_id in [Some("billing"), None] {
        let mut peer = client(&acceptor, client_id).await;
        let (class, message) = peer
            .expect_rejection(unsubscribe("audit", Some("shipping")))
            .await;
        assert_eq!(class, "javax.jms.InvalidDestinationException");
        assert!(
            message.contains("of client `shipping` cannot be removed by"),
            "{message}"
        );
    }
    assert!(
        mock.take_commands()
            .iter()
            .all(|command| !command.contains("Unsubscribe"))
    );
}

#[tokio::test]
async fn durable_subscription_commands_fail_if_the_provider_does_not_support_them() {
    let (mock, acceptor) = MockProvider::start(&[]).await;
    let mut peer = client(&acceptor, Some("billing")).await;
    let (class, message) = peer.expect_rejection(durable(&peer, 1, "audit")).await;
    assert_eq!(class, "javax.jms.JMSException");
    assert_eq!(
        message,
        "cannot subscribe to `audit`: durable subscriptions are not supported"
    );
    let (class, message) = peer.expect_rejection(unsubscribe("audit", None)).await;
    assert_eq!(class, "javax.jms.InvalidDestinationException");
    assert_eq!(
        message,
        "cannot remove `audit`: durable subscriptions are not supported"
    );
    assert_eq!(mock.take_commands(), [""; 0]);
}

#[tokio::test]
async fn closing_a_session_reports_the_last_delivered_message_of_each_consumer() {
    let (mock, acceptor) = MockProvider::start(&[Capability::DurableSubscriptions]).await;
    let mut peer = client(&acceptor, Some("billing")).await;
    peer.request(durable(&peer, 1, "audit")).await;
    let audit = mock.last_opened().subscription;
    peer.consumer((1, 2), &topic("prices"), 10).await;
    let plain = mock.last_opened().subscription;
    let dispatch = |subscription, number| {
        let mut message = Message::from_text("x");
        message.headers_mut().message_id = Some(MessageId::new("ID:p:1:1".into(), number));
        let message = Arc::new(message);
        Dispatch {
            subscription,
            number,
            epoch: 0,
            message,
            delivery_count: 1,
            is_last_attempt: false,
        }
    };
    for (subscription, number) in [(audit, 1), (audit, 2), (plain, 1), (audit, 3)] {
        mock.deliver(dispatch(subscription, number));
    }

    let dispatches = peer.dispatches(&["x", "x", "x", "x"]).await;
    mock.take_commands();
    peer.request(Peer::remove_info(
        peer.session_id(1),
        sequence_of(&dispatches[2]),
    ))
    .await;
    let closed = mock.take_commands();
    for expected in [
        format!("Acceptor(AbortSubscription {{ subscription: {audit:?}, last_delivered: 2,"),
        format!("Acceptor(AbortSubscription {{ subscription: {plain:?}, last_delivered: 1,"),
    ] {
        assert!(
            closed.iter().any(|command| command.starts_with(&expected)),
            "{expected}: {closed:?}"
        );
    }
}

/// Connects with the client id `billing` and opens the durable subscription `audit`. The session
/// and the consumer both have id 1.
async fn subscriber(server: &Server) -> Peer {
    let mut peer = server.peer().await;
    let client_id = Some("billing".into());
    peer.request(ConnectionInfo {
        client_id,
        ..peer.connection_info()
    })
    .await;
    peer.session(1).await;
    peer.request(durable(&peer, 1, "audit")).await;
    peer
}

async fn publisher(server: &Server) -> Peer {
    let mut peer = server.client().await;
    peer.open_and_send(&topic("prices"), &[]).await;
    peer
}

fn counters(dispatches: &[MessageDispatch]) -> Vec<i32> {
    dispatches
        .iter()
        .map(|dispatch| dispatch.redelivery_counter)
        .collect()
}

#[tokio::test]
async fn closing_a_consumer_increments_delivery_counts_up_to_the_last_delivered_sequence_id() {
    type Last = fn(&[MessageDispatch]) -> i64;
    let cases: [(&str, Last, [i32; 3]); 4] = [
        (
            "the second",
            |dispatches| sequence_of(&dispatches[1]),
            [1, 1, 0],
        ),
        ("none", |_| -1, [0, 0, 0]),
        ("unknown", |_| -2, [1, 1, 1]),
        ("all of them", |_| i64::MAX, [1, 1, 1]),
    ];
    for (case, last, expected) in cases {
        let server = Server::start().await;
        let mut peer = subscriber(&server).await;
        publisher(&server)
            .await
            .send(&topic("prices"), &["1", "2", "3"])
            .await;
        let dispatches = peer.dispatches(&["1", "2", "3"]).await;
        let consumer = dispatches[0].consumer_id.clone();
        peer.request(Peer::remove_info(consumer, last(&dispatches)))
            .await;
        // Resubscribe in the same session.
        peer.request(durable(&peer, 2, "audit")).await;
        assert_eq!(
            counters(&peer.dispatches(&["1", "2", "3"]).await),
            expected,
            "{case}"
        );
    }
}

#[tokio::test]
async fn unacked_messages_are_redelivered_after_disconnect() {
    let server = Server::start().await;
    let mut peer = subscriber(&server).await;
    let mut publisher = publisher(&server).await;
    publisher.send(&topic("prices"), &["1", "2", "3"]).await;
    let dispatches = peer.dispatches(&["1", "2", "3"]).await;
    peer.settle(&dispatches[0]).await;
    drop((peer, dispatches));
    server.wait_for_pending(&topic("prices"), 2).await;
    publisher.send(&topic("prices"), &["4"]).await;
    let mut peer = loop {
        let mut peer = server.peer().await;
        let client_id = Some("billing".into());
        let id = peer
            .send_request(ConnectionInfo {
                client_id,
                ..peer.connection_info()
            })
            .await;
        if matches!(peer.response(id).await, Structure::Response(_)) {
            break peer;
        }
    };
    peer.session(1).await;
    peer.request(durable(&peer, 1, "audit")).await;
    assert_eq!(
        counters(&peer.dispatches(&["2", "3", "4"]).await),
        [1, 1, 0]
    );
}

#[tokio::test]
async fn durable_subscriber_can_switch_from_pull_to_prefetch_without_losing_messages() {
    let server = Server::start().await;
    let mut peer = subscriber(&server).await;
    let consumer = durable(&peer, 1, "audit").consumer_id;
    peer.request(Peer::remove_info(consumer, -1)).await;
    publisher(&server)
        .await
        .send(&topic("prices"), &["1", "2"])
        .await;
    let info = ConsumerInfo {
        prefetch_size: 0,
        ..durable(&peer, 2, "audit")
    };
    let consumer_id = Some(info.consumer_id.clone());
    peer.request(info).await;
    assert!(peer.is_idle().await);

    peer.send_oneway(ConsumerControl {
        consumer_id,
        prefetch: 10,
        ..Default::default()
    })
    .await;
    peer.dispatches(&["1", "2"]).await;
}

#[tokio::test]
async fn unsubscribe_fails_if_the_subscription_is_unknown_or_active() {
    let server = Server::start().await;
    let mut peer = subscriber(&server).await;
    let (class, message) = peer
        .expect_rejection(unsubscribe("audit", Some("billing")))
        .await;
    assert_eq!(class, "javax.jms.JMSException");

    let expected = "Durable consumer is in use for client: billing and subscriptionName: audit";
    assert!(message.starts_with(expected), "{message}");
    assert!(
        peer.expect_rejection(durable(&peer, 2, "audit"))
            .await
            .1
            .starts_with(expected)
    );

    let consumer = durable(&peer, 1, "audit").consumer_id;
    peer.request(Peer::remove_info(consumer, -1)).await;
    let (_, message) = peer.expect_rejection(unsubscribe("audits", None)).await;
    assert!(
        message.ends_with("subscriptionName: audits; did you mean `audit`?"),
        "{message}"
    );

    peer.request(unsubscribe("audit", Some("billing"))).await;
    assert_eq!(
        peer.expect_rejection(unsubscribe("audit", None)).await.0,
        "javax.jms.InvalidDestinationException"
    );
}

#[tokio::test]
async fn changing_the_selector_of_a_durable_subscription_warns_about_the_discarded_backlog() {
    capture_warnings();
    let server = Server::start().await;
    let mut peer = client(&server.acceptor, Some("changing")).await;
    let info = durable(&peer, 1, "audit");
    peer.request(info.clone()).await;
    peer.request(Peer::remove_info(info.consumer_id, -1)).await;
    let mut publisher = server.client().await;
    publisher
        .open_and_send(&topic("prices"), &["one", "two"])
        .await;
    peer.request(ConsumerInfo {
        selector: Some("JMSPriority > 4".into()),
        ..durable(&peer, 2, "audit")
    })
    .await;
    let expected = r#"topic://prices, durable subscription `audit` of client `changing` reason="subscription_replaced" count=2"#;
    assert!(logged().contains(expected), "{}", logged());
}

//! Tests of durable subscriptions.

use corriere_core::AcknowledgeMode::{Auto, Client, DupsOk, Individual, Transacted};
use corriere_core::provider::ProviderError;
use corriere_core::{ConsumerOptions, JmsError};

use crate::peer::{
    IMMEDIATE_REDELIVERY, Peer, first, first_deliveries, next, nth, or_timeout, receive_summaries,
    send_text,
};

over_each_peer! {
    durable_subscription_retains_messages_while_its_subscriber_is_offline,
    durable_subscriber_resumes_after_reconnecting_in_every_ack_mode,
    rollback_redelivers_messages_with_a_higher_delivery_count,
    unsubscribe_discards_retained_messages,
    changing_the_topic_replaces_a_durable_subscription,
    unsubscribe_fails_if_the_subscription_is_unknown_or_in_use,
    durable_subscription_allows_only_one_consumer_at_a_time,
    durable_subscription_operations_require_a_client_id,
    no_local_skips_own_messages,
}

async fn durable_subscription_retains_messages_while_its_subscriber_is_offline(peer: &Peer) {
    let prices = peer.topic("prices");
    peer.send_numbered(&prices, 1).await;
    let (_connection, session) = peer.session_with_client_id("billing", Auto).await;
    let consumer = or_timeout(session.create_durable_consumer(&prices, "audit"))
        .await
        .unwrap();
    or_timeout(consumer.close()).await.unwrap();
    peer.send_numbered(&prices, 3).await;
    let consumer = or_timeout(session.create_durable_consumer(&prices, "audit"))
        .await
        .unwrap();
    assert_eq!(
        receive_summaries(&consumer, 3).await,
        first_deliveries(1..=3)
    );

    peer.send_numbered(&prices, 2).await;
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        first_deliveries(1..=2)
    );
    or_timeout(consumer.close()).await.unwrap();
    or_timeout(session.unsubscribe("audit")).await.unwrap();
}

async fn durable_subscriber_resumes_after_reconnecting_in_every_ack_mode(peer: &Peer) {
    let prices = peer.topic("prices");
    for mode in [Auto, Client, DupsOk, Individual, Transacted] {
        let (connection, session) = peer.session_with_client_id("billing", mode).await;
        let consumer = or_timeout(session.create_durable_consumer(&prices, "audit"))
            .await
            .unwrap();
        peer.send_numbered(&prices, 5).await;
        for number in 1..=3 {
            let delivery = next(&consumer).await;
            match mode {
                Individual => or_timeout(delivery.acknowledge()).await.unwrap(),
                Client if number == 3 => or_timeout(delivery.acknowledge()).await.unwrap(),
                Transacted if number == 3 => or_timeout(session.commit()).await.unwrap(),
                _ => {}
            }
        }
        let auto_ack = matches!(mode, Auto | DupsOk);
        if !auto_ack {
            assert_eq!(
                receive_summaries(&consumer, 1).await,
                first_deliveries(4..=4)
            );
        }
        or_timeout(connection.close()).await.unwrap();
        let (connection, session) = peer.session_with_client_id("billing", Auto).await;
        let consumer = or_timeout(session.create_durable_consumer(&prices, "audit"))
            .await
            .unwrap();
        let fourth = if auto_ack { first("m4") } else { nth("m4", 2) };
        peer.assert_requeued(
            receive_summaries(&consumer, 2).await,
            &[fourth, first("m5")],
        );
        or_timeout(consumer.close()).await.unwrap();
        or_timeout(session.unsubscribe("audit")).await.unwrap();
        or_timeout(connection.close()).await.unwrap();
    }
}

async fn rollback_redelivers_messages_with_a_higher_delivery_count(peer: &Peer) {
    let prices = peer.topic("prices");
    let (_connection, session) = peer.session_with_client_id("billing", Transacted).await;
    let consumer = or_timeout(session.create_durable_consumer(&prices, "audit"))
        .await
        .unwrap();
    peer.send_numbered(&prices, 3).await;
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        first_deliveries(1..=2)
    );
    or_timeout(session.rollback()).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 3).await,
        [nth("m1", 2), nth("m2", 2), first("m3")]
    );
    or_timeout(session.commit()).await.unwrap();
    or_timeout(consumer.close()).await.unwrap();
    or_timeout(session.unsubscribe("audit")).await.unwrap();
}

async fn unsubscribe_discards_retained_messages(peer: &Peer) {
    let prices = peer.topic("prices");
    let (_connection, session) = peer.session_with_client_id("billing", Auto).await;
    let consumer = or_timeout(session.create_durable_consumer(&prices, "audit"))
        .await
        .unwrap();
    or_timeout(consumer.close()).await.unwrap();
    peer.send_numbered(&prices, 3).await;
    or_timeout(session.unsubscribe("audit")).await.unwrap();
    let consumer = or_timeout(session.create_durable_consumer(&prices, "audit"))
        .await
        .unwrap();
    let sender = peer.session(Auto).await;
    send_text(&sender, &prices, "later").await;
    assert_eq!(receive_summaries(&consumer, 1).await, [first("later")]);
    or_timeout(consumer.close()).await.unwrap();
    or_timeout(session.unsubscribe("audit")).await.unwrap();
}

async fn changing_the_topic_replaces_a_durable_subscription(peer: &Peer) {
    let (old, new) = (peer.topic("old"), peer.topic("new"));
    let (_connection, session) = peer.session_with_client_id("billing", Auto).await;
    or_timeout(session.create_durable_consumer(&old, "audit"))
        .await
        .unwrap()
        .close()
        .await
        .unwrap();
    send_text(&session, &old, "retained").await;
    let consumer = or_timeout(session.create_durable_consumer(&new, "audit"))
        .await
        .unwrap();
    send_text(&session, &old, "old").await;
    send_text(&session, &new, "new").await;
    assert_eq!(receive_summaries(&consumer, 1).await, [first("new")]);
}

async fn unsubscribe_fails_if_the_subscription_is_unknown_or_in_use(peer: &Peer) {
    let prices = peer.topic("prices");
    let (_connection, session) = peer.session_with_client_id("billing", Auto).await;
    let error = or_timeout(session.unsubscribe("audit")).await.unwrap_err();
    assert!(
        matches!(
            error,
            JmsError::Provider(ProviderError::UnknownSubscription { .. })
        ),
        "{error:?}"
    );

    let consumer = or_timeout(session.create_durable_consumer(&prices, "audit"))
        .await
        .unwrap();
    let error = or_timeout(session.unsubscribe("audit")).await.unwrap_err();
    assert!(
        matches!(
            error,
            JmsError::Provider(ProviderError::SubscriptionInUse { .. })
        ),
        "{error:?}"
    );

    peer.send_numbered(&prices, 1).await;
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1)
    );
    or_timeout(consumer.close()).await.unwrap();
    or_timeout(session.unsubscribe("audit")).await.unwrap();
}

async fn durable_subscription_allows_only_one_consumer_at_a_time(peer: &Peer) {
    let prices = peer.topic("prices");
    let (_connection, session) = peer.session_with_client_id("billing", Auto).await;
    let consumer = or_timeout(session.create_durable_consumer(&prices, "audit"))
        .await
        .unwrap();
    let error = or_timeout(session.create_durable_consumer(&prices, "audit"))
        .await
        .unwrap_err();
    assert!(
        matches!(
            error,
            JmsError::Provider(ProviderError::SubscriptionInUse { .. })
        ),
        "{error:?}"
    );

    peer.send_numbered(&prices, 1).await;
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1)
    );

    or_timeout(consumer.close()).await.unwrap();
    let consumer = or_timeout(session.create_durable_consumer(&prices, "audit"))
        .await
        .unwrap();
    or_timeout(consumer.close()).await.unwrap();
    or_timeout(session.unsubscribe("audit")).await.unwrap();
}

async fn durable_subscription_operations_require_a_client_id(peer: &Peer) {
    let prices = peer.topic("prices");
    let session = peer.session(Auto).await;
    for (operation, rejected) in [
        (
            "create_durable_consumer",
            or_timeout(session.create_durable_consumer(&prices, "audit"))
                .await
                .map(drop),
        ),
        (
            "unsubscribe",
            or_timeout(session.unsubscribe("audit")).await,
        ),
    ] {
        let error = rejected.unwrap_err();
        assert!(
            error
                .to_string()
                .starts_with(&format!("{operation} failed: ")),
            "{error}"
        );
        match error {
            JmsError::IllegalState {
                operation: reported,
                reason,
                ..
            } => {
                assert_eq!(reported, operation);
                assert!(reason.contains("jms.clientID"), "{reason}");
            }
            other => panic!("{other:?}"),
        }
    }
}

async fn no_local_skips_own_messages(peer: &Peer) {
    let prices = peer.topic("prices");
    let connection = peer
        .connect(&format!(
            "{IMMEDIATE_REDELIVERY}&{}",
            peer.client_id("billing")
        ))
        .await;
    let session = or_timeout(connection.create_session(Auto)).await.unwrap();
    let options = ConsumerOptions::default().with_no_local(true);
    let consumer = or_timeout(session.create_durable_consumer_with(&prices, "audit", &options))
        .await
        .unwrap();
    send_text(&session, &prices, "own").await;
    peer.send_numbered(&prices, 1).await;
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1)
    );
    or_timeout(consumer.close()).await.unwrap();
    or_timeout(session.unsubscribe("audit")).await.unwrap();
}

//! Tests of clients that use Corriere's extensions for broker-side redelivery.

use std::time::Duration;

use corriere_activemq::Structure;
use corriere_activemq::extensions::{self, ConsumerExtensions, RedeliveryRequest};
use corriere_activemq::negotiation::WireFormatOptions;
use corriere_activemq::structures::{
    AckType, ConsumerInfo, JournalTrace, MessageAck, MessageDispatch, MessagePull,
    TransactionOperation,
};
use corriere_core::RedeliveryOverrides;
use corriere_core::provider::Cause;

use crate::openwire::peer::{Peer, queue, sequence_of};
use crate::openwire::server::Server;

/// Connects a client that advertises Corriere's OpenWire extensions in its handshake.
pub(crate) async fn corriere_client(server: &Server) -> Peer {
    let mut wire_options = WireFormatOptions::default();
    extensions::announce(&mut wire_options.extra_properties);
    let (mut peer, negotiated) =
        Peer::handshake_with(server.acceptor.local_address(), &wire_options).await;
    assert!(extensions::is_supported_by(&negotiated.properties));
    peer.open_connection().await;
    peer
}

fn release(dispatch: &MessageDispatch, delay: Option<Duration>) -> MessageAck {
    let cause = Cause::failure("no luck").with_listener(Some("on_order".into()));
    MessageAck {
        poison_cause: Some(RedeliveryRequest { delay, cause }.to_throwable()),
        ..Peer::ack(AckType::Redelivered, dispatch, dispatch, None)
    }
}

#[tokio::test]
async fn repeatedly_released_message_is_dead_lettered_at_the_redelivery_limit() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = corriere_client(&server).await;
    peer.open_and_send(&orders, &["one", "two"]).await;
    peer.consumer((1, 1), &orders, 10).await;

    // The broker's limit is two redeliveries.
    for round in 0..3 {
        let dispatches = peer.dispatches(&["one", "two"]).await;
        assert_eq!(
            (
                dispatches[0].redelivery_counter,
                dispatches[1].redelivery_counter
            ),
            (round, 0)
        );
        // Each release of a message increments the consumer's epoch number, which every dispatch
        // carries in `command_id`.
        assert!(
            dispatches
                .iter()
                .all(|dispatch| dispatch.command_id == round)
        );
        peer.send_oneway(release(&dispatches[0], None)).await;
    }

    peer.dispatches(&["two"]).await;
    peer.consumer((1, 2), &queue("DLQ.orders"), 10).await;
    let dead = peer
        .dispatches(&["one"])
        .await
        .remove(0)
        .message
        .unwrap()
        .to_core(Default::default())
        .unwrap();
    assert_eq!(
        dead.property::<String>("dlqDeliveryFailureCause")
            .unwrap()
            .as_deref(),
        Some("no luck")
    );
    assert_eq!(
        dead.property::<String>("dlqListener").unwrap().as_deref(),
        Some("on_order")
    );
}

#[tokio::test]
async fn broker_applies_requested_redelivery_delay() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = corriere_client(&server).await;
    peer.open_and_send(&orders, &["one"]).await;
    peer.consumer((1, 1), &orders, 10).await;
    let one = peer.dispatches(&["one"]).await.remove(0);
    peer.request(release(&one, Some(Duration::from_secs(5))))
        .await;
    server.clock.advance(Duration::from_millis(4_999));
    assert!(peer.is_idle().await);
    server.clock.advance(Duration::from_millis(1));
    peer.dispatches(&["one"]).await;
}

#[tokio::test]
async fn consumer_can_set_its_own_prefetch_extension_and_redelivery_limit() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = corriere_client(&server).await;
    peer.open_and_send(&orders, &["one", "two", "three", "four"])
        .await;
    let redelivery = RedeliveryOverrides::default().with_maximum_redeliveries(Some(0));
    let extensions = ConsumerExtensions {
        extension: Some(1),
        redelivery,
        ..Default::default()
    };
    let info = peer.consumer_info((1, 1), &orders, 1);
    peer.request(ConsumerInfo {
        additional_predicate: Some(extensions.to_structure()),
        ..info.clone()
    })
    .await;
    let one = peer.dispatches(&["one"]).await.remove(0);
    peer.send_oneway(Peer::ack(AckType::Delivered, &one, &one, None))
        .await;
    let two = peer.dispatches(&["two"]).await.remove(0);
    peer.send_oneway(Peer::ack(AckType::Delivered, &two, &two, None))
        .await;
    // The extension allows one message beyond the prefetch. More are pending, so the consumer is
    // reported as slow.
    let Structure::ConsumerControl(slow) = peer.next().await else {
        panic!("expected a slow consumer notice")
    };
    assert_eq!((slow.stop, slow.prefetch), (true, 2));
    assert!(peer.is_idle().await);
    peer.request(release(&one, None)).await;
    assert_eq!(
        server.stats(&queue("DLQ.orders")).pending,
        1,
        "consumer allows no redeliveries"
    );

    let unknown = JournalTrace {
        message: Some("extention=1".into()),
    };
    let info = ConsumerInfo {
        additional_predicate: Some(unknown.into()),
        ..peer.consumer_info((1, 2), &orders, 1)
    };
    let (_, message) = peer.expect_rejection(info).await;
    assert!(
        message.starts_with("invalid consumer option `extention=1`"),
        "{message}"
    );
}

#[tokio::test]
async fn pull_request_grants_credit_and_drain_request_revokes_unused_credit() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = corriere_client(&server).await;
    peer.open_and_send(&orders, &["one", "two", "three"]).await;
    let consumer_id = peer.consumer((1, 1), &orders, 0).await;
    let pull = |timeout| MessagePull {
        consumer_id: consumer_id.clone(),
        timeout,
        ..Default::default()
    };
    peer.send_oneway(pull(2)).await;
    peer.dispatches(&["one", "two"]).await;
    assert!(peer.is_idle().await);

    peer.send_oneway(pull(-1)).await;
    assert_eq!(
        peer.dispatch().await.message,
        None,
        "drain should complete even with no credit left"
    );

    peer.send_oneway(pull(2)).await;
    peer.dispatches(&["three"]).await;
    peer.send_oneway(pull(-1)).await;
    assert_eq!(peer.dispatch().await.message, None);
    peer.send(&orders, &["four"]).await;
    assert!(peer.is_idle().await, "drain should revoke unused credit");
}

#[tokio::test]
async fn closed_consumer_can_acknowledge_messages_until_its_session_closes() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = corriere_client(&server).await;
    peer.open_and_send(&orders, &["one", "two", "three"]).await;
    let consumer = peer.consumer((1, 1), &orders, 10).await;
    let dispatches = peer.dispatches(&["one", "two", "three"]).await;
    peer.request(Peer::remove_info(consumer, sequence_of(&dispatches[1])))
        .await;
    let mut other = server.client().await;
    other.session(1).await;
    other.consumer((1, 1), &orders, 10).await;
    other.dispatches(&["three"]).await;
    peer.settle(&dispatches[0]).await;
    assert_eq!(server.stats(&orders).acknowledged, 1);
    assert!(other.is_idle().await);
    peer.request(Peer::remove_info(peer.session_id(1), -1))
        .await;
    assert_eq!(other.dispatches(&["two"]).await[0].redelivery_counter, 1);
}

#[tokio::test]
async fn consumer_id_can_be_reused_if_the_consumer_closed_with_no_unacked_messages() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = corriere_client(&server).await;
    peer.open_and_send(&orders, &["one"]).await;
    for text in ["one", "two"] {
        // If the old consumer were still tracked, this would not open a new one.
        let consumer = peer.consumer((1, 1), &orders, 10).await;
        let dispatches = peer.dispatches(&[text]).await;
        peer.settle(&dispatches[0]).await;
        peer.request(Peer::remove_info(consumer, sequence_of(&dispatches[0])))
            .await;
        peer.send(&orders, &["two"]).await;
    }
}

#[tokio::test]
async fn disconnect_increments_the_delivery_count_only_for_messages_marked_as_delivered() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = corriere_client(&server).await;
    peer.open_and_send(&orders, &["one", "two"]).await;
    let consumer = peer.consumer((1, 1), &orders, 10).await;
    peer.dispatches(&["one", "two"]).await;
    drop((peer, consumer));
    let mut other = corriere_client(&server).await;
    other.session(1).await;
    other.consumer((1, 1), &orders, 10).await;
    let dispatches = other.dispatches(&["one", "two"]).await;
    assert_eq!(
        (
            dispatches[0].redelivery_counter,
            dispatches[1].redelivery_counter
        ),
        (1, 1)
    );

    other
        .request(Peer::ack(
            AckType::Delivered,
            &dispatches[0],
            &dispatches[0],
            None,
        ))
        .await;
    drop(other);
    assert_eq!(
        crate::openwire::disconnect::attempts(&server, &["one", "two"]).await,
        [1, 0]
    );
}

#[tokio::test]
async fn undeliverable_message_is_dead_lettered_without_affecting_other_messages() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = corriere_client(&server).await;
    peer.open_and_send(&orders, &["one", "two", "three", "four"])
        .await;
    peer.consumer((1, 1), &orders, 10).await;
    let dispatches = peer.dispatches(&["one", "two", "three", "four"]).await;
    let cause = Some(extensions::undeliverable("not a number"));
    let unreadable = Peer::ack(AckType::Poison, &dispatches[2], &dispatches[2], None);
    peer.send_oneway(MessageAck {
        poison_cause: cause,
        ..unreadable
    })
    .await;

    // The application saw only the first message. Releasing it makes the broker dispatch the other
    // prefetched messages again too.
    peer.send_oneway(release(&dispatches[0], None)).await;
    let redelivered = peer.dispatches(&["one", "two", "four"]).await;
    let counters: Vec<i32> = redelivered
        .iter()
        .map(|dispatch| dispatch.redelivery_counter)
        .collect();
    assert_eq!(counters, [1, 0, 0]);

    peer.consumer((1, 2), &queue("DLQ.orders"), 10).await;
    let dead = peer
        .dispatches(&["three"])
        .await
        .remove(0)
        .message
        .unwrap()
        .to_core(Default::default())
        .unwrap();
    assert_eq!(
        dead.property::<String>("dlqDeliveryFailureCause")
            .unwrap()
            .as_deref(),
        Some("not a number")
    );
}

#[tokio::test]
async fn broker_redispatches_prefetched_messages_even_if_the_released_message_is_already_acked() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = corriere_client(&server).await;
    peer.open_and_send(&orders, &["one", "two"]).await;
    peer.consumer((1, 1), &orders, 10).await;
    let dispatches = peer.dispatches(&["one", "two"]).await;
    peer.settle(&dispatches[0]).await;
    peer.request(release(&dispatches[0], None)).await;
    // The client has discarded its prefetched messages and expects the broker to dispatch them
    // again with the next epoch number.
    let redelivered = peer.dispatches(&["two"]).await.remove(0);
    assert_eq!(
        (redelivered.command_id, redelivered.redelivery_counter),
        (1, 0)
    );
    peer.settle(&redelivered).await;
    assert_eq!(server.stats(&orders).acknowledged, 2);
}

#[tokio::test]
async fn id_of_a_closed_consumer_can_be_reused_once_its_messages_are_acknowledged() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = corriere_client(&server).await;
    peer.open_and_send(&orders, &["one", "two"]).await;
    let consumer = peer.consumer((1, 1), &orders, 10).await;
    let dispatches = peer.dispatches(&["one", "two"]).await;
    peer.request(Peer::remove_info(consumer, sequence_of(&dispatches[1])))
        .await;
    peer.settle(&dispatches[0]).await;
    let transaction = peer.transaction_id(1);
    peer.request(peer.transaction(1, TransactionOperation::Begin))
        .await;
    peer.request(Peer::ack(
        AckType::Standard,
        &dispatches[1],
        &dispatches[1],
        Some(&transaction),
    ))
    .await;
    peer.request(peer.transaction(1, TransactionOperation::CommitOnePhase))
        .await;

    // If the old consumer were still tracked, this would not open a new one.
    peer.consumer((1, 1), &orders, 10).await;
    peer.send(&orders, &["three"]).await;
    peer.dispatches(&["three"]).await;
}

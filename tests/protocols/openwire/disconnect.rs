//! Tests which messages the broker marks as delivered when a client closes a consumer or
//! disconnects.

use corriere_activemq::structures::{
    AckType, ConnectionInfo, ConsumerId, MessageDispatch, TransactionOperation,
};

use crate::openwire::log::{capture_warnings, logged_for};
use crate::openwire::peer::{Peer, queue, sequence_of};
use crate::openwire::server::Server;

/// Returns a client whose consumer holds three unacknowledged messages.
async fn client_with_three_messages(server: &Server) -> (Peer, ConsumerId, Vec<MessageDispatch>) {
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["one", "two", "three"]).await;
    let consumer = peer.consumer((1, 1), &orders, 10).await;
    let dispatches = peer.dispatches(&["one", "two", "three"]).await;
    (peer, consumer, dispatches)
}

/// Receives the messages in `texts` on a new consumer and returns their redelivery counters.
async fn redelivery_counters(server: &Server, texts: &[&str]) -> Vec<i32> {
    let mut other = server.client().await;
    other.session(1).await;
    let consumer = other.consumer((1, 1), &queue("orders"), 10).await;
    let dispatches = other.dispatches(texts).await;
    other.request(Peer::remove_info(consumer, -1)).await;
    dispatches
        .iter()
        .map(|dispatch| dispatch.redelivery_counter)
        .collect()
}

/// Returns the number of delivery attempts that the broker has recorded for each message.
///
/// An OpenWire redelivery counter of 1 is ambiguous: the message either has one recorded attempt or
/// is merely flagged as redelivered. To get an exact number, this helper forces one more failed
/// delivery and subtracts 1 from the resulting counter.
pub(crate) async fn attempts(server: &Server, texts: &[&str]) -> Vec<i32> {
    let mut other = server.client().await;
    other.session(1).await;
    let consumer = other.consumer((1, 1), &queue("orders"), 10).await;
    other.dispatches(texts).await;
    other.request(Peer::remove_info(consumer, i64::MAX)).await;
    redelivery_counters(server, texts)
        .await
        .iter()
        .map(|counter| counter - 1)
        .collect()
}

#[tokio::test]
async fn all_unacked_messages_are_flagged_as_redelivered_when_a_connection_is_lost() {
    let server = Server::start().await;
    drop(client_with_three_messages(&server).await);
    assert_eq!(
        redelivery_counters(&server, &["one", "two", "three"]).await,
        [1, 1, 1]
    );
}

#[tokio::test]
async fn abrupt_disconnect_increments_the_delivery_count_of_only_the_oldest_message() {
    let server = Server::start().await;
    let (mut peer, _, dispatches) = client_with_three_messages(&server).await;
    peer.settle(&dispatches[0]).await;
    drop(peer);
    assert_eq!(attempts(&server, &["two", "three"]).await, [1, 0]);
}

#[tokio::test]
async fn broker_logs_the_client_id_and_number_of_requeued_messages_when_a_connection_drops() {
    capture_warnings();
    let server = Server::start().await;
    let mut peer = server.peer().await;
    let address = peer.stream.local_addr().unwrap();
    let client_id = Some("billing".into());
    peer.request(ConnectionInfo {
        client_id,
        ..peer.connection_info()
    })
    .await;
    let orders = queue("orders");
    peer.open_and_send(&orders, &["one", "two", "three", "four"])
        .await;
    peer.consumer((1, 1), &orders, 10).await;
    let dispatches = peer.dispatches(&["one", "two", "three", "four"]).await;
    peer.settle(&dispatches[0]).await;

    // A message acknowledged in an uncommitted transaction is requeued too.
    peer.request(peer.transaction(1, TransactionOperation::Begin))
        .await;
    let transaction = Some(peer.transaction_id(1));
    peer.request(Peer::ack(
        AckType::Standard,
        &dispatches[1],
        &dispatches[1],
        transaction.as_ref(),
    ))
    .await;
    drop(peer);
    server.wait_for_pending(&orders, 3).await;
    let is_logged = || {
        logged_for(address)
            .iter()
            .any(|line| line.contains("disconnected without closing"))
    };
    server
        .wait_until("the disconnect warning", |_| is_logged())
        .await;
    let logged = logged_for(address);
    let [line] = logged.as_slice() else {
        panic!("{logged:?}")
    };
    assert!(line.contains("client_id=\"billing\" returned=3"), "{line}");
}

#[tokio::test]
async fn abrupt_disconnect_increments_the_delivery_count_of_the_oldest_message_per_consumer() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &[]).await;
    peer.consumer((1, 1), &orders, 2).await;
    peer.consumer((1, 2), &orders, 2).await;
    peer.send(&orders, &["one", "two", "three", "four"]).await;
    for _ in 0..4 {
        peer.dispatch().await;
    }
    // The messages were dispatched round-robin.
    drop(peer);
    assert_eq!(
        attempts(&server, &["one", "two", "three", "four"]).await,
        [1, 1, 0, 0]
    );
}

#[tokio::test]
async fn shutdown_without_a_remove_info_command_is_treated_as_an_abrupt_disconnect() {
    let server = Server::start().await;
    let (mut peer, ..) = client_with_three_messages(&server).await;
    peer.send_oneway(corriere_activemq::structures::ShutdownInfo::default())
        .await;
    assert_eq!(attempts(&server, &["one", "two", "three"]).await, [1, 0, 0]);
}

#[tokio::test]
async fn closing_a_consumer_marks_messages_redelivered_up_to_the_last_delivered_sequence_id() {
    type Last = fn(&[MessageDispatch]) -> i64;
    let cases: [(&str, Last, [i32; 3]); 5] = [
        (
            "the second",
            |dispatches| sequence_of(&dispatches[1]),
            [1, 1, 0],
        ),
        ("none", |_| -1, [0, 0, 0]),
        ("unset", |_| 0, [0, 0, 0]),
        ("unknown", |_| -2, [1, 0, 0]),
        ("all of them", |_| i64::MAX, [1, 1, 1]),
    ];
    for (case, last, expected) in cases {
        let server = Server::start().await;
        let (mut peer, consumer, dispatches) = client_with_three_messages(&server).await;
        peer.request(Peer::remove_info(consumer, last(&dispatches)))
            .await;
        // The messages are requeued while the session is still open.
        let flagged = if last(&dispatches) == -2 {
            [1; 3]
        } else {
            expected
        };
        assert_eq!(
            redelivery_counters(&server, &["one", "two", "three"]).await,
            flagged,
            "{case}"
        );
        assert_eq!(
            attempts(&server, &["one", "two", "three"]).await,
            expected,
            "{case}"
        );
        drop(peer);
    }
}

#[tokio::test]
async fn last_delivered_sequence_id_applies_only_to_the_consumer_that_got_the_message() {
    for is_connection in [false, true] {
        let server = Server::start().await;
        let orders = queue("orders");
        let mut peer = server.client().await;
        peer.open_and_send(&orders, &[]).await;
        let first = peer.consumer((1, 1), &orders, 2).await;
        peer.consumer((1, 2), &orders, 2).await;
        peer.send(&orders, &["one", "two", "three", "four"]).await;
        let mut last = 0;
        for _ in 0..4 {
            let dispatch = peer.dispatch().await;
            if dispatch.consumer_id == first {
                last = sequence_of(&dispatch);
            }
        }
        let removal = if is_connection {
            Peer::remove_info(peer.connection.clone(), last)
        } else {
            Peer::remove_info(peer.session_id(1), last)
        };
        peer.request(removal).await;
        // One consumer received the first and third messages, and the other received the second and
        // fourth.
        assert_eq!(
            redelivery_counters(&server, &["one", "two", "three", "four"]).await,
            [1, 1, 1, 0]
        );
        let seen = attempts(&server, &["one", "two", "three", "four"]).await;
        assert!(seen == [1, 0, 1, 0] || seen == [0, 1, 0, 1], "{seen:?}");
    }
}

#[tokio::test]
async fn closing_a_consumer_increments_the_redelivery_counter_of_messages_acked_as_delivered() {
    let server = Server::start().await;
    let (mut peer, consumer, dispatches) = client_with_three_messages(&server).await;
    peer.send_oneway(Peer::ack(
        AckType::Delivered,
        &dispatches[0],
        &dispatches[1],
        None,
    ))
    .await;
    peer.request(Peer::remove_info(consumer, -1)).await;
    assert_eq!(
        redelivery_counters(&server, &["one", "two", "three"]).await,
        [1, 1, 0]
    );
}

#[tokio::test]
async fn message_is_not_dead_lettered_after_repeated_disconnects() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut sender = server.client().await;
    sender.open_and_send(&orders, &["poison"]).await;
    // Exceed the broker's limit of two redeliveries.
    for round in 0..5 {
        let mut peer = server.client().await;
        peer.session(1).await;
        peer.consumer((1, 1), &orders, 10).await;
        let dispatch = peer.dispatches(&["poison"]).await.remove(0);
        assert_eq!(dispatch.redelivery_counter, round);
    }
    server.wait_for_pending(&orders, 1).await;
}

#[tokio::test]
async fn removing_an_unknown_consumer_producer_or_session_fails() {
    let server = Server::start().await;
    let mut peer = server.client().await;
    peer.session(1).await;
    let consumer = ConsumerId {
        connection_id: peer.connection.value.clone(),
        session_id: 1,
        value: 1,
    };
    for removal in [
        Peer::remove_info(consumer, -1),
        Peer::remove_info(peer.producer_id(1, 1), -1),
        Peer::remove_info(peer.session_id(2), -1),
        Peer::remove_info(queue("orders"), -1),
        corriere_activemq::structures::RemoveInfo::default(),
    ] {
        let (class, _) = peer.expect_rejection(removal).await;
        assert_eq!(class, "javax.jms.IllegalStateException");
    }

    let producer = peer.producer(1, 1).await;
    peer.request(Peer::remove_info(producer.clone(), -1)).await;
    let message = peer.text(&queue("orders"), "x", true);
    let (_, reason) = peer.expect_rejection(message).await;
    assert!(reason.ends_with("send ProducerInfo first"), "{reason}");
}

#[tokio::test]
async fn client_side_redeliveries_are_not_double_counted_when_a_message_is_dead_lettered() {
    capture_warnings();
    let server = Server::start().await;
    let (mut peer, _, dispatches) = client_with_three_messages(&server).await;
    // Simulate three failed attempts in ActiveMQ's client, which sends no ack for the first
    // attempt.
    for kind in [AckType::Redelivered, AckType::Poison] {
        peer.request(Peer::ack(kind, &dispatches[0], &dispatches[0], None))
            .await;
    }

    peer.consumer((1, 2), &queue("DLQ.orders"), 10).await;
    let letter = peer
        .dispatch()
        .await
        .message
        .unwrap()
        .to_core(Default::default())
        .unwrap();
    assert_eq!(
        letter.property::<i32>("JMSXDeliveryCount").unwrap(),
        Some(3)
    );

    let id = letter.headers().message_id.as_ref().unwrap().to_string();
    assert!(
        crate::openwire::log::logged()
            .lines()
            .any(|line| line.contains("dead-letter queue") && line.contains(&id))
    );
}

//! Tests acks whose message id range or message count does not match what the broker dispatched.
//! Third-party clients can send such acks. To avoid losing messages, the broker must apply the ack
//! only to messages that the application is known to have received.

use corriere_activemq::structures::{
    AckType, ConsumerInfo, MessageAck, MessageDispatch, TransactionOperation,
};

use crate::openwire::peer::{Peer, id_of, queue, topic};
use crate::openwire::server::Server;

const TEXTS: [&str; 5] = ["one", "two", "three", "four", "five"];

/// Connects a client that receives five messages without acknowledging them. Returns the client and
/// the five dispatches.
async fn client_with_five_messages(server: &Server) -> (Peer, Vec<MessageDispatch>) {
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &TEXTS).await;
    peer.consumer((1, 1), &orders, 10).await;
    let dispatches = peer.dispatches(&TEXTS).await;
    (peer, dispatches)
}

fn with_count(ack: MessageAck, message_count: i32) -> MessageAck {
    MessageAck {
        message_count,
        ..ack
    }
}

fn with_unknown_endpoint(mut ack: MessageAck, is_first: bool) -> MessageAck {
    let id = if is_first {
        &mut ack.first_message_id
    } else {
        &mut ack.last_message_id
    };
    id.as_mut().unwrap().producer_sequence_id = 99;
    ack
}

/// Asserts that a new consumer receives exactly `texts`.
async fn assert_remaining(server: &Server, texts: &[&str]) {
    let mut other = server.client().await;
    other.session(1).await;
    other.consumer((1, 1), &queue("orders"), 10).await;
    other.dispatches(texts).await;
    assert!(other.is_idle().await);
}

#[tokio::test]
async fn range_ack_with_too_low_a_count_settles_only_its_first_and_last_message() {
    for kind in [AckType::Standard, AckType::Poison] {
        let server = Server::start().await;
        let (mut peer, dispatches) = client_with_five_messages(&server).await;
        peer.request(with_count(
            Peer::ack(kind, &dispatches[0], &dispatches[3], None),
            3,
        ))
        .await;
        assert_eq!(server.stats(&queue("orders")).pending, 3, "{kind:?}");
        drop(peer);
        assert_remaining(&server, &["two", "three", "five"]).await;
    }
}

#[tokio::test]
async fn range_ack_settles_the_whole_range_even_if_its_message_count_is_too_high() {
    let server = Server::start().await;
    let (mut peer, dispatches) = client_with_five_messages(&server).await;
    peer.settle(&dispatches[1]).await;
    peer.request(with_count(
        Peer::ack(AckType::Standard, &dispatches[0], &dispatches[3], None),
        4,
    ))
    .await;
    drop(peer);
    assert_remaining(&server, &["five"]).await;
}

/// A client that reorders messages by priority also acknowledges them in priority order. The first
/// message of an ack range may therefore have been dispatched after the last.
#[tokio::test]
async fn reversed_ack_range_is_fully_settled_only_if_its_message_count_matches() {
    for (count, rest) in [(2, ["one", "two", "four"].as_slice()), (3, &["one", "two"])] {
        let server = Server::start().await;
        let (mut peer, dispatches) = client_with_five_messages(&server).await;
        let ack = Peer::ack(AckType::Standard, &dispatches[2], &dispatches[2], None);
        let first_message_id = Some(id_of(&dispatches[4]));
        peer.request(MessageAck {
            first_message_id,
            message_count: count,
            ..ack
        })
        .await;
        drop(peer);
        assert_remaining(&server, rest).await;
    }
}

#[tokio::test]
async fn range_ack_with_an_unknown_first_or_last_id_settles_only_the_known_message() {
    for is_first in [true, false] {
        let server = Server::start().await;
        let orders = queue("orders");
        let mut peer = server.client().await;
        peer.open_and_send(&orders, &TEXTS).await;
        peer.consumer((1, 1), &orders, 1).await;
        // With a prefetch of 1, an unsettled message would stall the consumer.
        for text in TEXTS {
            let one = peer.dispatches(&[text]).await.remove(0);
            let ack =
                with_unknown_endpoint(Peer::ack(AckType::Standard, &one, &one, None), is_first);
            peer.request(with_count(ack, 2)).await;
        }
        assert_eq!(server.stats(&orders).acknowledged, 5);
    }
}

#[tokio::test]
async fn ack_is_ignored_if_its_first_and_last_message_ids_are_both_unknown() {
    let server = Server::start().await;
    let (mut peer, dispatches) = client_with_five_messages(&server).await;
    let ack = Peer::ack(AckType::Standard, &dispatches[0], &dispatches[4], None);
    peer.request(with_unknown_endpoint(
        with_unknown_endpoint(ack, true),
        false,
    ))
    .await;
    assert_eq!(server.stats(&queue("orders")).acknowledged, 0);
    peer.request(Peer::ack(
        AckType::Standard,
        &dispatches[0],
        &dispatches[4],
        None,
    ))
    .await;
    assert_eq!(server.stats(&queue("orders")).acknowledged, 5);
}

#[tokio::test]
async fn redelivery_ack_with_too_low_a_message_count_applies_only_to_the_ends_of_its_range() {
    let server = Server::start().await;
    let (mut peer, dispatches) = client_with_five_messages(&server).await;
    peer.request(with_count(
        Peer::ack(AckType::Redelivered, &dispatches[1], &dispatches[3], None),
        2,
    ))
    .await;
    drop(peer);
    let mut other = server.client().await;
    other.session(1).await;
    other.consumer((1, 1), &queue("orders"), 10).await;
    let counters: Vec<i32> = other
        .dispatches(&TEXTS)
        .await
        .iter()
        .map(|dispatch| dispatch.redelivery_counter)
        .collect();
    // All messages up to the end of the acked range had been delivered, so the disconnect counts a
    // delivery attempt for each of them.
    assert_eq!(counters, [1, 2, 1, 2, 1]);
}

/// On a topic, the broker must ignore the ack's message count. A client that batches acks does not
/// count messages whose listener failed, so the count can be lower than the size of the range.
#[tokio::test]
async fn topic_ack_settles_the_whole_range_even_if_its_message_count_is_too_low() {
    let server = Server::start().await;
    let prices = topic("prices");
    let mut peer = server.client().await;
    peer.session(1).await;
    peer.producer(1, 1).await;
    let info = ConsumerInfo {
        prefetch_size: 4,
        ..peer.consumer_info((1, 1), &prices, 4)
    };
    peer.request(info).await;
    for _ in 0..10 {
        peer.send(&prices, &TEXTS[..4]).await;
        let dispatches = peer.dispatches(&TEXTS[..4]).await;
        peer.request(with_count(
            Peer::ack(AckType::Standard, &dispatches[0], &dispatches[3], None),
            2,
        ))
        .await;
    }
}

#[tokio::test]
async fn transacted_ack_applies_to_its_whole_id_range_regardless_of_its_message_count() {
    let server = Server::start().await;
    let (mut peer, dispatches) = client_with_five_messages(&server).await;
    let transaction = peer.transaction_id(1);
    peer.request(peer.transaction(1, TransactionOperation::Begin))
        .await;
    let ack = Peer::ack(
        AckType::Standard,
        &dispatches[0],
        &dispatches[4],
        Some(&transaction),
    );
    peer.request(with_count(ack, 1)).await;
    peer.request(peer.transaction(1, TransactionOperation::CommitOnePhase))
        .await;
    assert_eq!(server.stats(&queue("orders")).acknowledged, 5);
}

/// Clients send individual acks out of order when they use non-blocking redelivery or reorder
/// messages by priority.
#[tokio::test]
async fn out_of_order_individual_acks_commit_or_roll_back_with_their_transaction() {
    for commits in [true, false] {
        let server = Server::start().await;
        let (mut peer, dispatches) = client_with_five_messages(&server).await;
        let transaction = peer.transaction_id(1);
        peer.request(peer.transaction(1, TransactionOperation::Begin))
            .await;
        for number in [3, 0, 4] {
            let ack = Peer::ack(
                AckType::Individual,
                &dispatches[number],
                &dispatches[number],
                Some(&transaction),
            );
            peer.request(ack).await;
        }
        let end = if commits {
            TransactionOperation::CommitOnePhase
        } else {
            TransactionOperation::Rollback
        };
        peer.request(peer.transaction(1, end)).await;
        let orders = queue("orders");
        assert_eq!(
            server.stats(&orders).acknowledged,
            if commits { 3 } else { 0 }
        );
        // The consumer keeps rolled-back messages and can settle them in a new transaction.
        peer.request(peer.transaction(1, TransactionOperation::Begin))
            .await;
        let rest = if commits {
            vec![1, 2]
        } else {
            vec![4, 3, 2, 1, 0]
        };
        for number in rest {
            let ack = Peer::ack(
                AckType::Individual,
                &dispatches[number],
                &dispatches[number],
                Some(&transaction),
            );
            peer.request(ack).await;
        }
        peer.request(peer.transaction(1, TransactionOperation::CommitOnePhase))
            .await;
        assert_eq!(server.stats(&orders).acknowledged, 5);
    }
}

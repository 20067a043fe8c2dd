//! Tests of AMQP dispositions, consumer failures and failed transactions.

use fe2o3_amqp_types::definitions::{self, AmqpError, Fields, Handle, Role};
use fe2o3_amqp_types::messaging::{
    Accepted, AmqpValue, DeliveryState, Header, Modified, Outcome, TargetArchetype,
};
use fe2o3_amqp_types::transaction::{Coordinator, Declare, Discharge, TransactionalState};
use serde::Deserialize;
use serde_amqp::de::Deserializer;
use serde_amqp::read::IoReader;
use tokio::io::AsyncWriteExt;

use crate::support::*;

const ACCEPTED: DeliveryState = DeliveryState::Accepted(Accepted {});
const COORDINATOR: u32 = 9;

async fn consume(server: &Server, count: u32) -> Peer {
    let mut peer = Peer::open(server).await;
    peer.attach(receiver(0, "orders")).await;
    peer.send(credit(0, count), &[]).await;
    for _ in 0..count {
        peer.receive().await;
    }
    peer
}

/// Declares a transaction. Returns the delivery state that accepts a delivery within the
/// transaction, and the encoded `Discharge` message that commits the transaction.
async fn declare(peer: &mut Peer) -> (DeliveryState, Vec<u8>) {
    let target = Some(Box::new(TargetArchetype::Coordinator(Coordinator {
        capabilities: None,
    })));
    peer.attach(Attach {
        target,
        ..sender(COORDINATOR, "")
    })
    .await;
    let response = peer
        .request(
            transfer(COORDINATOR, 0),
            &encode(&AmqpValue(Declare { global_id: None })),
        )
        .await;
    let DeliveryState::Declared(declared) = response else {
        panic!("{response:?}")
    };

    let commit = encode(&AmqpValue(Discharge {
        txn_id: declared.txn_id.clone(),
        fail: None,
    }));
    let state = TransactionalState {
        txn_id: declared.txn_id,
        outcome: Some(Outcome::Accepted(Accepted {})),
    };
    (DeliveryState::TransactionalState(state), commit)
}

#[tokio::test]
async fn broker_settles_every_delivery_in_the_range_of_a_disposition_frame() {
    let server = Server::start("").await;
    server.fill("orders", 5, &data(1)).await;
    let mut peer = consume(&server, 5).await;
    peer.settle(2, u32::MAX, ACCEPTED).await;
    let state = Some(ACCEPTED);
    peer.send(
        Disposition {
            role: Role::Receiver,
            first: 0,
            last: None,
            settled: false,
            state,
            batchable: false,
        },
        &[],
    )
    .await;
    assert!(peer.outcome().await.is_accepted());
    assert_eq!(server.stats("orders").acknowledged, 4);
}

#[tokio::test]
async fn consumer_crash_counts_as_a_failed_delivery_only_for_the_oldest_unacked_message() {
    let server = Server::start("").await;
    server.fill("orders", 3, &data(1)).await;
    for _ in 0..4 {
        let mut peer = consume(&server, 3).await;
        peer.send(Close { error: None }, &[]).await;
        peer.next().await;
    }
    for _ in 0..3 {
        drop(consume(&server, 3).await);
    }
    server
        .wait_for("orders", |stats| {
            (stats.dead_lettered, stats.pending, stats.in_flight) == (1, 2, 0)
        })
        .await;
}

#[tokio::test]
async fn unsettled_messages_are_flagged_as_redelivered_unless_the_client_closes_cleanly() {
    /// Receives two messages, and returns the `delivery-count` of the second.
    async fn failures(server: &Server) -> (Peer, u32) {
        let mut peer = Peer::open(server).await;
        peer.attach(receiver(0, "orders")).await;
        peer.send(credit(0, 2), &[]).await;
        peer.receive().await;
        let (_, message) = peer.receive().await;
        let header =
            Header::deserialize(&mut Deserializer::new(IoReader::new(&message[..]))).unwrap();
        (peer, header.delivery_count)
    }

    for ending in ["detach", "end", "close", "error", "lost"] {
        let server = Server::start("").await;
        server.fill("orders", 2, &data(1)).await;
        let (mut peer, _) = failures(&server).await;
        let error = Some(definitions::Error::new(
            AmqpError::InternalError,
            None,
            None,
        ));
        match ending {
            "detach" => {
                peer.send(
                    Detach {
                        handle: Handle(0),
                        closed: true,
                        error: None,
                    },
                    &[],
                )
                .await;
            }
            "end" => peer.send(End { error: None }, &[]).await,
            "close" => peer.send(Close { error: None }, &[]).await,
            "error" => peer.send(Close { error }, &[]).await,
            _ => peer.0.shutdown().await.unwrap(),
        }
        server
            .wait_for("orders", |stats| stats.in_flight == 0)
            .await;
        assert_eq!(
            failures(&server).await.1,
            u32::from(matches!(ending, "error" | "lost")),
            "{ending}"
        );
    }
}

#[tokio::test]
async fn malformed_message_rolls_back_its_transaction() {
    let server = Server::start("").await;
    server.fill("orders", 1, &data(1)).await;
    let mut peer = consume(&server, 1).await;
    peer.attach(sender(1, "emails")).await;
    let (state, commit) = declare(&mut peer).await;
    let enlisted = |id| Transfer {
        state: Some(state.clone()),
        ..transfer(1, id)
    };
    peer.settle(0, 0, state.clone()).await;
    assert!(matches!(
        peer.request(enlisted(1), &data(1)).await,
        DeliveryState::TransactionalState(_)
    ));
    assert_rejected(
        peer.request(enlisted(2), &data(9)[..10]).await,
        "DecodeError",
    );
    assert_rejected(
        peer.request(transfer(COORDINATOR, 3), &commit).await,
        "Rollback",
    );
    assert_rejected(peer.request(enlisted(4), &data(1)).await, "UnknownId");

    let (orders, emails) = (server.stats("orders"), server.stats("emails"));
    assert_eq!(
        (orders.pending, orders.in_flight, emails.enqueued),
        (1, 0, 0)
    );
}

#[tokio::test]
async fn detaching_the_coordinator_link_rolls_back_the_open_transaction() {
    let server = Server::start("").await;
    server.fill("orders", 1, &data(1)).await;
    let mut peer = consume(&server, 1).await;
    let (state, _) = declare(&mut peer).await;
    peer.settle(0, 0, state).await;
    peer.send(
        Detach {
            handle: Handle(COORDINATOR),
            closed: true,
            error: None,
        },
        &[],
    )
    .await;
    server
        .wait_for("orders", |stats| (stats.pending, stats.in_flight) == (1, 0))
        .await;
}

#[tokio::test]
async fn acceptor_settles_the_delivery_but_detaches_if_a_modified_outcome_has_annotations() {
    let server = Server::start("").await;
    server.fill("orders", 3, &data(1)).await;
    let mut peer = consume(&server, 3).await;
    let mut annotations = Fields::new();
    annotations.insert("x-opt-retry".into(), serde_amqp::Value::Bool(true));
    let modified = Modified {
        delivery_failed: Some(true),
        undeliverable_here: Some(true),
        message_annotations: Some(annotations),
    };
    peer.settle(0, 1, DeliveryState::Modified(modified)).await;
    peer.expect_detach("message-annotations").await;
    server
        .wait_for("orders", |stats| {
            (stats.dead_lettered, stats.pending, stats.in_flight) == (2, 1, 0)
        })
        .await;
}

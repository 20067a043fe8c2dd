//! Tests of local transactions and of invalid XA requests.

use corriere_activemq::Structure;
use corriere_activemq::structures::{
    AckType, ConnectionInfo, ConsumerInfo, TransactionId, TransactionInfo, TransactionOperation,
    XaTransactionId,
};

use crate::openwire::peer::{Peer, queue};
use crate::openwire::server::Server;

use TransactionOperation::{
    Begin, CommitOnePhase, CommitTwoPhase, End, Forget, Prepare, Recover, Rollback,
};

#[tokio::test]
async fn commit_applies_sends_and_acks_atomically() {
    let server = Server::start().await;
    let (orders, emails) = (queue("orders"), queue("emails"));
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["order"]).await;
    peer.consumer((1, 1), &orders, 10).await;
    let order = peer.dispatches(&["order"]).await.remove(0);
    let transaction = peer.transaction_id(1);
    peer.send_oneway(peer.transaction(1, Begin)).await;
    peer.send_oneway(peer.transaction(1, Begin)).await;
    let mut email = peer.text(&emails, "email", true);
    email.transaction_id = Some(transaction.clone());
    peer.send_oneway(email).await;
    peer.send_oneway(Peer::ack(
        AckType::Standard,
        &order,
        &order,
        Some(&transaction),
    ))
    .await;
    peer.request(peer.transaction(1, End)).await;
    assert_eq!(server.stats(&orders).acknowledged, 0);
    assert_eq!(server.stats(&emails).enqueued, 0);
    peer.request(peer.transaction(1, CommitOnePhase)).await;
    assert_eq!(server.stats(&orders).acknowledged, 1);
    assert_eq!(server.stats(&emails).enqueued, 1);
}

#[tokio::test]
async fn consumer_keeps_its_messages_after_rollback_and_can_acknowledge_them_again() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["one", "two"]).await;
    peer.consumer((1, 1), &orders, 10).await;
    let dispatches = peer.dispatches(&["one", "two"]).await;
    for number in 1..=2 {
        let transaction = peer.transaction_id(number);
        peer.send_oneway(peer.transaction(number, Begin)).await;
        let mut lost = peer.text(&queue("emails"), "lost", true);
        lost.transaction_id = Some(transaction.clone());
        peer.send_oneway(lost).await;
        peer.send_oneway(Peer::ack(
            AckType::Standard,
            &dispatches[0],
            &dispatches[1],
            Some(&transaction),
        ))
        .await;
        peer.request(peer.transaction(number, Rollback)).await;
        assert!(peer.is_idle().await, "redelivery is left to the client");
    }

    let transaction = peer.transaction_id(3);
    peer.send_oneway(peer.transaction(3, Begin)).await;
    peer.send_oneway(Peer::ack(
        AckType::Standard,
        &dispatches[0],
        &dispatches[1],
        Some(&transaction),
    ))
    .await;
    peer.request(peer.transaction(3, CommitOnePhase)).await;
    assert_eq!(
        (
            server.stats(&orders).acknowledged,
            server.stats(&orders).pending
        ),
        (2, 0)
    );
    assert_eq!(server.stats(&queue("emails")).enqueued, 0);
}

#[tokio::test]
async fn commit_fails_if_an_async_send_in_the_transaction_failed() {
    let server = Server::start().await;
    let mut peer = server.client().await;
    peer.open_and_send(&queue("orders"), &[]).await;
    let transaction = peer.transaction_id(1);
    peer.send_oneway(peer.transaction(1, Begin)).await;
    let mut good = peer.text(&queue("orders"), "good", true);
    good.transaction_id = Some(transaction.clone());
    peer.send_oneway(good).await;
    let mut bad = peer.text(&queue("orders.*"), "bad", true);
    bad.transaction_id = Some(transaction.clone());
    peer.send_oneway(bad).await;
    assert_eq!(
        peer.expect_error().await.0,
        "javax.jms.InvalidDestinationException"
    );

    let (class, message) = peer
        .expect_rejection(peer.transaction(1, CommitOnePhase))
        .await;
    assert_eq!(class, "javax.jms.TransactionRolledBackException");
    assert!(
        message.contains("only consumers can use wildcards"),
        "{message}"
    );
    assert_eq!(server.stats(&queue("orders")).enqueued, 0);
}

/// After a failover, a client replays acks for messages that it received on its previous
/// connection. The new connection does not know those messages and cannot apply the acks, so the
/// commit must fail.
#[tokio::test]
async fn commit_fails_if_the_transaction_acknowledged_an_unknown_message() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut old_client = server.client().await;
    old_client.open_and_send(&orders, &["one", "two"]).await;
    old_client.consumer((1, 1), &orders, 10).await;
    let old_dispatches = old_client.dispatches(&["one", "two"]).await;
    drop(old_client);
    let mut peer = server.client().await;
    peer.session(1).await;
    peer.consumer((1, 1), &orders, 1).await;
    let redelivered = peer.dispatches(&["one"]).await.remove(0);
    for (number, first, last) in [
        (1, &old_dispatches[1], &old_dispatches[1]),
        (2, &old_dispatches[1], &redelivered),
    ] {
        let transaction = peer.transaction_id(number);
        peer.send_oneway(peer.transaction(number, Begin)).await;
        let mut ack = Peer::ack(AckType::Standard, first, last, Some(&transaction));
        ack.consumer_id = redelivered.consumer_id.clone();
        peer.send_oneway(ack).await;
        let (class, message) = peer
            .expect_rejection(peer.transaction(number, CommitOnePhase))
            .await;
        assert_eq!(class, "javax.jms.TransactionRolledBackException");
        assert!(
            message.contains("were not dispatched to consumer"),
            "{message}"
        );
        assert_eq!(
            (
                server.stats(&orders).acknowledged,
                server.stats(&orders).pending
            ),
            (0, 2)
        );
    }

    let transaction = peer.transaction_id(3);
    peer.send_oneway(peer.transaction(3, Begin)).await;
    peer.send_oneway(Peer::ack(
        AckType::Standard,
        &redelivered,
        &redelivered,
        Some(&transaction),
    ))
    .await;
    peer.request(peer.transaction(3, CommitOnePhase)).await;
    assert_eq!(
        (
            server.stats(&orders).acknowledged,
            server.stats(&orders).pending
        ),
        (1, 1)
    );
}

/// After a failover, ActiveMQ's client may begin its transaction again without replaying the acks.
/// The broker rejects the commit of the empty transaction, because the client would otherwise
/// assume that its acks were applied.
#[tokio::test]
async fn committing_an_empty_transaction_fails_after_failover() {
    let server = Server::start().await;
    for has_failed_over in [false, true] {
        let mut peer = server.peer().await;
        peer.request(ConnectionInfo {
            failover_reconnect: has_failed_over,
            ..peer.connection_info()
        })
        .await;
        peer.session(1).await;
        peer.producer(1, 1).await;
        peer.send_oneway(peer.transaction(1, Begin)).await;
        if has_failed_over {
            let (class, message) = peer
                .expect_rejection(peer.transaction(1, CommitOnePhase))
                .await;
            assert_eq!(class, "javax.jms.TransactionRolledBackException");
            assert!(
                message.contains("transaction is empty after failover"),
                "{message}"
            );
        } else {
            peer.request(peer.transaction(1, CommitOnePhase)).await;
        }
        peer.send_oneway(peer.transaction(2, Begin)).await;
        let mut resent = peer.text(&queue("orders"), "again", true);
        resent.transaction_id = Some(peer.transaction_id(2));
        peer.send_oneway(resent).await;
        peer.request(peer.transaction(2, CommitOnePhase)).await;
    }
    assert_eq!(server.stats(&queue("orders")).enqueued, 2);
}

#[tokio::test]
async fn command_with_an_unknown_transaction_id_returns_an_error() {
    let server = Server::start().await;
    let mut peer = server.client().await;
    peer.open_and_send(&queue("orders"), &[]).await;
    for operation in [CommitOnePhase, Rollback, Prepare, CommitTwoPhase, Forget] {
        let (class, _) = peer.expect_rejection(peer.transaction(7, operation)).await;
        assert_eq!(class, "javax.jms.IllegalStateException", "{operation:?}");
    }

    let mut message = peer.text(&queue("orders"), "x", true);
    message.transaction_id = Some(peer.transaction_id(7));
    assert_eq!(
        peer.expect_rejection(message).await.0,
        "javax.jms.IllegalStateException"
    );

    let without_id = TransactionInfo {
        operation: Begin,
        ..Default::default()
    };
    assert_eq!(
        peer.expect_rejection(without_id).await.0,
        "javax.jms.IllegalStateException"
    );
    assert_eq!(server.stats(&queue("orders")).enqueued, 0);
}

#[tokio::test]
async fn requests_for_an_unknown_or_invalid_xa_branch_fail_with_an_xa_exception() {
    let server = Server::start().await;
    let mut peer = server.client().await;
    peer.open_and_send(&queue("orders"), &[]).await;
    let xid = TransactionId::Xa(XaTransactionId {
        format_id: 1,
        branch_qualifier: Some(vec![0; 65].into()),
        ..Default::default()
    });
    for operation in [
        Begin,
        End,
        Prepare,
        CommitOnePhase,
        CommitTwoPhase,
        Rollback,
        Forget,
    ] {
        let info = TransactionInfo {
            transaction_id: Some(xid.clone()),
            operation,
            ..peer.transaction(1, operation)
        };
        let (class, message) = peer.expect_rejection(info).await;
        assert_eq!(class, "javax.transaction.xa.XAException");
        let code = if operation == Begin { -5 } else { -4 };
        assert!(
            message.ends_with(&format!(" xaErrorCode:{code}")),
            "{message}"
        );
    }

    let mut message = peer.text(&queue("orders"), "x", true);
    message.transaction_id = Some(xid);
    assert_eq!(
        peer.expect_rejection(message).await.0,
        "javax.jms.IllegalStateException"
    );

    let id = peer
        .send_request(TransactionInfo {
            transaction_id: None,
            ..peer.transaction(1, Recover)
        })
        .await;
    let Structure::DataArrayResponse(prepared) = peer.response(id).await else {
        panic!("expected DataArrayResponse")
    };
    assert_eq!(prepared.data, Some(Vec::new()));
}

#[tokio::test]
async fn message_acked_in_an_uncommitted_transaction_is_redelivered_after_disconnect() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["one", "two"]).await;
    peer.consumer((1, 1), &orders, 1).await;
    let one = peer.dispatches(&["one"]).await.remove(0);
    let transaction = peer.transaction_id(1);
    peer.send_oneway(peer.transaction(1, Begin)).await;
    peer.request(Peer::ack(AckType::Standard, &one, &one, Some(&transaction)))
        .await;
    drop(peer);
    let mut other = server.client().await;
    other.session(1).await;
    let info = ConsumerInfo {
        prefetch_size: 10,
        ..other.consumer_info((1, 1), &orders, 10)
    };
    other.request(info).await;
    let dispatches = other.dispatches(&["one", "two"]).await;
    assert_eq!(dispatches[0].redelivery_counter, 1);
}

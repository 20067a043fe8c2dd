//! Tests of connections that ActiveMQ's failover client opens to replace a failed one.

use std::time::{Duration, Instant};

use corriere_activemq::Structure;
use corriere_activemq::structures::TransactionOperation::{Begin, CommitOnePhase};
use corriere_activemq::structures::{AckType, ConnectionInfo, ConsumerControl, MessagePull};

use crate::openwire::peer::{Peer, queue, topic};
use crate::openwire::server::Server;

async fn reconnect(server: &Server) -> Peer {
    let mut peer = server.peer().await;
    peer.request(ConnectionInfo {
        failover_reconnect: true,
        ..peer.connection_info()
    })
    .await;
    peer.open_and_send(&queue("in"), &["order"]).await;
    peer
}

async fn begin_and_send(peer: &mut Peer, transaction: i64) {
    peer.send_oneway(peer.transaction(transaction, Begin)).await;
    let mut message = peer.text(&queue("out"), "invoice", true);
    message.transaction_id = Some(peer.transaction_id(transaction));
    peer.send_oneway(message).await;
}

#[tokio::test]
async fn replayed_transaction_commits_only_with_an_ack_from_each_consumer_of_its_session() {
    for (has_ack, idle_consumer_session, commits) in [
        (true, 2, true),
        (false, 2, false),
        (true, 1, false),
        (true, -1, false),
    ] {
        let server = Server::start().await;
        let mut peer = reconnect(&server).await;
        peer.session(2).await;
        peer.consumer((idle_consumer_session, 2), &queue("idle"), 10)
            .await;
        peer.consumer((1, 1), &queue("in"), 10).await;
        let order = peer.dispatch().await;
        begin_and_send(&mut peer, 1).await;
        if has_ack {
            peer.send_oneway(Peer::ack(
                AckType::Standard,
                &order,
                &order,
                Some(&peer.transaction_id(1)),
            ))
            .await;
        }
        if commits {
            peer.request(peer.transaction(1, CommitOnePhase)).await;
        } else {
            let (class, _) = peer
                .expect_rejection(peer.transaction(1, CommitOnePhase))
                .await;
            assert_eq!(class, "javax.jms.TransactionRolledBackException");
        }
        let effects = [
            server.stats(&queue("in")).acknowledged,
            server.stats(&queue("out")).pending,
        ];
        assert_eq!(effects, [u64::from(commits); 2]);

        // The next transaction cannot be a replay, so it needs no ack.
        begin_and_send(&mut peer, 2).await;
        peer.request(peer.transaction(2, CommitOnePhase)).await;
    }
}

#[tokio::test]
async fn only_a_client_that_leaves_its_consumers_suspended_is_disconnected() {
    let (server, idle) = (Server::start().await, queue("idle"));
    let mut suspended = reconnect(&server).await;
    suspended.consumer((1, 1), &idle, 0).await;

    let mut resumed = reconnect(&server).await;
    let consumer_id = Some(resumed.consumer((1, 1), &idle, 0).await);
    resumed
        .request(ConsumerControl {
            consumer_id,
            prefetch: 10,
            ..Default::default()
        })
        .await;

    let mut pulling = reconnect(&server).await;
    let consumer_id = pulling.consumer((1, 1), &idle, 0).await;
    pulling
        .request(MessagePull {
            consumer_id,
            ..Default::default()
        })
        .await;

    let mut never_suspended = reconnect(&server).await;
    never_suspended.consumer((1, 1), &idle, 0).await;
    never_suspended
        .consumer((-1, 2), &topic("ActiveMQ.Advisory.TempQueue"), 1_000)
        .await;

    server.clock.advance(Duration::from_secs(10));
    let rest = suspended.read_to_end().await;
    assert!(rest.is_empty(), "{rest:?}");
    for mut peer in [resumed, pulling, never_suspended] {
        assert!(peer.is_idle().await);
    }
}

#[tokio::test]
async fn stopped_broker_lets_a_client_finish_reconnecting_and_closes_without_an_answer() {
    let server = Server::start().await;
    server.broker.stop();
    let (mut peer, start) = (server.peer().await, Instant::now());
    peer.send_request(ConnectionInfo {
        failover_reconnect: true,
        ..peer.connection_info()
    })
    .await;
    peer.send_request(peer.transaction(1, Begin)).await;
    let rest = peer.read_to_end().await;
    assert!(
        rest.iter().all(|it| matches!(it, Structure::BrokerInfo(_))),
        "{rest:?}"
    );
    // A slow machine only makes this longer.
    assert!(start.elapsed() >= Duration::from_millis(500));
}

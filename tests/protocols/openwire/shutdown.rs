//! Tests of acceptor and broker shutdown.

use corriere_activemq::Structure;
use corriere_activemq::structures::TransactionOperation::{Begin, CommitOnePhase};
use corriere_activemq::structures::{AckType, FlushCommand};
use corriere_core::provider::ProviderError;
use tokio::net::TcpStream;

use crate::openwire::mock_provider::MockProvider;
use crate::openwire::peer::{Peer, queue};
use crate::openwire::server::Server;

#[tokio::test]
async fn acceptor_executes_commands_it_has_already_received_before_shutting_down() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["one", "two"]).await;
    peer.consumer((1, 1), &orders, 10).await;
    let dispatches = peer.dispatches(&["one", "two"]).await;
    let mut idle = server.peer().await;
    let _silent = TcpStream::connect(server.acceptor.local_address())
        .await
        .unwrap();

    peer.send_oneway(Peer::ack(
        AckType::Standard,
        &dispatches[0],
        &dispatches[0],
        None,
    ))
    .await;
    let async_send = peer.text(&queue("late"), "unasked", false);
    peer.send_oneway(async_send).await;
    let sync_send = peer.text(&queue("late"), "asked", true);
    let id = peer.send_request(sync_send).await;
    let client_side = async {
        let rest = peer.read_to_end().await;
        let [Structure::Response(response)] = rest.as_slice() else {
            panic!("expected exactly one response, got {rest:?}")
        };
        assert_eq!(response.correlation_id, id);
        drop(peer);
        idle.read_to_end().await;
    };
    tokio::join!(server.acceptor.stop(), client_side);
    assert!(
        TcpStream::connect(server.acceptor.local_address())
            .await
            .is_err(),
        "listener should be closed"
    );
    assert_eq!(server.stats(&orders).acknowledged, 1);
    assert_eq!(server.stats(&queue("late")).enqueued, 2);
    server.wait_for_pending(&orders, 1).await;
    server.acceptor.stop().await;
}

#[tokio::test]
async fn acceptor_processes_only_oneway_sends_and_acks_during_shutdown() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["one", "two"]).await;
    peer.consumer((1, 1), &orders, 1).await;
    let dispatches = peer.dispatches(&["one"]).await;
    let client_side = async {
        assert!(
            peer.read_to_end().await.is_empty(),
            "client should receive nothing"
        );
        // A failover client would resend these commands to the next broker.
        peer.send_request(FlushCommand::default()).await;
        let sync_send = peer.text(&queue("late"), "asked", true);
        peer.send_request(sync_send).await;
        let begin = peer.transaction(1, Begin);
        peer.send_oneway(begin).await;
        let commit = peer.transaction(1, CommitOnePhase);
        peer.send_request(commit).await;
        // A failover client would not resend these one-way commands.
        let async_send = peer.text(&queue("late"), "unasked", false);
        peer.send_oneway(async_send).await;
        peer.send_oneway(Peer::ack(
            AckType::Standard,
            &dispatches[0],
            &dispatches[0],
            None,
        ))
        .await;
        assert!(
            peer.read_to_end().await.is_empty(),
            "client should receive nothing"
        );
        drop(peer);
    };
    tokio::join!(server.acceptor.stop(), client_side);
    assert_eq!(server.stats(&queue("late")).enqueued, 1);

    // The ack freed a prefetch slot, but no further message was dispatched.
    let stats = server.stats(&orders);
    assert_eq!((stats.acknowledged, stats.redelivered), (1, 0), "{stats:?}");
    server.wait_for_pending(&orders, 1).await;
}

#[tokio::test]
async fn dropping_acceptor_closes_connections() {
    let server = Server::start().await;
    let mut peer = server.client().await;
    let Server {
        acceptor, broker, ..
    } = server;
    drop(acceptor);
    let rest = peer.read_to_end().await;
    assert!(rest.is_empty(), "{rest:?}");
    drop(broker);
}

#[tokio::test]
async fn clients_are_disconnected_without_an_error_when_the_broker_stops() {
    let server = Server::start().await;
    let mut peer = server.client().await;
    server.broker.stop();
    let rest = peer.read_to_end().await;
    assert!(rest.is_empty(), "{rest:?}");
    let mut next = server.peer().await;
    next.send_request(next.connection_info()).await;
    let rest = next.read_to_end().await;
    assert!(
        rest.iter().all(|it| matches!(it, Structure::BrokerInfo(_))),
        "{rest:?}"
    );
}

#[tokio::test]
async fn send_that_a_failed_broker_rejects_gets_no_response() {
    let stopped = ProviderError::Stopped {
        broker: "master".into(),
        reason: "lost the database lease".into(),
    };
    for error in [stopped, ProviderError::ConnectionLost] {
        let (mock, _acceptor, mut peer) = MockProvider::start_with_client().await;
        peer.open_and_send(&queue("orders"), &["confirmed"]).await;
        mock.fail_next(error);
        let message = peer.text(&queue("orders"), "unanswered", true);
        peer.send_request(message).await;
        let rest = peer.read_to_end().await;
        assert!(rest.is_empty(), "{rest:?}");
    }
}

//! Tests how the broker handles asynchronous sends and acks while their connection is closing.

use std::time::Duration;

use corriere_activemq::Structure;
use corriere_activemq::structures::{
    AckType, ConnectionInfo, FlushCommand, MessageDispatch, ShutdownInfo, TransactionOperation,
};
use corriere_broker::BrokerConfig;
use corriere_broker_net::{Network, NetworkOptions};
use corriere_broker_openwire::acceptor::AcceptorOptions;
use corriere_core::provider::{
    AcknowledgeMode, Command, ConnectOptions, DeliverySink, Dispatch, Event, Provider, SendMessage,
};
use corriere_core::{ConnectionId, Message, MessageId, ProducerId, SessionId};

use crate::openwire::log::{capture_warnings, logged_for};
use crate::openwire::peer::{Peer, queue};
use crate::openwire::server::{Server, broker_config};

const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a broker and fills its memory with three messages. The returned client has received one
/// of them but not acknowledged it.
async fn full_server() -> (Server, Peer, MessageDispatch) {
    full_server_with(AcceptorOptions::default()).await
}

async fn full_server_with(options: AcceptorOptions) -> (Server, Peer, MessageDispatch) {
    let settings = BrokerConfig {
        memory_limit: 40_000,
        send_timeout: SEND_TIMEOUT,
        ..broker_config()
    };
    let server = Server::start_with("", settings, options).await;
    let mut peer = server.client().await;
    peer.open_and_send(&queue("orders"), &[]).await;
    peer.consumer((1, 1), &queue("orders"), 1).await;
    for _ in 0..3 {
        let message = peer.text(&queue("orders"), &"x".repeat(10_000), false);
        peer.request(message).await;
    }
    let dispatch = peer.dispatch().await;
    (server, peer, dispatch)
}

/// Connects a client and sends three messages. The broker accepts the first, and the other two
/// block on its memory limit.
async fn blocked_client(server: &Server) -> Peer {
    let mut peer = server.client().await;
    peer.open_and_send(&queue("orders"), &["in its hands"])
        .await;
    peer.consumer((1, 1), &queue("prices"), 1).await;
    send_two_blocked(&mut peer).await;
    peer
}

async fn send_two_blocked(peer: &mut Peer) {
    for _ in 0..2 {
        let message = peer.text(&queue("orders"), &"y".repeat(10_000), false);
        peer.send_oneway(message).await;
    }
    peer.request(FlushCommand::default()).await;
}

/// Frees broker memory by having the client `other` acknowledge `dispatch` and its next two
/// messages. Then waits until the two sends that were blocked on the `orders` queue have been
/// enqueued.
async fn unblock_sends(server: &Server, other: &mut Peer, dispatch: &MessageDispatch) {
    let before = server.stats(&queue("orders")).enqueued;
    other.settle(dispatch).await;
    for _ in 0..2 {
        let dispatch = other.dispatch().await;
        other.settle(&dispatch).await;
    }
    server
        .wait_until("both blocked sends", |_| {
            server.stats(&queue("orders")).enqueued == before + 2
        })
        .await;
}

#[tokio::test]
async fn graceful_close_waits_for_blocked_sends() {
    for is_session in [true, false] {
        let (server, mut other, dispatch) = full_server().await;
        let mut peer = blocked_client(&server).await;
        let closed: Structure = if is_session {
            peer.session_id(1).into()
        } else {
            peer.connection.clone().into()
        };
        let closing = peer.send_request(Peer::remove_info(closed, -1)).await;
        server.wait_until_stable(|| ()).await;
        server.clock.advance(SEND_TIMEOUT);
        unblock_sends(&server, &mut other, &dispatch).await;
        assert!(matches!(
            peer.response(closing).await,
            Structure::Response(_)
        ));
        peer.send_oneway(ShutdownInfo::default()).await;
        assert!(peer.read_to_end().await.is_empty());
    }
}

#[tokio::test]
async fn blocked_sends_complete_even_if_the_client_disconnects() {
    for is_graceful in [true, false] {
        let (server, mut other, dispatch) = full_server().await;
        let mut peer = blocked_client(&server).await;
        if is_graceful {
            peer.send_oneway(Peer::remove_info(peer.connection.clone(), -1))
                .await;
            peer.send_oneway(ShutdownInfo::default()).await;
        }
        drop(peer);
        server.wait_until_stable(|| ()).await;
        unblock_sends(&server, &mut other, &dispatch).await;
    }
}

#[tokio::test]
async fn blocked_sends_do_not_prevent_a_closing_connection_from_requeuing_messages() {
    let (server, mut other, dispatch) = full_server().await;
    let prices = queue("prices");
    let mut peer = server.client().await;
    peer.open_and_send(&prices, &[]).await;
    let (one, two) = (
        peer.text(&prices, "one", false),
        peer.text(&prices, "two", false),
    );
    peer.request(one).await;
    peer.request(two).await;
    peer.consumer((1, 1), &prices, 2).await;
    let dispatches = peer.dispatches(&["one", "two"]).await;
    peer.send_oneway(peer.transaction(1, TransactionOperation::Begin))
        .await;
    let id = peer.transaction_id(1);
    peer.request(Peer::ack(
        AckType::Standard,
        &dispatches[0],
        &dispatches[0],
        Some(&id),
    ))
    .await;
    let message = peer.text(&queue("orders"), &"y".repeat(10_000), false);
    peer.send_oneway(message).await;
    peer.request(FlushCommand::default()).await;
    let closing = peer
        .send_request(Peer::remove_info(peer.connection.clone(), -1))
        .await;

    // Both the uncommitted and the unacknowledged message are requeued.
    server.wait_for_pending(&prices, 2).await;
    other.settle(&dispatch).await;
    assert!(matches!(
        peer.response(closing).await,
        Structure::Response(_)
    ));
}

#[tokio::test]
async fn blocked_sends_outlive_their_client_without_holding_its_client_id() {
    let (server, mut other, dispatch) = full_server().await;
    let with_client_id = |peer: &Peer| ConnectionInfo {
        client_id: Some("billing".into()),
        ..peer.connection_info()
    };
    let mut peer = server.peer().await;
    peer.request(with_client_id(&peer)).await;
    peer.open_and_send(&queue("orders"), &["accepted"]).await;
    send_two_blocked(&mut peer).await;
    drop(peer);
    server.wait_until_stable(|| ()).await;
    server.clock.advance(SEND_TIMEOUT * 10);
    let mut restarted = server.peer().await;
    restarted.request(with_client_id(&restarted)).await;
    unblock_sends(&server, &mut other, &dispatch).await;
}

#[tokio::test]
async fn blocked_sends_of_disconnected_clients_are_discarded_if_they_use_too_much_memory() {
    capture_warnings();
    let (server, mut other, dispatch) = full_server_with(AcceptorOptions {
        network: Network::new(NetworkOptions {
            max_orphaned_send_bytes: 25_000,
            ..NetworkOptions::default()
        }),
        ..AcceptorOptions::default()
    })
    .await;
    let (mut one, mut another) = (server.client().await, server.client().await);
    for peer in [&mut one, &mut another] {
        peer.open_and_send(&queue("prices"), &[]).await;
    }

    send_two_blocked(&mut one).await;
    send_two_blocked(&mut another).await;
    let address = another.stream.local_addr().unwrap();
    drop(one);
    server.wait_until_stable(|| ()).await;
    drop(another);
    let is_logged = || {
        logged_for(address)
            .iter()
            .any(|line| line.contains("were lost") && line.contains("count=2"))
    };
    server
        .wait_until("the lost sends warning", |_| is_logged())
        .await;
    unblock_sends(&server, &mut other, &dispatch).await;
}

#[tokio::test]
async fn blocked_sends_are_discarded_and_logged_when_the_client_reconnects() {
    capture_warnings();
    let (server, _other, _) = full_server().await;
    let peer = blocked_client(&server).await;
    let (address, connection) = (peer.stream.local_addr().unwrap(), peer.connection.clone());
    drop(peer);
    server.wait_until_stable(|| ()).await;
    let mut reconnected = server.peer().await;
    reconnected.connection = connection;
    reconnected.open_connection().await;
    server
        .wait_until("the lost sends warning", |_| {
            logged_for(address)
                .iter()
                .any(|line| line.contains("were lost"))
        })
        .await;
}

#[tokio::test]
async fn blocked_sends_are_discarded_and_logged_when_the_acceptor_stops() {
    capture_warnings();
    let (server, _other, _) = full_server().await;
    let mut peer = blocked_client(&server).await;
    let (address, producer) = (peer.stream.local_addr().unwrap(), peer.producer_id(1, 1));
    let client_side = async {
        let late = peer.text(&queue("late"), "z", false);
        peer.send_oneway(late).await;
        assert!(
            peer.read_to_end().await.is_empty(),
            "client should receive nothing"
        );
        drop(peer);
    };
    tokio::join!(server.acceptor.stop(), client_side);
    let lines: Vec<_> = logged_for(address)
        .into_iter()
        .filter(|line| line.contains("were lost"))
        .collect();
    let late = format!("{producer}:4 to queue://late");
    assert!(
        lines.len() == 1 && lines[0].contains("count=3") && lines[0].contains(&late),
        "{lines:?}"
    );
}

#[derive(Debug)]
struct NullSink;

impl DeliverySink for NullSink {
    fn deliver(&self, _: Vec<Dispatch>) {}

    fn notify(&self, _: Event) {}
}

#[tokio::test]
async fn commands_received_before_a_tcp_reset_are_executed() {
    const COUNT: u64 = 150;
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&queue("prices"), &["12"]).await;
    peer.consumer((1, 1), &queue("prices"), 10).await;
    let dispatch = peer.dispatches(&["12"]).await.remove(0);
    let mut bytes = Vec::new();
    for _ in 0..COUNT {
        let message = peer.text(&orders, "x", false);
        peer.format.encode(&message.into(), &mut bytes).unwrap();
    }
    let ack = Peer::ack(AckType::Standard, &dispatch, &dispatch, None);
    peer.format.encode(&ack.into(), &mut bytes).unwrap();

    let options = ConnectOptions::new(ConnectionId::unique());
    let local = server
        .broker
        .connect(options, std::sync::Arc::new(NullSink))
        .await
        .unwrap();
    local.submit_oneway(Command::OpenSession {
        session: SessionId(1),
        mode: AcknowledgeMode::Auto,
    });
    let producer = ProducerId(1);
    let (session, identity) = (SessionId(1), "local".into());
    local.submit_oneway(Command::OpenProducer {
        producer,
        session,
        identity,
        destination: None,
    });
    let mut message = Message::from_text("13");
    message.headers_mut().destination = Some(queue("prices").to_core().unwrap());
    message.headers_mut().message_id = Some(MessageId::new("local".into(), 1));
    let send = SendMessage {
        producer,
        message: message.into(),
        transaction: None,
        timeout: None,
    };

    // Do not yield here: the acceptor must find the socket already reset when it writes the next
    // dispatch.
    assert_eq!(peer.stream.try_write(&bytes).unwrap(), bytes.len());
    peer.stream.set_zero_linger().unwrap();
    drop(peer);
    let sent = local.submit(Command::Send(send));
    sent.await.unwrap();
    server
        .wait_until("all messages", |_| server.stats(&orders).enqueued == COUNT)
        .await;
    server
        .wait_until("the acknowledgement", |_| {
            server.stats(&queue("prices")).acknowledged == 1
        })
        .await;
    server.wait_for_pending(&queue("prices"), 1).await;
}

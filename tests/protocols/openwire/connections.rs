//! Tests how the acceptor sets up connections and when it refuses them.

use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use corriere_activemq::Structure;
use corriere_activemq::structures::{ConnectionInfo, ShutdownInfo};
use corriere_broker_net::BindError;
use corriere_broker_openwire::acceptor::{Acceptor, AcceptorOptions};
use corriere_core::provider::Password;

use crate::openwire::peer::{Peer, queue};
use crate::openwire::server::{Server, broker_config};

#[tokio::test]
async fn client_id_is_exclusive_until_connection_closes() {
    let server = Server::start().await;
    let client_id = Some("billing".into());
    let mut first = server.peer().await;
    first
        .request(ConnectionInfo {
            client_id: client_id.clone(),
            ..first.connection_info()
        })
        .await;
    let mut second = server.peer().await;
    let (class, message) = second
        .expect_rejection(ConnectionInfo {
            client_id: client_id.clone(),
            ..second.connection_info()
        })
        .await;
    assert_eq!(class, "javax.jms.InvalidClientIDException");
    assert!(message.contains("billing"), "{message}");
    assert!(
        !message.contains(&*first.connection.value),
        "connection id disclosed: {message}"
    );

    first
        .request(Peer::remove_info(first.connection.clone(), -1))
        .await;
    let mut third = server.peer().await;
    third
        .request(ConnectionInfo {
            client_id,
            ..third.connection_info()
        })
        .await;
}

#[tokio::test]
async fn commands_are_rejected_unless_the_connection_is_open() {
    let server = Server::start().await;
    let mut peer = server.peer().await;
    let session = peer.session_id(1);
    let open = corriere_activemq::structures::SessionInfo {
        session_id: session,
        ..Default::default()
    };
    let (class, message) = peer.expect_rejection(open.clone()).await;
    assert_eq!(class, "javax.jms.IllegalStateException");
    assert!(
        message.ends_with("ConnectionInfo must be the first command"),
        "{message}"
    );

    peer.open_connection().await;
    peer.open_connection().await;
    peer.request(Peer::remove_info(peer.connection.clone(), -1))
        .await;
    assert_eq!(
        peer.expect_rejection(open).await.1,
        "the connection is closed"
    );
    peer.send_oneway(ShutdownInfo::default()).await;
    assert!(peer.read_to_end().await.is_empty());
}

#[tokio::test]
async fn duplicate_session_producer_and_consumer_info_commands_are_ignored() {
    let server = Server::start().await;
    let mut peer = server.client().await;
    let orders = queue("orders");
    peer.open_and_send(&orders, &["one"]).await;
    peer.session(1).await;
    peer.producer(1, 1).await;
    peer.consumer((1, 1), &orders, 10).await;
    peer.dispatches(&["one"]).await;
    peer.consumer((1, 1), &orders, 10).await;
    peer.send(&orders, &["two"]).await;
    peer.dispatches(&["two"]).await;
    assert!(peer.is_idle().await);
}

#[tokio::test]
async fn commands_that_use_ids_from_another_connection_are_rejected() {
    let server = Server::start().await;
    let other = server.client().await;
    let mut peer = server.client().await;
    let session_id = other.session_id(1);
    let (class, message) = peer
        .expect_rejection(corriere_activemq::structures::SessionInfo {
            session_id,
            ..Default::default()
        })
        .await;
    assert_eq!(class, "javax.jms.IllegalStateException");
    assert!(
        message.contains(&*other.connection.value) && message.contains(&*peer.connection.value),
        "{message}"
    );
    let (class, _) = peer
        .expect_rejection(Peer::remove_info(other.connection.clone(), -1))
        .await;
    assert_eq!(class, "javax.jms.IllegalStateException");
}

#[tokio::test]
async fn reconnecting_client_replaces_its_previous_connection() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut lost = server.client().await;
    lost.open_and_send(&orders, &["one"]).await;
    lost.consumer((1, 1), &orders, 10).await;
    lost.dispatches(&["one"]).await;
    let mut reconnected = server.peer().await;
    reconnected.connection = lost.connection.clone();
    reconnected.open_connection().await;
    assert!(
        lost.read_to_end().await.is_empty(),
        "old connection should be closed"
    );
    reconnected.session(1).await;
    reconnected.consumer((1, 1), &orders, 10).await;
    let dispatch = reconnected.dispatches(&["one"]).await.remove(0);
    assert_eq!(
        dispatch.redelivery_counter, 1,
        "delivery to the old connection should count"
    );
}

#[tokio::test]
async fn connection_limit_is_enforced() {
    let server = Server::start_with(
        "?maximumConnections=1",
        broker_config(),
        AcceptorOptions::default(),
    )
    .await;
    let mut first = server.client().await;
    let mut second = Peer::connect(server.acceptor.local_address()).await;
    assert!(matches!(second.next().await, Structure::WireFormatInfo(_)));
    let (class, message) = second.expect_error().await;
    assert_eq!(class, "javax.jms.ResourceAllocationException");
    assert!(message.contains("maximumConnections"), "{message}");
    drop(second);
    first.send_oneway(ShutdownInfo::default()).await;
    assert!(first.read_to_end().await.is_empty());
    let mut third = server.peer().await;
    third.open_connection().await;
}

#[tokio::test]
async fn burst_of_connections_fits_in_the_tcp_listen_backlog() {
    let server = Server::start().await;
    let address = server.acceptor.local_address();
    // Blocking connects keep the acceptor, which shares this thread, from accepting any of them.
    let peers: Vec<_> = (0..300)
        .map(|number| {
            let connected = TcpStream::connect_timeout(&address, Duration::from_secs(10));
            connected.unwrap_or_else(|error| panic!("connection {number}: {error}"))
        })
        .collect();
    server.client().await;
    drop(peers);
}

#[tokio::test]
async fn bind_fails_if_the_address_is_not_loopback_or_is_already_in_use() {
    let server = Server::start().await;
    for url in ["tcp://0.0.0.0:0", "tcp://[::]:0"] {
        let bound = Acceptor::bind(
            url,
            Arc::new(server.broker.clone()),
            AcceptorOptions::default(),
        )
        .await;
        assert!(matches!(bound, Err(BindError::NotLoopback { .. })), "{url}");
    }
    let taken = Acceptor::bind(
        &server.acceptor.url(),
        Arc::new(server.broker.clone()),
        AcceptorOptions::default(),
    )
    .await;
    assert!(matches!(taken, Err(BindError::Io { .. })));
}

#[tokio::test]
async fn taking_over_a_connection_requires_the_same_credentials_and_client_id() {
    let server = Server::start().await;
    let mut owner = server.peer().await;
    let info = ConnectionInfo {
        client_id: Some("billing".into()),
        user_name: Some("ada".into()),
        password: Some(Password("secret".into())),
        ..owner.connection_info()
    };
    owner.request(info.clone()).await;
    for forged in [
        ConnectionInfo {
            client_id: None,
            ..info.clone()
        },
        ConnectionInfo {
            user_name: Some("eve".into()),
            ..info.clone()
        },
        ConnectionInfo {
            password: None,
            ..info.clone()
        },
    ] {
        let mut intruder = server.peer().await;
        let (class, message) = intruder.expect_rejection(forged).await;
        assert_eq!(class, "java.lang.SecurityException");
        assert!(!message.contains("secret"), "{message}");
        assert!(intruder.read_to_end().await.is_empty());
        owner.session(1).await;
    }
    server.peer().await.request(info).await;
    assert!(owner.read_to_end().await.is_empty());
}

//! Tests which STOMP sends are persistent, and what follows from that.

use std::sync::Arc;

use corriere_broker::BrokerConfig;
use corriere_broker_net::Network;
use corriere_broker_simulation::FakeStore;
use corriere_tests::client_helpers::wait_until;

use crate::acceptors::clients::Peer;
use crate::acceptors::server::Server;

#[tokio::test]
async fn send_with_a_receipt_or_in_a_transaction_is_persistent_unless_it_declines() {
    let server = Server::start("stomp", "").await;
    let (mut sender, mut receiver) = (
        Peer::stomp(server.url()).await,
        Peer::stomp(server.url()).await,
    );
    receiver.subscribe("/queue/q").await;

    for (headers, is_persistent) in [
        ("", false),
        ("persistent:true\n", true),
        ("receipt:1\n", true),
        ("receipt:1\npersistent:false\n", false),
        ("transaction:t\n", true),
        ("transaction:t\npersistent:false\n", false),
    ] {
        let send = format!("SEND\ndestination:/queue/q\n{headers}\nbody\0");
        let frames = format!("BEGIN\ntransaction:t\n\n\0{send}COMMIT\ntransaction:t\n\n\0");
        sender.write(frames).await;
        let message = receiver.message("body").await;
        let header = message.get("persistent");
        assert_eq!(header.is_some(), is_persistent, "{headers}");
    }
}

#[tokio::test]
async fn rejected_message_is_dead_lettered_in_either_delivery_mode() {
    let server = Server::start("stomp", "").await;
    let mut peer = Peer::stomp(server.url()).await;
    peer.subscribe("/queue/q\nack:client-individual").await;
    for mode in ["true", "false"] {
        let destination = format!("/queue/q\npersistent:{mode}");
        peer.send(&destination, &[mode]).await;
        let message = peer.message(mode).await;
        peer.settle("NACK", &message).await;
    }
    let counts = server.stats("q");
    assert_eq!((counts.dead_lettered, counts.discarded), (2, 0));
}

#[tokio::test]
async fn non_persistent_send_does_not_overtake_one_that_is_being_stored() {
    let send = |destination, headers, body| {
        format!("SEND\ndestination:{destination}\n{headers}\n{body}\0")
    };
    let in_transaction = send("/queue/q", "transaction:t\n", "first");
    for first in [
        send("/queue/q", "persistent:true\n", "first"),
        send("q", "receipt:1\n", "first"),
        send("/queue/other,/queue/q", "receipt:1\n", "first"),
        format!("BEGIN\ntransaction:t\n\n\0{in_transaction}COMMIT\ntransaction:t\n\n\0"),
    ] {
        let store = FakeStore::in_memory();
        let (config, network) = (BrokerConfig::default(), Network::default());
        let server = Server::start_on(Arc::clone(&store) as _, "stomp", "", config, network).await;
        let mut receiver = Peer::stomp(server.url()).await;
        receiver.subscribe("/queue/q").await;
        let mut sender = Peer::stomp(server.url()).await;
        sender.subscribe("/queue/replies").await;

        store.hold_writes();
        let second = send("/queue/q", "", "second");
        let third = send("/queue/q", "persistent:false\n", "third");
        sender.write(format!("{first}{second}{third}")).await;
        wait_until("the store has a write", || store.held() > 0).await;

        // The waiting connection still gets its deliveries.
        let reply = send("/queue/replies", "", "reply");
        receiver.write(reply).await;
        sender.message("reply").await;

        store.resume_writes();
        for body in ["first", "second", "third"] {
            assert_eq!(receiver.read().await.text(), body, "{first}");
        }
    }
}

/// Otherwise one full queue would stop a client's other sends, and the acks behind them.
#[tokio::test]
async fn non_persistent_send_does_not_wait_for_a_send_to_another_queue() {
    let (config, network) = (BrokerConfig::default(), Network::default());
    let server = Server::start_on(FakeStore::stalled(), "stomp", "", config, network).await;
    let mut peer = Peer::stomp(server.url()).await;
    peer.write("SEND\ndestination:/queue/slow\nreceipt:1\n\n1\0SEND\ndestination:/queue/q\n\n2\0")
        .await;
    wait_until("the second send arrives", || server.stats("q").pending == 1).await;
    assert_eq!(server.stats("slow").pending, 0);
}

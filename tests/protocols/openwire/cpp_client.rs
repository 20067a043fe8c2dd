//! Tests of what ActiveMQ-CPP does differently from the Java client.

use corriere_activemq::negotiation::WireFormatOptions;
use corriere_activemq::structures::TransactionOperation::{Begin, CommitOnePhase, End, Prepare};
use corriere_activemq::structures::{
    self as wire, DestinationInfo, DestinationOperation, MessageKind, TransactionId,
    TransactionInfo, XaTransactionId,
};
use corriere_core::DestinationKind;

use crate::openwire::peer::{Peer, queue, topic};
use crate::openwire::server::Server;

async fn cpp_client(server: &Server) -> Peer {
    let mut wire_options = WireFormatOptions::default();
    wire_options.extra_properties.push("PlatformDetails", "C++");
    let (mut peer, _) = Peer::handshake_with(server.acceptor.local_address(), &wire_options).await;
    peer.open_connection().await;
    peer.open_and_send(&queue("orders"), &[]).await;
    peer
}

#[tokio::test]
async fn each_client_receives_strings_and_chars_in_its_own_encoding() {
    let (server, news) = (Server::start().await, topic("news"));
    let (mut cpp, mut java) = (cpp_client(&server).await, server.client().await);
    java.session(1).await;
    java.consumer((1, 1), &news, 10).await;
    cpp.consumer((1, 1), &news, 10).await;

    // Each body has the string U+1F600. The stream starts with a char.
    let cpp_map: &[u8] = b"\0\0\0\x01\0\x01k\x09\0\x04\xf0\x9f\x98\x80";
    let java_map: &[u8] = b"\0\0\0\x01\0\x01k\x09\0\x06\xed\xa0\xbd\xed\xb8\x80";
    let bodies: [(MessageKind, &[u8], &[u8]); 3] = [
        (
            MessageKind::Text,
            b"\0\0\0\x04\xf0\x9f\x98\x80",
            b"\0\0\0\x06\xed\xa0\xbd\xed\xb8\x80",
        ),
        (MessageKind::Map, cpp_map, java_map),
        (
            MessageKind::Stream,
            b"\x03B\x09\0\x04\xf0\x9f\x98\x80",
            b"\x03\0B\x09\0\x06\xed\xa0\xbd\xed\xb8\x80",
        ),
    ];
    for (kind, cpp_body, java_body) in bodies {
        let mut message = cpp.text(&news, "", false);
        message.kind = kind;
        message.content = Some(cpp_body.into());
        message.marshalled_properties = Some(cpp_map.into());
        cpp.send_oneway(message).await;
        for (peer, body, properties) in [
            (&mut cpp, cpp_body, cpp_map),
            (&mut java, java_body, java_map),
        ] {
            let received = peer.dispatch().await.message.unwrap();
            assert_eq!(received.content.as_deref(), Some(body));
            assert_eq!(received.marshalled_properties.as_deref(), Some(properties));
        }
    }
}

#[tokio::test]
async fn latin1_property_is_read_as_text_and_a_latin1_body_keeps_its_bytes() {
    let (server, news) = (Server::start().await, topic("news"));
    let mut cpp = cpp_client(&server).await;
    cpp.consumer((1, 1), &news, 10).await;
    let mut message = cpp.text(&news, "", false);
    message.content = Some(bytes::Bytes::from_static(b"\0\0\0\x01\xe9"));
    message.marshalled_properties = Some(bytes::Bytes::from_static(
        b"\0\0\0\x01\0\x01k\x09\0\x01\xe9",
    ));
    cpp.send_oneway(message).await;
    let received = cpp.dispatch().await.message.unwrap();
    assert_eq!(
        (received.kind, &received.content.unwrap()[..]),
        (MessageKind::Bytes, &b"\xe9"[..])
    );
    assert!(
        received
            .marshalled_properties
            .unwrap()
            .ends_with("é".as_bytes())
    );
}

#[tokio::test]
async fn closing_client_deletes_a_temporary_queue_before_it_removes_the_consumers() {
    let server = Server::start().await;
    let mut peer = cpp_client(&server).await;
    let replies = wire::Destination::new(
        DestinationKind::TemporaryQueue,
        &format!("{}:1", peer.connection),
    );
    let change = |operation_type| DestinationInfo {
        destination: Some(replies.clone()),
        operation_type,
        ..Default::default()
    };
    peer.request(change(DestinationOperation::Add)).await;
    peer.consumer((1, 1), &replies, 10).await;
    let other = peer.consumer((1, 2), &queue("orders"), 10).await;
    peer.request(change(DestinationOperation::Remove)).await;
    peer.request(Peer::remove_info(other, -1)).await;
}

#[tokio::test]
async fn one_phase_commit_completes_a_branch_whether_or_not_it_is_prepared() {
    let server = Server::start().await;
    let mut peer = cpp_client(&server).await;
    for (format_id, is_prepared) in [(1, false), (2, true)] {
        let id = TransactionId::Xa(XaTransactionId {
            format_id,
            global_transaction_id: Some("global".into()),
            branch_qualifier: Some("branch".into()),
        });
        let request = |operation| TransactionInfo {
            transaction_id: Some(id.clone()),
            operation,
            ..Default::default()
        };
        peer.request(request(Begin)).await;
        let mut message = peer.text(&queue("orders"), "order", true);
        message.transaction_id = Some(id.clone());
        peer.request(message).await;
        peer.request(request(End)).await;
        if is_prepared {
            let prepare = peer.send_request(request(Prepare)).await;
            peer.response(prepare).await;
        }
        peer.request(request(CommitOnePhase)).await;
    }
    assert_eq!(server.stats(&queue("orders")).pending, 2);
}

//! Tests delivery to a durable subscriber that repeatedly disconnects and reconnects.

use corriere_core::AcknowledgeMode::Auto;
use corriere_core::provider::ProviderError;
use corriere_core::{Connection, JmsError};

use crate::peer::{
    IMMEDIATE_REDELIVERY, Peer, first_deliveries, or_timeout, receive_summaries, send_text,
};

over_each_peer! {
    reconnecting_subscriber_gets_each_message_once_in_order,
}

const MESSAGES: usize = 30;

async fn reconnecting_subscriber_gets_each_message_once_in_order(peer: &Peer) {
    let news = peer.topic("news");
    let client_id = peer.queue("reader").name().to_owned();
    let options = format!("{IMMEDIATE_REDELIVERY}&jms.clientID={client_id}");
    let sender = peer.session(Auto).await;
    // Create the subscription before sending anything.
    connect_and_receive(peer, &options, 0).await;

    // The other brokers only serve as a reference, so a few runs suffice.
    let runs = if peer.is_corriere() { 75 } else { 5 };
    for _ in 0..runs {
        let send_all = async {
            for number in 1..=MESSAGES {
                send_text(&sender, &news, &format!("m{number}")).await;
                tokio::task::yield_now().await;
            }
        };
        let receive_all = async {
            let mut seen = Vec::new();
            while seen.len() < MESSAGES {
                seen.extend(connect_and_receive(peer, &options, 2).await);
            }
            seen
        };
        let ((), seen) = or_timeout(async { tokio::join!(send_all, receive_all) }).await;
        peer.assert_requeued(seen, &first_deliveries(1..=MESSAGES));
    }

    let connection = connect(peer, &options).await;
    let session = or_timeout(connection.create_session(Auto)).await.unwrap();
    or_timeout(session.unsubscribe("daily")).await.unwrap();
    or_timeout(connection.close()).await.unwrap();
}

/// Connects, receives `count` messages and disconnects.
async fn connect_and_receive(
    peer: &Peer,
    options: &str,
    count: usize,
) -> Vec<crate::peer::DeliverySummary> {
    let connection = connect(peer, options).await;
    let session = or_timeout(connection.create_session(Auto)).await.unwrap();
    let consumer = or_timeout(session.create_durable_consumer(&peer.topic("news"), "daily"))
        .await
        .unwrap();
    let seen = receive_summaries(&consumer, count).await;
    or_timeout(connection.close()).await.unwrap();
    seen
}

/// Opens a connection. Retries on `ClientIdInUse`, because the broker may not have released the
/// previous connection's client id yet.
async fn connect(peer: &Peer, options: &str) -> Connection {
    loop {
        match or_timeout(peer.factory(options).create_connection()).await {
            Ok(connection) => {
                connection.start().unwrap();
                return connection;
            }
            Err(JmsError::Provider(ProviderError::ClientIdInUse { .. })) => {
                tokio::task::yield_now().await;
            }
            Err(other) => panic!("{other}"),
        }
    }
}

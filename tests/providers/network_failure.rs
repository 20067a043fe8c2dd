//! Tests that an abrupt network failure causes no lost messages, stuck messages or wrong delivery
//! counts.

use corriere_core::AcknowledgeMode::{Auto, Client, Individual, Transacted};
use corriere_core::provider::ProviderError;
use corriere_core::{Connection, ConnectionFactory, JmsError, Message, SendOptions};
use corriere_tests::fault_proxy::FaultProxy;

use crate::peer::{
    IMMEDIATE_REDELIVERY, Peer, first, first_deliveries, next, nth, or_timeout, receive_summaries,
    send_text,
};

/// Returns a factory that connects through `proxy`.
fn factory(proxy: &FaultProxy, options: &str) -> ConnectionFactory {
    ConnectionFactory::from_url(&format!("{}?{options}", proxy.url())).unwrap()
}

async fn connect(proxy: &FaultProxy) -> Connection {
    let connection = or_timeout(factory(proxy, IMMEDIATE_REDELIVERY).create_connection())
        .await
        .unwrap();
    connection.start().unwrap();
    connection
}

#[tokio::test]
async fn disconnect_does_not_increment_the_delivery_count_of_prefetched_messages() {
    let peer = Peer::corriere().await;
    let proxy = FaultProxy::start(peer.url()).await;
    let q = peer.queue("q");
    peer.send_numbered(&q, 20).await;
    let mut seen = Vec::new();
    for _ in 0..5 {
        let connection = connect(&proxy).await;
        let session = or_timeout(connection.create_session(Transacted))
            .await
            .unwrap();
        let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 20))
            .await
            .unwrap();
        seen.extend(receive_summaries(&consumer, 1).await);
        or_timeout(session.rollback()).await.unwrap();
        proxy.cut();
        peer.wait_until_none_in_flight(&q).await;
    }

    assert_eq!(
        seen,
        [
            first("m1"),
            nth("m1", 2),
            nth("m1", 3),
            nth("m2", 2),
            nth("m2", 2)
        ]
    );

    let connection = connect(&proxy).await;
    let session = or_timeout(connection.create_session(Transacted))
        .await
        .unwrap();
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 20))
        .await
        .unwrap();
    let mut expected = vec![nth("m2", 3)];
    expected.extend((3..=20).map(|number| nth(&format!("m{number}"), 2)));
    assert_eq!(receive_summaries(&consumer, 19).await, expected);

    or_timeout(session.commit()).await.unwrap();
    or_timeout(connection.close()).await.unwrap();
    assert_eq!(
        peer.drain(&peer.dlq_for(&q), 1).await,
        first_deliveries(1..=1)
    );
    assert_eq!(peer.drain(&q, 0).await, []);
}

#[tokio::test]
async fn ack_fails_after_a_disconnect_and_the_message_is_redelivered() {
    let peer = Peer::corriere().await;
    let proxy = FaultProxy::start(peer.url()).await;
    let q = peer.queue("q");
    peer.send_numbered(&q, 5).await;
    let connection = connect(&proxy).await;
    let session = or_timeout(connection.create_session(Individual))
        .await
        .unwrap();
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let mut unacked = Vec::new();
    for _ in 0..5 {
        unacked.push(
            or_timeout(consumer.receive_unacked())
                .await
                .unwrap()
                .unwrap(),
        );
    }

    let m5 = unacked.pop().unwrap();
    for delivery in unacked {
        or_timeout(delivery.acknowledge()).await.unwrap();
    }
    proxy.cut();

    // Wait until the client notices the disconnect.
    assert!(or_timeout(consumer.receive()).await.is_err());
    let acknowledged = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async move { or_timeout(m5.acknowledge()).await })
    });
    let error = acknowledged.join().unwrap().unwrap_err();
    assert!(
        matches!(&error, JmsError::Provider(error) if error.ends_connection()),
        "{error:?}"
    );
    assert_eq!(peer.drain(&q, 1).await, [nth("m5", 2)]);
}

async fn connect_with_retry(factory: &ConnectionFactory) -> Connection {
    loop {
        match or_timeout(factory.create_connection()).await {
            Ok(connection) => return connection,
            Err(JmsError::Provider(ProviderError::ClientIdInUse { holder, .. })) => {
                assert!(!holder.is_empty());
            }
            Err(other) => panic!("{other}"),
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
}

/// The broker keeps a dead connection's client id reserved until it notices the failure, either
/// through the closed socket or through the inactivity timeout.
#[tokio::test]
async fn broker_frees_the_client_id_and_requeues_the_messages_when_a_connection_dies() {
    for closes_socket in [true, false] {
        let keep_alive =
            "wireFormat.maxInactivityDuration=2000&wireFormat.maxInactivityDurationInitalDelay=1";
        let peer = Peer::corriere_with(keep_alive).await;
        let proxy = FaultProxy::start(peer.url()).await;
        let q = peer.queue("q");
        peer.send_numbered(&q, 3).await;
        let client_id = peer.queue("client").name().to_owned();
        let factory = factory(
            &proxy,
            &format!("{IMMEDIATE_REDELIVERY}&jms.clientID={client_id}"),
        );
        let old_connection = or_timeout(factory.create_connection()).await.unwrap();
        old_connection.start().unwrap();
        let session = or_timeout(old_connection.create_session(Client))
            .await
            .unwrap();
        let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
        assert_eq!(
            receive_summaries(&consumer, 1).await,
            first_deliveries(1..=1)
        );
        let rejected = or_timeout(factory.create_connection()).await.unwrap_err();
        match rejected {
            JmsError::Provider(ProviderError::ClientIdInUse {
                client_id: reported,
                holder,
            }) => {
                assert_eq!(reported, client_id);
                assert!(!holder.is_empty());
            }
            other => panic!("{other}"),
        }
        assert_eq!(
            receive_summaries(&consumer, 1).await,
            first_deliveries(2..=2),
            "the first connection keeps working"
        );
        // A confirmed round trip proves that the broker has recorded both deliveries.
        or_timeout(session.create_producer(None)).await.unwrap();
        if closes_socket {
            proxy.cut();
        } else {
            proxy.blackhole();
        }
        let direct = ConnectionFactory::from_url(&format!(
            "{}?{IMMEDIATE_REDELIVERY}&jms.clientID={client_id}",
            peer.url()
        ));
        let new_connection = connect_with_retry(&direct.unwrap()).await;
        new_connection.start().unwrap();
        let session = or_timeout(new_connection.create_session(Client))
            .await
            .unwrap();
        let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
        assert_eq!(
            receive_summaries(&consumer, 3).await,
            [nth("m1", 2), nth("m2", 2), nth("m3", 2)],
            "socket closed: {closes_socket}"
        );
        or_timeout(session.acknowledge()).await.unwrap();
        or_timeout(new_connection.close()).await.unwrap();
        assert_eq!(peer.drain(&q, 0).await, []);
    }
}

#[tokio::test]
async fn broker_releases_the_durable_subscription_of_a_dead_connection() {
    let peer = Peer::corriere().await;
    let proxy = FaultProxy::start(peer.url()).await;
    let news = peer.topic("news");
    let client_id = peer.queue("client").name().to_owned();
    let factory = factory(
        &proxy,
        &format!("{IMMEDIATE_REDELIVERY}&jms.clientID={client_id}"),
    );
    let sender = peer.session(Auto).await;
    let mut seen = Vec::new();
    for round in 0..5 {
        let connection = connect_with_retry(&factory).await;
        connection.start().unwrap();
        let session = or_timeout(connection.create_session(Client)).await.unwrap();
        let consumer = or_timeout(session.create_durable_consumer(&news, "daily"))
            .await
            .unwrap();
        // Publish two messages while the subscriber is connected and two after the disconnect.
        for number in [4 * round + 1, 4 * round + 2] {
            send_text(&sender, &news, &format!("m{number}")).await;
        }
        seen.extend(receive_summaries(&consumer, if round == 0 { 2 } else { 4 }).await);
        or_timeout(session.acknowledge()).await.unwrap();
        proxy.cut();
        for number in [4 * round + 3, 4 * round + 4] {
            send_text(&sender, &news, &format!("m{number}")).await;
        }
    }
    assert_eq!(seen, first_deliveries(1..=18));
}

fn body(size: usize) -> Vec<u8> {
    (0..size)
        .map(|index| (index ^ (index >> 8) ^ (index >> 16)) as u8)
        .collect()
}

#[tokio::test]
async fn partially_sent_message_is_discarded() {
    let peer = Peer::corriere().await;
    let proxy = FaultProxy::start(peer.url()).await;
    let q = peer.queue("q");
    for size in [1_000_000, 64 << 20] {
        let connection = connect(&proxy).await;
        let session = or_timeout(connection.create_session(Auto)).await.unwrap();
        proxy.cut_after_sending(size / 2);
        let sent = or_timeout(session.send(
            &q,
            &Message::from_bytes(body(size)),
            &SendOptions::default(),
        ))
        .await;
        assert!(
            matches!(&sent, Err(JmsError::Provider(error)) if error.ends_connection()),
            "{sent:?}"
        );
        let other = peer.session(Auto).await;
        send_text(&other, &q, "m1").await;
        assert_eq!(
            peer.drain(&q, 1).await,
            first_deliveries(1..=1),
            "{size} bytes: the partial message must be discarded"
        );
    }
}

/// The connection is cut halfway through a dispatch. The application never receives the message, so
/// the delivery count must not be incremented.
#[tokio::test]
async fn partially_received_message_is_requeued_intact() {
    let peer = Peer::corriere().await;
    let proxy = FaultProxy::start(peer.url()).await;
    let q = peer.queue("q");
    let body = body(10_000_000);
    let sender = peer.session(Auto).await;
    or_timeout(sender.send(
        &q,
        &Message::from_bytes(body.clone()),
        &SendOptions::default(),
    ))
    .await
    .unwrap();
    let connection = connect(&proxy).await;
    let session = or_timeout(connection.create_session(Auto)).await.unwrap();
    proxy.cut_after_receiving(body.len() / 2);
    let consumer = or_timeout(session.create_consumer(&q)).await;
    if let Ok(consumer) = consumer {
        let received = or_timeout(consumer.receive()).await;
        assert!(received.is_err(), "a partial message must not be delivered");
    }

    let consumer = or_timeout(sender.create_consumer(&q)).await.unwrap();
    let received = next(&consumer).await;
    assert!(
        received.as_bytes().unwrap().as_bytes()[..] == body[..],
        "the body was corrupted"
    );
    assert_eq!(
        (received.delivery_count(), received.headers().redelivered()),
        (2, true)
    );
    or_timeout(consumer.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}

/// Also checks a message that is just under the frame size limit. A dispatch frame is larger than
/// the corresponding send frame, so the broker can accept a message that is too large to dispatch.
/// The broker must dead-letter such a message intact.
#[tokio::test]
async fn send_that_exceeds_the_frame_limit_fails_but_the_connection_stays_open() {
    let (peer, embedded) = Peer::corriere_with_frame_limit().await;
    let q = peer.queue("q");
    let connection = peer.connect(IMMEDIATE_REDELIVERY).await;
    let session = or_timeout(connection.create_session(Auto)).await.unwrap();
    let other_session = or_timeout(connection.create_session(Auto)).await.unwrap();
    let consumer = or_timeout(other_session.create_consumer(&q)).await.unwrap();

    // Binary search for the largest body that fits in a 64 KiB frame.
    let (mut fits, mut too_large) = (0, 65_536 + 1);
    let mut dead_lettered = Vec::new();
    while fits + 1 < too_large {
        let size = (fits + too_large) / 2;
        let sent = or_timeout(session.send(
            &q,
            &Message::from_bytes(body(size)),
            &SendOptions::default(),
        ))
        .await;
        send_text(&other_session, &q, "m").await;
        let mut received = next(&consumer).await;
        match sent {
            Ok(_) => {
                if received.as_bytes().is_ok() {
                    assert!(
                        received.as_bytes().unwrap().as_bytes()[..] == body(size)[..],
                        "{size} bytes"
                    );
                    received = next(&consumer).await;
                } else {
                    dead_lettered.push(size);
                }
                fits = size;
            }
            Err(error) => {
                assert!(error.to_string().contains("65536"), "{error}");
                too_large = size;
            }
        }
        let marker = received.as_text().unwrap();
        assert_eq!(
            marker,
            Some("m"),
            "the other session of the connection is alive"
        );
    }

    assert!(fits > 64_000, "only {fits} bytes fit in a 65536-byte frame");
    assert!(connection.is_open());
    let dead = embedded.session(Auto).await;
    let dead = or_timeout(dead.create_consumer(&peer.dlq_for(&q)))
        .await
        .unwrap();
    for size in dead_lettered {
        let letter = next(&dead).await;
        assert!(
            letter.as_bytes().unwrap().as_bytes()[..] == body(size)[..],
            "{size} bytes"
        );
    }
    or_timeout(connection.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}

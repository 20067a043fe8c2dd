//! Tests of prefetch changes and slow consumer detection.

use corriere_activemq::Structure;
use corriere_activemq::extensions::{self, ConsumerExtensions};
use corriere_activemq::negotiation::WireFormatOptions;
use corriere_activemq::structures::{AckType, ConsumerControl, ConsumerId, ConsumerInfo};
use corriere_core::Destination;
use corriere_core::provider::{Command, Credit, Event};

use crate::openwire::log::{capture_warnings, logged_for};
use crate::openwire::mock_provider::MockProvider;
use crate::openwire::peer::{Peer, queue, topic};
use crate::openwire::server::Server;

fn control(consumer: &ConsumerId, prefetch: i32) -> ConsumerControl {
    let destination = Some(queue("orders"));
    ConsumerControl {
        destination,
        consumer_id: Some(consumer.clone()),
        prefetch,
        ..Default::default()
    }
}

async fn next_control(peer: &mut Peer) -> ConsumerControl {
    match peer.next().await {
        Structure::ConsumerControl(control) => *control,
        other => panic!("expected ConsumerControl, got {other:?}"),
    }
}

#[tokio::test]
async fn prefetch_can_be_raised_or_lowered_without_requeuing_dispatched_messages() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["one", "two", "three", "four", "five"])
        .await;
    let consumer = peer.consumer((1, 1), &orders, 1).await;
    peer.dispatches(&["one"]).await;
    assert!(peer.is_idle().await);

    peer.send_oneway(control(&consumer, 3)).await;
    let dispatches = peer.dispatches(&["two", "three"]).await;
    assert!(peer.is_idle().await);
    peer.request(control(&consumer, 1)).await;
    peer.settle(&dispatches[0]).await;
    assert!(peer.is_idle().await, "window should still be full");

    peer.settle(&dispatches[1]).await;
    peer.request(Peer::ack(
        AckType::Standard,
        &dispatches[1],
        &dispatches[1],
        None,
    ))
    .await;
    peer.send_oneway(control(&consumer, 4)).await;
    peer.dispatches(&["four", "five"]).await;
}

/// ActiveMQ's client relies on this after a failover. If a consumer still has buffered messages,
/// the client reopens it with a prefetch of 0 and later restores the original prefetch.
#[tokio::test]
async fn pull_consumer_can_switch_to_prefetch() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["one", "two", "three"]).await;
    let consumer = peer.consumer((1, 1), &orders, 0).await;
    assert!(peer.is_idle().await);
    peer.send_oneway(control(&consumer, 2)).await;
    let dispatches = peer.dispatches(&["one", "two"]).await;
    assert_eq!(dispatches[0].consumer_id, consumer);
    assert!(peer.is_idle().await, "window should be full");
    peer.settle(&dispatches[0]).await;
    peer.dispatches(&["three"]).await;
    peer.request(Peer::remove_info(consumer.clone(), -1)).await;
    assert_eq!(
        peer.expect_rejection(Peer::remove_info(consumer, -1))
            .await
            .0,
        "javax.jms.IllegalStateException"
    );
}

#[tokio::test]
async fn changing_the_prefetch_of_a_consumer_to_zero_is_rejected() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["one", "two"]).await;
    let consumer = peer.consumer((1, 1), &orders, 1).await;
    let one = peer.dispatches(&["one"]).await.remove(0);
    for prefetch in [0, -1] {
        let (class, message) = peer.expect_rejection(control(&consumer, prefetch)).await;
        assert_eq!(class, "javax.jms.IllegalStateException");
        assert!(
            message.contains("to pull mode: prefetch must be at least 1"),
            "{message}"
        );
    }

    peer.settle(&one).await;
    peer.dispatches(&["two"]).await;
    // Unknown consumers and stop or close requests are ignored.
    let unknown = ConsumerId {
        value: 77,
        ..consumer.clone()
    };
    peer.request(control(&unknown, 5)).await;
    peer.request(ConsumerControl {
        stop: true,
        ..control(&consumer, 0)
    })
    .await;
    peer.request(ConsumerControl {
        close: true,
        ..control(&consumer, 0)
    })
    .await;
}

#[tokio::test]
async fn acceptor_detects_that_a_consumer_uses_the_activemq_default_prefetch() {
    let (mock, _acceptor, mut peer) = MockProvider::start_with_client().await;
    peer.session(1).await;
    for (value, prefetch, expected) in [(1, 1_000, true), (2, 10, false)] {
        peer.consumer((1, value), &queue("orders"), prefetch).await;
        assert_eq!(mock.last_opened().is_default_credit, expected);
    }
    peer.consumer((1, 3), &topic("prices"), 32_767).await;
    assert!(mock.last_opened().is_default_credit);
}

#[tokio::test]
async fn client_is_notified_when_the_broker_changes_the_prefetch_of_a_consumer() {
    let (mock, _acceptor, mut peer) = MockProvider::start_with_client().await;
    peer.session(1).await;
    let orders = queue("orders");
    let consumer = peer.consumer((1, 1), &orders, 1_000).await;
    let subscription = mock.last_opened().subscription;
    mock.notify(Event::PrefetchChanged {
        subscription,
        prefetch: 5,
    });
    let notice = next_control(&mut peer).await;
    assert_eq!((notice.consumer_id, notice.prefetch), (Some(consumer), 5));
    assert_eq!(
        (notice.destination, notice.close, notice.stop),
        (Some(orders), false, false)
    );
}

#[tokio::test]
async fn slow_consumer_is_logged() {
    capture_warnings();
    let (mock, _acceptor, mut peer) = MockProvider::start_with_client().await;
    let address = peer.stream.local_addr().unwrap();
    peer.session(1).await;
    let consumer = peer.consumer((1, 1), &queue("orders"), 10).await;
    let subscription = mock.last_opened().subscription;
    let destination = Destination::queue("orders").unwrap();
    mock.notify(Event::SlowConsumer {
        subscription,
        destination,
        unacknowledged: 15,
    });
    assert!(
        peer.is_idle().await,
        "third-party clients should not be notified"
    );

    let logged = logged_for(address);
    let [line] = logged.as_slice() else {
        panic!("{logged:?}")
    };
    for part in [
        format!("consumer={consumer}"),
        "queue://orders".into(),
        "unacknowledged=15".into(),
    ] {
        assert!(line.contains(&part), "{part}: {line}");
    }
}

/// Connects a client that advertises Corriere's OpenWire extensions, and opens a session with id 1.
async fn corriere_client(acceptor: &corriere_broker_openwire::acceptor::Acceptor) -> Peer {
    let mut wire_options = WireFormatOptions::default();
    extensions::announce(&mut wire_options.extra_properties);
    let (mut peer, _) = Peer::handshake_with(acceptor.local_address(), &wire_options).await;
    peer.open_connection().await;
    peer.session(1).await;
    peer
}

#[tokio::test]
async fn prefetch_settings_of_a_corriere_client_are_passed_to_the_provider() {
    let (mock, acceptor) = MockProvider::start(&[]).await;
    let mut peer = corriere_client(&acceptor).await;
    let orders = queue("orders");
    let info = |peer: &Peer, prefetch, extension, is_default_credit| {
        let extensions = ConsumerExtensions {
            extension,
            is_default_credit,
            ..Default::default()
        };
        let predicate = Some(extensions.to_structure());
        ConsumerInfo {
            additional_predicate: predicate,
            ..peer.consumer_info((1, 1), &orders, prefetch)
        }
    };
    peer.request(info(&peer, 1_000, Some(5), true)).await;
    let subscribe = mock.last_opened();
    assert!(subscribe.is_default_credit);
    assert_eq!(
        subscribe.credit,
        Credit::Window {
            prefetch: 1_000,
            extension: Some(5)
        }
    );
    mock.take_commands();
    let change = ConsumerInfo {
        destination: None,
        ..info(&peer, 4, Some(2), false)
    };
    peer.request(change.clone()).await;
    let commands = std::mem::take(&mut *mock.commands.lock().unwrap());
    let [
        Command::SetPrefetch {
            subscription,
            prefetch: 4,
            extension: Some(2),
        },
    ] = commands.as_slice()
    else {
        panic!("{commands:?}")
    };
    assert_eq!(*subscription, subscribe.subscription);
    let destination = Destination::queue("orders").unwrap();
    let subscription = subscribe.subscription;
    mock.notify(Event::SlowConsumer {
        subscription,
        destination,
        unacknowledged: 15,
    });
    let notice = next_control(&mut peer).await;
    assert_eq!(
        (notice.stop, notice.prefetch, notice.close),
        (true, 15, false)
    );

    peer.request(Peer::remove_info(change.consumer_id.clone(), -1))
        .await;
    mock.take_commands();
    peer.request(change).await;
    assert!(
        mock.commands.lock().unwrap().is_empty(),
        "a late change must not reopen the consumer"
    );
}

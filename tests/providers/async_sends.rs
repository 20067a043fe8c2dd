//! Tests asynchronous sends of non-persistent messages.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_broker_openwire::acceptor::{Acceptor, AcceptorOptions};
use corriere_broker_store::MemoryStore;
use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::client::with_session;
use corriere_core::{
    Clock, ConnectionFactory, DeliveryMode, Destination, JmsError, Message, SendOptions, Session,
};
use corriere_templates::{JmsTemplate, TemplateError};
use corriere_tests::broker_helpers::{broker_config, start_unique_broker, vm_connection};
use corriere_tests::client_helpers::{next, queue, run_other_tasks};
use corriere_tests::java::ActiveMq;
use tokio::sync::mpsc::unbounded_channel;

use crate::peer::{Peer, first_deliveries, or_timeout};

over_each_peer! {
    asynchronous_sends_arrive_in_order_before_the_connection_closes,
}

fn non_persistent() -> SendOptions {
    SendOptions::default().with_delivery_mode(DeliveryMode::NonPersistent)
}

async fn send_numbered(session: &Session, destination: &Destination, count: usize) {
    for number in 1..=count {
        let message = Message::from_text(format!("m{number}"));
        or_timeout(session.send(destination, &message, &non_persistent()))
            .await
            .unwrap();
    }
}

/// Returns a message that Corriere rejects, because its delay is negative.
fn rejected_message() -> Message {
    let mut message = Message::from_text("later");
    message.set_property("AMQ_SCHEDULED_DELAY", -1_i64).unwrap();
    message
}

async fn asynchronous_sends_arrive_in_order_before_the_connection_closes(peer: &Peer) {
    let (q, session) = (peer.queue("q"), peer.session(Auto).await);
    send_numbered(&session, &q, 600).await;
    or_timeout(session.connection().close()).await.unwrap();
    assert_eq!(peer.drain(&q, 600).await, first_deliveries(1..=600));
}

#[tokio::test]
async fn rejected_asynchronous_send_is_reported_to_the_exception_listener() {
    let peer = Peer::corriere().await;
    let (q, session) = (peer.queue("q"), peer.session(Auto).await);
    let (sender, mut errors) = unbounded_channel();
    session
        .connection()
        .factory()
        .set_exception_listener(move |error| drop(sender.send(error.clone())));
    send_numbered(&session, &q, 1).await;
    session
        .send(&q, &rejected_message(), &non_persistent())
        .await
        .unwrap();
    let error = or_timeout(errors.recv()).await.unwrap();
    assert!(error.to_string().contains("is negative"), "{error}");
}

#[tokio::test]
async fn send_is_synchronous_inside_a_handler_or_if_async_sends_are_disabled() {
    let peer = Peer::corriere().await;
    let (q, message) = (peer.queue("q"), rejected_message());
    for options in [
        "jms.alwaysSyncSend=true",
        "jms.sendTimeout=5000",
        "jms.producerWindowSize=1",
    ] {
        let session = peer
            .connect(options)
            .await
            .create_session(Auto)
            .await
            .unwrap();
        send_numbered(&session, &q, 1).await;
        session
            .send(&q, &message, &non_persistent())
            .await
            .expect_err(options);
    }

    let (session, handler_session) = (peer.session(Auto).await, peer.session(Auto).await);
    send_numbered(&session, &q, 1).await;
    with_session(
        handler_session,
        session.send(&q, &message, &non_persistent()),
    )
    .await
    .unwrap_err();
}

#[tokio::test]
async fn queued_sends_are_written_when_the_runtime_shuts_down() {
    let peer = Peer::corriere().await;
    let (q, factory) = (peer.queue("q"), peer.factory(""));
    let program = tokio::task::spawn_blocking(move || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(async {
                let connection = factory.create_connection().await.unwrap();
                send_numbered(&connection.create_session(Auto).await.unwrap(), &q, 20).await;
            });
    });
    program.await.unwrap();
    assert_eq!(
        peer.drain(&peer.queue("q"), 20).await,
        first_deliveries(1..=20)
    );
}

#[tokio::test]
async fn full_broker_rejects_only_the_send_that_exceeds_the_producer_window() {
    check_full_queue(0, 650_000).await;
}

#[tokio::test]
async fn full_queue_does_not_block_other_queues_in_a_session_with_many_destinations() {
    // The queue's producer gets one sixteenth of the configured window.
    check_full_queue(20, 16 * 650_000).await;
}

#[tokio::test]
async fn session_stops_sending_asynchronously_to_new_destinations_after_the_first_256() {
    let peer = Peer::corriere().await;
    let (q, session) = (peer.queue("q"), peer.session(Auto).await);
    send_to_topics(&session, 256).await;
    send_numbered(&session, &q, 1).await;
    session
        .send(&q, &rejected_message(), &non_persistent())
        .await
        .unwrap_err();
}

async fn send_to_topics(session: &Session, count: usize) {
    for number in 0..count {
        send_numbered(
            session,
            &Destination::topic(&format!("t{number}")).unwrap(),
            1,
        )
        .await;
    }
}

/// Fills a queue and its producer window, then checks that another queue still accepts messages and
/// that the blocked messages are not lost. Before that, the session sends to `earlier_destinations`
/// unrelated topics.
async fn check_full_queue(earlier_destinations: usize, window_bytes: usize) {
    let config = BrokerConfig {
        memory_limit: 400_000,
        send_timeout: Duration::ZERO,
        ..broker_config()
    };
    let broker = start_unique_broker(config, Arc::new(MemoryStore), Clock::system());
    let acceptor = Acceptor::bind(
        "tcp://127.0.0.1:0",
        Arc::new(broker.clone()),
        AcceptorOptions::default(),
    )
    .await
    .unwrap();
    let factory = ConnectionFactory::from_url(&format!(
        "{}?jms.producerWindowSize={window_bytes}",
        acceptor.url()
    ))
    .unwrap();
    let connection = factory.create_connection().await.unwrap();
    let (q, session) = (queue("q"), connection.create_session(Auto).await.unwrap());
    send_to_topics(&session, earlier_destinations).await;
    let message = Message::from_bytes(vec![0; 100_000]);
    // The first send opens the window for six more, although the broker has memory for only three.
    for _ in 0..7 {
        or_timeout(session.send(&q, &message, &non_persistent()))
            .await
            .unwrap();
    }
    let error = or_timeout(session.send(&q, &message, &non_persistent()))
        .await
        .unwrap_err();
    assert!(matches!(error, JmsError::Provider(error) if error.is_resource_exhausted()));
    let other = queue("other");
    or_timeout(session.send(
        &other,
        &Message::from_text("not blocked"),
        &non_persistent(),
    ))
    .await
    .unwrap();

    let closing = tokio::spawn(async move { connection.close().await });
    run_other_tasks().await;
    let session = vm_connection(&broker, "")
        .await
        .create_session(Auto)
        .await
        .unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    for _ in 0..7 {
        next(&consumer).await;
    }
    or_timeout(closing).await.unwrap().unwrap();
}

#[tokio::test]
async fn template_returns_an_error_if_the_broker_rejects_a_non_persistent_send() {
    let peer = Peer::corriere().await;
    let (q, message) = (peer.queue("q"), rejected_message());
    let template = JmsTemplate::builder(peer.factory("")).build().unwrap();
    let to_queue = || template.to(q.clone()).options(&non_persistent());
    // Each rejected message follows an accepted message, which could have opened the producer
    // window.
    let accepted = Message::from_text("accepted");
    to_queue()
        .send_async(&accepted)
        .await
        .unwrap()
        .await
        .unwrap();
    to_queue()
        .send_async(&message)
        .await
        .unwrap()
        .await
        .unwrap_err();
    to_queue().send(&accepted).await.unwrap();
    to_queue()
        .send_batch(&[rejected_message()])
        .await
        .unwrap_err();
    to_queue().send(&accepted).await.unwrap();
    let error = or_timeout(to_queue().send_and_receive(&message))
        .await
        .unwrap_err();
    assert!(matches!(error, TemplateError::Client(_)), "{error}");
}

#[tokio::test]
#[ignore = "needs ActiveMQ; run `cargo xtask interop`"]
async fn commit_reports_that_activemq_had_no_space_for_a_send() {
    let broker = ActiveMq::start_failing_above(50_000);
    let connection = ConnectionFactory::from_url(broker.url())
        .unwrap()
        .create_connection()
        .await
        .unwrap();
    let (q, session) = (
        queue("q"),
        connection.create_session(Transacted).await.unwrap(),
    );
    let message = Message::from_bytes(vec![0; 60_000]);
    or_timeout(session.send(&q, &message, &non_persistent()))
        .await
        .unwrap();
    or_timeout(session.commit()).await.unwrap();

    or_timeout(session.send(&q, &message, &non_persistent()))
        .await
        .unwrap();
    let error = or_timeout(session.commit()).await.unwrap_err();
    assert!(error.is_full(), "{error}");
}

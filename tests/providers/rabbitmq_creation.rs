//! Tests that a listener creates no queue that its owner has deleted, or that would lose messages.

use corriere::observability::HealthStatus;
use corriere::prelude::ListenerDef;
use corriere_tests::application_helpers::application_builder;
use lapin::BasicProperties;
use lapin::options::{QueueDeclareOptions, QueueDeleteOptions};
use lapin::types::{AMQPValue, FieldTable};

use crate::peer::{Peer, or_timeout, wait_until};
use crate::rabbitmq::{declare_quorum_queue, double, raw_channel};
use crate::rabbitmq_neighbours::{delete_queue, exists, publish, refusing, start, wait_for_health};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn configured_queue_is_not_created_without_the_exchange_that_its_listener_needs() {
    let peer = Peer::rabbitmq();
    let queue = peer.queue("unprotected");
    let url = peer.url();
    let name = queue.name();
    let config = format!("[connection_factories.mq]\nurl = '{url}'\nqueues.'{name}' = {{}}");
    let orders = refusing()
        .queue(name)
        .set("use_dead_letter_exchange", "true")
        .set("maximum_recovery_interval", "1s");
    let app = application_builder(&config).listeners([orders]).start();
    let app = or_timeout(app).await.unwrap();
    assert!(!exists(&peer, name).await);
    let status = || app.listener_registry().all()[0].status();
    let has_advice = || {
        let error = status().connection_error;
        error.is_some_and(|error| error.contains("add `x-dead-letter-exchange`"))
    };
    wait_until("the listener names the cause", has_advice).await;
    assert!(!exists(&peer, name).await);

    declare_quorum_queue(&peer, &queue, FieldTable::default()).await;
    wait_for_health(&app, "listeners.orders", HealthStatus::Up).await;
    or_timeout(app.stop()).await;
}

/// The fault is a race, so the test has several rounds.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask release-check slow`"]
async fn listener_does_not_bring_back_a_queue_that_is_being_deleted() {
    let peer = Peer::rabbitmq();
    for round in 0..30 {
        let queue = peer.queue(&format!("leaving{round}"));
        let listener = double().queue(queue.name());
        let app = start(peer.url(), "", [listener]).await;
        delete_queue(&peer, queue.name()).await;
        let is_down = || {
            let error = app.listener_registry().all()[0].status().connection_error;
            error.is_some_and(|error| error.contains("create it again"))
        };
        wait_until("the listener is down", is_down).await;
        assert!(!exists(&peer, queue.name()).await);
        or_timeout(app.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask release-check slow`"]
async fn listener_receives_from_a_queue_that_is_recreated_at_once() {
    tokio::join!(
        receive_from_a_recreated_queue("reborn", double()),
        receive_from_a_recreated_queue("reborn_pulled", double().set("prefetch", 0)),
    );
}

async fn receive_from_a_recreated_queue(name: &str, listener: ListenerDef) {
    let peer = Peer::rabbitmq();
    let queue = peer.queue(name);
    let mut arguments = FieldTable::default();
    let kind = AMQPValue::LongString("quorum".into());
    arguments.insert("x-queue-type".into(), kind);
    declare_quorum_queue(&peer, &queue, FieldTable::default()).await;
    let listener = listener
        .queue(queue.name())
        .set("maximum_recovery_interval", "1s");
    let app = start(peer.url(), "", [listener]).await;

    let channel = raw_channel(&peer).await;
    for round in 1..=3 {
        let name = || queue.name().into();
        let passive = QueueDeclareOptions {
            passive: true,
            ..QueueDeclareOptions::default()
        };
        let state = || channel.queue_declare(name(), passive, FieldTable::default());
        or_timeout(async { while state().await.unwrap().consumer_count() == 0 {} }).await;

        let deleted = channel.queue_delete(name(), QueueDeleteOptions::default());
        deleted.await.unwrap();
        let options = QueueDeclareOptions::durable();
        let declared = channel.queue_declare(name(), options, arguments.clone());
        declared.await.unwrap();
        publish(&peer, "", queue.name(), b"1", BasicProperties::default()).await;
        let has_handled = || app.listener_registry().all()[0].status().handled >= round;
        wait_until("the listener receives", has_handled).await;
    }
    or_timeout(app.stop()).await;
}

//! Tests how listener containers behave when the broker is unavailable or restarts.

use corriere::listener_container::ListenerContainer;
use corriere::prelude::*;

use crate::support::{Fixture, Log, queue, start_broker, wait_until, with_timeout};

#[jms_listener(queue = "a", concurrency = "2-2")]
async fn on_message(text: String, log: Bean<Log>) {
    log.add(text);
}

/// Regression test for scenarios C-17, Spring 14 (described in `tests/cases/table.rs`).
#[tokio::test]
async fn container_reconnects_after_broker_restart() {
    let fixture = Fixture::new().await;
    let container = fixture.start(on_message::DEF).await;
    fixture.send("a", "before").await;
    fixture.reports.wait_for(1).await;
    let name = fixture.broker.name().to_owned();
    fixture.broker.stop();
    wait_until("the disconnect is detected", || container.status().connection_error.is_some()).await;

    let broker = start_broker(&name, &fixture.clock);
    wait_until("both workers have resubscribed", || container.status().subscribed == 2).await;
    let connection = fixture.factory.create_connection().await.unwrap();
    let session = connection.create_session(corriere::core::AcknowledgeMode::Auto).await.unwrap();
    let message = crate::support::json("after");
    session.send(&queue("a"), &message, &corriere::core::SendOptions::default()).await.unwrap();
    assert_eq!(fixture.log.wait_for(2).await, ["before", "after"]);
    assert_eq!(container.status().connection_error, None);
    assert!(with_timeout("the stop", container.stop()).await.is_clean());
    drop(broker);
}

#[jms_listener(queue = "a")]
async fn gated(text: String, log: Bean<Log>) {
    log.add(text);
    log.pass_gate().await;
}

#[tokio::test]
async fn container_reports_no_subscribed_workers_after_the_connection_is_lost() {
    let fixture = Fixture::new().await;
    let container = fixture.start(gated::DEF).await;
    fixture.send("a", "one").await;
    fixture.log.wait_for(1).await;
    assert_eq!(container.status().subscribed, 1);
    fixture.broker.stop();
    fixture.log.gate.add_permits(1);
    fixture.reports.wait_for(1).await;
    wait_until("the container tries to reconnect", || container.status().connection_error.is_some()).await;
    assert_eq!(container.status().subscribed, 0);
}

/// Regression test for scenarios C-41, Spring 14 (described in `tests/cases/table.rs`).
#[tokio::test]
async fn container_can_start_and_stop_while_the_broker_is_unavailable() {
    let fixture = Fixture::new().await;
    let name = fixture.broker.name().to_owned();
    fixture.broker.stop();
    let never_connected =
        ListenerContainer::start(on_message::DEF, fixture.settings(&on_message::DEF)).unwrap();
    let container = ListenerContainer::start(on_message::DEF, fixture.settings(&on_message::DEF)).unwrap();
    wait_until("a connection attempt has failed", || container.status().connection_error.is_some()).await;
    assert!(with_timeout("the stop", never_connected.stop()).await.is_clean());

    let _broker = start_broker(&name, &fixture.clock);
    with_timeout("the container to be ready", container.ready()).await;
    assert_eq!(container.status().subscribed, 2);
}

//! Tests how listener containers behave when the broker is unavailable or restarts.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use corriere::listener_container::{HoldReason, ListenerContainer};
use corriere::prelude::*;
use corriere_container::internal::ListenerContainerInternals;
use corriere_core::ConnectionFactory;
use corriere_core::provider::{
    Command, Confirmer, ProviderConnection, ProviderError, ProviderScheme, Receipt,
};
use corriere_tests::interceptor::{Interceptor, intercepted_provider};

use crate::listeners::support::{Fixture, Log, queue, start_broker, wait_until, with_timeout};

#[jms_listener(queue = "a", concurrency = "2-2")]
async fn on_message(text: String, log: Bean<Log>) {
    log.add(text);
}

#[tokio::test]
async fn container_reconnects_after_broker_restart() {
    let fixture = Fixture::new().await;
    let container = fixture.start(on_message::DEF).await;
    fixture.send("a", "before").await;
    fixture.reports.wait_for(1).await;
    let name = fixture.broker.name().to_owned();
    fixture.broker.stop();
    wait_until("the disconnect is detected", || {
        container.status().connection_error.is_some()
    })
    .await;
    assert_eq!(
        container.status().hold.unwrap().reason,
        HoldReason::Disconnected
    );

    let broker = start_broker(&name, &fixture.clock);
    wait_until("both workers have resubscribed", || {
        container.status().subscribed == 2
    })
    .await;
    let connection = fixture.factory.create_connection().await.unwrap();
    let session = connection
        .create_session(corriere::core::AcknowledgeMode::Auto)
        .await
        .unwrap();
    let message = crate::listeners::support::json("after");
    session
        .send(
            &queue("a"),
            &message,
            &corriere::core::SendOptions::default(),
        )
        .await
        .unwrap();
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
    wait_until("the container tries to reconnect", || {
        container.status().connection_error.is_some()
    })
    .await;
    assert_eq!(container.status().subscribed, 0);
}

#[tokio::test]
async fn container_can_start_and_stop_while_the_broker_is_unavailable() {
    let fixture = Fixture::new().await;
    let name = fixture.broker.name().to_owned();
    fixture.broker.stop();
    let never_connected =
        ListenerContainer::start(on_message::DEF, fixture.settings(&on_message::DEF)).unwrap();
    let container =
        ListenerContainer::start(on_message::DEF, fixture.settings(&on_message::DEF)).unwrap();
    wait_until("a connection attempt has failed", || {
        container.status().connection_error.is_some()
    })
    .await;
    assert!(
        with_timeout("the stop", never_connected.stop())
            .await
            .is_clean()
    );

    let _broker = start_broker(&name, &fixture.clock);
    with_timeout("the container to be ready", container.ready()).await;
    assert_eq!(container.status().subscribed, 2);
}

#[jms_listener(queue = "a", ack = "individual")]
async fn always_fails(delivery: Delivery, log: Bean<Log>) -> Result<(), ListenerError> {
    log.add(delivery.delivery_count().to_string());
    Err(ListenerError::retry_after(secs(0), "failed"))
}

/// The broker can notice a lost connection before the client does. Another consumer then sees a
/// count that includes an attempt whose handler has not been called yet.
#[tokio::test]
async fn handler_is_called_for_an_attempt_that_was_recorded_just_before_the_connection_was_lost() {
    let fixture = Fixture::new().await;
    let factory =
        ConnectionFactory::from_url(&format!("cutting://{}", fixture.broker.name())).unwrap();
    let _container = fixture
        .start_with(always_fails::DEF, |settings| settings.factory = factory)
        .await;
    fixture.send("a", "order").await;
    wait_until("the connection is cut", || {
        LOST_RESPONSE.lock().unwrap().is_some()
    })
    .await;

    let consumer = fixture.session.create_consumer(&queue("a")).await.unwrap();
    let delivery = with_timeout("the redelivery", consumer.receive())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(delivery.delivery_count(), 4);
    assert_eq!(fixture.log.all(), ["1", "2"]);

    LOST_RESPONSE
        .lock()
        .unwrap()
        .take()
        .unwrap()
        .confirm(Err(ProviderError::ConnectionLost));
    assert_eq!(fixture.log.wait_for(3).await, ["1", "2", "3"]);
}

static LOST_RESPONSE: Mutex<Option<Confirmer>> = Mutex::new(None);

inventory::submit! {
    ProviderScheme { scheme: "cutting", open: |name| intercepted_provider(name, || CutAtThirdDelivery) }
}

/// Ends the broker's side of the connection once the broker has recorded the third delivery.
#[derive(Debug)]
struct CutAtThirdDelivery;

impl Interceptor for CutAtThirdDelivery {
    fn submit(&self, broker: &dyn ProviderConnection, command: Command) -> Receipt {
        if !matches!(command, Command::MarkDelivered { number: 3, .. }) {
            return broker.submit(command);
        }
        broker.submit_oneway(command);
        broker.submit_oneway(Command::Close);
        let (response, receipt) = Receipt::pending();
        *LOST_RESPONSE.lock().unwrap() = Some(response);
        receipt
    }
}

inventory::submit! {
    ProviderScheme { scheme: "silent", open: |name| intercepted_provider(name, NeverSubscribes::default) }
}

/// Keeps each request for a consumer unanswered.
#[derive(Debug, Default)]
struct NeverSubscribes(Mutex<Vec<Confirmer>>);

impl Interceptor for NeverSubscribes {
    fn submit(&self, broker: &dyn ProviderConnection, command: Command) -> Receipt {
        if !matches!(command, Command::OpenSubscription(_)) {
            return broker.submit(command);
        }
        let (response, receipt) = Receipt::pending();
        self.0.lock().unwrap().push(response);
        receipt
    }
}

#[tokio::test]
async fn listener_whose_consumer_is_never_opened_reports_that() {
    let fixture = Fixture::new().await;
    let mut settings = fixture.settings(&on_message::DEF);
    settings.factory =
        ConnectionFactory::from_url(&format!("silent://{}", fixture.broker.name())).unwrap();
    let container = ListenerContainer::start(on_message::DEF, settings).unwrap();
    let is_reported = || {
        container
            .status()
            .connection_error
            .is_some_and(|error| error.contains("has not opened"))
    };
    wait_until("the status reports the silence", is_reported).await;
}

inventory::submit! {
    ProviderScheme { scheme: "freezing", open: |name| intercepted_provider(name, || Freezable) }
}

static IS_FROZEN: AtomicBool = AtomicBool::new(false);

/// Reports an unresponsive broker while [`IS_FROZEN`] is set.
#[derive(Debug)]
struct Freezable;

impl Interceptor for Freezable {
    fn is_responsive(&self, _: &dyn ProviderConnection) -> bool {
        !IS_FROZEN.load(Ordering::Relaxed)
    }
}

#[tokio::test]
async fn idle_listener_is_disconnected_while_its_broker_is_unresponsive() {
    let fixture = Fixture::new().await;
    let mut settings = fixture.settings(&on_message::DEF);
    settings.factory =
        ConnectionFactory::from_url(&format!("freezing://{}", fixture.broker.name())).unwrap();
    let container = ListenerContainer::start(on_message::DEF, settings).unwrap();
    with_timeout("the container to be ready", container.ready()).await;
    let hold = || container.status().hold.map(|hold| hold.reason);

    IS_FROZEN.store(true, Ordering::Relaxed);
    assert_eq!(hold(), Some(HoldReason::Disconnected));
    IS_FROZEN.store(false, Ordering::Relaxed);
    assert_eq!(hold(), None);
}

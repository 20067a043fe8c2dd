//! A registry that does not answer is back pressure.

use corriere::middleware::{ErrorHandler, async_trait};
use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere_tests::client_helpers::wait_until;
use serde_json::json;

use super::stand_in::{StandIn, State};
use super::{Order, builder, framed, order, send, take, take_value, write_orders};

const COMPONENT: &str = "message_converters.avro";

struct GiveUp;

#[async_trait]
impl ErrorHandler for GiveUp {
    async fn on_error(&self, _: &ListenerError, _: &Invocation) -> Disposition {
        Disposition::DeadLetter
    }
}

/// Returns a listener that would dead-letter a message if one attempt were counted.
fn without_retries(listener: ListenerDef) -> ListenerDef {
    listener
        .queue("in")
        .set("send_to", "out")
        .set("redelivery.maximum_redeliveries", "0")
}

#[tokio::test]
async fn messages_wait_in_order_without_losing_an_attempt() {
    let registry = StandIn::start();
    let listener = ListenerDef::new("numbers", async |number: i64| {
        Message::from_text(number.to_string())
    });
    let app = builder(&registry.url, "")
        .error_handler(GiveUp)
        .add_listener(without_retries(listener))
        .start()
        .await
        .unwrap();
    let health = || app.health().liveness().components[COMPONENT].clone();
    let faults: [fn(&mut State); 4] = [
        |state| state.is_down = true,
        |state| state.proxy_status = Some(404),
        |state| state.proxy_status = Some(503),
        |state| state.required_login = Some("another"),
    ];
    for (fault, reason) in
        faults
            .into_iter()
            .zip(["is unreachable", "with 404", "with 503", "with 401"])
    {
        let id = registry.add("numbers", &json!("long"));
        fault(&mut registry.state());
        send(&app, "in", &framed(id, &[2])).await;
        send(&app, "in", &framed(1, &[4])).await;
        let failed = app
            .listener_registry()
            .get("numbers")
            .unwrap()
            .status()
            .failed;
        wait_until("health reports the outage", || {
            health().status == HealthStatus::Degraded
        })
        .await;
        assert!(health().detail.unwrap().contains(reason), "{:?}", health());
        wait_until("the message has been put back", || {
            app.listener_registry()
                .get("numbers")
                .unwrap()
                .status()
                .failed
                > failed
        })
        .await;

        let schemas = std::mem::take(&mut registry.state().schemas);
        *registry.state() = State {
            schemas,
            ..State::default()
        };
        for expected in ["1", "2"] {
            assert_eq!(take(&app, "out").await.as_text().unwrap(), Some(expected));
        }
        assert_eq!(health().status, HealthStatus::Up);
    }
}

#[tokio::test]
async fn application_starts_before_its_registry_and_is_not_ready_until_it_can_send() {
    let registry = StandIn::start();
    registry.state().is_down = true;
    let (calls, mut called) = tokio::sync::mpsc::unbounded_channel();
    let listener = ListenerDef::new("orders", move |_: Message| {
        calls.send(()).unwrap();
        async { order() }
    });
    // The first of the two nodes never answers.
    let urls = format!("http://127.0.0.1:1,{}", registry.url);
    let app = builder(&urls, &write_orders("orders-value"))
        .add_listener(without_retries(listener))
        .start()
        .await
        .unwrap();
    assert_eq!(
        app.health().readiness().await.components[COMPONENT].status,
        HealthStatus::Down
    );
    assert!(!app.health().liveness().is_down());
    let error = app
        .template()
        .unwrap()
        .convert_and_send_to("out", &order())
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("the conversion must wait") && error.contains(&registry.url),
        "{error}"
    );
    send(&app, "in", &Message::from_text("go")).await;
    wait_until("the message has been put back", || {
        app.listener_registry()
            .get("orders")
            .unwrap()
            .status()
            .failed
            > 0
    })
    .await;

    registry.state().is_down = false;
    assert_eq!(take_value::<Order>(&app, "out").await, order());
    assert_eq!(
        app.health().readiness().await.components[COMPONENT].status,
        HealthStatus::Up
    );
    assert!(
        called.try_recv().is_ok() && called.try_recv().is_err(),
        "the handler must run once"
    );
}

#[tokio::test]
async fn template_that_lacks_its_schema_costs_its_caller_no_attempt() {
    let registry = StandIn::start();
    registry.state().is_down = true;
    let listener = ListenerDef::new("sender", async |_: Message, template: Bean<JmsTemplate>| {
        template
            .convert_and_send_to("out", &order())
            .await
            .map(drop)
    });
    let listener = listener
        .queue("in")
        .set("message_converter", "json")
        .set("redelivery.maximum_redeliveries", "0");
    let app = builder(&registry.url, &write_orders("orders-value"))
        .add_listener(listener)
        .start()
        .await
        .unwrap();
    send(&app, "in", &Message::from_text("go")).await;
    wait_until("the send has failed", || {
        app.listener_registry()
            .get("sender")
            .unwrap()
            .status()
            .failed
            > 0
    })
    .await;

    registry.state().is_down = false;
    assert_eq!(take_value::<Order>(&app, "out").await, order());
}

#[tokio::test]
async fn schema_that_one_node_lacks_is_asked_of_the_next() {
    let (lagging, leader) = (StandIn::start(), StandIn::start());
    let id = leader.add("numbers", &json!("long"));
    let app = builder(&format!("{},{}", lagging.url, leader.url), "")
        .start()
        .await
        .unwrap();
    send(&app, "numbers", &framed(id, &[2])).await;
    assert_eq!(take_value::<i64>(&app, "numbers").await, 1);
}

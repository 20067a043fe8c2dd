//! Tests of listeners that are methods, closures or groups of handlers selected by type id.

#![allow(
    clippy::unused_async,
    reason = "a listener without `async` would run on the blocking thread pool"
)]

use std::collections::BTreeMap;
use std::sync::Arc;

use corriere::prelude::*;

struct Greeter(&'static str);

#[jms_listeners]
impl Greeter {
    #[jms_listener(queue = "names", send_to = "greetings")]
    async fn greet(#[bean("polite")] &self, name: String) -> String {
        format!("{} {name}", self.0)
    }

    #[jms_listener(queue = "greetings", send_to = "out")]
    fn repeat(#[bean("casual")] &self, greeting: String) -> String {
        greeting + ", " + self.0
    }
}

#[corriere::test]
async fn async_and_blocking_listener_methods_are_invoked_on_the_correct_bean(app: TestApp) {
    let app = app
        .named_bean("polite", Greeter("Dear"))
        .named_bean("casual", Greeter("hi"));
    let app = app
        .listeners([Greeter::GREET, Greeter::REPEAT])
        .start()
        .await;
    app.send("names", "Ada").await;
    assert_eq!(app.take_one::<String>("out").await, "Dear Ada, hi");
}

#[derive(Serialize, Deserialize)]
struct Placed(u8);

#[derive(Serialize, Deserialize)]
struct Cancelled(u8);

#[derive(Serialize)]
struct Returned(u8);

struct OrderEvents;

#[jms_listener(queue = "events", send_to = "out", message_converter = "typed")]
impl OrderEvents {
    #[jms_handler]
    async fn placed(&self, _headers: Headers, event: Placed) -> String {
        format!("placed {}", event.0)
    }

    #[jms_handler(type_id = "Cancelled")]
    async fn cancelled(&self, event: Cancelled) -> String {
        format!("cancelled {}", event.0)
    }
}

struct LenientEvents;

#[jms_listener(queue = "events", send_to = "out", message_converter = "typed")]
impl LenientEvents {
    #[jms_handler(default)]
    async fn other(#[header] kind: String) -> String {
        kind
    }

    #[jms_handler]
    async fn placed(_event: Placed) {}
}

#[tokio::test]
async fn messages_are_routed_to_methods_by_type_id_and_handled_in_order() {
    let config = "[message_converters.typed]\ntype = 'json'\ntype_id_property = 'kind'\n\
                  type_id_mappings = { Placed = 'com.acme.Placed' }\n\
                  [templates.events]\nmessage_converter = 'typed'\ndefault_destination = 'events'";
    for (listener, replies, unknown) in [
        (OrderEvents::DEF, ["cancelled 1", "placed 3"], 1),
        (LenientEvents::DEF, ["Cancelled", "Returned"], 0),
    ] {
        let app = TestApp::new()
            .config(config)
            .bean(OrderEvents)
            .listeners([listener.clone()])
            .start()
            .await;
        let events: JmsTemplate = app.bean("events");
        events.convert_and_send(&Cancelled(1)).await.unwrap();
        events.convert_and_send(&Returned(2)).await.unwrap();
        events.convert_and_send(&Placed(3)).await.unwrap();
        let stats = app.settled(listener).await;
        assert!(
            stats
                .dead_lettered()
                .times(unknown)
                .failures()
                .iter()
                .all(|text| text.contains("accepts the type id in property `kind`"))
        );
        for reply in replies {
            assert_eq!(app.take_one::<String>("out").await, reply);
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Shipped {
    #[serde(flatten)]
    details: BTreeMap<String, u8>,
}

struct FlatEvents;

#[jms_listener(queue = "events", send_to = "out", message_converter = "typed")]
impl FlatEvents {
    #[jms_handler]
    async fn shipped(event: Shipped) -> String {
        format!("shipped {}", event.details["parcels"])
    }
}

#[tokio::test]
async fn struct_with_a_flattened_field_is_routed_by_its_name() {
    for keys in [
        "type = 'json'\ntype_id_mappings = { Shipped = 'com.acme.Shipped' }",
        "type = 'object'",
    ] {
        let config = format!(
            "[message_converters.typed]\n{keys}\n[templates.events]\nmessage_converter = 'typed'"
        );
        let app = TestApp::new()
            .config(&config)
            .listeners([FlatEvents::DEF])
            .start()
            .await;
        let events: JmsTemplate = app.bean("events");
        events
            .convert_and_send_to(
                "events",
                &Shipped {
                    details: [("parcels".to_owned(), 2)].into(),
                },
            )
            .await
            .unwrap();
        app.settled(FlatEvents::DEF).await.acked().times(1);
    }
}

struct NamelessEvents;

#[jms_listener(queue = "events")]
impl NamelessEvents {
    #[jms_handler]
    async fn anything(_event: BTreeMap<String, u8>) {}
}

struct AmbiguousEvents;

#[jms_listener(queue = "events")]
impl AmbiguousEvents {
    #[jms_handler]
    async fn placed(_event: Placed) {}

    #[jms_handler]
    async fn boxed(_event: Box<Placed>) {}
}

#[tokio::test]
async fn listener_that_could_never_do_its_work_fails_startup() {
    let manual = ListenerDef::new("manual", async |_: String, _: Headers| {})
        .queue("a")
        .set("ack", "manual");
    for (listener, expected) in [
        (
            NamelessEvents::DEF,
            "method `anything`, because its payload type has no serde name",
        ),
        (
            AmbiguousEvents::DEF,
            "method `boxed`, because method `placed` already takes the type id \"Placed\"",
        ),
        (manual, "a `Delivery` argument"),
    ] {
        let error = Application::without_config()
            .listeners([listener])
            .start()
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn validation_fails_if_the_bean_of_a_listener_method_is_missing() {
    let discovered = ListenerDef::all()
        .into_iter()
        .filter(|listener| listener.id == "order_events");
    let discovered = discovered.map(|listener| listener.set("message_converter", "json"));
    let error = Application::without_config()
        .listeners(discovered)
        .check()
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("OrderEvents") && error.contains("self"),
        "{error}"
    );
}

fn multiplier(factor: Arc<u32>) -> ListenerDef {
    let handler =
        async move |number: u32, offset: Bean<u32>| anyhow::Ok(number * *factor + *offset);
    ListenerDef::new("multiplier", handler)
        .queue("numbers")
        .set("send_to", "out")
}

#[test]
fn configuration_overrides_the_destination_of_a_closure_listener() {
    let builder = crate::application("[listeners.multiplier]\ntopic = 'other'")
        .bean(1_u32)
        .listeners([]);
    let report = builder
        .add_listener(multiplier(Arc::new(2)))
        .check()
        .unwrap();
    assert_eq!(
        report.listeners[0].settings.destination.to_string(),
        "topic://other"
    );
}

#[corriere::test]
async fn closure_listener_can_be_registered_and_unregistered_at_runtime(app: TestApp) {
    let app = app.bean(1_u32).start().await;
    let registry = app.application().listener_registry();
    for (factor, result) in [(Arc::new(2), 21), (Arc::new(3), 31)] {
        app.send("numbers", &10).await;
        registry
            .register(multiplier(Arc::clone(&factor)))
            .await
            .unwrap();
        assert_eq!(app.take_one::<u32>("out").await, result);
        assert_eq!(registry.all().len(), 1);
        registry.unregister("multiplier").await.unwrap();
        corriere_tests::client_helpers::wait_until("the closure is dropped", || {
            Arc::strong_count(&factor) == 1
        })
        .await;
    }
}

#[corriere::test]
async fn registering_an_invalid_listener_fails_without_adding_it(app: TestApp) {
    let idle = |id| ListenerDef::new(id, async || {});
    let durable = |id| {
        idle(id)
            .topic("t")
            .set("subscription", "audit")
            .set("client_id", "shop")
    };
    let app = app.listeners([durable("first")]).start().await;
    let registry = app.application().listener_registry();
    for (listener, reason) in [
        (idle("first").queue("q"), "already has a listener"),
        (idle("second"), "`.queue(name)`"),
        (
            idle("second").queue("q").set("concurency", "2"),
            "did you mean `concurrency`",
        ),
        (
            idle("second").queue("q").set("send_to", "out"),
            "does not return a reply",
        ),
        (multiplier(Arc::new(2)), "u32"),
        (durable("second"), "audit"),
    ] {
        let error = registry.register(listener).await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        assert_eq!(
            app.application().listener_registry().all().len(),
            1,
            "{error}"
        );
    }

    app.into_application().stop().await;
    let error = registry
        .register(idle("late").queue("q"))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("application has stopped"), "{error}");
}

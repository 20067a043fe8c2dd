//! The traits that an application implements, and the methods that only such code calls.

use std::sync::Arc;
use std::time::Duration;

use corriere::core::{DeliveryMode, Schedule, Timestamp};
use corriere::listener::{FromDelivery, FromHeader, IntoListenerError, Outcome, Reply};
use corriere::middleware::{MemoryKeyStore, Middleware, Next, Pause, async_trait};
use corriere::prelude::*;
use corriere::templates::{ConversionError, JsonConverter, MessageConverter, Visit, erased_serde};
use corriere_core::message::{DUPLICATE_ID, GROUP_SEQUENCE, REPLACE_KEY};

use crate::listeners::support::{Log, queue, text_of, wait_until};

struct Country(String);

impl FromHeader for Country {
    fn from_header(message: &Message, name: &'static str) -> Result<Self, ListenerError> {
        match String::from_header(message, name)? {
            code if code.len() == 2 => Ok(Self(code.to_uppercase())),
            code => Err(ListenerError::dead_letter(format!("no country: {code}"))),
        }
    }
}

#[jms_listener(queue = "in", send_to = "out")]
async fn ships(#[header] from: Country, #[header] to: Option<Country>) -> String {
    format!("{} {:?}", from.0, to.map(|it| it.0))
}

#[corriere::test]
async fn header_argument_can_have_a_type_of_the_application(app: TestApp) {
    let app = app.listeners([ships::DEF]).start().await;
    let from = |code: &str| app.template().to("in").property("from", code);
    let valid = from("it").property("to", "de");
    valid.convert_and_send(&1).await.unwrap();
    from("it").convert_and_send(&2).await.unwrap();
    from("italy").convert_and_send(&3).await.unwrap();

    assert_eq!(app.take_one::<String>("out").await, "IT Some(\"DE\")");
    assert_eq!(app.take_one::<String>("out").await, "IT None");
    assert_eq!(app.idle().await.dead_letters("in").await.len(), 1);
}

/// An error that is not a `std::error::Error`.
struct Obsolete;

impl IntoListenerError<true> for Obsolete {
    fn into_listener_error(self) -> ListenerError {
        ListenerError::dead_letter("obsolete")
    }
}

#[jms_listener(queue = "in")]
async fn refuses() -> Result<(), Obsolete> {
    Err(Obsolete)
}

#[corriere::test]
async fn error_type_of_the_application_chooses_its_disposition(app: TestApp) {
    let app = app.listeners([refuses::DEF]).start().await;
    app.send("in", "order").await;
    let stats = app.settled(refuses::DEF).await;
    stats.dead_lettered().times(1);
    assert_eq!(stats.failures(), ["obsolete"]);
}

struct TimeLimit(Option<Duration>);

impl FromDelivery for TimeLimit {
    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        Ok(Self(invocation.timeout()))
    }
}

#[corriere::test]
async fn handler_sees_its_timeout_and_the_request_to_stop(app: TestApp) {
    let handler = async |limit: TimeLimit, shutdown: Shutdown, log: Bean<Log>| {
        log.add(format!("{:?} {}", limit.0, shutdown.is_requested()));
        shutdown.requested().await;
        log.add(shutdown.is_requested().to_string());
    };
    let listener = ListenerDef::new("waits", handler).queue("in");
    let app = app.listeners([listener.set("timeout", "1h")]);
    let app = app.bean(Log::default()).start().await;
    let log: Bean<Log> = app.bean_by_type();
    app.send("in", "order").await;
    log.wait_for(1).await;

    let container = app.application().listener_registry().get("waits");
    assert!(container.unwrap().stop().await.is_clean());
    assert_eq!(log.all(), ["Some(3600s) false", "true"]);
}

#[corriere::test]
async fn reply_has_the_options_of_a_send(app: TestApp) {
    let handler = async |text: String| {
        let reply = Reply::new(text).to("out");
        match reply.value().as_str() {
            "delayed" => reply.delay(secs(60)),
            "scheduled" => reply.schedule(Schedule::after(secs(120))),
            "routed" => reply.routing_key("only for an exchange"),
            _ => reply
                .delivery_mode(DeliveryMode::NonPersistent)
                .key("k")
                .close_group()
                .duplicate_id("d")
                .replace_key("r")
                .reply_to("answers"),
        }
    };
    let app = app.listeners([ListenerDef::new("replies", handler).queue("in")]);
    let app = app.start().await;
    for text in ["scheduled", "delayed", "routed", "plain"] {
        app.send("in", text).await;
    }

    assert_eq!(app.idle().await.dead_letters("in").await.len(), 1);
    let plain = app.take_message("out").await;
    assert_eq!(plain.headers().delivery_mode, DeliveryMode::NonPersistent);
    assert_eq!(plain.headers().reply_to, Some(queue("answers")));
    assert_eq!(plain.group_id(), Some("k"));
    for (name, value) in [
        (GROUP_SEQUENCE, "-1"),
        (DUPLICATE_ID, "d"),
        (REPLACE_KEY, "r"),
    ] {
        assert_eq!(plain.property::<String>(name).unwrap().unwrap(), value);
    }
    for text in ["delayed", "scheduled"] {
        app.assert_empty("out").advance(secs(60));
        assert_eq!(text_of(&app.take_message("out").await), text);
    }
}

/// Pauses its listener for ever.
struct Maintenance;

#[async_trait]
impl Middleware for Maintenance {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        next.run(invocation).await
    }

    fn pause(&self) -> Option<Pause> {
        let until = Timestamp(4_000_000_000_000);
        Some(Pause::until(until).with_fault("the warehouse is closed"))
    }
}

#[corriere::test]
async fn pause_with_a_fault_degrades_the_listener(app: TestApp) {
    let app = app.listeners([refuses::DEF]);
    let app = app.customize(|app| app.middleware(Maintenance));
    let app = app.start().await;
    let container = app.application().listener_registry().get("refuses");
    let container = container.unwrap();
    wait_until("the fault is reported", || {
        container.status().problem().as_deref() == Some("the warehouse is closed")
    })
    .await;
}

#[corriere::test]
async fn memory_key_store_forgets_its_oldest_key(app: TestApp) {
    let listener = ListenerDef::new("once", async |text: String, log: Bean<Log>| log.add(text))
        .queue("in")
        .set("idempotent.key", "JMSCorrelationID")
        .set("idempotent.store", "keys");
    let app = app.listeners([listener]).bean(Log::default());
    let app = app.customize(|app| app.key_store("keys", MemoryKeyStore::new(1)));
    let app = app.start().await;
    for key in ["a", "a", "b", "a"] {
        let send = app.template().to("in").correlation_id(key);
        send.convert_and_send(key).await.unwrap();
    }
    let log: Bean<Log> = app.idle().await.bean_by_type();
    assert_eq!(log.all(), ["a", "b", "a"]);
}

/// Cannot read a message until the log has a line.
#[derive(Debug)]
struct NeedsRegistry(Arc<Log>);

impl MessageConverter for NeedsRegistry {
    fn to_message(&self, value: &dyn erased_serde::Serialize) -> Result<Message, ConversionError> {
        JsonConverter::new().to_message(value)
    }

    fn read(&self, message: &Message, visit: Visit<'_>) -> Result<(), ConversionError> {
        if self.0.all().is_empty() {
            return Err(ConversionError::unavailable("the registry is down"));
        }
        JsonConverter::new().read(message, visit)
    }
}

#[corriere::test]
async fn message_waits_while_its_converter_is_unavailable(app: TestApp) {
    let listener = ListenerDef::new("echoes", async |text: String| text)
        .queue("in")
        .set("send_to", "out")
        .set("message_converter", "registry")
        .set("redelivery.maximum_redeliveries", 0);
    let registry = Arc::new(Log::default());
    let own = Arc::clone(&registry);
    let app = app
        .listeners([listener])
        .customize(move |app| app.message_converter("registry", NeedsRegistry(Arc::clone(&own))));
    let app = app.start().await;
    app.send("in", "order").await;
    app.idle().await.assert_empty("DLQ.in");

    registry.add("up");
    app.advance(secs(1));
    assert_eq!(app.take_one::<String>("out").await, "order");
}

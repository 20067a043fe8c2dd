//! Tests of send options, message callbacks and destination resolution.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::{DeliveryMode, Destination, Message, MessageError, SendOptions};
use corriere_templates::{DestinationResolver, JmsTemplate, TemplateError};

use crate::templates::support::{Fixture, or_timeout};

#[tokio::test]
async fn builder_sets_headers_and_properties() {
    let fixture = Fixture::start();
    let template = fixture.template();
    template
        .to("queue://shop.orders")
        .priority(7)
        .delivery_mode(DeliveryMode::NonPersistent)
        .time_to_live(Duration::from_secs(5))
        .timeout(Duration::from_secs(1))
        .property("region", "north")
        .property("attempt", 2)
        .correlation_id("c-1")
        .reply_to("topic://replies")
        .convert_and_send("an order")
        .await
        .unwrap();
    let message = template
        .from("shop.orders")
        .receive()
        .await
        .unwrap()
        .unwrap();
    let headers = message.headers();
    assert_eq!(headers.priority.level(), 7);
    assert_eq!(headers.delivery_mode, DeliveryMode::NonPersistent);
    assert_eq!(
        headers.expiration,
        Some(fixture.clock.now().saturating_add(Duration::from_secs(5)))
    );
    assert_eq!(headers.correlation_id.as_deref(), Some("c-1"));
    assert_eq!(
        headers.reply_to,
        Some(Destination::topic("replies").unwrap())
    );
    assert_eq!(
        message.property::<String>("region").unwrap().as_deref(),
        Some("north")
    );
    assert_eq!(message.property::<i32>("attempt").unwrap(), Some(2));
}

#[tokio::test]
async fn post_processor_can_replace_the_message_after_its_properties_are_set() {
    let fixture = Fixture::start();
    let template = fixture.template();
    let sent = template
        .send_builder()
        .property("region", "north")
        .post_process(|message| {
            assert_eq!(
                message.property::<String>("region")?.as_deref(),
                Some("north")
            );
            let mut other = Message::from_text("another");
            other.set_property("replaced", true)?;
            Ok(other)
        })
        .convert_and_send("one");
    or_timeout(assert_send(sent)).await.unwrap();
    let message = template.receive().await.unwrap().unwrap();
    assert_eq!(message.as_text().unwrap(), Some("another"));
    assert_eq!(message.property::<bool>("replaced").unwrap(), Some(true));
    assert_eq!(message.property::<String>("region").unwrap(), None);
}

fn assert_send<F: Future + Send>(future: F) -> F {
    future
}

#[tokio::test]
async fn send_fails_if_an_option_is_invalid_or_the_post_processor_fails() {
    let fixture = Fixture::start();
    let template = fixture.template();
    let error = template
        .send_builder()
        .priority(10)
        .convert_and_send("x")
        .await
        .unwrap_err();
    assert!(
        matches!(
            error,
            TemplateError::Message(MessageError::Priority { level: 10, .. })
        ),
        "{error}"
    );

    let error = template
        .send_builder()
        .property("not a name", 1)
        .convert_and_send("x")
        .await
        .unwrap_err();
    assert!(
        matches!(error, TemplateError::Message(MessageError::Name { .. })),
        "{error}"
    );

    let error = template
        .send_builder()
        .post_process(|_| Err(TemplateError::callback("no")))
        .convert_and_send("x")
        .await
        .unwrap_err();
    assert!(matches!(error, TemplateError::Callback(_)), "{error}");
    assert_eq!(fixture.stats("orders").enqueued, 0);
}

#[tokio::test]
async fn call_without_a_destination_fails_if_the_template_has_no_default() {
    let fixture = Fixture::start();
    let template = JmsTemplate::builder(fixture.factory.clone())
        .build()
        .unwrap();
    let error = template.convert_and_send("x").await.unwrap_err();
    assert!(
        matches!(
            error,
            TemplateError::NoDefaultDestination {
                operation: "send to",
                ..
            }
        ),
        "{error}"
    );

    let error = template.receive().await.unwrap_err();
    assert!(
        matches!(
            error,
            TemplateError::NoDefaultDestination {
                operation: "receive from",
                ..
            }
        ),
        "{error}"
    );
}

#[derive(Debug)]
struct Aliases;

impl DestinationResolver for Aliases {
    fn resolve(&self, name: &str) -> Result<Destination, Box<dyn std::error::Error + Send + Sync>> {
        match name {
            "orders" => Ok(Destination::queue("shop.orders")?),
            _ => Err(format!("there is only `orders`, not `{name}`").into()),
        }
    }
}

#[tokio::test]
async fn custom_resolver_maps_names_to_destinations() {
    let fixture = Fixture::start();
    let template = fixture
        .builder()
        .destination_resolver(Arc::new(Aliases))
        .build()
        .unwrap();
    assert_eq!(
        template.default_destination(),
        Some(&Destination::queue("shop.orders").unwrap())
    );
    template.convert_and_send_to("orders", "x").await.unwrap();
    template
        .convert_and_send_to(Destination::queue("as.it.is").unwrap(), "x")
        .await
        .unwrap();
    assert_eq!(fixture.stats("shop.orders").enqueued, 1);
    assert_eq!(fixture.stats("as.it.is").enqueued, 1);
    let error = template
        .from("ordres")
        .receive()
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("`ordres`") && error.contains("only `orders`"),
        "{error}"
    );

    // A misspelled default destination fails in `build`, not at the first send.
    let builder = fixture
        .builder()
        .default_destination("ordres")
        .destination_resolver(Arc::new(Aliases));
    assert!(matches!(
        builder.build(),
        Err(TemplateError::Destination { .. })
    ));
}

#[tokio::test]
async fn resending_a_message_assigns_new_headers_without_modifying_the_original() {
    let fixture = Fixture::start();
    let template = fixture.template();
    let original = Message::from_text("mine");
    let first = template.send(&original).await.unwrap();
    assert_eq!(original, Message::from_text("mine"));

    let received = template.receive().await.unwrap().unwrap();
    let options = SendOptions::default().with_time_to_live(Duration::from_secs(1));
    let second = template
        .send_builder()
        .options(&options)
        .send(&received)
        .await
        .unwrap();
    assert_ne!(first, second);
    let resent = template.receive().await.unwrap().unwrap();
    assert_eq!(resent.headers().message_id, Some(second));
    assert_eq!(resent.headers().delivery_count, 1);
    assert_eq!(
        resent.headers().expiration,
        Some(fixture.clock.now().saturating_add(Duration::from_secs(1)))
    );
}

#[tokio::test]
async fn dead_lettered_message_can_be_resent_and_expire_again() {
    let fixture = Fixture::start();
    let template = fixture.template();
    let short = Duration::from_secs(1);
    let mut message = Message::from_text("late");
    for _ in 0..2 {
        let sent = template
            .send_builder()
            .time_to_live(short)
            .send(&message)
            .await
            .unwrap();
        fixture.clock.advance(Duration::from_secs(2));
        assert!(template.receive().await.unwrap().is_none());
        message = template
            .from("DLQ.orders")
            .receive()
            .await
            .unwrap()
            .unwrap();
        assert_eq!(message.headers().message_id, Some(sent));
        let origin: String = message.property("dlqOriginalDestination").unwrap().unwrap();
        assert_eq!(origin, "queue://orders");
    }
}

#[tokio::test]
async fn send_fails_if_a_property_name_is_invalid() {
    let fixture = Fixture::start();
    let template = fixture.template();
    let too_long = "n".repeat(70_000);
    for name in [
        "sentry-trace",
        "X.Y",
        "1a",
        "",
        "NULL",
        "true",
        "between",
        "JMSFoo",
        too_long.as_str(),
    ] {
        let error = template
            .send_builder()
            .property(name, "value")
            .convert_and_send("x")
            .await
            .unwrap_err();
        assert!(
            matches!(error, TemplateError::Message(MessageError::Name { .. })),
            "{error}"
        );
        let prefix: String = name.chars().take(20).collect();
        assert!(error.to_string().contains(&format!("`{prefix}")), "{error}");
    }

    let error = template
        .send_builder()
        .property("JMSXGroupID", 7)
        .convert_and_send("x")
        .await
        .unwrap_err();
    assert!(error.to_string().contains("JMSXGroupID"), "{error}");
    assert_eq!(fixture.stats("orders").enqueued, 0);

    for name in ["ok_1", "_a", "$b", "日本"] {
        template
            .send_builder()
            .property(name, "value")
            .convert_and_send("x")
            .await
            .unwrap();
        let received = template.receive().await.unwrap().unwrap();
        assert_eq!(
            received.property::<String>(name).unwrap().as_deref(),
            Some("value")
        );
    }
}

//! Tests how a template handles a received message that it cannot convert (jms-spec#150,
//! activemq#1543).
//!
//! Such a message must be neither lost nor retried forever. The first conversion failure must not
//! mark the message as redelivered.

use std::sync::Arc;

use corriere_core::message::{MapBody, StreamBody};
use corriere_core::{Body, Message, Value};
use corriere_templates::converter::MessageConverter;
use corriere_templates::{
    BytesConverter, ConversionError, JmsTemplate, JsonConverter, MapConverter, TemplateError,
    TextConverter,
};

use crate::templates::support::{Fixture, or_timeout};

async fn expect_conversion_error(template: &JmsTemplate) -> ConversionError {
    match or_timeout(template.receive_and_convert::<u32>()).await {
        Err(TemplateError::Conversion(error)) => error,
        other => panic!("expected a failed conversion: {other:?}"),
    }
}

#[tokio::test]
async fn first_conversion_failure_does_not_increment_the_delivery_count() {
    let fixture = Fixture::start();
    let template = fixture.template();
    let id = template.send(&Message::from_text("many")).await.unwrap();
    template.send(&Message::from_text("behind")).await.unwrap();
    let error = expect_conversion_error(&template).await.to_string();
    assert!(
        error.contains(&id.to_string()) && error.contains("queue://orders"),
        "{error}"
    );

    let message = template.receive().await.unwrap().unwrap();
    assert_eq!(message.headers().message_id, Some(id));
    assert_eq!(message.headers().delivery_count, 1);
    assert!(!message.headers().redelivered());
    assert_eq!(message.as_text().unwrap(), Some("many"));
}

#[tokio::test]
async fn message_is_dead_lettered_after_repeated_conversion_failures() {
    let fixture = Fixture::start();
    let template = fixture.template();
    let sent = template.send(&Message::from_text("many")).await.unwrap();
    // Four receives fail: the first failure is not counted, and the policy allows three deliveries.
    for _ in 0..4 {
        expect_conversion_error(&template).await;
    }
    assert!(template.receive().await.unwrap().is_none());
    let dead = template
        .from("DLQ.orders")
        .receive()
        .await
        .unwrap()
        .unwrap();
    assert_eq!(dead.headers().message_id, Some(sent));
    let cause: String = dead.property("dlqDeliveryFailureCause").unwrap().unwrap();
    assert!(cause.contains("u32"), "{cause}");
}

#[tokio::test]
async fn conversion_failure_in_a_transaction_increments_the_delivery_count() {
    let fixture = Fixture::start();
    let template = fixture.builder().transacted(true).build().unwrap();
    template.send(&Message::from_text("many")).await.unwrap();
    expect_conversion_error(&template).await;
    let message = template.receive().await.unwrap().unwrap();
    assert_eq!(message.headers().delivery_count, 2);
    assert!(message.headers().redelivered());
}

#[tokio::test]
async fn message_is_acknowledged_after_conversion() {
    let fixture = Fixture::start();
    let template = fixture.template();
    template.convert_and_send(&7_u32).await.unwrap();
    assert_eq!(
        template.receive_and_convert::<u32>().await.unwrap(),
        Some(7)
    );
    assert_eq!(fixture.stats("orders").acknowledged, 1);
    assert_eq!(fixture.stats("orders").pending, 0);
}

#[tokio::test]
async fn message_stays_in_the_queue_if_its_body_cannot_be_converted() {
    let mut null_entry = MapBody::new();
    null_entry.set("note", Value::Null).unwrap();
    let json: Arc<dyn MessageConverter> = Arc::new(JsonConverter::new());
    let text: Arc<dyn MessageConverter> = Arc::new(TextConverter);
    let bytes: Arc<dyn MessageConverter> = Arc::new(BytesConverter);
    let map: Arc<dyn MessageConverter> = Arc::new(MapConverter);
    let cases = [
        (&text, Message::new(Body::Empty), false),
        (&text, Message::new(Body::Text(None)), false),
        (&text, Message::from_text(""), true),
        (&text, Message::from_bytes("abc"), false),
        (&text, Message::from_map(MapBody::new()), false),
        (&text, Message::from_stream(StreamBody::default()), false),
        (&json, Message::new(Body::Empty), false),
        (&json, Message::from_stream(StreamBody::default()), false),
        (&json, Message::from_map(null_entry), false),
        (&bytes, Message::from_bytes(""), false),
        (&bytes, Message::from_text("abc"), false),
        (&map, Message::from_map(MapBody::new()), false),
    ];
    for (converter, message, is_a_string) in cases {
        let fixture = Fixture::start();
        let template = fixture
            .builder()
            .message_converter(Arc::clone(converter))
            .build()
            .unwrap();
        template.send(&message).await.unwrap();
        let received = or_timeout(template.receive_and_convert::<String>()).await;
        assert_eq!(
            received.is_ok(),
            is_a_string,
            "{:?}: {received:?}",
            message.body()
        );
        let remaining = template.receive().await.unwrap();
        assert_eq!(remaining.is_none(), is_a_string, "{:?}", message.body());
        assert!(remaining.is_none_or(|remaining| remaining.body() == message.body()));
    }
}

#[tokio::test]
async fn null_and_empty_text_round_trip() {
    let fixture = Fixture::start();
    let template = fixture
        .builder()
        .message_converter(Arc::new(TextConverter))
        .build()
        .unwrap();
    template.convert_and_send(&None::<String>).await.unwrap();
    template.convert_and_send("").await.unwrap();
    assert_eq!(
        template
            .receive_and_convert::<Option<String>>()
            .await
            .unwrap(),
        Some(None)
    );
    assert_eq!(
        template
            .receive_and_convert::<Option<String>>()
            .await
            .unwrap(),
        Some(Some(String::new()))
    );
}

#[tokio::test]
async fn unconvertible_value_is_not_sent() {
    let fixture = Fixture::start();
    let template = fixture
        .builder()
        .message_converter(Arc::new(MapConverter))
        .build()
        .unwrap();
    let error = template.convert_and_send("no map").await.unwrap_err();
    assert!(
        matches!(
            error,
            TemplateError::Conversion(ConversionError::Write { .. })
        ),
        "{error}"
    );
    assert_eq!(fixture.stats("orders").enqueued, 0);
}

#[test]
fn raw_json_values_are_written_verbatim() {
    let raw = serde_json::value::RawValue::from_string("[1, 2]".to_owned()).unwrap();
    let converter: &dyn MessageConverter = &JsonConverter::new();
    assert_eq!(
        converter.encode(&[raw]).unwrap().as_text().unwrap(),
        Some("[[1, 2]]")
    );
}

//! Tests for [`Message`].

use super::*;
use crate::MessageId;
use crate::id::resend_id;
use crate::internal::MessageInternals;

fn one_of_each_kind() -> [Message; 6] {
    let mut map = MapBody::new();
    map.set("null", None::<i32>).unwrap();
    let mut stream = StreamBody::new();
    stream.push(1);
    [
        Message::new(Body::Empty),
        Message::from_text("text"),
        Message::from_bytes(&b"bytes"[..]),
        Message::from_map(map),
        Message::from_stream(stream),
        Message::from_object(&b"{}"[..], "application/json", "Order"),
    ]
}

/// Each expected string has one character per body accessor (text, bytes, map, stream, object). An
/// `x` means that the accessor succeeds.
#[test]
fn body_accessor_fails_if_the_message_has_a_different_body_type() {
    for (message, expected) in one_of_each_kind().iter().zip([
        ".....", /* no body */
        "x....", ".x...", "..x..", "...x.", "....x",
    ]) {
        let results: String = [
            message.as_text().is_ok(),
            message.as_bytes().is_ok(),
            message.as_map().is_ok(),
            message.as_stream().is_ok(),
            message.as_object().is_ok(),
        ]
        .map(|is_ok| if is_ok { 'x' } else { '.' })
        .iter()
        .collect();
        assert_eq!(results, expected, "{}", message.body().kind());
    }

    assert_eq!(
        Message::from_text("text")
            .as_bytes()
            .unwrap_err()
            .to_string(),
        "the body is of type text and cannot be read as bytes"
    );

    let no_body = Message::new(Body::Empty);
    assert!(matches!(
        no_body.as_text(),
        Err(MessageError::Format {
            found: "no body",
            expected: "text",
            ..
        })
    ));
}

#[test]
fn null_and_empty_bodies_differ() {
    assert_eq!(Message::new(Body::Text(None)).as_text(), Ok(None));
    assert_eq!(Message::from_text("").as_text(), Ok(Some("")));
    assert_ne!(Message::new(Body::Text(None)), Message::from_text(""));
    assert!(
        Message::from_bytes(Bytes::new())
            .as_bytes()
            .unwrap()
            .is_empty()
    );
    assert!(
        Message::from_map(MapBody::new())
            .as_map()
            .unwrap()
            .is_empty()
    );
}

#[test]
fn received_body_and_properties_are_read_only_until_cleared() {
    let mut message = Message::from_text("one");
    message.set_property("a", 1).unwrap();
    let mut received = message.received(1);
    assert_eq!(
        received.body_mut().unwrap_err(),
        MessageError::NotWriteable { part: "body" }
    );
    assert_eq!(
        received.set_property("a", 2).unwrap_err(),
        MessageError::NotWriteable { part: "properties" }
    );

    received.clear_body();
    assert_eq!(
        received.as_text(),
        Ok(None),
        "a cleared text message has a null text"
    );
    *received.body_mut().unwrap() = Body::text("two");
    assert!(
        received.set_property("a", 2).is_err(),
        "clearing the body leaves the properties read-only"
    );
    assert_eq!(received.property::<i32>("a"), Ok(Some(1)));

    received.clear_properties();
    assert_eq!(received.property::<i32>("a"), Ok(None));
    received.set_property("a", 3).unwrap();
    assert_eq!(received.property::<i64>("a"), Ok(Some(3)));
    assert_eq!(received.as_text(), Ok(Some("two")));
}

#[test]
fn clear_body_preserves_type_and_properties() {
    for mut message in one_of_each_kind() {
        let kind = message.body().kind();
        message.set_property("kept", true).unwrap();
        message.clear_body();
        assert_eq!(message.body().kind(), kind);
        assert_eq!(message.body().size(), 0);
        assert_eq!(message.property("kept"), Ok(Some(true)));
    }
}

#[test]
fn missing_property_reads_as_none() {
    let message = Message::from_text("");
    assert_eq!(message.property::<bool>("missing"), Ok(None));
    assert_eq!(message.property::<i32>("missing"), Ok(None));
    assert_eq!(message.property::<f64>("missing"), Ok(None));
    assert_eq!(message.property::<String>("missing"), Ok(None));
    assert_eq!(message.property::<Value>("missing"), Ok(None));
}

#[test]
fn failed_set_property_leaves_the_message_unchanged() {
    let mut message = Message::from_text("");
    message.set_property("a", 1).unwrap();
    assert!(message.set_property("sentry-trace", "x").is_err());
    assert!(message.set_property("a", vec![1]).is_err());
    assert_eq!(
        message.properties().iter().collect::<Vec<_>>(),
        [("a", &Value::Int(1))]
    );
}

#[test]
fn properties_are_sorted_by_name() {
    let mut message = Message::from_text("");
    message
        .set_property("b", 1)
        .unwrap()
        .set_property("a", 2)
        .unwrap()
        .set_property("JMSXGroupID", "g")
        .unwrap();
    assert_eq!(
        message.properties().names().collect::<Vec<_>>(),
        ["JMSXGroupID", "a", "b"]
    );
}

#[test]
fn delivery_count_property_is_read_only() {
    let mut message = Message::from_text("");
    assert_eq!(
        message.property::<i32>("JMSXDeliveryCount"),
        Ok(None),
        "it was never delivered"
    );
    assert!(message.set_property("JMSXDeliveryCount", 1).is_err());
    let received = message.received(3);
    assert_eq!(received.property::<i64>("JMSXDeliveryCount"), Ok(Some(3)));
    assert!(received.headers().redelivered());
    assert!(received.property::<bool>("JMSXDeliveryCount").is_err());
}

#[test]
fn setting_a_property_on_a_cloned_message_does_not_affect_the_original() {
    let received = Message::from_text("poison").received(7);
    let mut dead_letter = received.clone();
    dead_letter
        .properties_mut_unchecked()
        .set_unchecked("JMSXDeliveryCount", Value::Int(7));
    dead_letter
        .properties_mut_unchecked()
        .set_unchecked("dlqDeliveryFailureCause", "no stock".into());
    assert!(received.properties().is_empty());

    let read = dead_letter.received(1);
    assert_eq!(read.headers().delivery_count, 1);
    assert_eq!(
        read.property("JMSXDeliveryCount"),
        Ok(Some(7)),
        "a dead letter reports its failed deliveries"
    );
}

#[test]
fn clone_is_independent_of_original() {
    let mut message = one_of_each_kind()[3].clone();
    let copy = message.clone();
    if let Body::Map(map) = message.body_mut().unwrap() {
        map.set("more", 1).unwrap();
    }
    message.set_property("more", 1).unwrap();
    assert!(!copy.as_map().unwrap().contains("more"));
    assert!(copy.properties().is_empty());
    assert_ne!(message, copy);
}

#[test]
fn equality_ignores_read_only_state() {
    let mut sent = Message::from_text("x");
    sent.headers_mut().delivery_count = 1;
    assert_eq!(sent.clone().received(1), sent);
    assert_ne!(sent.clone().received(2), sent);
}

#[test]
fn size_includes_body_headers_and_properties() {
    let empty = Message::from_text("").size();
    assert_eq!(Message::from_text("x".repeat(1_000)).size(), empty + 1_000);
    assert_eq!(Message::from_bytes(vec![0; 1_000]).size(), empty + 1_000);
    let mut message = Message::from_text("");
    message.headers_mut().correlation_id = Some("x".repeat(100).into());
    assert_eq!(message.size(), empty + 100);
    message.set_property("a", "x".repeat(1_000)).unwrap();
    assert!(message.size() > empty + 1_100);
    let mut stream = StreamBody::new();
    stream.push("x".repeat(1_000)).push(1);
    assert!(Message::from_stream(stream).size() > empty + 1_000);
}

#[test]
fn object_constructor_sets_the_content_type_and_type_name_properties() {
    let message = Message::from_object(&b"{}"[..], "application/json", "Order");
    assert_eq!(
        message.property::<String>(Properties::CONTENT_TYPE),
        Ok(Some("application/json".to_owned()))
    );
    assert_eq!(
        message
            .properties()
            .get(Properties::TYPE_NAME)
            .and_then(Value::as_str),
        Some("Order")
    );
    assert_eq!(message.as_object().unwrap().as_bytes(), "{}");
}

#[test]
fn sending_a_received_message_gives_it_a_new_identity() {
    let mut message = Message::from_text("order");
    message.headers_mut().preserved_id = Some("ID:AMQP_ULONG:1".into());
    set_amqp_sections(&mut message, Some("sections".into()));
    assert_eq!(
        message.headers().jms_message_id().as_deref(),
        Some("ID:AMQP_ULONG:1")
    );

    let queue = "queue://next".parse().unwrap();
    let id = "ID:p:2".parse().unwrap();
    crate::client::set_send_headers(
        &mut message,
        &queue,
        &id,
        &crate::SendOptions::default(),
        crate::Timestamp(1),
    );
    assert_eq!(
        (
            message.headers().jms_message_id().as_deref(),
            amqp_sections(&message)
        ),
        (Some("ID:p:2"), None)
    );
}

#[test]
fn original_id_differs_between_users_who_choose_the_same_message_id() {
    let ids = ["alice", "eve"].map(|user| {
        let mut message = Message::from_text("order");
        message.headers_mut().message_id = "ID:shop:1".parse().ok();
        message
            .properties_mut_unchecked()
            .set_unchecked("JMSXUserID", user.into());
        message.original_id().unwrap()
    });
    assert_eq!(ids, ["alice/ID:shop:1", "eve/ID:shop:1"]);
}

#[test]
fn resend_has_the_original_id_of_the_same_users_first_send() {
    let first: MessageId = "ID:shop-1:2:3:4".parse().unwrap();
    for (salt, user) in [(0, "alice"), (u64::MAX, "alice"), (1, "eve")] {
        let resend = resend_id(&first, salt);
        assert_ne!(resend, first);
        assert!(resend.producer.starts_with("ID:shop-1:"), "{resend}");
        let mut message = Message::from_text("order");
        message.headers_mut().message_id = Some(resend);
        message
            .properties_mut_unchecked()
            .set_unchecked("JMSXUserID", user.into());
        assert_eq!(message.original_id(), Some(format!("{user}/{first}")));
    }
}

//! Tests property names, types and conversions after a round trip through the broker.

use bytes::Bytes;
use corriere_core::AcknowledgeMode::Auto;
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::FromValue;
use corriere_core::{Message, MessageError, SendOptions, Value};

use crate::peer::{Kind, Peer, next, or_timeout};

over_each_peer! {
    valid_property_names_round_trip_and_invalid_names_are_rejected
        except RabbitMq "Unsupported(MessageGroups)",
    invalid_property_names_round_trip_if_set_without_validation,
    property_types_round_trip_and_follow_the_jms_conversion_table
        as "Messages: NaN as a property value"
        except RabbitMq "not a finite number",
    string_properties_are_parsed_on_read_and_missing_properties_read_as_none,
    received_message_can_be_cleared_and_resent,
}

/// Sends `message` through the broker and returns the message as a consumer receives it.
async fn round_trip(peer: &Peer, message: &Message) -> Message {
    let q = peer.queue("q");
    let session = peer.session(Auto).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    or_timeout(session.send(&q, message, &SendOptions::default()))
        .await
        .unwrap();
    next(&consumer).await.into_message()
}

async fn valid_property_names_round_trip_and_invalid_names_are_rejected(peer: &Peer) {
    let mut message = Message::from_text("m");
    for name in ["ok_1", "_a", "$b", "日本", "JMSXAppID", "JMSXGroupID"] {
        message.set_property(name, "value").unwrap();
    }
    let too_long = "n".repeat(70_000);
    for name in [
        "sentry-trace",
        "X.Y",
        "1a",
        "",
        "NULL",
        "null",
        "true",
        "True",
        "between",
        "BETWEEN",
        "JMSFoo",
        too_long.as_str(),
    ] {
        let error = message.set_property(name, "value").unwrap_err();
        assert!(matches!(error, MessageError::Name { .. }), "{error}");
        let prefix: String = name.chars().take(20).collect();
        assert!(
            error
                .to_string()
                .starts_with(&format!("invalid property or map entry name `{prefix}")),
            "{error}"
        );
    }

    let error = message.set_property("JMSXGroupID", 7).unwrap_err();
    assert!(
        matches!(error, MessageError::PropertyType { .. }),
        "{error}"
    );

    let received = round_trip(peer, &message).await;
    for (name, value) in message.properties().iter() {
        assert_eq!(received.properties().get(name), Some(value), "{name}");
    }
    // A broker adds a property to the first message of a group.
    let added = usize::from(peer.kind != Kind::Postgres);
    assert_eq!(
        received.properties().len(),
        6 + added,
        "{:?}",
        received.properties()
    );
}

/// Property names are not validated when a message is decoded, so that properties set by
/// third-party clients are preserved.
async fn invalid_property_names_round_trip_if_set_without_validation(peer: &Peer) {
    let mut message = Message::from_text("m");
    for name in ["sentry-trace", "X.Y", "1a", "between"] {
        message
            .properties_mut_unchecked()
            .set_unchecked(name, Value::from(name));
    }
    let received = round_trip(peer, &message).await;
    for name in ["sentry-trace", "X.Y", "1a", "between"] {
        assert_eq!(
            received.property::<String>(name).unwrap().as_deref(),
            Some(name)
        );
    }
}

/// Tries to read the property `name` as each JMS property type. Returns one character per type: `x`
/// for success, `.` for a type error and `n` for a parse error.
fn conversion_row(message: &Message, name: &str) -> String {
    fn mark<T: FromValue>(message: &Message, name: &str) -> char {
        match message.property::<T>(name) {
            Ok(Some(_)) => 'x',
            Err(MessageError::Format { .. }) => '.',
            Err(MessageError::Number { .. }) => 'n',
            _ => '?',
        }
    }
    [
        mark::<bool>(message, name),
        mark::<i8>(message, name),
        mark::<i16>(message, name),
        mark::<i32>(message, name),
        mark::<i64>(message, name),
        mark::<f32>(message, name),
        mark::<f64>(message, name),
        mark::<String>(message, name),
    ]
    .into_iter()
    .collect()
}

/// See the conversion table in Jakarta Messaging 3.1, section 3.5.4.
async fn property_types_round_trip_and_follow_the_jms_conversion_table(peer: &Peer) {
    // boolean, byte, short, int, long, float, double, String
    let table = [
        ("boolean", Value::from(true), "x......x"),
        ("byte", i8::MIN.into(), ".xxxx..x"),
        ("short", i16::MIN.into(), "..xxx..x"),
        ("int", i32::MIN.into(), "...xx..x"),
        ("long", i64::MIN.into(), "....x..x"),
        ("not_a_number", f32::NAN.into(), ".....xxx"),
        ("negative_zero", (-0.0_f32).into(), ".....xxx"),
        ("double", f64::MIN_POSITIVE.into(), "......xx"),
        ("negative_double_zero", (-0.0).into(), "......xx"),
        ("text", "12".into(), "xxxxxxxx"),
    ];
    let mut message = Message::from_text("m");
    for (name, value, _) in &table {
        message.set_property(name, value.clone()).unwrap();
    }

    let bytes = message.set_property("bytes", vec![1_u8]).unwrap_err();
    assert!(
        matches!(bytes, MessageError::PropertyType { .. }),
        "{bytes}"
    );

    let received = round_trip(peer, &message).await;
    assert_eq!(received.properties(), message.properties());
    for (name, _, expected) in &table {
        assert_eq!(conversion_row(&received, name), *expected, "{name}");
        assert!(received.property::<Bytes>(name).is_err(), "{name}");
    }

    assert_eq!(
        received.property::<i64>("int"),
        Ok(Some(i64::from(i32::MIN))),
        "widening keeps the value"
    );
    assert!(
        received
            .property::<f32>("negative_zero")
            .unwrap()
            .unwrap()
            .is_sign_negative()
    );
}

/// A missing property reads as `None` for every type.
async fn string_properties_are_parsed_on_read_and_missing_properties_read_as_none(peer: &Peer) {
    let mut message = Message::from_text("m");
    for (name, text) in [
        ("whole", "12"),
        ("beginning", "12x"),
        ("truth", "TRUE"),
        ("empty", ""),
        ("beyond", "1e400"),
    ] {
        message.set_property(name, text).unwrap();
    }
    let received = round_trip(peer, &message).await;
    for (name, expected) in [
        ("whole", "xxxxxxxx"),
        ("beginning", "xnnnnnnx"),
        ("truth", "xnnnnnnx"),
        ("empty", "xnnnnnnx"),
        ("beyond", "xnnnnxxx"),
    ] {
        assert_eq!(conversion_row(&received, name), expected, "{name}");
    }
    let boolean = |name| received.property::<bool>(name);
    assert_eq!(
        (boolean("whole"), boolean("truth"), boolean("empty")),
        (Ok(Some(false)), Ok(Some(true)), Ok(Some(false)))
    );
    assert_eq!(
        received.property::<f64>("beyond"),
        Ok(Some(f64::INFINITY)),
        "overflow gives infinity, as in Java"
    );

    assert_eq!(received.property::<bool>("missing"), Ok(None));
    assert_eq!(received.property::<i8>("missing"), Ok(None));
    assert_eq!(received.property::<i16>("missing"), Ok(None));
    assert_eq!(received.property::<i32>("missing"), Ok(None));
    assert_eq!(received.property::<i64>("missing"), Ok(None));
    assert_eq!(received.property::<f32>("missing"), Ok(None));
    assert_eq!(received.property::<f64>("missing"), Ok(None));
    assert_eq!(received.property::<String>("missing"), Ok(None));
}

async fn received_message_can_be_cleared_and_resent(peer: &Peer) {
    let mut message = Message::from_text("m");
    message
        .set_property("a", 1)
        .unwrap()
        .set_property("b", 1)
        .unwrap();
    let mut received = round_trip(peer, &message).await;
    let rejected = received.set_property("a", 2).unwrap_err();
    assert!(
        matches!(
            rejected,
            MessageError::NotWriteable {
                part: "properties",
                ..
            }
        ),
        "{rejected}"
    );

    received.clear_properties();
    received.set_property("a", 3).unwrap();
    let resent = round_trip(peer, &received).await;
    assert_eq!(
        (resent.property::<i32>("a"), resent.property::<i32>("b")),
        (Ok(Some(3)), Ok(None))
    );
    assert_eq!(resent.as_text(), Ok(Some("m")));
}

use std::io::Write;

use bytes::Bytes;
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::{MapBody, ObjectBody, Priority, StreamBody, set_amqp_sections};
use corriere_core::{Body, DeliveryMode, Destination, DestinationKind, Timestamp, Value};
use flate2::Compression;
use flate2::write::ZlibEncoder;
use proptest::prelude::*;

use super::*;
use crate::codec::primitive::{Primitive, PrimitiveMap};
use crate::codec::structures::{
    ConnectionId, ConsumerId, LocalTransactionId, Message, MessageDispatch, MessageId, MessageKind,
    ProducerId, TransactionId,
};
use crate::codec::{Version, WireFormat};

const LIMITS: ConversionLimits = ConversionLimits { memory: 1 << 20 };

fn texts() -> impl Strategy<Value = String> {
    prop::collection::vec(any::<char>(), 0..10).prop_map(String::from_iter)
}

fn values() -> impl Strategy<Value = Value> {
    prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::Boolean),
        any::<i8>().prop_map(Value::Byte),
        any::<i16>().prop_map(Value::Short),
        any::<u16>().prop_map(Value::Char),
        any::<i32>().prop_map(Value::Int),
        any::<i64>().prop_map(Value::Long),
        any::<u32>().prop_map(|bits| Value::Float(f32::from_bits(bits))),
        any::<u64>().prop_map(|bits| Value::Double(f64::from_bits(bits))),
        texts().prop_map(Value::from),
        any::<Vec<u8>>().prop_map(Value::from),
        (8_000_usize..9_000).prop_map(|length| Value::from("x".repeat(length))),
    ]
}

fn bodies() -> impl Strategy<Value = Body> {
    prop_oneof![
        Just(Body::Empty),
        prop::option::of(texts()).prop_map(|text| Body::Text(text.map(Into::into))),
        any::<Vec<u8>>().prop_map(Body::bytes),
        any::<Vec<u8>>().prop_map(|bytes| Body::Object(ObjectBody::new(bytes))),
        prop::collection::vec((texts(), values()), 0..5).prop_map(|entries| {
            let mut body = MapBody::new();
            entries
                .into_iter()
                .for_each(|(name, value)| body.set_unchecked(name, value));
            Body::Map(body)
        }),
        prop::collection::vec(values(), 0..5).prop_map(|items| {
            let mut body = StreamBody::new();
            for item in items {
                body.push(item);
            }
            Body::Stream(body)
        }),
    ]
}

prop_compose! {
    fn messages()(
        body in bodies(),
        properties in prop::collection::vec((texts(), values()), 0..4),
        group in prop::option::of((texts(), any::<i32>())),
        user in prop::option::of(texts()),
        level in 0_u8..10,
        times in (0..1_u64 << 50, prop::option::of(1..1_u64 << 50)),
        (correlation_id, message_type) in (prop::option::of(texts()), prop::option::of(texts())),
        persistent: bool,
        delivery_count in 0_u32..3,
        producer in prop_oneof![Just("ID:h-1:1:1:1"), Just("ID:h-1:1:-1:7"), Just("ID:odd"), Just("ID:a:01:1")],
        sequence in 0..1_u64 << 63,
    ) -> corriere_core::Message {
        let mut message = corriere_core::Message::new(body);
        let target = message.properties_mut_unchecked();
        properties.into_iter().for_each(|(name, value)| target.set_unchecked(name, value));
        if let Some((group, number)) = group {
            target.set_unchecked("JMSXGroupID", group.into());
            target.set_unchecked("JMSXGroupSeq", number.into());
        }
        if let Some(user) = user {
            target.set_unchecked("JMSXUserID", user.into());
        }
        let headers = message.headers_mut();
        headers.destination = Some(Destination::queue("orders").unwrap());
        headers.reply_to =
            Some(Destination::temporary(DestinationKind::TemporaryTopic, "ID:h-1:1:1").unwrap());
        headers.message_id = Some(corriere_core::MessageId::new(producer.into(), sequence));
        headers.priority = Priority::new(level).unwrap();
        headers.timestamp = Timestamp(times.0);
        headers.expiration = times.1.map(Timestamp);
        headers.correlation_id = correlation_id.map(Into::into);
        headers.message_type = message_type.map(Into::into);
        if !persistent {
            headers.delivery_mode = DeliveryMode::NonPersistent;
        }
        message.received(delivery_count)
    }
}

proptest! {
    #[test]
    fn core_message_is_encoded_like_its_structure_in_every_version(message in messages(), version in 9..13_i32) {
        let format = WireFormat { version: Version::negotiate(version).unwrap(), ..WireFormat::default() };
        let connection_id = ConnectionId { value: "ID:sender".into() };
        let envelope = Envelope {
            command_id: 1,
            response_required: true,
            producer_id: "ID:sender:2:3".parse().ok(),
            transaction_id: Some(TransactionId::Local(LocalTransactionId { value: 4, connection_id })),
            original_destination: Destination::topic("source").ok(),
            broker_sequence_id: 5,
            redelivery_counter: 6,
            droppable: true,
            keeps_amqp_sections: false,
        };
        let consumer_id = ConsumerId { connection_id: "ID:receiver".into(), session_id: 7, value: 8 };
        let mut encoded = Vec::new();
        format.encode_send(&message, &envelope, &mut encoded).unwrap();
        format.encode_dispatch(9, &consumer_id, &message, &envelope, &mut encoded).unwrap();

        let mut send = Message {
            command_id: 1,
            response_required: true,
            producer_id: envelope.producer_id,
            transaction_id: envelope.transaction_id,
            original_destination: envelope.original_destination.as_ref().map(Into::into),
            redelivery_counter: 6,
            droppable: true,
            ..Message::from_core(&message).unwrap()
        };
        send.message_id.as_mut().unwrap().broker_sequence_id = 5;
        let dispatch = MessageDispatch {
            command_id: 9,
            response_required: false,
            consumer_id,
            destination: send.destination.clone(),
            message: Some(Box::new(send.clone())),
            redelivery_counter: 6,
        };
        let mut expected = Vec::new();
        format.encode(&send.into(), &mut expected).unwrap();
        format.encode(&dispatch.into(), &mut expected).unwrap();
        prop_assert_eq!(encoded, expected);
    }

    #[test]
    fn core_message_round_trips_through_openwire(message in messages()) {
        let converted = Message::from_core(&message).unwrap();
        let mut decoded = converted.to_core(LIMITS).unwrap();
        prop_assert_eq!(decoded.headers().delivery_count, 0, "to_core should not count a delivery");
        decoded.headers_mut().delivery_count = message.headers().delivery_count;
        prop_assert_eq!(&decoded, &message);
        let dispatch = MessageDispatch {
            redelivery_counter: converted.redelivery_counter,
            message: Some(Box::new(converted)),
            ..MessageDispatch::default()
        };
        let delivered = dispatch.to_core(LIMITS).unwrap().unwrap();
        prop_assert_eq!(delivered.headers().delivery_count, message.headers().delivery_count.max(1));
    }

    #[test]
    fn converting_arbitrary_content_does_not_panic(content: Vec<u8>, compressed: bool, properties: Vec<u8>) {
        for kind in [
            MessageKind::Plain, MessageKind::Bytes, MessageKind::Map, MessageKind::Object,
            MessageKind::Stream, MessageKind::Text, MessageKind::Blob,
        ] {
            let content = Some(Bytes::from(content.clone()));
            let marshalled_properties = Some(Bytes::from(properties.clone()));
            let message = Message { kind, content, compressed, marshalled_properties, ..Message::default() };
            if let Ok(message) = message.to_core(LIMITS) {
                prop_assert!(Message::from_core(&message).is_ok());
            }
        }
    }
}

fn deflated(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// Builds a message whose body is compressed in the Java client's format.
fn compressed(body: Body) -> Message {
    let mut message = Message::from_core(&corriere_core::Message::new(body)).unwrap();
    let content = message.content.take().unwrap_or_default();
    let mut bytes = deflated(&content);
    if message.kind == MessageKind::Bytes {
        bytes.splice(..0, u32::try_from(content.len()).unwrap().to_be_bytes());
    }
    message.content = Some(bytes.into());
    message.compressed = true;
    message
}

#[test]
fn all_body_types_are_decompressed() {
    let mut map = MapBody::new();
    map.set("a", 1)
        .unwrap()
        .set("b", "x".repeat(10_000))
        .unwrap();
    let mut stream = StreamBody::new();
    stream.push(1_i64).push("text");
    let object = Body::Object(ObjectBody::new("\u{ac}\u{ed}"));
    let bodies = [
        Body::text("grüße"),
        Body::bytes(vec![7; 50_000]),
        Body::Map(map),
        Body::Stream(stream),
        object,
    ];
    for body in bodies {
        assert_eq!(
            compressed(body.clone()).to_core(LIMITS).unwrap().body(),
            &body
        );
    }

    let empty = Message {
        kind: MessageKind::Bytes,
        content: Some(Bytes::new()),
        compressed: true,
        ..Message::default()
    };
    assert_eq!(empty.to_core(LIMITS).unwrap().body(), &Body::bytes(""));
}

#[test]
fn decompression_respects_memory_limit() {
    let limits = ConversionLimits { memory: 10_000 };
    assert!(
        compressed(Body::bytes(vec![0; 10_000]))
            .to_core(limits)
            .is_ok()
    );
    let bomb = compressed(Body::bytes(vec![0; 10_001]));
    assert_eq!(
        bomb.to_core(limits),
        Err(ConversionError::TooLarge { maximum: 10_000 })
    );
}

#[test]
fn conversion_fails_if_the_compressed_body_is_corrupt() {
    let whole = compressed(Body::text("damaged"));
    let bytes = whole.content.clone().unwrap();
    for length in 1..bytes.len() {
        let truncated = Message {
            content: Some(bytes.slice(..length)),
            ..whole.clone()
        };
        assert_eq!(
            truncated.to_core(LIMITS),
            Err(ConversionError::Compressed),
            "{length} bytes"
        );
    }

    let mut wrong_length = compressed(Body::bytes("four"));
    let mut bytes = wrong_length.content.take().unwrap().to_vec();
    bytes[3] = 5;
    wrong_length.content = Some(bytes.clone().into());
    assert_eq!(
        wrong_length.to_core(LIMITS),
        Err(ConversionError::CompressedLength {
            declared: 5,
            found: 4
        })
    );

    bytes[0] = 0xff;
    wrong_length.content = Some(bytes.into());
    assert!(matches!(
        wrong_length.to_core(LIMITS),
        Err(ConversionError::CompressedLength { found: 0, .. })
    ));
}

/// The Java client compresses its whole buffer, including unused capacity, so the decompressed data
/// can be longer than the body.
#[test]
fn compressed_bytes_body_is_truncated_to_declared_length() {
    let mut padded = compressed(Body::bytes("body\0\0\0"));
    let mut bytes = padded.content.take().unwrap().to_vec();
    bytes[3] = 4;
    padded.content = Some(bytes.into());
    assert_eq!(padded.to_core(LIMITS).unwrap().body(), &Body::bytes("body"));
}

#[test]
fn nested_maps_and_lists_round_trip() {
    let list = Primitive::List(vec![
        Primitive::from(1),
        Primitive::Map(PrimitiveMap(Vec::new())),
    ]);
    let map = PrimitiveMap(vec![
        ("list".into(), list.clone()),
        ("plain".into(), Primitive::from(1_i8)),
    ]);
    let encoded = map.encode().unwrap();
    let sent = Message {
        kind: MessageKind::Map,
        content: Some(encoded.clone()),
        marshalled_properties: Some(encoded.clone()),
        ..Message::default()
    };
    let message = sent.to_core(LIMITS).unwrap();
    let wrapped = message.properties().get("list").unwrap();
    assert_eq!(nested_value(wrapped), Some(list));
    let round_tripped = Message::from_core(&message).unwrap();
    assert_eq!(round_tripped.content, Some(encoded.clone()));
    assert_eq!(round_tripped.marshalled_properties, Some(encoded));
}

#[test]
fn byte_array_that_looks_like_an_encoded_list_round_trips_unchanged() {
    let wrapped = value::to_core(Primitive::List(Vec::new())).unwrap();
    let Value::Bytes(forged) = wrapped else {
        panic!("{wrapped:?}")
    };
    let content = Primitive::encode_all([&Primitive::from(forged.clone())]).unwrap();
    let sent = Message {
        kind: MessageKind::Stream,
        content: Some(content.clone()),
        ..Message::default()
    };
    let message = sent.to_core(LIMITS).unwrap();
    assert_eq!(Message::from_core(&message).unwrap().content, Some(content));
    let truncated = Value::Bytes(forged.slice(..forged.len() - 1));
    assert_eq!(
        (nested_value(&truncated), nested_value(&Value::from("text"))),
        (None, None)
    );
}

#[test]
fn conversion_fails_for_content_that_a_core_message_cannot_represent() {
    let conversion_error = |message: Message| message.to_core(LIMITS).unwrap_err();
    let queue = |name| {
        Some(crate::structures::Destination::new(
            DestinationKind::Queue,
            name,
        ))
    };
    assert_eq!(
        conversion_error(Message {
            kind: MessageKind::Blob,
            ..Message::default()
        }),
        ConversionError::Blob
    );
    let plain = Message {
        content: Some("x".into()),
        ..Message::default()
    };
    assert_eq!(
        conversion_error(plain),
        ConversionError::UnexpectedBody { length: 1 }
    );
    for (field, message) in [
        (
            "reply_to",
            Message {
                reply_to: queue("a,,b"),
                ..Message::default()
            },
        ),
        (
            "destination",
            Message {
                destination: queue("a.>.b"),
                ..Message::default()
            },
        ),
    ] {
        assert!(
            matches!(conversion_error(message), ConversionError::Destination { field: found, .. } if found == field)
        );
    }
    let negative = MessageId {
        producer_sequence_id: -1,
        producer_id: Some(ProducerId::default()),
        ..MessageId::default()
    };
    assert_eq!(
        negative.to_core(),
        Err(ConversionError::Number {
            number: -1,
            object: "message"
        })
    );
    assert_eq!(
        MessageId::default().to_core(),
        Err(ConversionError::NoProducer)
    );
    // An unpaired surrogate, which Java strings can contain.
    let lone_surrogate = Message {
        kind: MessageKind::Text,
        content: Some(Bytes::from_static(b"\0\0\0\x03\xed\xa0\xbd")),
        ..Message::default()
    };
    assert_eq!(
        lone_surrogate.to_core(LIMITS).unwrap().body(),
        &Body::text("\u{fffd}")
    );

    // The offset is relative to the body, not the frame.
    let truncated = Message {
        kind: MessageKind::Stream,
        content: Some(Bytes::from_static(b"\x02")),
        ..Message::default()
    };
    assert_eq!(
        conversion_error(truncated).to_string(),
        "cannot decode message body: byte 1: unexpected end of input: need 1 bytes, have 0"
    );

    assert_eq!(Message::default().unmapped_fields(), Vec::<&str>::new());
    let set = Message {
        droppable: true,
        arrival: 1,
        original_destination: queue("a"),
        ..Message::default()
    };
    assert_eq!(
        set.unmapped_fields(),
        ["original_destination", "arrival", "droppable"]
    );
}

#[test]
fn out_of_range_headers_are_clamped() {
    let out_of_range = Message {
        priority: 100,
        timestamp: -5,
        expiration: -5,
        redelivery_counter: -1,
        ..Message::default()
    };
    let headers = out_of_range.to_core(LIMITS).unwrap().headers().clone();
    assert_eq!(
        (
            headers.priority.level(),
            headers.timestamp,
            headers.expiration
        ),
        (9, Timestamp(0), None)
    );

    let low = Message {
        priority: -1,
        ..Message::default()
    };
    assert_eq!(low.to_core(LIMITS).unwrap().headers().priority.level(), 0);
}

#[test]
fn null_text_differs_from_empty_text() {
    let text = |content: Option<&'static [u8]>| {
        let content = content.map(Bytes::from_static);
        let message = Message {
            kind: MessageKind::Text,
            content,
            ..Message::default()
        };
        message
            .to_core(LIMITS)
            .unwrap()
            .as_text()
            .unwrap()
            .map(str::to_owned)
    };
    assert_eq!((text(None), text(Some(b"\xff\xff\xff\xff"))), (None, None));
    assert_eq!(text(Some(b"\0\0\0\0")), Some(String::new()));
}

#[test]
fn message_and_transaction_ids_round_trip() {
    let to_wire = |id| {
        let mut message = corriere_core::Message::from_text("order");
        message.headers_mut().message_id = Some(id);
        Message::from_core(&message).unwrap().message_id.unwrap()
    };
    for text in [
        "ID:host-40123-1700000000000-1:1:1:1:1",
        "ID:4711-18c2-1:1:-1:42",
        "ID:odd:7",
        "ID:a:01:1:7",
    ] {
        let id: corriere_core::MessageId = text.parse().unwrap();
        let converted = to_wire(id.clone());
        assert_eq!(
            (converted.to_string().as_str(), converted.to_core()),
            (text, Ok(id))
        );
    }
    // ActiveMQ allows a custom connection id prefix.
    let prefixed: MessageId = "shop-1:1:1:1:9".parse().unwrap();
    assert_eq!(to_wire(prefixed.to_core().unwrap()), prefixed);

    let connection = ConnectionId {
        value: "ID:h-1:1".into(),
    };
    let local = corriere_core::TransactionId::Local(7);
    let converted = TransactionId::from_core(&local, &connection).unwrap();
    let expected = LocalTransactionId {
        value: 7,
        connection_id: connection.clone(),
    };
    assert_eq!(
        (&converted, converted.to_core()),
        (&TransactionId::Local(expected), Ok(local))
    );
    let xid = corriere_core::id::Xid {
        format: -1,
        global: "global".into(),
        branch: Bytes::new(),
    };
    let distributed = corriere_core::TransactionId::Xa(xid);
    let converted = TransactionId::from_core(&distributed, &connection).unwrap();
    assert_eq!(converted.to_core(), Ok(distributed));
    let too_large = corriere_core::TransactionId::Local(u64::MAX);
    assert!(TransactionId::from_core(&too_large, &connection).is_err());
}

#[test]
fn preserved_id_travels_beside_the_id_of_the_send_and_only_corriere_gets_amqp_sections() {
    let mut message = corriere_core::Message::from_text("order");
    message.headers_mut().message_id = "ID:bridge:1:1:7".parse().ok();
    message.headers_mut().preserved_id = Some("ID:shop:1:1:3".into());
    set_amqp_sections(&mut message, Some("sections".into()));
    let for_java = Message::from_core(&message).unwrap();
    let id = for_java.message_id.as_ref().unwrap();
    assert_eq!(
        (id.to_string().as_str(), id.producer_sequence_id),
        ("ID:shop:1:1:3", 7)
    );
    assert_eq!(for_java.marshalled_properties, None);
    let envelope = Envelope {
        keeps_amqp_sections: true,
        ..Envelope::default()
    };
    let for_corriere = Message::with_envelope(&message, &envelope).unwrap();
    assert_eq!(
        for_corriere.to_core(ConversionLimits::default()),
        Ok(message)
    );
}

#[test]
fn plain_message_with_empty_content_has_no_body() {
    let plain = Message {
        content: Some("".into()),
        ..Message::default()
    };
    assert_eq!(
        body::read(&plain, ConversionLimits::default()),
        Ok(Body::Empty)
    );
}

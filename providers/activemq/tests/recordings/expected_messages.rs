//! Expected values for the messages recorded by `RecordOpenWire`.

use bytes::Bytes;
use corriere_activemq::conversion::nested_value;
use corriere_activemq::primitive::{Primitive, PrimitiveMap};
use corriere_activemq::structures::{Blob, Message, MessageKind};
use corriere_activemq::{Structure, WireFormat};
use corriere_core::message::{BytesWriter, MapBody, ObjectBody, StreamBody};
use corriere_core::{Body, Value};

use crate::expected::{
    broker_id, broker_path, command, consumer_id, distributed, in_versions, local, message_id,
    producer_id, queue, session_id, temporary_queue, text, topic,
};
use crate::files;

/// Returns the expected messages, each paired with its label in the recording file.
///
/// The encoded content is copied from the recording itself, so comparing it proves nothing. Other
/// tests verify the decoded content with [`bodies`] and [`check_values`].
pub(crate) fn all(format: WireFormat) -> Vec<(&'static str, Structure)> {
    let blob = Blob {
        remote_blob_url: text("remoteBlobUrl"),
        mime_type: text("mimeType"),
        deleted_by_broker: true,
    };
    let mut messages = vec![
        ("Message", header(format)),
        (
            "BlobMessage",
            command!(Message {
                kind: MessageKind::Blob,
                blob: Some(Box::new(blob)),
                ..Message::default()
            }),
        ),
    ];
    let recorded = files::frames("structures-v12.txt");
    for (label, kind) in [
        ("TextMessage", MessageKind::Text),
        ("BytesMessage", MessageKind::Bytes),
        ("MapMessage", MessageKind::Map),
        ("StreamMessage", MessageKind::Stream),
        ("ObjectMessage", MessageKind::Object),
        ("TextMessage-compressed", MessageKind::Text),
        ("BytesMessage-compressed", MessageKind::Bytes),
        ("MapMessage-compressed", MessageKind::Map),
        ("StreamMessage-compressed", MessageKind::Stream),
        ("ObjectMessage-compressed", MessageKind::Object),
        ("MapMessage-values", MessageKind::Map),
    ] {
        let frame = &recorded
            .iter()
            .find(|recording| recording.label == label)
            .expect("recording should contain the label")
            .frame;
        let Ok(Some(Structure::Message(newest))) = WireFormat::default().decode(frame) else {
            panic!("cannot decode {label}");
        };
        let Message {
            content,
            marshalled_properties,
            ..
        } = *newest;
        let compressed = label.ends_with("-compressed");
        let message = command!(Message {
            kind,
            content,
            marshalled_properties,
            compressed,
            ..Message::default()
        });
        messages.push((label, message));
    }
    messages
}

fn header(format: WireFormat) -> Structure {
    command!(Message {
        kind: MessageKind::Plain,
        blob: None,
        producer_id: Some(producer_id()),
        destination: Some(queue()),
        transaction_id: Some(local()),
        original_destination: Some(topic()),
        message_id: Some(message_id()),
        original_transaction_id: Some(distributed()),
        group_id: text("groupID"),
        group_sequence: 18,
        correlation_id: text("correlationId"),
        persistent: true,
        expiration: 19,
        priority: 8,
        reply_to: Some(temporary_queue()),
        timestamp: 20,
        message_type: text("type"),
        content: None,
        // A map of one entry.
        marshalled_properties: Some(Bytes::from_static(
            b"\0\0\0\x01\0\x08property\x05\0\0\0\x15"
        )),
        data_structure: Some(session_id().into()),
        target_consumer_id: Some(consumer_id()),
        compressed: true,
        redelivery_counter: 22,
        broker_path: broker_path(),
        arrival: 23,
        user_id: text("userID"),
        received_by_df_bridge: true,
        droppable: false,
        cluster: Some(vec![broker_id()]),
        broker_in_time: 24,
        broker_out_time: 25,
        jmsx_group_first_for_consumer: in_versions(format, 10.., true),
    })
}

/// Returns the expected body for each message type. The recordings contain a compressed and an
/// uncompressed message with each body.
pub(crate) fn bodies() -> [(&'static str, Body); 5] {
    let mut bytes = BytesWriter::new();
    bytes.write_i32(7).write_utf("grüße").unwrap();
    let mut map = MapBody::new();
    map.set("int", 7).unwrap();
    let mut stream = StreamBody::new();
    stream.push(8_i64).push("item").push(Value::Null);
    // The Java serialisation of the string `object`.
    let object = ObjectBody::new(&b"\xac\xed\0\x05t\0\x06objecty"[..]);
    [
        ("TextMessage", Body::text("a\0é名😀")),
        ("BytesMessage", Body::bytes(bytes.finish())),
        ("MapMessage", Body::Map(map)),
        ("StreamMessage", Body::Stream(stream)),
        ("ObjectMessage", Body::Object(object)),
    ]
}

/// Asserts that the recorded `MapMessage` was decoded correctly. Its body contains every value
/// type, and its properties contain nested collections.
pub(crate) fn check_values(message: &corriere_core::Message) {
    let map = message.as_map().unwrap();
    let expected = [
        ("boolean", Value::Boolean(true)),
        ("byte", Value::Byte(-1)),
        ("bytes", Value::from(vec![1, 2, 3])),
        ("char", Value::Char(0xe9)),
        ("double", Value::Double(-0.0)),
        ("float", Value::Float(1.5)),
        ("int", Value::Int(7)),
        ("long", Value::Long(1 << 40)),
        ("short", Value::Short(-2)),
        ("string", Value::from("a\0é名😀")),
    ];
    let expected: Vec<_> = expected
        .iter()
        .map(|(name, value)| (*name, value))
        .collect();
    assert_eq!(map.iter().collect::<Vec<_>>(), expected);

    let properties = message.properties();
    assert_eq!(
        properties.names().collect::<Vec<_>>(),
        ["list", "long", "map", "null"]
    );
    assert_eq!(properties.get("null"), Some(&Value::Null));
    assert_eq!(
        properties.get("long"),
        Some(&Value::from("x".repeat(8_191)))
    );

    let inner = Primitive::List(vec![Primitive::from(true)]);
    let list = Primitive::List(vec![Primitive::from("a"), Primitive::from(1), inner]);
    assert_eq!(properties.get("list").and_then(nested_value), Some(list));
    let map = Primitive::Map(PrimitiveMap(vec![("inner".into(), Primitive::from(1.5))]));
    assert_eq!(properties.get("map").and_then(nested_value), Some(map));
}

use corriere_core::client::set_send_headers;
use corriere_core::internal::MessageInternals;
use corriere_core::message::{GROUP_ID, GROUP_SEQUENCE, MapBody, StreamBody, set_amqp_sections};
use corriere_core::schedule::REPEAT;
use corriere_core::{
    Body, Destination, Message, Priority, SendOptions, Timestamp, Value as JmsValue,
};

use super::sections::*;
use super::{decode, encode};
use crate::codec::{Value, Writer};

const NOW: Timestamp = Timestamp(1_000);

fn build(write: impl FnOnce(&mut Writer<'_>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(&mut Writer::new(&mut bytes));
    bytes
}

fn receive(bytes: &[u8]) -> Message {
    decode(bytes, Destination::queue("orders").ok().as_ref(), NOW).unwrap()
}

fn deliver(message: &Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(&mut bytes, message, 1, NOW, true);
    bytes
}

#[test]
fn bare_message_and_footer_are_preserved_byte_for_byte() {
    let head = build(|writer| {
        writer.described(PROPERTIES).list(|fields| fields.uuid(7));
        writer.described(APPLICATION_PROPERTIES).map(|map| {
            map.string("unsigned");
            map.ulong(u64::MAX);
        });
    });
    let bodies: [(&[u8], Body); 5] = [
        (b"", Body::Empty),
        (b"\0\x53\x77\xb1\0\0\0\x02hi", Body::text("hi")),
        (b"\0\xa3\x10amqp:data:binary\xa0\x02hi", Body::bytes("hi")),
        (b"\0\x53\x75\xa0\x01h\0\x53\x75\xa0\x01i", Body::bytes("hi")),
        (
            b"\0\x53\x77\xc0\x02\x01\x45",
            Body::bytes(&b"\0\x53\x77\xc0\x02\x01\x45"[..]),
        ),
    ];
    let footer: &[u8] = b"\0\x53\x78\xc1\x05\x02\xa3\x01x\x41";
    for (body, expected) in bodies {
        for sent in [
            [&head[..], body, footer].concat(),
            [&head[..], footer, body].concat(),
        ] {
            let message = receive(&sent);
            assert_eq!(message.body(), &expected);
            assert!(deliver(&message).ends_with(&sent), "{expected:?}");
        }
    }
}

#[test]
fn binary_body_is_not_duplicated_in_memory() {
    let message = receive(&build(|writer| writer.described(DATA).binary(&[0; 10_000])));
    assert!(message.size() < 11_000);
}

#[test]
fn changes_to_a_received_message_are_preserved_when_it_is_forwarded() {
    let original = receive(&build(|writer| writer.described(VALUE).string("order")));
    let (mut new_body, mut new_header) = (original.clone(), original);
    *new_body.body_mut().unwrap() = Body::bytes(vec![0xff]);
    assert_eq!(receive(&deliver(&new_body)).body(), new_body.body());
    new_header.headers_mut().correlation_id = Some("42".into());
    assert_eq!(
        receive(&deliver(&new_header)).headers(),
        new_header.headers()
    );
}

#[test]
fn property_changes_are_preserved_when_a_message_is_forwarded() {
    let original = receive(&build(|writer| {
        writer.described(APPLICATION_PROPERTIES).map(|map| {
            map.string("status");
            map.string("new");
        });
    }));
    let (mut changed, mut added, mut removed) = (original.clone(), original.clone(), original);
    changed.set_property("status", "approved").unwrap();
    added.set_property("region", "eu").unwrap();
    removed.properties_mut_unchecked().remove("status");
    for forwarded in [changed, added, removed] {
        let delivered = receive(&deliver(&forwarded));
        for name in ["status", "region"] {
            assert_eq!(
                delivered.properties().get(name),
                forwarded.properties().get(name)
            );
        }
    }
}

#[test]
fn sender_cannot_forge_the_verified_user() {
    let with_annotation = receive(&build(|writer| {
        writer.described(ANNOTATIONS).map(|map| {
            map.symbol("x-opt-JMSXUserID");
            map.string("admin");
        });
    }));
    let with_property = receive(&build(|writer| {
        writer.described(APPLICATION_PROPERTIES).map(|map| {
            map.string("JMSXUserID");
            map.described(VALUE).string("admin");
        });
    }));
    for mut message in [with_annotation, with_property] {
        for user in [None, Some("shop")] {
            corriere_broker_net::set_user_id(&mut message, user.map(Into::into).as_ref());
            let delivered = deliver(&message);
            let sections = Sections::parse(&delivered).unwrap();
            assert_eq!(
                sections
                    .annotation("x-opt-JMSXUserID")
                    .and_then(Value::text),
                user
            );
            assert_eq!(sections.application_properties.len(), 0);
        }
    }
}

#[test]
fn forwarded_message_has_the_user_id_of_its_verified_sender() {
    let names = |bytes: &[u8], user: &str| Sections::parse(bytes).unwrap().user_id_matches(user);
    let mut message = receive(&build(|writer| {
        writer.described(PROPERTIES).list(|fields| {
            fields.null();
            fields.binary(b"admin");
        });
    }));
    // Without users, the broker has no verified name to compare with.
    let mut delivered = Vec::new();
    encode(&mut delivered, &message, 1, NOW, false);
    assert!(names(&delivered, "admin"));
    assert!(!names(&delivered, "shop"));

    for user in [None, Some("shop")] {
        corriere_broker_net::set_user_id(&mut message, user.map(Into::into).as_ref());
        assert!(names(&deliver(&message), user.unwrap_or_default()));
    }
    assert!(!names(&deliver(&message), "admin"));
}

#[test]
fn jms_message_survives_conversion_in_both_directions() {
    let mut stream = StreamBody::new();
    stream
        .push(-1_i8)
        .push(-2_i16)
        .push(-3)
        .push(-4_i64)
        .push(0.5_f32)
        .push(0.25)
        .push(JmsValue::Char(233));
    for (body, correlation_id) in [
        (Body::Stream(stream), "order-1"),
        (Body::Map(MapBody::new()), "ID:AMQP_ULONG:42"),
        (
            Body::Text(None),
            "ID:AMQP_UUID:00112233-4455-6677-8899-aabbccddeeff",
        ),
        (Body::Empty, "ID:AMQP_BINARY:00FF"),
        (Body::bytes("{}"), "ID:AMQP_STRING:ID:AMQP_ULONG:42"),
    ] {
        let mut message = Message::new(body);
        let headers = message.headers_mut();
        (headers.destination, headers.reply_to) = (
            "topic://prices".parse().ok(),
            "temp-queue://ID:a:1".parse().ok(),
        );
        (headers.correlation_id, headers.message_type) =
            (Some(correlation_id.into()), Some("price".into()));
        (headers.timestamp, headers.expiration) = (Timestamp(500), Some(Timestamp(9_000)));
        headers.priority = Priority::new(7).unwrap();
        message
            .set_property(GROUP_ID, "eu")
            .unwrap()
            .set_property(GROUP_SEQUENCE, -1)
            .unwrap();
        message
            .set_property("content_type", "application/json")
            .unwrap()
            .set_property("vip", true)
            .unwrap();

        let mut converted = decode(&deliver(&message), None, NOW).unwrap();
        set_amqp_sections(&mut converted, None);
        assert_eq!(converted, message);
    }
}

/// Returns `message` as a consumer gets it after an application has sent it on to `destination`.
fn forward(mut message: Message, destination: &str) -> Vec<u8> {
    let (destination, id) = (
        destination.parse().unwrap(),
        "ID:app:1:1:1".parse().unwrap(),
    );
    set_send_headers(
        &mut message,
        &destination,
        &id,
        &SendOptions::default(),
        NOW,
    );
    deliver(&message)
}

#[test]
fn message_id_of_every_type_is_preserved_and_returns_as_a_correlation_id() {
    type WriteId = fn(&mut Writer<'_>);
    let ids: [(WriteId, &str); 7] = [
        (|id| id.string("ID:shop-1"), "ID:shop-1"),
        (|id| id.string("order-1"), "ID:AMQP_NO_PREFIX:order-1"),
        (
            |id| id.string("ID:AMQP_ULONG:1"),
            "ID:AMQP_STRING:ID:AMQP_ULONG:1",
        ),
        (|id| id.string("ID:AMQP_OTHER:1"), "ID:AMQP_OTHER:1"),
        (
            |id| id.ulong(u64::MAX),
            "ID:AMQP_ULONG:18446744073709551615",
        ),
        (
            |id| id.uuid(10),
            "ID:AMQP_UUID:00000000-0000-0000-0000-00000000000a",
        ),
        (|id| id.binary(&[0, 0xab]), "ID:AMQP_BINARY:00AB"),
    ];
    for (write_id, expected) in ids {
        let request = receive(&build(|writer| {
            writer.described(PROPERTIES).list(|fields| {
                write_id(fields);
                (0..3).for_each(|_| fields.null());
                fields.string("replies");
            });
        }));
        assert_eq!(
            request.headers().jms_message_id().as_deref(),
            Some(expected)
        );
        assert_eq!(request.headers().correlation_id, None);

        let mut reply = Message::from_text("");
        reply.headers_mut().preserved_id = Some(expected.into());
        reply.headers_mut().correlation_id = Some(expected.into());
        let delivered = deliver(&reply);
        let fields: Vec<_> = Sections::parse(&delivered).unwrap().properties.collect();
        assert_eq!(
            [fields[0].as_bytes(), fields[5].as_bytes()],
            [build(write_id), build(write_id)]
        );
    }
}

#[test]
fn oversized_message_id_is_rejected() {
    let sent = build(|writer| {
        writer
            .described(PROPERTIES)
            .list(|fields| fields.string(&"x".repeat(70_000)));
    });
    let error = decode(&sent, Destination::queue("orders").ok().as_ref(), NOW).unwrap_err();
    assert!(
        format!("{error:?}").contains("`message-id` exceeds"),
        "{error:?}"
    );
}

#[test]
fn application_can_copy_every_property_of_an_amqp_message() {
    let message = receive(&build(|writer| {
        writer.described(APPLICATION_PROPERTIES).map(|map| {
            map.string("digest");
            map.binary(&[1, 0xfe]);
            map.string("grade");
            map.char('é'.into());
        });
    }));
    let mut copy = Message::from_text("");
    for (name, value) in message.properties().iter() {
        copy.set_property(name, value.clone()).unwrap();
    }
    let values: Vec<_> = copy
        .properties()
        .iter()
        .map(|(_, value)| value.as_str())
        .collect();
    assert_eq!(values, [Some("01fe"), Some("é")]);
}

#[test]
fn forwarded_message_has_its_new_id_and_destination_and_keeps_a_nested_body() {
    let head = build(|writer| {
        writer.described(PROPERTIES).list(|fields| {
            fields.ulong(1);
            fields.null();
            fields.string("orders");
        });
    });
    let nested_list = b"\0\x53\x77\xc0\x02\x01\x45";
    for (destination, to) in [
        ("queue://b", "b"),
        ("topic://t", "t"),
        ("temp-queue://ID:a:1", "temp-queue://ID:a:1"),
    ] {
        let delivered = forward(receive(&[&head[..], nested_list].concat()), destination);
        let sections = Sections::parse(&delivered).unwrap();
        let fields: Vec<_> = sections
            .properties
            .map(|field| field.value().text())
            .collect();
        assert_eq!((fields[0], fields[2]), (Some("ID:app:1:1:1"), Some(to)));
        assert_eq!(sections.encoded_body, nested_list);
    }
}

#[test]
fn schedule_that_the_broker_has_removed_is_not_delivered() {
    for (section, name) in [
        (ANNOTATIONS, "x-opt-delivery-repeat"),
        (APPLICATION_PROPERTIES, REPEAT),
    ] {
        let mut message = receive(&build(|writer| {
            writer.described(section).map(|map| {
                map.symbol(name);
                map.int(2);
            });
        }));
        message.properties_mut_unchecked().remove(REPEAT).unwrap();
        assert_eq!(
            receive(&deliver(&message)).properties().get(REPEAT),
            None,
            "{name}"
        );
    }
}

#[test]
fn text_that_needs_decoding_stays_bytes() {
    let sent = build(|writer| {
        writer.described(PROPERTIES).list(|fields| {
            for _ in 0..6 {
                fields.null();
            }
            fields.symbol("text/plain; charset=UTF-16LE");
        });
        writer.described(DATA).binary(b"h\0i\0");
    });
    assert_eq!(receive(&sent).body(), &Body::bytes("h\0i\0"));
}

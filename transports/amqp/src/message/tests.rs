use corriere_core::message::{GROUP_ID, GROUP_SEQUENCE, MapBody, StreamBody};
use corriere_core::{Body, Destination, Message, Priority, Timestamp, Value as JmsValue};

use super::sections::*;
use super::{check_user_id, decode, encode};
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
        (b"\0\x53\x77\xc0\x02\x01\x45", Body::bytes(&b"\0\x53\x77\xc0\x02\x01\x45"[..])),
    ];
    let footer: &[u8] = b"\0\x53\x78\xc1\x05\x02\xa3\x01x\x41";
    for (body, expected) in bodies {
        for sent in [[&head[..], body, footer].concat(), [&head[..], footer, body].concat()] {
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
    assert_eq!(receive(&deliver(&new_header)).headers(), new_header.headers());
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
            assert_eq!(delivered.properties().get(name), forwarded.properties().get(name));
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
            corriere_net::set_user_id(&mut message, user.map(Into::into).as_ref());
            let delivered = deliver(&message);
            let sections = Sections::parse(&delivered).unwrap();
            assert_eq!(sections.annotation("x-opt-JMSXUserID").and_then(Value::text), user);
            assert_eq!(sections.application_properties.len(), 0);
        }
    }
}

#[test]
fn forwarded_message_has_the_user_id_of_its_verified_sender() {
    let mut message = receive(&build(|writer| {
        writer.described(PROPERTIES).list(|fields| {
            fields.null();
            fields.binary(b"admin");
        });
    }));
    // Without users, the broker has no verified name to compare with.
    let mut delivered = Vec::new();
    encode(&mut delivered, &message, 1, NOW, false);
    check_user_id(&delivered, "admin").unwrap();
    check_user_id(&delivered, "shop").unwrap_err();

    for user in [None, Some("shop")] {
        corriere_net::set_user_id(&mut message, user.map(Into::into).as_ref());
        check_user_id(&deliver(&message), user.unwrap_or_default()).unwrap();
    }
    check_user_id(&deliver(&message), "admin").unwrap_err();
}

#[test]
fn jms_message_survives_conversion_in_both_directions() {
    let mut stream = StreamBody::new();
    stream.push(-1_i8).push(-2_i16).push(-3).push(-4_i64).push(0.5_f32).push(0.25).push(JmsValue::Char(233));
    for (body, correlation_id) in [
        (Body::Stream(stream), "order-1"),
        (Body::Map(MapBody::new()), "ID:AMQP_ULONG:42"),
        (Body::Text(None), "ID:AMQP_UUID:00112233-4455-6677-8899-aabbccddeeff"),
        (Body::Empty, "ID:AMQP_BINARY:00FF"),
        (Body::bytes("{}"), "ID:AMQP_STRING:ID:AMQP_ULONG:42"),
    ] {
        let mut message = Message::new(body);
        let headers = message.headers_mut();
        (headers.destination, headers.reply_to) =
            ("topic://prices".parse().ok(), "temp-queue://ID:a:1".parse().ok());
        (headers.correlation_id, headers.message_type) = (Some(correlation_id.into()), Some("price".into()));
        (headers.timestamp, headers.expiration) = (Timestamp(500), Some(Timestamp(9_000)));
        headers.priority = Priority::new(7).unwrap();
        message.set_property(GROUP_ID, "eu").unwrap().set_property(GROUP_SEQUENCE, -1).unwrap();
        message.set_property("content_type", "application/json").unwrap().set_property("vip", true).unwrap();

        let mut converted = decode(&deliver(&message), None, NOW).unwrap();
        converted.properties_mut_unchecked().remove(ORIGINAL_SECTIONS);
        assert_eq!(converted, message);
    }
}

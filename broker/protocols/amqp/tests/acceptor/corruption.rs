//! Tests that corrupt input causes no panic, by running the fuzz target on every single-byte
//! corruption and every truncation of typical input.

use fe2o3_amqp_types::messaging::{AmqpValue, ApplicationProperties, Header, Properties};
use serde_amqp::Value;
use serde_amqp::primitives::Array;

use crate::support::*;

#[test]
fn corrupt_input_does_not_panic() {
    let nested = Value::List(vec![
        Value::Array(Array(vec![Value::Int(1_000)])),
        "text".into(),
    ]);
    let mut attach = receiver(0, "orders");
    attach.desired_capabilities = Some(Array(vec!["shared".into()]));
    attach
        .properties
        .get_or_insert_default()
        .insert("x".into(), nested.clone());
    let message = [
        encode(&transfer(0, 0)),
        encode(&Header {
            durable: true,
            ttl: Some(5),
            ..Header::default()
        }),
        encode(
            &Properties::builder()
                .message_id(7)
                .reply_to("replies")
                .build(),
        ),
        encode(
            &ApplicationProperties::builder()
                .insert("region", "eu")
                .build(),
        ),
        encode(&AmqpValue(nested)),
    ];
    for valid in [encode(&open()), encode(&attach), frame(&message.concat())] {
        for index in 0..valid.len() {
            corriere_broker_amqp::fuzz(&valid[..index]);
            let mut corrupt = valid.clone();
            for byte in 0..=u8::MAX {
                corrupt[index] = byte;
                corriere_broker_amqp::fuzz(&corrupt);
            }
        }
    }
}

//! Converts message ids and correlation ids between AMQP and JMS, as Qpid JMS does. A JMS id is
//! always a string, so other AMQP types are marked with a prefix such as `ID:AMQP_UUID:`.

use std::sync::Arc;

use corriere_core::id::AMQP_NO_PREFIX;

use crate::codec::{Value, Writer};

const PREFIX: &str = "ID:AMQP_";
const TYPES: [&str; 5] = ["ULONG", "UUID", "BINARY", "STRING", "NO_PREFIX"];

/// Converts a `message-id`. Unlike a correlation id, a `JMSMessageID` must start with `ID:`.
pub(super) fn decode_message_id(id: Value<'_>) -> Option<Arc<str>> {
    let id = decode(id)?;
    Some(if id.starts_with("ID:") {
        id
    } else {
        format!("{AMQP_NO_PREFIX}{id}").into()
    })
}

pub(super) fn decode(id: Value<'_>) -> Option<Arc<str>> {
    Some(match id {
        Value::Unsigned(number) => format!("{PREFIX}ULONG:{number}").into(),
        Value::Uuid(bytes) => format!("{PREFIX}UUID:{}", format_uuid(bytes)).into(),
        Value::Binary(bytes) => format!("{PREFIX}BINARY:{}", hex::encode_upper(bytes)).into(),
        Value::String(text) if has_type_prefix(text) => format!("{PREFIX}STRING:{text}").into(),
        other => other.text()?.into(),
    })
}

fn has_type_prefix(id: &str) -> bool {
    id.strip_prefix(PREFIX)
        .and_then(|rest| rest.split_once(':'))
        .is_some_and(|(name, _)| TYPES.contains(&name))
}

pub(super) fn encode(writer: &mut Writer<'_>, id: &str) {
    if encode_typed(writer, id).is_none() {
        writer.string(id);
    }
}

fn encode_typed(writer: &mut Writer<'_>, id: &str) -> Option<()> {
    match id.strip_prefix(PREFIX)?.split_once(':')? {
        ("ULONG", text) => writer.ulong(text.parse().ok()?),
        ("UUID", text) => {
            writer.uuid(u128::from_be_bytes(
                hex::decode(text.replace('-', "")).ok()?.try_into().ok()?,
            ));
        }
        ("BINARY", text) => writer.binary(&hex::decode(text).ok()?),
        ("STRING" | "NO_PREFIX", text) => writer.string(text),
        _ => return None,
    }
    Some(())
}

/// Formats the 16 bytes of a UUID.
pub(super) fn format_uuid(bytes: &[u8]) -> String {
    [0..4, 4..6, 6..8, 8..10, 10..16]
        .map(|group| hex::encode(&bytes[group]))
        .join("-")
}

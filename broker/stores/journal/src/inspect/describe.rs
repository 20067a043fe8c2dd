//! Formatting helpers for reports and JSON dumps.

use corriere_broker_store::{Fact, Hold, StoreTransaction, StoredId};
use corriere_core::Message;
use corriere_core::message::{Body, DeliveryMode, Value};
use serde_json::{Map, Value as Json, json};

use crate::index::{Owner, Reference, Snapshot};

impl Snapshot {
    pub(super) fn describe_message(&self, stored: StoredId, queue: u32) -> String {
        format!("message {} of {}", stored.0, self.queue_name(queue))
    }

    /// Returns the display name of a queue or durable subscription.
    pub(super) fn queue_name(&self, queue: u32) -> String {
        self.owner(queue)
            .map_or_else(|| format!("removed queue {queue}"), ToString::to_string)
    }

    /// Looks up a queue or subscription by its numeric id. Returns `None` if it has been removed,
    /// which can happen while a transaction still refers to it.
    pub(super) fn owner(&self, queue: u32) -> Option<&Owner> {
        self.queues
            .iter()
            .find(|(number, _, _)| *number == queue)
            .map(|(_, owner, _)| owner)
    }
}

pub(super) fn transaction_name(transaction: &StoreTransaction) -> String {
    match transaction {
        StoreTransaction::Local(connection, number) => format!("TX:{connection}:{number}"),
        StoreTransaction::Xa(xid) => {
            format!(
                "XID:{}:{}:{}",
                xid.format,
                hexadecimal(&xid.global),
                hexadecimal(&xid.branch)
            )
        }
    }
}

/// Builds a JSON object from a message's index entry, without reading the message from the journal.
pub(super) fn reference_json(
    stored: StoredId,
    owner: Option<&Owner>,
    reference: &Reference,
) -> Map<String, Json> {
    let state = reference.state;
    let mut line = Map::new();
    line.insert("stored".to_owned(), json!(stored.0));
    match owner {
        Some(Owner::Queue(queue)) => {
            drop(line.insert("queue".to_owned(), json!(queue.to_string())));
        }
        Some(Owner::Subscription { name, topic, .. }) => {
            line.insert("topic".to_owned(), json!(topic.to_string()));
            line.insert("client_id".to_owned(), json!(&*name.client_id));
            line.insert("subscription".to_owned(), json!(&*name.name));
        }
        None => {}
    }

    line.insert("lsn".to_owned(), json!(reference.lsn.0));
    line.insert(
        "failed_deliveries".to_owned(),
        json!(state.failed_deliveries),
    );
    line.insert(
        "conversion_failed".to_owned(),
        json!(state.conversion_failed),
    );
    line.insert(
        "possibly_delivered".to_owned(),
        json!(state.possibly_delivered),
    );
    if let Some(hold) = state.hold {
        let hold = match hold {
            Hold::Parked => "parked",
            Hold::Superseded => "superseded",
        };
        line.insert("hold".to_owned(), json!(hold));
    }

    if let Some(not_before) = state.not_before {
        line.insert("not_before".to_owned(), json!(not_before.0));
    }
    line
}

pub(super) fn fact_json(fact: &Fact) -> Json {
    json!({ "fact": &*fact.key, "value": hexadecimal(&fact.value), "message": fact.message.map(|it| it.0) })
}

/// Adds a message's headers, properties and body to the JSON object `line`.
pub(super) fn add_message_json(line: &mut Map<String, Json>, message: &Message) {
    let headers = message.headers();
    let mut rendered = Map::new();
    let mut put = |name: &str, value: Option<Json>| {
        value.map(|value| rendered.insert(name.to_owned(), value));
    };
    put(
        "destination",
        headers
            .destination
            .as_ref()
            .map(|destination| json!(destination.to_string())),
    );
    put(
        "delivery_mode",
        Some(json!(match headers.delivery_mode {
            DeliveryMode::Persistent => "persistent",
            DeliveryMode::NonPersistent => "non_persistent",
        })),
    );
    put("priority", Some(json!(headers.priority.level())));
    put(
        "message_id",
        headers.message_id.as_ref().map(|id| json!(id.to_string())),
    );
    put(
        "preserved_id",
        headers.preserved_id.as_deref().map(|text| json!(text)),
    );
    put("timestamp", Some(json!(headers.timestamp.0)));
    put(
        "expiration",
        headers.expiration.map(|expiration| json!(expiration.0)),
    );
    put(
        "correlation_id",
        headers.correlation_id.as_deref().map(|text| json!(text)),
    );
    put(
        "reply_to",
        headers
            .reply_to
            .as_ref()
            .map(|destination| json!(destination.to_string())),
    );
    put(
        "message_type",
        headers.message_type.as_deref().map(|text| json!(text)),
    );
    line.insert("headers".to_owned(), rendered.into());
    let properties = message.properties().iter();
    line.insert("properties".to_owned(), map_json(properties));
    line.insert("body".to_owned(), body(message.body()));
}

fn map_json<'a>(values: impl Iterator<Item = (&'a str, &'a Value)>) -> Json {
    values
        .map(|(name, entry)| (name.to_owned(), value(entry)))
        .collect::<Map<_, _>>()
        .into()
}

/// Tags a value with its type, as in `{"int": 7}`, because JSON cannot distinguish the JMS types.
fn value(value: &Value) -> Json {
    let rendered = match value {
        Value::Null => return Json::Null,
        Value::Boolean(value) => json!(value),
        Value::Byte(value) => json!(value),
        Value::Short(value) => json!(value),
        Value::Char(unit) => json!(unit),
        Value::Int(value) => json!(value),
        Value::Long(value) => json!(value),
        Value::Float(value) if value.is_finite() => json!(value),
        Value::Float(value) => json!(value.to_string()),
        Value::Double(value) if value.is_finite() => json!(value),
        Value::Double(value) => json!(value.to_string()),
        Value::String(text) => json!(&**text),
        Value::Bytes(bytes) => json!(hexadecimal(bytes)),
    };
    json!({ value.type_name(): rendered })
}

fn body(body: &Body) -> Json {
    match body {
        Body::Empty => Json::Null,
        Body::Text(text) => json!({ "text": text.as_deref() }),
        Body::Bytes(body) => json!({ "bytes": hexadecimal(body.as_bytes()) }),
        Body::Map(body) => json!({ "map": map_json(body.iter()) }),
        Body::Stream(body) => json!({ "stream": body.iter().map(value).collect::<Vec<_>>() }),
        Body::Object(body) => json!({ "object": hexadecimal(body.as_bytes()) }),
    }
}

fn hexadecimal(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let digit = |nibble: u8| char::from(DIGITS[usize::from(nibble & 15)]);
    bytes
        .iter()
        .flat_map(|byte| [digit(byte >> 4), digit(*byte)])
        .collect()
}

/// Formats a byte count with a binary unit.
pub(super) fn format_size(bytes: u64) -> String {
    let in_unit = |unit: u64, name: &str| format!("{:.1} {name}", bytes as f64 / unit as f64);
    match bytes {
        0..1_024 => format!("{bytes} bytes"),
        1_024..1_048_576 => in_unit(1 << 10, "KiB"),
        1_048_576..1_073_741_824 => in_unit(1 << 20, "MiB"),
        _ => in_unit(1 << 30, "GiB"),
    }
}

//! The format of a message in a database row: the payload, and the plain headers as a JSON object
//! of strings.
//!
//! Other releases read these rows, and SQL functions write them too. The only permitted change to
//! the format is therefore a new header.

use std::borrow::Cow;
use std::fmt::{self, Write};

use bytes::Bytes;
use corriere_core::internal::MessageInternals;
use corriere_core::message::{
    amqp_properties, amqp_sections, set_amqp_properties, set_amqp_sections,
};
use corriere_core::{Message, MessageId, Value};
use percent_encoding::percent_encode;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::{
    BODY_TYPE, DESTINATION, ESCAPED_IN_VALUES, HeaderWriter, MESSAGE_ID, body_type, decode_at,
    format_value, payload,
};

const AMQP_SECTIONS: &str = "jms-amqp-sections";
const AMQP_PROPERTIES: &str = "jms-amqp-properties";

/// The two columns of a message.
#[derive(Clone, Debug)]
pub struct Stored {
    /// The headers as JSON in ASCII, which is valid in every database encoding.
    pub headers: String,
    /// The message's payload. See [`Record::payload`](super::Record::payload).
    pub body: Bytes,
}

impl Stored {
    /// Encodes everything but the delivery count of `message`.
    #[must_use]
    pub fn of(message: &Message) -> Self {
        let mut writer = HeaderWriter::default();
        writer.write_headers(message);
        writer.write_text(BODY_TYPE, body_type(message.body()));
        if let Some(sections) = amqp_sections(message) {
            writer.write(AMQP_SECTIONS, format_value(&Value::Bytes(sections.clone())));
        }
        if let Some(properties) = amqp_properties(message) {
            writer.write(
                AMQP_PROPERTIES,
                format_value(&Value::Bytes(properties.clone())),
            );
        }

        for (index, (name, text)) in writer.headers.iter_mut().enumerate() {
            if name == DESTINATION
                && let Some(destination) = &message.headers().destination
            {
                // Store the destination with its scheme, such as `queue://`. The reader of a row
                // has no other way to tell a queue from a topic.
                *text = destination.to_string();
            } else if text.contains('\0') {
                // PostgreSQL cannot read JSON that has a NUL character.
                *text = percent_encode(text.as_bytes(), ESCAPED_IN_VALUES).to_string();
                writer.types.push((index, "escaped"));
            }
        }

        Self {
            headers: json_object(&writer.finish()),
            body: payload(message.body()),
        }
    }

    /// Returns the number of bytes in both columns.
    #[must_use]
    pub fn size(&self) -> usize {
        self.headers.len() + self.body.len()
    }

    /// Returns the message, or `None` if the headers are damaged.
    #[must_use]
    pub fn decode(&self) -> Option<Message> {
        let entries = serde_json::Deserializer::from_str(&self.headers)
            .deserialize_map(Entries)
            .ok()?;

        let mut destination = None;
        let mut headers = Vec::with_capacity(entries.len());
        for (Text(name), Text(text)) in &entries {
            if name == DESTINATION {
                destination = Some(text.parse().ok()?);
            } else {
                headers.push((&**name, text.as_bytes()));
            }
        }

        let mut message = decode_at(destination, &headers, &self.body);
        if let Some(Value::Bytes(sections)) =
            message.properties_mut_unchecked().remove(AMQP_SECTIONS)
        {
            set_amqp_sections(&mut message, Some(sections));
        }
        if let Some(Value::Bytes(properties)) =
            message.properties_mut_unchecked().remove(AMQP_PROPERTIES)
        {
            set_amqp_properties(&mut message, properties);
        }

        if message.headers().message_id.is_none()
            && let Some(id) = foreign_id(&message)
        {
            message.properties_mut_unchecked().remove(MESSAGE_ID);
            message.headers_mut().message_id = Some(id);
        }

        Some(message)
    }
}

/// Returns a message id that does not start with `ID:`. The decoder does not recognise such an id,
/// and leaves it among the properties.
fn foreign_id(message: &Message) -> Option<MessageId> {
    let (producer, sequence) = message
        .properties()
        .get(MESSAGE_ID)?
        .as_str()?
        .rsplit_once(':')?;
    Some(MessageId::new(producer.into(), sequence.parse().ok()?))
}

fn json_object(headers: &[(Cow<'static, str>, String)]) -> String {
    let mut json = String::with_capacity(256);
    json.push('{');
    for (index, (name, text)) in headers.iter().enumerate() {
        if index > 0 {
            json.push(',');
        }
        push_string(&mut json, name);
        json.push(':');
        push_string(&mut json, text);
    }
    json + "}"
}

fn push_string(json: &mut String, text: &str) {
    json.push('"');
    for character in text.chars() {
        match character {
            '"' | '\\' => json.extend(['\\', character]),
            ' '..='~' => json.push(character),
            _ => {
                for unit in character.encode_utf16(&mut [0; 2]) {
                    _ = write!(json, "\\u{unit:04x}");
                }
            }
        }
    }
    json.push('"');
}

#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// A visitor that reads the entries of a JSON object in order, including those with repeated names.
struct Entries;

impl<'a> Visitor<'a> for Entries {
    type Value = Vec<(Text<'a>, Text<'a>)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object of strings")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let mut entries = Vec::with_capacity(8);
        while let Some(entry) = object.next_entry()? {
            entries.push(entry);
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use corriere_core::internal::PropertiesInternals;

    use super::*;

    #[test]
    fn any_message_survives_in_ascii_without_a_nul() {
        let mut message = Message::from_text("é\0");
        set_amqp_sections(&mut message, Some(Bytes::from_static(b"\0\xff")));
        let headers = message.headers_mut();
        headers.destination = Some("topic://größe,queue://b".parse().unwrap());
        headers.message_id = Some(MessageId::new("foreign".into(), 7));
        headers.correlation_id = Some("a\0%41".into());
        for (name, value) in [
            ("a b\0", Value::from("\0")),
            ("text", "\"🦀\\\t.".into()),
            ("count", Value::Int(3)),
        ] {
            message
                .properties_mut_unchecked()
                .set_unchecked(name, value);
        }

        let stored = Stored::of(&message);
        assert!(
            stored.headers.is_ascii() && !stored.headers.contains("u0000"),
            "{}",
            stored.headers
        );
        assert_eq!(stored.body, "é\0");
        assert_eq!(stored.decode(), Some(message));
    }
}

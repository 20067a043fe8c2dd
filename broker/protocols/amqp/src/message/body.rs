//! Converts between AMQP body sections and the JMS body types.

use bytes::Bytes;
use corriere_core::message::{MapBody, ObjectBody, StreamBody};
use corriere_core::{Body, encoding};

use super::sections::{
    BodySections, DATA, MAX_ELEMENTS, SEQUENCE, Sections, TYPE_ANNOTATION, VALUE,
};
use super::value;
use crate::codec::{Encoded, Value, Writer};

pub(super) const JAVA_OBJECT_CONTENT_TYPE: &str = "application/x-java-serialized-object";

// The values of the `x-opt-jms-msg-type` annotation.
const EMPTY: i8 = 0;
const OBJECT: i8 = 1;
const MAP: i8 = 2;
const BYTES: i8 = 3;
const STREAM: i8 = 4;
const TEXT: i8 = 5;

/// Converts the body sections of an AMQP message to a JMS body. Returns `None` if no JMS body type
/// can represent them.
pub(super) fn decode(sections: &Sections<'_>, content_type: Option<&str>) -> Option<Body> {
    let declared = sections
        .annotation(TYPE_ANNOTATION)
        .and_then(Value::integer);
    let from_bytes = |bytes: &[u8]| {
        let body_type = declared.or_else(|| content_type.map(implied_type));
        decode_bytes(bytes, body_type, content_type)
    };
    let body = match sections.body {
        BodySections::None => Value::Null,
        BodySections::Data(body) | BodySections::Sequence(body) | BodySections::Value(body) => {
            body.value()
        }
        BodySections::Multiple(DATA) => {
            return Some(from_bytes(&concatenate(sections.encoded_body)?));
        }
        BodySections::Multiple(_) => return None,
    };
    Some(match body {
        Value::Null => match declared {
            Some(TEXT) => Body::Text(None),
            Some(MAP) => Body::Map(MapBody::new()),
            Some(STREAM) => Body::Stream(StreamBody::new()),
            Some(BYTES | OBJECT) => from_bytes(&[]),
            _ => Body::Empty,
        },
        Value::String(text) => Body::Text(Some(text.into())),
        Value::Binary(bytes) => from_bytes(bytes),
        Value::Map(items) if items.len() <= MAX_ELEMENTS => {
            let mut map = MapBody::new();
            for (name, item) in items.entries() {
                map.set_unchecked(name.value().text()?, value::decode(item.value())?);
            }
            Body::Map(map)
        }
        Value::List(items) if items.len() <= MAX_ELEMENTS => {
            let mut stream = StreamBody::new();
            for item in items {
                stream.push(value::decode(item.value())?);
            }
            Body::Stream(stream)
        }
        _ => return None,
    })
}

fn decode_bytes(bytes: &[u8], body_type: Option<i8>, content_type: Option<&str>) -> Body {
    if body_type == Some(TEXT)
        && let Some(text) = encoding::text_body(bytes, content_type)
    {
        return Body::Text(Some(text.into()));
    }
    // A slice would keep the connection's whole read buffer in memory.
    let bytes = Bytes::copy_from_slice(bytes);
    if body_type == Some(OBJECT) {
        Body::Object(ObjectBody::new(bytes))
    } else {
        Body::bytes(bytes)
    }
}

/// Infers the JMS body type (`OBJECT`, `TEXT` or `BYTES`) of a binary body from its content type.
fn implied_type(content_type: &str) -> i8 {
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    if media_type == JAVA_OBJECT_CONTENT_TYPE {
        OBJECT
    } else if media_type.starts_with("text/")
        || matches!(media_type.rsplit(['/', '+']).next(), Some("json" | "xml"))
    {
        TEXT
    } else {
        BYTES
    }
}

fn concatenate(mut data_sections: &[u8]) -> Option<Vec<u8>> {
    let mut content = Vec::new();
    while !data_sections.is_empty() {
        let section = Encoded::read(&mut data_sections).ok()?;
        let Value::Binary(bytes) = section.described_as(DATA)?.value() else {
            return None;
        };
        content.extend_from_slice(bytes);
    }
    Some(content)
}

/// Returns the value of the `x-opt-jms-msg-type` annotation for `body`.
pub(super) fn type_code(body: &Body) -> i8 {
    match body {
        Body::Empty => EMPTY,
        Body::Object(_) => OBJECT,
        Body::Map(_) => MAP,
        Body::Bytes(_) => BYTES,
        Body::Stream(_) => STREAM,
        Body::Text(_) => TEXT,
    }
}

pub(super) fn encode(writer: &mut Writer<'_>, body: &Body) {
    match body {
        Body::Empty | Body::Text(None) => writer.described(VALUE).null(),
        Body::Text(Some(text)) => writer.described(VALUE).string(text),
        Body::Bytes(body) => writer.described(DATA).binary(body.as_bytes()),
        Body::Object(body) => writer.described(DATA).binary(body.as_bytes()),
        Body::Map(map) => value::encode_map(writer.described(VALUE), map.iter()),
        Body::Stream(stream) => {
            writer
                .described(SEQUENCE)
                .list(|list| stream.iter().for_each(|item| value::encode(list, item)));
        }
    }
}

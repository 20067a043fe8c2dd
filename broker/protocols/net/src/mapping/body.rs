//! Converts message bodies between raw bytes and the JMS body types. Maps and streams are
//! represented as JSON.

use std::borrow::Cow;
use std::str::FromStr;

use corriere_core::message::{MapBody, ObjectBody, StreamBody};
use corriere_core::{Body, Value, encoding};
use serde::ser::{Serialize, Serializer};
use serde_json::Value as Json;

use super::error::MappingError;
use super::headers::property_text;

/// The maximum size of an incoming map or stream body. The limit is low because the parsed form can
/// be 40 times as large as the JSON text.
const MAX_JSON_BYTES: usize = 1024 * 1024;

/// A JMS body type, as named in the [`BodyType::HEADER`] header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyType {
    /// A `Message` without a body.
    Empty,
    /// A `TextMessage`, represented as UTF-8.
    Text,
    /// A `BytesMessage`.
    Bytes,
    /// A `MapMessage`, represented as a JSON object.
    Map,
    /// A `StreamMessage`, represented as a JSON array.
    Stream,
    /// An `ObjectMessage`, represented by its serialised bytes.
    Object,
}

impl BodyType {
    /// The name of the header that specifies the body type.
    pub const HEADER: &str = "amq-msg-type";

    /// Returns the header value for this type.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Empty => "empty",
            Self::Text => "text",
            Self::Bytes => "bytes",
            Self::Map => "map",
            Self::Stream => "stream",
            Self::Object => "object",
        }
    }
}

impl FromStr for BodyType {
    type Err = MappingError;

    fn from_str(name: &str) -> Result<Self, MappingError> {
        [
            Self::Empty,
            Self::Text,
            Self::Bytes,
            Self::Map,
            Self::Stream,
            Self::Object,
        ]
        .into_iter()
        .find(|body_type| body_type.as_str().eq_ignore_ascii_case(name))
        .ok_or_else(|| {
            MappingError::value(
                Self::HEADER,
                name,
                "`text`, `bytes`, `map`, `stream`, `object` or `empty`",
            )
        })
    }
}

/// Converts the bytes that a client sent into a body. The bytes are copied, so that a queued
/// message does not keep a read buffer alive. Text that is not plain UTF-8 becomes a bytes body,
/// which preserves it.
///
/// # Errors
/// Fails if the bytes are not a valid representation of `body_type`.
pub fn decode_body(
    body_type: BodyType,
    content_type: Option<&str>,
    bytes: &[u8],
) -> Result<Body, MappingError> {
    let body = match body_type {
        BodyType::Empty if bytes.is_empty() => Ok(Body::Empty),
        BodyType::Empty => Err("the message has content".to_owned()),
        BodyType::Text => match encoding::text_body(bytes, content_type) {
            Some(text) => Ok(Body::Text(Some(text.into()))),
            None => Ok(Body::bytes(bytes.to_vec())),
        },
        BodyType::Bytes => Ok(Body::bytes(bytes.to_vec())),
        BodyType::Object => Ok(Body::Object(ObjectBody::new(bytes.to_vec()))),
        BodyType::Map | BodyType::Stream => decode_json(body_type, content_type, bytes),
    };
    body.map_err(|reason| MappingError(format!("invalid {} body: {reason}", body_type.as_str())))
}

fn decode_json(
    body_type: BodyType,
    content_type: Option<&str>,
    bytes: &[u8],
) -> Result<Body, String> {
    if bytes.len() > MAX_JSON_BYTES {
        return Err(format!(
            "the JSON exceeds {MAX_JSON_BYTES} bytes; send it as text instead"
        ));
    }

    let text = encoding::decode(bytes, content_type.and_then(encoding::charset))
        .map_err(|error| error.to_string())?;
    let value = |json| {
        from_json(json).ok_or(
            "each value must be null, a boolean, a signed 64-bit number, a string or an array of bytes",
        )
    };
    match (
        body_type,
        serde_json::from_str(&text).map_err(|error| error.to_string())?,
    ) {
        (BodyType::Map, Json::Object(entries)) => {
            let mut map = MapBody::new();
            for (name, json) in entries {
                map.set(&name, value(json)?)
                    .map_err(|error| error.to_string())?;
            }
            Ok(Body::Map(map))
        }
        (BodyType::Stream, Json::Array(items)) => {
            let mut stream = StreamBody::new();
            for json in items {
                stream.push(value(json)?);
            }
            Ok(Body::Stream(stream))
        }
        _ => Err("expected a JSON object for a map, or a JSON array for a stream".to_owned()),
    }
}

fn from_json(json: Json) -> Option<Value> {
    match json {
        Json::Null => Some(Value::Null),
        Json::Bool(flag) => Some(flag.into()),
        Json::Number(number) if number.is_f64() => number.as_f64().map(Value::Double),
        Json::Number(number) => number.as_i64().map(Value::Long),
        Json::String(text) => Some(text.into()),
        Json::Array(_) => serde_json::from_value::<Vec<u8>>(json)
            .ok()
            .map(Value::from),
        Json::Object(_) => None,
    }
}

/// Returns the type of a body and the bytes that represent the body.
#[must_use]
pub fn encode_body(body: &Body) -> (BodyType, Cow<'_, [u8]>) {
    match body {
        Body::Empty => (BodyType::Empty, Cow::default()),
        Body::Text(text) => (
            BodyType::Text,
            text.as_deref().unwrap_or_default().as_bytes().into(),
        ),
        Body::Bytes(body) => (BodyType::Bytes, Cow::Borrowed(body.as_bytes())),
        Body::Object(body) => (BodyType::Object, Cow::Borrowed(body.as_bytes())),
        Body::Map(map) => (BodyType::Map, to_json(map.iter()).into()),
        Body::Stream(stream) => {
            let mut json = serde_json::Serializer::new(Vec::new());
            json.collect_seq(stream.iter().map(JsonValue))
                .expect("every value has a JSON form");
            (BodyType::Stream, json.into_inner().into())
        }
    }
}

/// Formats named values as a JSON object.
pub fn to_json<'a>(entries: impl Iterator<Item = (&'a str, &'a Value)>) -> Vec<u8> {
    let mut json = serde_json::Serializer::new(Vec::new());
    json.collect_map(entries.map(|(name, value)| (name, JsonValue(value))))
        .expect("every value has a JSON form");
    json.into_inner()
}

struct JsonValue<'a>(&'a Value);

impl Serialize for JsonValue<'_> {
    fn serialize<S: Serializer>(&self, json: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Null => json.serialize_none(),
            Value::Boolean(flag) => flag.serialize(json),
            Value::Byte(number) => number.serialize(json),
            Value::Short(number) => number.serialize(json),
            Value::Int(number) => number.serialize(json),
            Value::Long(number) => number.serialize(json),
            Value::Float(number) if number.is_finite() => number.serialize(json),
            Value::Double(number) if number.is_finite() => number.serialize(json),
            Value::Bytes(bytes) => json.serialize_bytes(bytes),
            other => json.serialize_str(&property_text(other)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_body_type_round_trips() {
        for (name, bytes) in [
            ("empty", &b""[..]),
            ("text", "grüße".as_bytes()),
            ("bytes", b"\0\xff"),
            ("object", b"\xac\xed"),
            (
                "map",
                br#"{"a":9007199254740993,"b":1.5,"c":[0,255],"d":null}"#,
            ),
            ("stream", br#"[true,"x",-1]"#),
        ] {
            let body_type = name.parse().unwrap();
            assert_eq!(
                encode_body(&decode_body(body_type, None, bytes).unwrap()),
                (body_type, bytes.into())
            );
        }
    }

    #[test]
    fn body_that_is_invalid_for_its_type_is_rejected() {
        for (body_type, bytes) in [
            (BodyType::Empty, &b"x"[..]),
            (BodyType::Map, br#"{"a":{}}"#),
            (BodyType::Map, b"[]"),
            (BodyType::Stream, b"[[256]]"),
            (BodyType::Stream, b"[9223372036854775808]"),
        ] {
            assert!(decode_body(body_type, None, bytes).is_err(), "{bytes:?}");
        }
    }
}

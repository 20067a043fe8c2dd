//! Converts between a [`Message`] and a plain payload with text headers, which any client of a
//! broker can read.
//!
//! Each property becomes a header of the same name. The headers that start with `jms-` hold the JMS
//! headers and the types of the values and the body. Other clients can ignore these headers, and
//! need not send them.

mod decoder;
pub mod row;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use corriere_core::identity::MESSAGE_KEY;
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::{MapBody, ObjectBody, StreamBody};
use corriere_core::{
    Body, DeliveryMode, Destination, Headers, Message, Priority, Properties, Timestamp, Value,
    encoding, identity,
};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

pub use self::decoder::Decoder;

/// The header for the message id.
pub const MESSAGE_ID: &str = "jms-message-id";
/// The header for the correlation id.
pub const CORRELATION_ID: &str = "jms-correlation-id";
/// The header for the reply destination, such as `queue://replies`. A name without a scheme is a
/// queue.
pub const REPLY_TO: &str = "jms-reply-to";
/// The header for the time of the send, in milliseconds since 1970.
pub const TIMESTAMP: &str = "jms-timestamp";
/// The header for the time at which the message expires, in milliseconds since 1970.
pub const EXPIRATION: &str = "jms-expiration";
/// The header for the name of the destination to which the message was sent when it got its ids.
///
/// Another program may copy the headers to a message for a different destination. This header
/// reveals that the copied ids do not identify that message.
pub const DESTINATION: &str = "jms-destination";
const PRESERVED_ID: &str = "jms-preserved-id";
const MESSAGE_TYPE: &str = "jms-type";
const PRIORITY: &str = "jms-priority";
const DELIVERY_MODE: &str = "jms-delivery-mode";
const BODY_TYPE: &str = "jms-body";
/// The list of the headers that are not plain strings, such as `count=int,note=escaped`. The names
/// of the listed headers are percent-encoded.
const HEADER_TYPES: &str = "jms-header-types";

const NON_PERSISTENT: &str = "non-persistent";
/// The headers of other clients that stand for a property of Corriere.
const SYNONYMS: [(&str, &str); 3] = [
    ("Content-Type", Properties::CONTENT_TYPE),
    ("content-type", Properties::CONTENT_TYPE),
    ("__TypeId__", Properties::TYPE_NAME),
];
const ESCAPED_IN_VALUES: &AsciiSet = &CONTROLS.add(b' ').add(b'%');
const ESCAPED_IN_NAMES: &AsciiSet = &ESCAPED_IN_VALUES.add(b':').add(b',').add(b'=');

/// An encoded message.
#[derive(Clone, Debug)]
pub struct Record {
    /// The names and values. A name is printable ASCII without a colon. A value has no line break,
    /// and no whitespace at its ends.
    pub headers: Vec<(Cow<'static, str>, String)>,
    /// The unchanged text or bytes, or a JSON array of the entries of a map or stream body.
    pub payload: Bytes,
}

/// The changes to make to a received record's raw headers, in order to send a modified copy of the
/// record.
#[derive(Clone, Debug, Default)]
pub struct Amendment {
    /// The names of the raw headers to leave out.
    pub removed: Vec<String>,
    /// The headers to append, which follow the rules of [`Record::headers`].
    pub added: Vec<(Cow<'static, str>, String)>,
}

/// Encodes everything but the delivery count of `message`.
#[must_use]
pub fn encode(message: &Message) -> Record {
    encode_with(HeaderWriter::default(), message)
}

/// Like [`encode`], but for a broker whose headers can hold any bytes.
///
/// Text properties are not escaped, and neither are bytes properties that are valid UTF-8. For any
/// other bytes property, the caller should replace the header's value with the bytes themselves.
#[must_use]
pub fn encode_verbatim(message: &Message) -> Record {
    encode_with(
        HeaderWriter {
            is_verbatim: true,
            ..HeaderWriter::default()
        },
        message,
    )
}

fn encode_with(mut writer: HeaderWriter, message: &Message) -> Record {
    writer.write_headers(message);
    writer.write_text(BODY_TYPE, body_type(message.body()));
    Record {
        headers: writer.finish(),
        payload: payload(message.body()),
    }
}

/// Returns the changes that make the `raw` headers decode as the message `changed`.
///
/// `original` is the message that the provider has decoded from `raw`. A header that is the same in
/// both messages stays as it was, even if it is repeated, null or malformed.
#[must_use]
pub fn amend<'a>(
    raw: impl IntoIterator<Item = (&'a str, &'a [u8])>,
    original: &Message,
    changed: &Message,
) -> Amendment {
    let raw = Vec::from_iter(raw);
    let find = |wanted: &str| {
        raw.iter()
            .rfind(|(name, _)| *name == wanted)
            .map(|(_, value)| *value)
    };
    let describe = |message: &Message| {
        let mut writer = HeaderWriter::default();
        writer.write_headers(message);
        writer.write_text(BODY_TYPE, body_type(message.body()));
        writer.into_entries()
    };

    let mut before = describe(original);
    let mut after = describe(changed);
    if changed.original_destination().is_some() {
        // A dead letter keeps the ids of the original message, so it also keeps the original's
        // `DESTINATION` header.
        after.remove(DESTINATION);
        after.extend(
            before
                .get_key_value(DESTINATION)
                .map(|(name, entry)| (name.clone(), entry.clone())),
        );
    } else {
        before.remove(DESTINATION);
    }

    if find(MESSAGE_ID).is_none() && find(DESTINATION).is_none() {
        // The provider has derived these headers from the record's position. The copy gets another
        // position, so the headers must be written out.
        for name in [MESSAGE_ID, DESTINATION, TIMESTAMP]
            .into_iter()
            .filter(|name| find(name).is_none())
        {
            before.remove(name);
        }
    }

    let mut amendment = Amendment::default();
    let names: BTreeSet<_> = before.keys().chain(after.keys()).collect();
    let differing: BTreeSet<&str> = names
        .into_iter()
        .filter(|name| before.get(*name) != after.get(*name))
        .map(|name| &**name)
        .collect();
    let old_types = find(HEADER_TYPES)
        .and_then(|types| str::from_utf8(types).ok())
        .unwrap_or_default();
    let is_kept = |entry: &&str| {
        entry
            .split_once('=')
            .is_some_and(|(name, _)| !differing.contains(name))
    };
    let mut types = Vec::from_iter(old_types.split(',').filter(is_kept).map(str::to_owned));

    for &name in &differing {
        // Other clients do not percent-encode their header names, so the raw header may have the
        // unescaped name.
        let unescaped = percent_decode_str(name).decode_utf8_lossy();
        amendment
            .removed
            .extend((unescaped != name).then(|| unescaped.into_owned()));
        amendment.removed.push(name.to_owned());
        if let Some((type_name, text)) = after.get(name) {
            types.extend(type_name.map(|type_name| format!("{name}={type_name}")));
            amendment.added.push((name.to_owned().into(), text.clone()));
        }
    }

    let own_id = before.get(MESSAGE_ID).map(|(_, id)| id.as_bytes());
    if find(DESTINATION).is_some() && find(MESSAGE_ID) != own_id && !differing.contains(MESSAGE_ID)
    {
        // The ids in the raw headers were copied from another destination, so they do not identify
        // this message. Append the ids under which the message was received. They override the
        // copied ids, because a later header takes precedence.
        for name in [DESTINATION, MESSAGE_ID, PRESERVED_ID] {
            amendment
                .added
                .extend(after.get(name).map(|(_, text)| (name.into(), text.clone())));
        }
        if find(MESSAGE_KEY).is_some() && !after.contains_key(MESSAGE_KEY) {
            amendment.added.push((MESSAGE_KEY.into(), String::new()));
        }
    }

    let types = types.join(",");
    if types != old_types {
        amendment.removed.push(HEADER_TYPES.to_owned());
        amendment
            .added
            .extend((!types.is_empty()).then_some((HEADER_TYPES.into(), types)));
    }
    amendment
}

/// Decodes a message.
///
/// Decoding cannot fail, because a malformed part remains a string or bytes.
///
/// A message from another client has no id, and its timestamp is 0, so the provider should set
/// both. Its body is text if its content type is `text/*`, JSON or XML, and if it is plain
/// UTF-8. Otherwise, the body is bytes.
///
/// A message also has no id if another program has copied its headers from a different
/// [`DESTINATION`].
#[must_use]
pub fn decode<'a>(
    destination: Destination,
    headers: impl IntoIterator<Item = (&'a str, &'a [u8])>,
    payload: &[u8],
) -> Message {
    decode_at(Some(destination), &Vec::from_iter(headers), payload)
}

fn decode_at(
    destination: Option<Destination>,
    headers: &[(&str, &[u8])],
    payload: &[u8],
) -> Message {
    let find = |wanted: &str| {
        let (_, value) = *headers.iter().rfind(|(name, _)| *name == wanted)?;
        str::from_utf8(value).ok()
    };
    let types: BTreeMap<_, _> = find(HEADER_TYPES)
        .unwrap_or_default()
        .split(',')
        .filter_map(|entry| entry.split_once('='))
        .collect();

    let mut jms_headers = Headers::default();
    jms_headers.destination = destination;
    let mut properties = Properties::default();
    for &(name, bytes) in headers {
        if name == BODY_TYPE || name == HEADER_TYPES {
            continue;
        }
        let (name, value) = match (str::from_utf8(bytes), types.get(name)) {
            (Err(_), _) => (
                Cow::Borrowed(name),
                Value::Bytes(Bytes::copy_from_slice(bytes)),
            ),
            // Most headers are handled by this arm, which avoids allocating a value.
            (Ok(text), None) if set_jms_header(&mut jms_headers, name, text).is_some() => continue,
            (Ok(text), None) => (Cow::Borrowed(name), Value::from(text)),
            (Ok(text), Some(type_name)) => (
                percent_decode_str(name).decode_utf8_lossy(),
                parse_value(type_name, text).unwrap_or_else(|| Value::from(text)),
            ),
        };
        if value
            .as_str()
            .and_then(|text| set_jms_header(&mut jms_headers, &name, text))
            .is_none()
        {
            properties.set_unchecked(&*name, value);
        }
    }

    for (synonym, name) in SYNONYMS {
        if properties.get(name).is_none()
            && let Some(value) = properties.get(synonym).cloned()
        {
            properties.set_unchecked(name, value);
        }
    }

    let mut message = Message::new(body_of(find(BODY_TYPE), &properties, payload));
    *message.headers_mut() = jms_headers;
    *message.properties_mut_unchecked() = properties;

    if let Some(written_for) = message.properties_mut_unchecked().remove(DESTINATION) {
        identity::disown_if_copied(&mut message, written_for.as_str().unwrap_or_default());
    }
    message
}

/// Returns the body of a message. Only other clients leave out the `body_type`.
fn body_of(body_type: Option<&str>, properties: &Properties, payload: &[u8]) -> Body {
    let body = match body_type {
        Some(body_type) => decode_body(body_type, payload),
        None => implied_text(properties, payload).map(|text| Body::Text(Some(text.into()))),
    };
    body.unwrap_or_else(|| Body::bytes(payload.to_vec()))
}

fn implied_text<'a>(properties: &Properties, payload: &'a [u8]) -> Option<&'a str> {
    let media = properties
        .get(Properties::CONTENT_TYPE)
        .and_then(Value::as_str)
        .unwrap_or_default();
    if media.starts_with("text/") || media.contains("json") || media.contains("xml") {
        encoding::text_body(payload, Some(media))
    } else {
        None
    }
}

#[derive(Default)]
struct HeaderWriter {
    is_verbatim: bool,
    headers: Vec<(Cow<'static, str>, String)>,
    /// The index and the type of each header that is not a plain string.
    types: Vec<(usize, &'static str)>,
}

impl HeaderWriter {
    fn write_headers(&mut self, message: &Message) {
        for (name, value) in message.properties().iter() {
            match value {
                Value::String(text) if self.is_verbatim => {
                    self.headers
                        .push((name.to_owned().into(), String::from(&**text)));
                }
                Value::Bytes(bytes) if self.is_verbatim => match str::from_utf8(bytes) {
                    Ok(text) => self.write(name, ("utf8-bytes", text.to_owned())),
                    Err(_) => self.headers.push((name.to_owned().into(), String::new())),
                },
                _ => self.write(name, format_value(value)),
            }
        }

        self.write_jms_headers(message.headers());
    }

    fn write(&mut self, name: &str, (type_name, text): (&'static str, String)) {
        let escaped = Cow::from(percent_encode(name.as_bytes(), ESCAPED_IN_NAMES));
        if type_name != "string" || escaped != name {
            self.types.push((self.headers.len(), type_name));
        }
        self.headers.push((Cow::Owned(escaped.into_owned()), text));
    }

    /// Writes one of the `jms-` headers, whose names need no escaping.
    fn write_text(&mut self, name: &'static str, text: impl Into<String>) {
        match format_text(text.into()) {
            ("string", text) => self.headers.push((Cow::Borrowed(name), text)),
            escaped => self.write(name, escaped),
        }
    }

    fn write_jms_headers(&mut self, headers: &Headers) {
        self.write_text(TIMESTAMP, headers.timestamp.0.to_string());
        for (name, text) in [
            (
                DESTINATION,
                headers.destination.as_ref().map(|to| to.name().to_owned()),
            ),
            (
                MESSAGE_ID,
                headers.message_id.as_ref().map(ToString::to_string),
            ),
            (
                PRESERVED_ID,
                headers.preserved_id.as_deref().map(str::to_owned),
            ),
            (
                CORRELATION_ID,
                headers.correlation_id.as_deref().map(str::to_owned),
            ),
            (
                MESSAGE_TYPE,
                headers.message_type.as_deref().map(str::to_owned),
            ),
            (REPLY_TO, headers.reply_to.as_ref().map(ToString::to_string)),
            (
                EXPIRATION,
                headers.expiration.map(|time| time.0.to_string()),
            ),
        ] {
            if let Some(text) = text {
                self.write_text(name, text);
            }
        }

        if headers.priority != Priority::default() {
            self.write_text(PRIORITY, headers.priority.level().to_string());
        }
        if !headers.is_persistent() {
            self.write_text(DELIVERY_MODE, NON_PERSISTENT);
        }
    }

    fn finish(mut self) -> Vec<(Cow<'static, str>, String)> {
        if !self.types.is_empty() {
            let entries = self
                .types
                .iter()
                .map(|(index, type_name)| format!("{}={type_name}", self.headers[*index].0));
            let list = Vec::from_iter(entries).join(",");
            self.headers.push((Cow::Borrowed(HEADER_TYPES), list));
        }
        self.headers
    }

    /// Returns a map from each header's name to its type and text. The type is `None` unless it
    /// must be listed in `HEADER_TYPES`.
    fn into_entries(self) -> BTreeMap<Cow<'static, str>, (Option<&'static str>, String)> {
        let types = BTreeMap::from_iter(self.types);
        let headers = self.headers.into_iter().enumerate();
        headers
            .map(|(index, (name, text))| (name, (types.get(&index).copied(), text)))
            .collect()
    }
}

/// Returns `None` if `name` is not a JMS header, or if `text` is not valid for it.
fn set_jms_header(headers: &mut Headers, name: &str, text: &str) -> Option<()> {
    match name {
        MESSAGE_ID => headers.message_id = Some(text.parse().ok()?),
        PRESERVED_ID => headers.preserved_id = Some(text.into()),
        CORRELATION_ID => headers.correlation_id = Some(text.into()),
        MESSAGE_TYPE => headers.message_type = Some(text.into()),
        REPLY_TO => headers.reply_to = Some(text.parse().ok()?),
        TIMESTAMP => headers.timestamp = Timestamp(text.parse().ok()?),
        EXPIRATION => headers.expiration = Some(Timestamp(text.parse().ok()?)),
        PRIORITY => headers.priority = Priority::new(text.parse().ok()?).ok()?,
        DELIVERY_MODE if text == NON_PERSISTENT => {
            headers.delivery_mode = DeliveryMode::NonPersistent;
        }
        _ => return None,
    }
    Some(())
}

/// Returns the name of the value's type, and its text.
fn format_value(value: &Value) -> (&'static str, String) {
    match value {
        Value::Null => ("null", String::new()),
        Value::Boolean(value) => ("boolean", value.to_string()),
        Value::Byte(value) => ("byte", value.to_string()),
        Value::Short(value) => ("short", value.to_string()),
        Value::Char(value) => ("char", value.to_string()),
        Value::Int(value) => ("int", value.to_string()),
        Value::Long(value) => ("long", value.to_string()),
        Value::Float(value) => ("float", format!("{value:?}")),
        Value::Double(value) => ("double", format!("{value:?}")),
        Value::String(text) => format_text(String::from(&**text)),
        Value::Bytes(bytes) => (
            "bytes",
            percent_encode(bytes, ESCAPED_IN_VALUES).to_string(),
        ),
    }
}

fn format_text(text: String) -> (&'static str, String) {
    if text.contains(['\r', '\n']) || text.trim().len() != text.len() {
        (
            "escaped",
            percent_encode(text.as_bytes(), ESCAPED_IN_VALUES).to_string(),
        )
    } else {
        ("string", text)
    }
}

fn parse_value(type_name: &str, text: &str) -> Option<Value> {
    Some(match type_name {
        "null" => Value::Null,
        "boolean" => Value::Boolean(text.parse().ok()?),
        "byte" => Value::Byte(text.parse().ok()?),
        "short" => Value::Short(text.parse().ok()?),
        "char" => Value::Char(text.parse().ok()?),
        "int" => Value::Int(text.parse().ok()?),
        "long" => Value::Long(text.parse().ok()?),
        "float" => Value::Float(text.parse().ok()?),
        "double" => Value::Double(text.parse().ok()?),
        "string" => Value::String(text.into()),
        "escaped" => Value::String(percent_decode_str(text).decode_utf8().ok()?.into()),
        "utf8-bytes" => Value::Bytes(Bytes::copy_from_slice(text.as_bytes())),
        "bytes" => Value::Bytes(percent_decode_str(text).collect()),
        _ => return None,
    })
}

fn body_type(body: &Body) -> &'static str {
    match body {
        Body::Empty => "empty",
        Body::Text(None) => "null-text",
        Body::Text(Some(_)) => "text",
        Body::Bytes(_) => "bytes",
        Body::Object(_) => "object",
        Body::Map(_) => "map",
        Body::Stream(_) => "stream",
    }
}

/// Returns the [`Record::payload`] for `body`.
#[must_use]
pub fn payload(body: &Body) -> Bytes {
    match body {
        Body::Empty | Body::Text(None) => Bytes::new(),
        Body::Text(Some(text)) => Bytes::from_owner(Arc::<[u8]>::from(Arc::clone(text))),
        Body::Bytes(body) => body.as_bytes().clone(),
        Body::Object(body) => body.as_bytes().clone(),
        Body::Map(map) => {
            let entries =
                Vec::from_iter(map.iter().map(|(name, value)| (name, format_value(value))));
            serde_json::json!(entries).to_string().into()
        }
        Body::Stream(stream) => {
            let items = Vec::from_iter(stream.iter().map(format_value));
            serde_json::json!(items).to_string().into()
        }
    }
}

/// Returns `None` for a bytes body or for malformed content.
fn decode_body(body_type: &str, payload: &[u8]) -> Option<Body> {
    Some(match body_type {
        "empty" if payload.is_empty() => Body::Empty,
        "null-text" if payload.is_empty() => Body::Text(None),
        "text" => Body::Text(Some(str::from_utf8(payload).ok()?.into())),
        "object" => Body::Object(ObjectBody::new(Bytes::copy_from_slice(payload))),
        "map" => {
            let entries: Vec<(String, (String, String))> = serde_json::from_slice(payload).ok()?;
            let mut map = MapBody::new();
            for (name, (type_name, text)) in entries {
                map.set_unchecked(name, parse_value(&type_name, &text)?);
            }
            Body::Map(map)
        }
        "stream" => {
            let items: Vec<(String, String)> = serde_json::from_slice(payload).ok()?;
            let mut stream = StreamBody::new();
            for (type_name, text) in items {
                stream.push(parse_value(&type_name, &text)?);
            }
            Body::Stream(stream)
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue() -> Destination {
        Destination::queue("q").unwrap()
    }

    #[test]
    fn names_and_values_that_a_header_cannot_hold_are_escaped() {
        let mut message = Message::from_text("m");
        message.headers_mut().destination = Some(queue());
        message.headers_mut().correlation_id = Some("a\r\nb: c".into());
        for (name, value) in [
            ("größe: a=b,%41", Value::from("100%25")),
            ("padded", Value::from(" x\u{a0}")),
            ("binary", Value::from(vec![0_u8, 10, 255])),
        ] {
            message
                .properties_mut_unchecked()
                .set_unchecked(name, value);
        }

        let Record { headers, payload } = encode(&message);
        for (name, value) in &headers {
            assert!(
                name.bytes()
                    .all(|byte| byte.is_ascii_graphic() && byte != b':'),
                "{name}"
            );
            assert!(
                !value.contains(['\r', '\n']) && value.trim() == value,
                "{value}"
            );
        }

        let headers = headers
            .iter()
            .map(|(name, value)| (&**name, value.as_bytes()));
        assert_eq!(decode(queue(), headers, &payload), message);
    }

    #[test]
    fn malformed_parts_remain_strings_and_bytes() {
        for body_type in ["empty", "null-text", "text", "map", "stream", "unknown"] {
            let headers = [
                (BODY_TYPE, body_type),
                (HEADER_TYPES, "n=int,,"),
                ("n", "x"),
                (PRIORITY, "x"),
            ];
            let headers = headers.map(|(name, value)| (name, value.as_bytes()));
            let message = decode(queue(), headers, b"\xff");
            assert_eq!(message.body(), &Body::bytes(vec![255]), "{body_type}");
            for name in ["n", PRIORITY] {
                assert_eq!(message.properties().get(name), Some(&Value::from("x")));
            }
        }
    }

    #[test]
    fn text_of_another_client_stays_bytes_if_it_needs_decoding() {
        let utf16 = [("content_type", &b"text/plain; charset=UTF-16LE"[..])];
        let message = decode(queue(), utf16, b"a\0");
        assert_eq!(message.body(), &Body::bytes(b"a\0".to_vec()));

        let own = [utf16[0], (BODY_TYPE, b"text")];
        let message = decode(queue(), own, b"a\0");
        assert_eq!(message.body(), &Body::Text(Some("a\0".into())));
    }
}

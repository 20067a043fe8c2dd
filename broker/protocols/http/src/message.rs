//! Converts requests to messages, and messages to responses.

use std::fmt::Display;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use corriere_broker_net::mapping::{self, BodyType, MAX_HEADER_BYTES, MappingError};
use corriere_core::{DestinationKind, Message, Timestamp};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::error::{Error, Result};
use crate::parameters::Parameters;

/// The characters that are percent-encoded in the values of message headers, in addition to
/// non-ASCII text.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
/// The maximum number of properties sent as individual headers. Many HTTP clients accept at most
/// 100 headers.
const MAX_PROPERTY_HEADERS: usize = 64;
/// Header names that affect HTTP clients or proxies. A property never becomes a response header if
/// its name is listed here or contains a hyphen.
const HTTP_HEADERS: &[&str] = &[
    "age",
    "allow",
    "connection",
    "date",
    "etag",
    "link",
    "location",
    "nel",
    "pragma",
    "refresh",
    "server",
    "te",
    "trailer",
    "upgrade",
    "vary",
    "via",
];

/// Returns the media type without its parameters, in lower case.
fn essence(content_type: &str) -> String {
    content_type
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase()
}

pub(crate) fn is_form(content_type: Option<&str>) -> bool {
    content_type.is_some_and(|it| essence(it) == "application/x-www-form-urlencoded")
}

fn is_text(content_type: &str) -> bool {
    let essence = essence(content_type);
    essence.starts_with("text/")
        || matches!(essence.rsplit(['/', '+']).next(), Some("json" | "xml"))
}

/// Builds a message from an HTTP request. If the request body is a form, the caller must first add
/// its fields to `parameters`.
pub(crate) fn decode(
    mut parameters: Parameters,
    content_type: Option<&str>,
    content: &[u8],
    now: Timestamp,
) -> Result<Message> {
    let field = parameters.take("body");
    let (content, content_type) = match &field {
        Some(text) if content.is_empty() || is_form(content_type) => (text.as_bytes(), None),
        Some(_) => {
            return Err(Error::bad_request(
                "the request has both content and a `body` parameter",
            ));
        }
        None if is_form(content_type) => {
            return Err(Error::bad_request(
                "the form has no `body` field; to send raw content, set `Content-Type`",
            ));
        }
        None => (content, content_type),
    };
    let body_type = match parameters.take(BodyType::HEADER) {
        Some(name) => name.parse()?,
        None if content_type.is_none_or(is_text) => BodyType::Text,
        None => BodyType::Bytes,
    };
    let mut message = Message::new(mapping::decode_body(body_type, content_type, content)?);

    // JSON is only the transfer format of maps and streams.
    if let Some(content_type) =
        content_type.filter(|_| !matches!(body_type, BodyType::Map | BodyType::Stream))
    {
        mapping::set_header(&mut message, "content-type", content_type)?;
    }
    if parameters.size() > MAX_HEADER_BYTES {
        return Err(Error::bad_request(format!(
            "parameters exceed the limit of {MAX_HEADER_BYTES} bytes"
        )));
    }

    for (name, value) in &parameters.into_remaining() {
        set_parameter(&mut message, name, value, now)?;
    }
    Ok(message)
}

/// Sets a JMS header or property from a request parameter. Accepts both ActiveMQ's header names,
/// such as `JMSType`, and the names used in responses, such as `type`.
fn set_parameter(message: &mut Message, name: &str, value: &str, now: Timestamp) -> Result {
    let (name, value) = match name {
        "JMSCorrelationID" => ("correlation-id", value),
        "JMSType" => ("type", value),
        "JMSPriority" => ("priority", value),
        "JMSExpiration" => ("expires", value),
        "JMSDeliveryMode" => match value.to_ascii_lowercase().replace(['-', '_'], "").as_str() {
            "persistent" => ("persistent", "true"),
            "nonpersistent" => ("persistent", "false"),
            _ => {
                return Err(
                    MappingError::value(name, value, "`persistent` or `non_persistent`").into(),
                );
            }
        },
        "JMSReplyTo" | "reply-to" => {
            let reply_to = mapping::parse_destination(value, DestinationKind::Queue)
                .map_err(Error::bad_request)?;
            message.headers_mut().reply_to = Some(reply_to);
            return Ok(());
        }
        "JMSTimeToLive" => {
            let lifetime = Duration::from_millis(mapping::parse_value(
                name,
                value,
                "a number of milliseconds",
            )?);
            message.headers_mut().expiration =
                (!lifetime.is_zero()).then(|| now.saturating_add(lifetime));
            return Ok(());
        }
        _ => (name, value),
    };
    Ok(mapping::set_header(message, name, value)?)
}

/// Returns the headers and the body that deliver a message. `text_type` is the default media type
/// for a text body.
pub(crate) fn encode(
    message: &Message,
    delivery_count: u32,
    text_type: &'static str,
) -> (HeaderMap, Vec<u8>) {
    let (jms, mut headers) = (message.headers(), HeaderMap::new());
    let (body_type, body) = mapping::encode_body(message.body());
    let is_safe = |name: &str| {
        !name.contains('-') && !HTTP_HEADERS.iter().any(|it| it.eq_ignore_ascii_case(name))
    };
    for (name, value) in mapping::visible_properties(message)
        .filter(|(name, _)| is_safe(name))
        .take(MAX_PROPERTY_HEADERS)
    {
        set(&mut headers, name, Some(mapping::property_text(value)));
    }

    set(&mut headers, "id", jms.display_id());
    set(&mut headers, "destination", jms.destination.as_ref());
    set(&mut headers, "correlation-id", jms.correlation_id.as_ref());
    set(&mut headers, "reply-to", jms.reply_to.as_ref());
    set(&mut headers, "type", jms.message_type.as_ref());
    set(&mut headers, "priority", Some(jms.priority.level()));
    set(&mut headers, "persistent", Some(jms.is_persistent()));
    set(&mut headers, "timestamp", Some(jms.timestamp.0));
    set(
        &mut headers,
        "expires",
        Some(jms.expiration.map_or(0, |time| time.0)),
    );
    set(&mut headers, "redelivered", Some(delivery_count > 1));
    set(&mut headers, "JMSXDeliveryCount", Some(delivery_count));
    set(&mut headers, BodyType::HEADER, Some(body_type.as_str()));
    headers.insert(
        "properties",
        ascii_json(&mapping::to_json(mapping::visible_properties(message))),
    );
    let declared = mapping::content_type(message).and_then(|it| HeaderValue::from_str(it).ok());
    let content_type = match body_type {
        BodyType::Map | BodyType::Stream => HeaderValue::from_static("application/json"),
        BodyType::Text | BodyType::Empty => declared.unwrap_or(HeaderValue::from_static(text_type)),
        BodyType::Bytes | BodyType::Object => {
            declared.unwrap_or(HeaderValue::from_static("application/octet-stream"))
        }
    };
    headers.insert("content-type", content_type);
    (headers, body.into_owned())
}

/// Sets a header to the percent-encoded `value`. Does nothing if `value` is `None` or `name` is not
/// a valid HTTP header name.
fn set(headers: &mut HeaderMap, name: &str, value: Option<impl Display>) {
    if let Some(value) = value
        && let Ok(name) = HeaderName::try_from(name)
        && let Ok(value) = utf8_percent_encode(&value.to_string(), ESCAPED)
            .to_string()
            .try_into()
    {
        headers.insert(name, value);
    }
}

/// Rewrites JSON with `\u` escapes, because clients disagree about the encoding of non-ASCII header
/// values.
fn ascii_json(json: &[u8]) -> HeaderValue {
    let mut ascii = String::with_capacity(json.len());
    for unit in String::from_utf8_lossy(json).encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte @ b' '..=b'~') => ascii.push(byte.into()),
            _ => ascii += &format!("\\u{unit:04x}"),
        }
    }
    ascii
        .try_into()
        .expect("printable ASCII is a valid header value")
}

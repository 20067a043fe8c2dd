//! The XML converter.
//!
//! quick-xml splits a document into tags and text. The mapping to serde is Corriere's own, with the
//! same conventions, because quick-xml's mapping cannot read `None`, empty lists, nested lists or
//! flattened fields back.

mod access;
mod attempts;
mod cursor;
mod document;
mod error;
mod hint;
mod output;
mod read;
mod slot;
mod write;

use std::borrow::Cow;

use corriere_core::encoding::{self, EncodingError};
use corriere_core::{Body, Message, Properties};
use serde::Serialize;

pub(super) use self::document::Document;
pub(super) use self::hint::MARKED;
pub(super) use self::write::to_string;
use super::content_type::{content_type, declares_format};
use super::dispatch::dispatched_methods;
use super::format::{Format, Target};
use super::read_value::read_null;
use super::{ConversionError, MessageConverter};

/// Serialises structs and enums as XML text messages, and reads XML from text or bytes messages.
///
/// Outgoing messages have `content_type` set to `application/xml`. The root element is named after
/// the serde type name. To write a field as an XML attribute, use `#[serde(rename = "@name")]`.
/// Entities declared in a DTD are never expanded.
#[derive(Clone, Copy, Debug, Default)]
pub struct XmlConverter;

impl Format for XmlConverter {
    fn write<T: Serialize + ?Sized>(&self, value: &T) -> Result<Message, ConversionError> {
        let mut message = Message::from_text(to_string(value).map_err(ConversionError::write)?);
        message.set_property(Properties::CONTENT_TYPE, "application/xml")?;
        message.set_property(MARKED, true)?;
        Ok(message)
    }

    fn parse(&self, message: &Message, target: &mut impl Target) -> Result<(), ConversionError> {
        if matches!(message.body(), Body::Text(None) | Body::Empty) {
            return read_null(message, target);
        }
        let Some(text) = xml_text(message, content_type(message)) else {
            return Err(ConversionError::unexpected_body(
                message,
                "XML in a text or bytes body",
            ));
        };

        let text = text.map_err(|error| ConversionError::read(message, error))?;
        let unreadable = |error| ConversionError::read(message, error);
        let document = Document::parse(&text).map_err(unreadable)?;
        if document.first_content(0).is_none() {
            return read_null(message, target);
        }
        document.fill(message, &[], target).map_err(unreadable)
    }
}

/// Returns the document in a text or bytes body, or `None` for any other body.
pub(super) fn xml_text<'a>(
    message: &'a Message,
    content_type: Option<&str>,
) -> Option<Result<Cow<'a, str>, EncodingError>> {
    match message.body() {
        Body::Text(Some(text)) => Some(Ok(Cow::Borrowed(&**text))),
        Body::Bytes(body) => Some(encoding::decode_xml(
            body.as_bytes(),
            content_type.and_then(encoding::charset),
        )),
        _ => None,
    }
}

impl MessageConverter for XmlConverter {
    dispatched_methods!();

    fn matches_content_type(&self, message: &Message) -> bool {
        declares_format(message, "xml")
    }
}

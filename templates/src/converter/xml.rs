//! The XML converter.

use corriere_core::{Body, Message, Properties};

use super::content_type::declares_format;
use super::read_value::read_null;
use super::{ConversionError, MessageConverter, Visit, read_tracked};

/// Serialises structs and enums as XML text messages, and reads UTF-8 XML from text or bytes
/// messages.
///
/// Outgoing messages have `content_type` set to `application/xml`. The root element is named after
/// the serde type name. To write a field as an XML attribute, use `#[serde(rename = "@name")]`.
/// Entities declared in a DTD are never expanded.
#[derive(Clone, Copy, Debug, Default)]
pub struct XmlConverter;

impl MessageConverter for XmlConverter {
    fn to_message(&self, value: &dyn erased_serde::Serialize) -> Result<Message, ConversionError> {
        let mut message =
            Message::from_text(quick_xml::se::to_string(value).map_err(ConversionError::write)?);
        message.set_property(Properties::CONTENT_TYPE, "application/xml")?;
        Ok(message)
    }

    fn read(&self, message: &Message, visit: Visit<'_>) -> Result<(), ConversionError> {
        let text = match message.body() {
            Body::Text(Some(text)) => &**text,
            Body::Bytes(body) => str::from_utf8(body.as_bytes())
                .map_err(|error| ConversionError::read(message, error))?,
            Body::Text(None) | Body::Empty => return read_null(message, visit),
            _ => {
                return Err(ConversionError::unexpected_body(
                    message,
                    "XML in a text or bytes body",
                ));
            }
        };
        read_tracked(
            message,
            &mut quick_xml::de::Deserializer::from_str(text),
            visit,
        )
    }

    fn matches_content_type(&self, message: &Message) -> bool {
        declares_format(message, "xml")
    }
}

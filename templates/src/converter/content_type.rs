//! Reads the `content_type` property.

use std::borrow::Cow;

use corriere_core::{Message, Properties, encoding};

use super::ConversionError;

pub(super) fn content_type(message: &Message) -> Option<&str> {
    message.properties().get(Properties::CONTENT_TYPE)?.as_str()
}

/// Returns `true` if `format` is the subtype or the suffix of the message's content type. For
/// example, `xml` matches both `text/xml` and `application/soap+xml`. The comparison ignores case
/// and parameters such as `charset`.
pub(super) fn declares_format(message: &Message, format: &str) -> bool {
    let content_type = content_type(message).unwrap_or_default();
    // The usual spelling needs no parsing.
    if content_type.strip_prefix("application/") == Some(format) {
        return true;
    }
    let media_type = content_type.split(';').next().unwrap_or_default();
    media_type
        .trim()
        .rsplit_once(['/', '+'])
        .is_some_and(|(_, found)| found.eq_ignore_ascii_case(format))
}

/// Returns `true` if the message's content type is `text/*`.
pub(super) fn declares_text(message: &Message) -> bool {
    content_type(message)
        .and_then(|it| it.split_once('/'))
        .is_some_and(|(kind, _)| kind.trim().eq_ignore_ascii_case("text"))
}

/// Returns the text in `bytes`, which are the body of `message`.
pub(super) fn body_text<'a>(
    message: &Message,
    bytes: &'a [u8],
) -> Result<Cow<'a, str>, ConversionError> {
    encoding::decode(bytes, content_type(message).and_then(encoding::charset))
        .map_err(|error| ConversionError::read(message, error))
}

//! Reads the `content_type` property.

use corriere_core::{Message, Properties, Value};

/// Returns `true` if `format` is the subtype or the suffix of the message's content type. For
/// example, `xml` matches both `text/xml` and `application/soap+xml`. The comparison ignores case
/// and parameters such as `charset`.
pub(super) fn declares_format(message: &Message, format: &str) -> bool {
    let content_type = message
        .properties()
        .get(Properties::CONTENT_TYPE)
        .and_then(Value::as_str);
    // The usual spelling needs no parsing.
    if content_type.and_then(|text| text.strip_prefix("application/")) == Some(format) {
        return true;
    }
    let media_type = content_type
        .and_then(|text| text.split(';').next())
        .unwrap_or_default();
    media_type
        .trim()
        .rsplit_once(['/', '+'])
        .is_some_and(|(_, found)| found.eq_ignore_ascii_case(format))
}

//! Reads the `content_type` property.

use corriere_core::{Message, Properties, Value};

/// Returns `true` if the content type of `message` names `format`, either as its subtype (`text/xml`) or as
/// its suffix (`application/soap+xml`). Parameters and case are ignored.
pub(super) fn declares_format(message: &Message, format: &str) -> bool {
    let content_type = message.properties().get(Properties::CONTENT_TYPE).and_then(Value::as_str);
    let media_type = content_type.and_then(|text| text.split(';').next()).unwrap_or_default();
    media_type.trim().rsplit_once(['/', '+']).is_some_and(|(_, found)| found.eq_ignore_ascii_case(format))
}

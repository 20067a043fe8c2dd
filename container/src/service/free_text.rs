//! Finds free text in a message, whatever its letter case and however JSON has escaped it.

use corriere_core::identity::{self, MESSAGE_KEY};
use corriere_core::schedule::JOB_ID;
use corriere_core::{Body, Message, Value};

/// The length of an escape such as `\u00fc`.
const UNICODE_ESCAPE_BYTES: usize = 6;

/// Returns whether `text` is a part of the payload of `message`, or is its group or one of its ids.
pub(super) fn is_in(message: &Message, text: &str) -> bool {
    let text = fold_case(text);
    let is_in_payload = match message.body() {
        Body::Text(Some(payload)) => contains(payload, &text),
        Body::Bytes(payload) => contains(&String::from_utf8_lossy(payload.as_bytes()), &text),
        _ => false,
    };
    if is_in_payload {
        return true;
    }

    let headers = message.headers();
    let property = |name| message.properties().get(name).and_then(Value::as_str);
    let message_id = headers.jms_message_id();
    // An outbox and a scheduler show a message under another id than its send has returned.
    let sent_id = identity::history_key(message);
    let names = [
        message.group_id(),
        headers.correlation_id.as_deref(),
        message_id.as_deref(),
        sent_id.as_deref(),
        property(JOB_ID),
        property(MESSAGE_KEY),
    ];
    names
        .into_iter()
        .flatten()
        .any(|name| fold_case(name).trim() == text.trim())
}

fn contains(payload: &str, folded: &str) -> bool {
    fold_case(payload).contains(folded)
        || (payload.contains('\\') && fold_case(&unescape(payload)).contains(folded))
}

/// Returns `text` in lower case. No other character becomes an ASCII letter, so a database can
/// prefilter by the ASCII parts of a search.
fn fold_case(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    let fold = |character: char| match character.to_lowercase().next() {
        Some('ς') => 'σ',
        Some(lower) if lower.is_ascii() == character.is_ascii() => lower,
        _ => character,
    };
    text.chars().map(fold).collect()
}

/// Decodes JSON's escapes. Any other backslash stays, because the payload may not be JSON.
fn unescape(payload: &str) -> String {
    let mut decoded = String::with_capacity(payload.len());
    let mut rest = payload;
    while let Some(start) = rest.find('\\') {
        decoded.push_str(&rest[..start]);
        let (character, length) = decode_escape(&rest[start..]).unwrap_or(('\\', 1));
        decoded.push(character);
        rest = &rest[start + length..];
    }
    decoded + rest
}

/// Returns the character for the escape with which `text` begins, and the length of the escape.
fn decode_escape(text: &str) -> Option<(char, usize)> {
    let character = match text.as_bytes().get(1)? {
        b'u' => {
            let unit = |index: usize| {
                let escape = text.get(index * UNICODE_ESCAPE_BYTES..)?;
                u16::from_str_radix(escape.strip_prefix("\\u")?.get(..4)?, 16).ok()
            };
            let character = char::decode_utf16((0..2).map_while(unit)).next()?.ok()?;
            return Some((character, character.len_utf16() * UNICODE_ESCAPE_BYTES));
        }
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        byte @ (b'"' | b'\\' | b'/') => char::from(*byte),
        _ => return None,
    };
    Some((character, 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_escapes_stay_as_they_are() {
        for text in [
            r"\",
            r"\u",
            r"\u00",
            r"\u00ü0",
            r"\ud83d",
            r"\ud83d\ud83d",
            r"C:\xü",
        ] {
            assert_eq!(unescape(text), text);
        }
        assert_eq!(unescape(r"\\u00fc \u00FC"), r"\u00fc ü");
    }
}

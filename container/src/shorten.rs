//! Shortens an error for the log. An error often quotes a payload, so a sender chooses its length.

use std::borrow::Cow;

/// The length above which a text is shortened. A shortened text stays below it.
const MAX_BYTES: usize = 8 * 1024;
const HEAD_BYTES: usize = 6_000;
const TAIL_BYTES: usize = 2_000;

/// Replaces the middle of a long text with a note. The end is kept because an error ends with its
/// root cause.
pub(crate) fn shorten(text: &str) -> Cow<'_, str> {
    if text.len() <= MAX_BYTES {
        return text.into();
    }
    let head = &text[..text.floor_char_boundary(HEAD_BYTES)];
    let tail = &text[text.ceil_char_boundary(text.len() - TAIL_BYTES)..];
    let omitted = text.len() - head.len() - tail.len();
    format!("{head}[{omitted} bytes omitted]{tail}").into()
}

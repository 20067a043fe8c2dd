//! Sanitises untrusted strings for error messages and logs.

use std::fmt::{self, Display, Write};

/// Displays a value with its control characters escaped, so that it cannot forge a line of a log.
///
/// `tracing` escapes string fields by itself. However, it does not escape the message, or a field
/// that is written as `%value`.
#[derive(Clone, Copy, Debug)]
pub struct Escaped<T>(pub T);

impl<T: Display> Display for Escaped<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(EscapingWriter(f), "{}", self.0)
    }
}

/// A writer that escapes control characters and Unicode's line separators.
#[derive(Debug)]
pub struct EscapingWriter<W>(pub W);

impl<W: Write> Write for EscapingWriter<W> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let needs_escape = |it: char| it.is_control() || matches!(it, '\u{2028}' | '\u{2029}');
        let mut written = 0;
        for (at, found) in text.match_indices(needs_escape) {
            write!(self.0, "{}{}", &text[written..at], found.escape_default())?;
            written = at + found.len();
        }
        self.0.write_str(&text[written..])
    }
}

/// Truncates `text` and escapes its control characters, so that untrusted input is safe to log.
pub(crate) fn sanitize(text: &str) -> String {
    const MAX_CHARS: usize = 60;
    match text.char_indices().nth(MAX_CHARS) {
        Some((end, _)) => format!("{}…", Escaped(&text[..end])),
        None => Escaped(text).to_string(),
    }
}

/// Removes the value that an error of serde quotes, because the value may be a secret.
///
/// Turns ``invalid type: string "1234", expected u32`` into ``invalid type: string, expected u32``.
#[must_use]
pub fn without_value(reason: &str) -> String {
    const BEFORE_VALUE: [&str; 3] = ["invalid type: ", "invalid value: ", "unknown variant "];
    let Some(start) = BEFORE_VALUE
        .iter()
        .filter_map(|phrase| reason.find(phrase))
        .min()
    else {
        return reason.to_owned();
    };

    // The quoted value can itself contain ", expected ", so search for the last occurrence, which
    // the deserializer wrote.
    let end = reason
        .rfind(", expected ")
        .filter(|end| *end > start)
        .unwrap_or(reason.len());
    match reason[start..end].find(['`', '"']) {
        Some(quote) => format!("{}{}", reason[..start + quote].trim_end(), &reason[end..]),
        None => reason.to_owned(),
    }
}

/// Formats an error and its causes, separated by colons.
#[must_use]
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let next = error.to_string();
        // Do not repeat a cause that the previous error already includes at the end of its message.
        if !text.ends_with(&next) {
            text.push_str(": ");
            text.push_str(&next);
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sanitize_escapes_control_characters_and_truncates_long_text() {
        assert_eq!(sanitize("plain `Ünïcode` 名前"), "plain `Ünïcode` 名前");
        assert_eq!(sanitize("a\r\nb\u{1b}[2J"), "a\\r\\nb\\u{1b}[2J");
        assert_eq!(sanitize(&"名".repeat(60)), "名".repeat(60));
        assert_eq!(
            sanitize(&"名".repeat(70_000)),
            format!("{}…", "名".repeat(60))
        );
    }
}

//! Configuration source text and the excerpts shown in errors.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use annotate_snippets::{AnnotationKind, Group, Level, Renderer, Snippet};

use super::positions::Positions;
use super::secret::{self, MASK};

/// The column of the `|` between the line number and the source line.
const GUTTER_COLUMN: usize = 6;

/// The text of a file or environment variable. `Debug` omits the text, which may contain secrets.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct SourceText {
    text: String,
    has_lines: bool,
    /// The offset of each newline. A line number is computed for every setting, so scanning the
    /// text each time would be too slow.
    newlines: Vec<usize>,
    /// The byte range of each secret in the text, sorted by start offset.
    masked: Vec<Range<usize>>,
}

impl SourceText {
    fn new(text: String, has_lines: bool, masked: Vec<Range<usize>>) -> Self {
        let newlines = text.match_indices('\n').map(|(at, _)| at).collect();
        Self {
            text,
            has_lines,
            newlines,
            masked,
        }
    }

    /// Creates a `SourceText` from the text of a valid TOML file and records which ranges to mask
    /// as secrets.
    pub(crate) fn file(text: &str, positions: &Positions) -> Self {
        let mut masked = Vec::new();
        for (path, position) in positions.iter().filter(|(_, position)| !position.is_table) {
            let value = &text[position.value.clone()];
            let is_secret = path.iter().skip(1).any(|name| secret::is_secret_name(name))
                || (value.starts_with(['"', '\'']) && secret::may_be_misplaced(path));
            if is_secret && !secret::is_reference(value.trim_matches(['"', '\''])) {
                masked.push(position.value.clone());
            } else if value.starts_with(['"', '\'']) {
                for password in secret::passwords(value) {
                    let start = position.value.start;
                    masked.push(start + password.start..start + password.end);
                }
            }
        }

        // Sort the ranges so that the range of a whole list comes before the ranges of its items.
        masked.sort_unstable_by_key(|range| (range.start, Reverse(range.end)));
        Self::new(text.to_owned(), true, masked)
    }

    /// Creates a `SourceText` from text that is not valid TOML. Secrets cannot be identified
    /// reliably, so all quoted strings are masked.
    pub(crate) fn invalid_file(text: &str) -> Self {
        let mut masked: Vec<Range<usize>> = Vec::new();
        // The delimiter of a multi-line string that began on an earlier line.
        let mut open: Option<&str> = None;
        let mut start = 0;

        for line in text.split_inclusive('\n') {
            let end = start + line.trim_end().len();
            let mut at = start;
            while at < end {
                let (begin, quotes) = match (open, opening_quotes(&text[at..end])) {
                    (Some(quotes), _) => (at, quotes),
                    (None, Some((offset, quotes))) => (at + offset + quotes.len(), quotes),
                    (None, None) => break,
                };
                let closing = text[begin..end].find(quotes).map(|at| begin + at);
                masked.push(begin..closing.unwrap_or(end));
                open = (closing.is_none() && quotes.len() == 3).then_some(quotes);
                at = closing.map_or(end, |closing| closing + quotes.len());
            }

            if let Some(value) = find_secret(line)
                && start + value < end
            {
                masked.push(start + value..end);
            }

            start += line.len();
        }

        masked.sort_unstable_by_key(|range| (range.start, Reverse(range.end)));
        Self::new(text.to_owned(), true, masked)
    }

    /// Creates a `SourceText` that shows an environment variable as `NAME=value`. Also returns the
    /// byte range of the value.
    pub(crate) fn variable(name: &str, value: &str, is_secret: bool) -> (Self, Range<usize>) {
        let rendered = if is_secret {
            MASK.to_owned()
        } else {
            secret::mask_passwords(value).into_owned()
        };
        let text = format!("{name}={}", printable(&rendered));
        let range = name.len() + 1..text.len();
        (Self::new(text, false, Vec::new()), range)
    }

    /// Converts a byte offset to a 1-based line and character column.
    pub(crate) fn line_and_column(&self, at: usize) -> (usize, usize) {
        let before = self.text.get(..at).unwrap_or(&self.text);
        let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
        let line = self
            .newlines
            .partition_point(|newline| *newline < before.len())
            + 1;
        (line, before[line_start..].chars().count() + 1)
    }

    /// Renders the source line on which `range` starts, and underlines the range.
    fn excerpt(&self, range: &Range<usize>) -> String {
        let start = range.start.min(self.text.len());
        let line_start = self.text[..start]
            .rfind('\n')
            .map_or(0, |newline| newline + 1);
        let line_end = self.text[line_start..]
            .find(['\n', '\r'])
            .map_or(self.text.len(), |end| line_start + end);
        let end = range.end.clamp(start, line_end.max(start));

        // A range that starts inside a secret underlines the whole mask.
        let secret = self.masked.iter().find(|secret| secret.contains(&start));
        let from = secret
            .map_or(start, |secret| secret.start)
            .clamp(line_start, line_end);
        let column = |offset: usize| self.mask(line_start..offset.min(line_end)).len();

        let snippet = Snippet::source(self.mask(line_start..line_end))
            .line_start(self.line_and_column(start).0)
            .line_numbering(self.has_lines)
            .annotation(AnnotationKind::Primary.span(column(from)..column(end)));
        let rendered =
            Renderer::plain().render(&[Group::with_level(Level::ERROR).element(snippet)]);

        // The renderer starts with padding that belongs below a title. Skip the padding, because
        // our own error message serves as the title.
        let indent = GUTTER_COLUMN.saturating_sub(rendered.find('|').unwrap_or_default());
        let lines = rendered.lines().skip_while(|line| line.trim() == "|");
        lines
            .map(|line| format!("\n{:indent$}{line}", ""))
            .collect()
    }

    /// Returns a part of one line, with each secret replaced by [`MASK`].
    fn mask(&self, part: Range<usize>) -> String {
        let mut text = String::new();
        let mut at = part.start;
        for secret in &self.masked {
            // A secret may span several lines.
            let start = secret.start.max(at);
            let end = secret.end.min(part.end);
            if start < end {
                text.push_str(&self.text[at..start]);
                text.push_str(MASK);
                at = end;
            }
        }

        text + &self.text[at..part.end]
    }
}

/// Returns the offset and delimiter of the next string on `line`.
fn opening_quotes(line: &str) -> Option<(usize, &'static str)> {
    let at = line.find(['"', '\''])?;
    let all = ["\"\"\"", "'''", "\"", "'"];
    all.into_iter()
        .find(|quotes| line[at..].starts_with(quotes))
        .map(|quotes| (at, quotes))
}

/// Finds the first key on `line` whose name suggests a secret, and returns the offset of that key's
/// value.
fn find_secret(line: &str) -> Option<usize> {
    let mut from = 0;
    while let Some(equals) = line[from..].find('=').map(|at| from + at) {
        let key = line[..equals].trim_end();
        let begin = key
            .rfind(|character: char| !(character.is_alphanumeric() || "_-.".contains(character)));
        let key = begin.map_or(key, |begin| {
            key[begin..].trim_start_matches(|character: char| !character.is_alphanumeric())
        });

        let value = equals + 1;
        if secret::is_secret_name(key) {
            return Some(value + (line[value..].len() - line[value..].trim_start().len()));
        }
        from = value;
    }

    None
}

/// Escapes control characters to prevent log and terminal injection.
pub(crate) fn printable(text: &str) -> Cow<'_, str> {
    if !text.contains(char::is_control) {
        return text.into();
    }

    let mut printable = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() {
            printable.extend(character.escape_default());
        } else {
            printable.push(character);
        }
    }

    printable.into()
}

impl fmt::Debug for SourceText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Source").finish_non_exhaustive()
    }
}

/// A byte range in the text of a configuration file or environment variable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SourceSpan {
    pub(crate) source: Arc<SourceText>,
    pub(crate) range: Range<usize>,
}

impl SourceSpan {
    /// Narrows the span to the last whole-word occurrence of `text` within the span. Returns the
    /// span unchanged if `text` does not occur.
    pub(crate) fn narrow_to(&self, text: &str) -> Self {
        let content = self.source.text.get(self.range.clone()).unwrap_or_default();
        let is_part_of_word =
            |character: char| character.is_alphanumeric() || "_-.".contains(character);
        let found = content.match_indices(text).map(|(at, _)| at).filter(|at| {
            let before = content[..*at]
                .chars()
                .next_back()
                .filter(|_| text.starts_with(is_part_of_word));
            let after = content[at + text.len()..]
                .chars()
                .next()
                .filter(|_| text.ends_with(is_part_of_word));
            !before.is_some_and(is_part_of_word) && !after.is_some_and(is_part_of_word)
        });

        // Use the last match, because a URL's host may have the same name as one of its options.
        match found.last().filter(|_| !text.is_empty()) {
            Some(at) => {
                let start = self.range.start + at;
                Self {
                    source: Arc::clone(&self.source),
                    range: start..start + text.len(),
                }
            }
            None => self.clone(),
        }
    }

    pub(crate) fn line_and_column(&self) -> (usize, usize) {
        self.source.line_and_column(self.range.start)
    }
}

/// Writes a newline, followed by the source line with the span underlined.
impl fmt::Display for SourceSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.source.excerpt(&self.range))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn excerpt(text: &str, part: &str) -> String {
        let source = SourceText::file(text, &Positions::parse(text).unwrap());
        let start = text.find(part).unwrap();
        SourceSpan {
            source: Arc::new(source),
            range: start..start + part.len(),
        }
        .to_string()
    }

    #[test]
    fn excerpt_underlines_the_given_span() {
        assert_eq!(
            excerpt("[beans.a]\ntype = \"a b\"\n", "\"a b\""),
            "\n    2 | type = \"a b\"\n      |        ^^^^^"
        );
        assert_eq!(
            excerpt("[broker]", "[broker]"),
            "\n    1 | [broker]\n      | ^^^^^^^^"
        );
        assert_eq!(
            excerpt("a = [\n1]\n", "[\n1]"),
            "\n    1 | a = [\n      |     ^"
        );
        assert_eq!(
            excerpt("[beans]\n\t\"ä\" = \"ö\"", "\"ö\""),
            "\n    2 |     \"ä\" = \"ö\"\n      |           ^^^"
        );
    }

    #[test]
    fn config_excerpt_underlines_the_right_text_after_masking_secrets() {
        assert_eq!(
            excerpt(
                "[beans]\nm = { password = \"geheim\", port = \"x\" }",
                "\"x\""
            ),
            "\n    2 | m = { password = ***, port = \"x\" }\n      |                              ^^^"
        );
        assert_eq!(
            excerpt(
                "[beans]\nm = { password = \"geheim\", port = \"x\" }",
                "\"geheim\""
            ),
            "\n    2 | m = { password = ***, port = \"x\" }\n      |                  ^^^"
        );
        assert_eq!(
            excerpt("[beans.c]\nurl = \"tcp://u:pw@h?x=1\"", "x=1"),
            "\n    2 | url = \"tcp://u:***@h?x=1\"\n      |                      ^^^"
        );
        let text = excerpt("[c.d]\npassword = \"\"\"\nge\nheim\"\"\"\n", "heim");
        assert!(!text.contains("heim"), "{text}");
    }

    #[test]
    fn long_line_is_truncated_but_keeps_the_underlined_span_visible() {
        let text = format!(
            "beans.a = [\"{}\", 5, \"{}\"]",
            "x".repeat(500),
            "y".repeat(500)
        );
        let rendered = excerpt(&text, "5");
        let lines: Vec<_> = rendered.lines().skip(1).collect();
        assert!(
            lines[0].starts_with("    1 | ...xx") && lines[0].ends_with("y..."),
            "{rendered}"
        );
        let mark = lines[1]
            .chars()
            .position(|character| character == '^')
            .unwrap();
        assert_eq!(lines[0].chars().nth(mark), Some('5'), "{rendered}");
    }

    #[test]
    fn excerpt_of_an_environment_variable_escapes_newlines_and_masks_secrets() {
        let (source, range) = SourceText::variable("A", "x\ny", false);
        let part = SourceSpan {
            source: Arc::new(source),
            range,
        };
        assert_eq!(part.to_string(), "\n      | A=x\\ny\n      |   ^^^^");
        let (source, range) = SourceText::variable("A", "geheim", true);
        assert_eq!(
            SourceSpan {
                source: Arc::new(source),
                range
            }
            .to_string(),
            "\n      | A=***\n      |   ^^^"
        );
    }
}

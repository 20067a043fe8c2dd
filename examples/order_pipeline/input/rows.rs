//! A CSV reader with precise error locations.
//!
//! This module has its own parser, because the `csv` crate's parser accepts unterminated quotes and
//! does not report column numbers. The `csv` crate is used only to deserialize the parsed rows.

use std::iter::Peekable;
use std::path::{Path, PathBuf};
use std::str::Chars;
use std::{fmt, fs, io};

use csv::StringRecord;
use serde::de::DeserializeOwned;
use thiserror::Error;

/// The file and line where a row starts, displayed as `orders.csv:17`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Location {
    pub file: String,
    pub line: usize,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file, self.line)
    }
}

/// An error reading or parsing a CSV file.
#[derive(Debug, Error)]
#[non_exhaustive]
pub(crate) enum InputError {
    #[error("cannot read {}: {source}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    /// A malformed row. `column` is the 1-based character position within the line.
    #[error("{}:{line}:{column}: {kind}", path.display())]
    Row {
        path: PathBuf,
        line: usize,
        column: usize,
        kind: SyntaxError,
    },
}

#[derive(Debug, Error)]
#[non_exhaustive]
pub(crate) enum SyntaxError {
    #[error("invalid UTF-8")]
    NotUtf8,
    #[error("invalid header: {problem}")]
    Header { problem: String },
    #[error("expected {expected} fields, found {found}")]
    TooFewFields { found: usize, expected: usize },
    #[error("expected the end of the row after {expected} fields")]
    TooManyFields { expected: usize },
    #[error("unterminated quoted field")]
    UnclosedQuote,
    #[error("expected a comma or the end of the row after the closing quote")]
    AfterQuote,
}

/// Deserializes every row of a file, using the first row as the header.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Result<Vec<(Location, T)>, InputError> {
    let bytes = fs::read(path).map_err(|source| InputError::Unreadable {
        path: path.to_owned(),
        source,
    })?;
    let file = path
        .file_name()
        .unwrap_or(path.as_os_str())
        .to_string_lossy();
    parse(&bytes, &file).map_err(|(Position { line, column }, kind)| InputError::Row {
        path: path.to_owned(),
        line,
        column,
        kind,
    })
}

fn parse<T: DeserializeOwned>(
    bytes: &[u8],
    file: &str,
) -> Result<Vec<(Location, T)>, (Position, SyntaxError)> {
    let text = str::from_utf8(bytes).map_err(|error| {
        let valid = String::from_utf8_lossy(&bytes[..error.valid_up_to()]);
        (Position::end_of(&valid), SyntaxError::NotUtf8)
    })?;

    let mut scanner = Scanner::new(text.trim_start_matches('\u{feff}'));
    let (start, header) = scanner.row(None)?.unwrap_or_default();
    // All fields are strings, so deserializing the header itself fails only if a column is missing.
    record::<T>(&header, &header).map_err(|problem| (start, SyntaxError::Header { problem }))?;

    let mut rows = Vec::new();
    while let Some((start, row)) = scanner.row(Some(header.len()))? {
        let record =
            record(&row, &header).map_err(|problem| (start, SyntaxError::Header { problem }))?;
        rows.push((
            Location {
                file: file.to_owned(),
                line: start.line,
            },
            record,
        ));
    }
    Ok(rows)
}

fn record<T: DeserializeOwned>(row: &StringRecord, header: &StringRecord) -> Result<T, String> {
    row.deserialize(Some(header))
        .map_err(|error| match error.kind() {
            csv::ErrorKind::Deserialize { err, .. } => err.kind().to_string(),
            _ => error.to_string(),
        })
}

/// A position in a CSV file, as 1-based line and column numbers.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Position {
    line: usize,
    column: usize,
}

impl Default for Position {
    fn default() -> Self {
        Self { line: 1, column: 1 }
    }
}

impl Position {
    fn end_of(text: &str) -> Self {
        let mut position = Self::default();
        text.chars().for_each(|c| position.advance(c));
        position
    }

    fn advance(&mut self, c: char) {
        if c == '\n' {
            *self = Self {
                line: self.line + 1,
                column: 1,
            };
        } else {
            self.column += 1;
        }
    }
}

/// A tokenizer for CSV text (RFC 4180).
struct Scanner<'text> {
    rest: Peekable<Chars<'text>>,
    position: Position,
}

impl<'text> Scanner<'text> {
    fn new(text: &'text str) -> Self {
        Self {
            rest: text.chars().peekable(),
            position: Position::default(),
        }
    }

    /// Returns the next row and its start position, or `None` at the end of the input. Skips empty
    /// lines.
    fn row(
        &mut self,
        expected: Option<usize>,
    ) -> Result<Option<(Position, StringRecord)>, (Position, SyntaxError)> {
        while self.next_if(|c| matches!(c, '\r' | '\n')).is_some() {}
        if self.rest.peek().is_none() {
            return Ok(None);
        }

        let start = self.position;
        let mut row = StringRecord::new();
        loop {
            if let Some(expected) = expected.filter(|expected| row.len() == *expected) {
                return Err((self.position, SyntaxError::TooManyFields { expected }));
            }
            row.push_field(&self.field()?);
            if self.next_if(|c| c == ',').is_none() {
                break;
            }
        }

        match expected {
            Some(expected) if row.len() < expected => Err((
                self.position,
                SyntaxError::TooFewFields {
                    found: row.len(),
                    expected,
                },
            )),
            _ => Ok(Some((start, row))),
        }
    }

    /// Reads one field, stopping before the comma or line break.
    fn field(&mut self) -> Result<String, (Position, SyntaxError)> {
        let start = self.position;
        let mut field = String::new();
        if self.next_if(|c| c == '"').is_none() {
            while let Some(c) = self.next_if(|c| !is_end_of_field(c)) {
                field.push(c);
            }
            return Ok(field);
        }

        loop {
            match self.next_if(|_| true) {
                None => return Err((start, SyntaxError::UnclosedQuote)),
                // Two quotes are an escaped quote; a single quote ends the field.
                Some('"') if self.next_if(|c| c == '"').is_none() => break,
                Some(c) => field.push(c),
            }
        }

        match self.rest.peek() {
            Some(c) if !is_end_of_field(*c) => Err((self.position, SyntaxError::AfterQuote)),
            _ => Ok(field),
        }
    }

    fn next_if(&mut self, accepts: impl FnOnce(char) -> bool) -> Option<char> {
        let c = self.rest.next_if(|c| accepts(*c))?;
        self.position.advance(c);
        Some(c)
    }
}

fn is_end_of_field(c: char) -> bool {
    matches!(c, ',' | '\r' | '\n')
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Deserialize)]
    struct Pair {
        a: String,
        b: String,
    }

    fn pairs(text: &str) -> Vec<(usize, String, String)> {
        let rows = parse::<Pair>(text.as_bytes(), "f").unwrap();
        rows.into_iter()
            .map(|(location, pair)| (location.line, pair.a, pair.b))
            .collect()
    }

    fn parse_error(text: impl AsRef<[u8]>) -> String {
        let (position, kind) = parse::<Pair>(text.as_ref(), "f").unwrap_err();
        format!("{}:{}: {kind}", position.line, position.column)
    }

    #[test]
    fn fields_may_contain_quotes_commas_and_line_breaks() {
        let text = "\u{feff}b,a\r\n\"x, \"\"y\"\"\",1\r\n\r\n\"two\nlines\",\"\"\n12\" pipe,é";
        assert_eq!(
            pairs(text),
            [
                (2, "1".to_owned(), "x, \"y\"".to_owned()),
                (4, String::new(), "two\nlines".to_owned()),
                (6, "é".to_owned(), "12\" pipe".to_owned()),
            ]
        );
    }

    #[test]
    fn syntax_errors_report_line_and_column() {
        assert_eq!(
            parse_error("a,b\n1,2\né\n"),
            "3:2: expected 2 fields, found 1"
        );
        assert_eq!(
            parse_error("a,b\n\"é,\n\",2,3\n"),
            "3:5: expected the end of the row after 2 fields"
        );
        assert_eq!(
            parse_error("a,b\n1,\"2\n3,4\n"),
            "2:3: unterminated quoted field"
        );
        assert_eq!(
            parse_error("a,b\n\"1\" ,2\n"),
            "2:4: expected a comma or the end of the row after the closing quote"
        );
        assert_eq!(parse_error(b"a,b\n\xc3\xa9,\xff\n"), "2:3: invalid UTF-8");
    }

    #[test]
    fn missing_header_column_is_reported_even_if_the_file_has_no_data_rows() {
        assert_eq!(
            parse_error("a,c\n"),
            "1:1: invalid header: missing field `b`"
        );
        assert_eq!(parse_error(""), "1:1: invalid header: missing field `a`");
    }
}

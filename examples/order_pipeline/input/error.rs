//! The errors that stop a run before it publishes any order.

use std::io;
use std::path::PathBuf;

use thiserror::Error;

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
    #[error("invalid {encoding}; save the file as \"CSV UTF-8\"")]
    Encoding { encoding: &'static str },
    #[error("the file is empty; expected a header with the columns {expected}")]
    Empty { expected: String },
    #[error("invalid header: found {found}, but not {missing}; expected the columns {expected}")]
    MissingColumns {
        found: String,
        missing: String,
        expected: String,
    },
    #[error("invalid header: {problem}")]
    Header { problem: String },
    #[error("found a row of data above the header in line {header_line}; expected only a title")]
    AboveHeader { header_line: usize },
    #[error("expected {expected} fields, found {found}")]
    FieldCount { found: usize, expected: usize },
    #[error("unterminated quoted field")]
    UnclosedQuote,
    #[error(
        "found {found:?} after the closing quote; expected {separator:?} or the end of the row"
    )]
    AfterQuote { found: char, separator: char },
}

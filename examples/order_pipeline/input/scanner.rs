//! Splits CSV text (RFC 4180) into rows and fields.
//!
//! The `csv` crate's parser accepts unterminated quotes, and does not report column numbers.

use std::str::Chars;

use csv::StringRecord;

use super::error::SyntaxError;

/// A position in a CSV file, as 1-based line and column numbers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Position {
    pub line: usize,
    pub column: usize,
}

impl Default for Position {
    fn default() -> Self {
        Self { line: 1, column: 1 }
    }
}

impl Position {
    pub(super) fn end_of(text: &str) -> Self {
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

#[derive(Clone)]
pub(super) struct Scanner<'text> {
    rest: Chars<'text>,
    separator: char,
    position: Position,
}

impl<'text> Scanner<'text> {
    pub(super) fn new(text: &'text str) -> Self {
        Self {
            rest: text.chars(),
            separator: ',',
            position: Position::default(),
        }
    }

    /// Returns a scanner that starts at the same position, and splits at `separator`.
    pub(super) fn with_separator(&self, separator: char) -> Self {
        Self {
            separator,
            ..self.clone()
        }
    }

    /// Moves to the start of the next row, and returns its position. Returns `None` at the end of
    /// the text.
    pub(super) fn start_row(&mut self) -> Option<Position> {
        while self.next_if(is_line_break).is_some() {}
        self.peek().map(|_| self.position)
    }

    pub(super) fn skip_line(&mut self) {
        while self.next_if(|c| !is_line_break(c)).is_some() {}
    }

    /// Reads a row. Unless the row is blank, it must have the `expected` number of fields.
    pub(super) fn row(
        &mut self,
        expected: Option<usize>,
    ) -> Result<StringRecord, (Position, SyntaxError)> {
        let mut row = StringRecord::new();
        let mut first_extra_field = None;
        loop {
            if Some(row.len()) == expected {
                first_extra_field = Some(self.position);
            }
            row.push_field(&self.field()?);
            let separator = self.separator;
            if self.next_if(|c| c == separator).is_none() {
                break;
            }
        }

        match expected {
            Some(expected) if row.len() != expected && filled_fields(&row) > 0 => {
                let found = row.len();
                let position = first_extra_field.unwrap_or(self.position);
                Err((position, SyntaxError::FieldCount { found, expected }))
            }
            _ => Ok(row),
        }
    }

    /// Reads one field, stopping before the separator or line break.
    fn field(&mut self) -> Result<String, (Position, SyntaxError)> {
        let separator = self.separator;
        let is_end = |c| c == separator || is_line_break(c);
        let mut field = String::new();
        if !self.rest.as_str().trim_start_matches(' ').starts_with('"') {
            while let Some(c) = self.next_if(|c| !is_end(c)) {
                field.push(c);
            }
            return Ok(field);
        }

        self.skip_spaces();
        let start = self.position;
        self.next_if(|c| c == '"');
        loop {
            match self.next_if(|_| true) {
                None => return Err((start, SyntaxError::UnclosedQuote)),
                // Two quotes are an escaped quote; a single quote ends the field.
                Some('"') if self.next_if(|c| c == '"').is_none() => break,
                Some(c) => field.push(c),
            }
        }

        self.skip_spaces();
        match self.peek() {
            Some(found) if !is_end(found) => {
                Err((self.position, SyntaxError::AfterQuote { found, separator }))
            }
            _ => Ok(field),
        }
    }

    fn skip_spaces(&mut self) {
        while self.next_if(|c| c == ' ').is_some() {}
    }

    fn peek(&self) -> Option<char> {
        self.rest.clone().next()
    }

    fn next_if(&mut self, accepts: impl FnOnce(char) -> bool) -> Option<char> {
        let c = self.peek().filter(|c| accepts(*c))?;
        self.rest.next();
        self.position.advance(c);
        Some(c)
    }
}

/// Counts the fields that hold more than white space.
pub(super) fn filled_fields(row: &StringRecord) -> usize {
    row.iter().filter(|field| !field.trim().is_empty()).count()
}

fn is_line_break(c: char) -> bool {
    matches!(c, '\r' | '\n')
}

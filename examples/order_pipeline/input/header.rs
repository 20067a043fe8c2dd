//! Finds the header of a CSV file, which also reveals the separator.

use csv::StringRecord;

use super::error::SyntaxError;
use super::scanner::{Position, Scanner, filled_fields};

const SEPARATORS: [char; 3] = [',', ';', '\t'];
/// The number of lines in which the header is looked for.
const MAX_LINES: usize = 50;
/// The length to which an error shortens the names that it has found.
const MAX_SHOWN_CHARS: usize = 400;

/// A line that may be the header, split at one of the separators.
pub(super) struct Header<'text> {
    pub start: Position,
    /// The names in the line. A name that stands for an expected column has that column's spelling.
    pub names: StringRecord,
    /// A scanner for the rows below the line.
    pub rows: Scanner<'text>,
    separator: char,
    missing: Vec<&'static str>,
}

impl<'text> Header<'text> {
    /// Returns the first line that names all `columns`. A title may precede that line.
    pub(super) fn find(
        text: &'text str,
        columns: &[&'static str],
    ) -> Result<Self, (Position, SyntaxError)> {
        let mut lines = Scanner::new(text);
        let mut rejected = Vec::<Self>::new();
        for _ in 0..MAX_LINES {
            let Some(start) = lines.start_row() else {
                break;
            };
            for separator in SEPARATORS {
                match Self::read(&lines, start, separator, columns) {
                    Ok(header) if header.missing.is_empty() => {
                        header.check_title(&rejected)?;
                        return Ok(header);
                    }
                    Ok(line) => rejected.push(line),
                    // A title need not be valid CSV, and the separator may be the wrong one.
                    Err(_) => {}
                }
            }
            lines.skip_line();
        }

        let expected = quote(columns.iter().copied());
        let Some(closest) = rejected.iter().min_by_key(|line| line.missing.len()) else {
            // No line could be read. Report why, if there is any.
            Scanner::new(text).row(None)?;
            return Err((Position::default(), SyntaxError::Empty { expected }));
        };
        let error = SyntaxError::MissingColumns {
            found: quote(&closest.names)
                .chars()
                .take(MAX_SHOWN_CHARS)
                .collect(),
            missing: quote(closest.missing.iter().copied()),
            expected,
        };
        Err((closest.start, error))
    }

    fn read(
        line: &Scanner<'text>,
        start: Position,
        separator: char,
        columns: &[&'static str],
    ) -> Result<Self, (Position, SyntaxError)> {
        let mut rows = line.with_separator(separator);
        let mut names = StringRecord::new();
        for name in &rows.row(None)? {
            let column = columns.iter().find(|it| letters(it) == letters(name));
            names.push_field(column.copied().unwrap_or(name));
        }

        let mut missing = columns.to_vec();
        missing.retain(|column| !names.iter().any(|name| name == *column));
        Ok(Self {
            start,
            names,
            rows,
            separator,
            missing,
        })
    }

    /// Refuses to skip a line that fills most columns. Sorting a sheet together with its header
    /// moves orders above the header, and those orders would be lost.
    fn check_title(&self, above: &[Self]) -> Result<(), (Position, SyntaxError)> {
        let is_data = |line: &&Self| {
            line.separator == self.separator
                && line.names.len() == self.names.len()
                && 2 * filled_fields(&line.names) > filled_fields(&self.names)
        };
        match above.iter().find(is_data) {
            Some(line) => {
                let header_line = self.start.line;
                Err((line.start, SyntaxError::AboveHeader { header_line }))
            }
            None => Ok(()),
        }
    }
}

/// Reduces `Order ID`, `OrderId` and `order_id` to the same text.
fn letters(name: &str) -> String {
    name.replace(|c: char| !c.is_alphanumeric(), "")
        .to_lowercase()
}

fn quote<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let quoted: Vec<_> = names
        .into_iter()
        .map(|name| format!("`{}`", name.escape_debug()))
        .collect();
    quoted.join(", ")
}

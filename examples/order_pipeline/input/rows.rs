//! Reads the rows of a CSV file into structs.

use std::path::Path;
use std::{fmt, fs};

use csv::StringRecord;
use encoding_rs::UTF_8;
use serde::de::DeserializeOwned;

use super::error::{InputError, SyntaxError};
use super::header::Header;
use super::scanner::{Position, filled_fields};

/// A struct with one string field for each column.
pub(crate) trait Record: DeserializeOwned + Default {
    const COLUMNS: &[&str];
}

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

/// Deserializes every row below the header. An empty row of the sheet gives the default record.
pub(crate) fn read<T: Record>(path: &Path) -> Result<Vec<(Location, T)>, InputError> {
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

fn parse<T: Record>(
    bytes: &[u8],
    file: &str,
) -> Result<Vec<(Location, T)>, (Position, SyntaxError)> {
    // A byte order mark selects UTF-16, which Excel saves as "Unicode Text".
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    if is_malformed {
        let valid = text.split(char::REPLACEMENT_CHARACTER).next();
        let encoding = encoding.name();
        let position = Position::end_of(valid.unwrap_or_default());
        return Err((position, SyntaxError::Encoding { encoding }));
    }

    let mut header = Header::find(&text, T::COLUMNS)?;
    // All fields are strings, so deserializing the header itself fails only if a column repeats.
    record::<T>(&header.names, &header.names).map_err(|error| (header.start, error))?;

    let mut records = Vec::new();
    while let Some(start) = header.rows.start_row() {
        let row = header.rows.row(Some(header.names.len()))?;
        let record = match filled_fields(&row) {
            0 if row.len() != header.names.len() => continue,
            0 => T::default(),
            _ => record(&row, &header.names).map_err(|error| (start, error))?,
        };
        let location = Location {
            file: file.to_owned(),
            line: start.line,
        };
        records.push((location, record));
    }
    Ok(records)
}

fn record<T: Record>(row: &StringRecord, header: &StringRecord) -> Result<T, SyntaxError> {
    row.deserialize(Some(header)).map_err(|error| {
        let problem = match error.kind() {
            csv::ErrorKind::Deserialize { err, .. } => err.kind().to_string(),
            _ => error.to_string(),
        };
        SyntaxError::Header { problem }
    })
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    struct Pair {
        a: String,
        b: String,
    }

    impl Record for Pair {
        const COLUMNS: &[&str] = &["a", "b"];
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
            "3:5: expected 2 fields, found 3"
        );
        assert_eq!(
            parse_error("a,b\n1,\"2\n3,4\n"),
            "2:3: unterminated quoted field"
        );
        assert_eq!(
            parse_error("a,b\n\"1\" x,2\n"),
            "2:5: found 'x' after the closing quote; expected ',' or the end of the row"
        );
        assert_eq!(
            parse_error(b"a,b\n\xc3\xa9,\xff\n"),
            "2:3: invalid UTF-8; save the file as \"CSV UTF-8\""
        );
    }

    #[test]
    fn error_for_a_wrong_header_shows_what_was_found_and_what_was_expected() {
        assert_eq!(
            parse_error("Title\na;c\n"),
            "2:1: invalid header: found `a`, `c`, but not `b`; expected the columns `a`, `b`"
        );
        assert_eq!(
            parse_error(""),
            "1:1: the file is empty; expected a header with the columns `a`, `b`"
        );
        assert_eq!(
            parse_error("a,b,A\n"),
            "1:1: invalid header: duplicate field `a`"
        );
    }

    #[test]
    fn title_is_skipped_but_data_above_the_header_is_not() {
        assert_eq!(
            pairs("\"Big\" orders\nMarch,\n\na,b\n1,2"),
            [(5, "1".to_owned(), "2".to_owned())]
        );
        assert_eq!(
            parse_error("1,2\na,b\n3,4\n"),
            "1:1: found a row of data above the header in line 2; expected only a title"
        );
    }
}

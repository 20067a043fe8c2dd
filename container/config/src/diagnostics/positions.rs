//! Byte positions of the keys and values in a TOML file.
//!
//! Error messages need these positions, but the `config` crate records only which file a value came
//! from.

use std::collections::HashMap;
use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue, Error};

/// The byte ranges of a key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) key: Range<usize>,
    /// The byte range of the value. For a `[table]`, this is the range of the table header.
    pub(crate) value: Range<usize>,
    pub(crate) is_table: bool,
}

/// The positions of all keys, by path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Positions(HashMap<Vec<String>, Position>);

impl Positions {
    /// Parses `text` and records all positions.
    ///
    /// # Errors
    /// Returns all syntax errors.
    pub(crate) fn parse(text: &str) -> Result<Self, Vec<SyntaxError>> {
        let (table, errors) = DeTable::parse_recoverable(text);
        let convert = |error: Error| SyntaxError {
            range: error.span().unwrap_or_default(),
            message: error.message().to_owned(),
        };
        let syntax_errors = errors.into_iter().map(convert).collect();

        let mut collector = Collector {
            positions: HashMap::new(),
            syntax_errors,
        };
        collector.table(table.get_ref(), &mut Vec::new());
        let Collector {
            positions,
            syntax_errors,
        } = collector;
        if syntax_errors.is_empty() {
            Ok(Self(positions))
        } else {
            Err(syntax_errors)
        }
    }

    /// Returns the position of the key at `path`, paired with `true`. If the key is absent, returns
    /// the position of its nearest enclosing table, paired with `false`.
    pub(crate) fn nearest(&self, path: &[&str]) -> Option<(&Position, bool)> {
        (1..=path.len()).rev().find_map(|length| {
            let part: Vec<String> = path[..length].iter().map(ToString::to_string).collect();
            self.0
                .get(&part)
                .map(|position| (position, length == path.len()))
        })
    }

    /// Iterates over all keys and positions in unspecified order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[String], &Position)> {
        self.0
            .iter()
            .map(|(path, position)| (path.as_slice(), position))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SyntaxError {
    pub(crate) range: Range<usize>,
    pub(crate) message: String,
}

struct Collector {
    positions: HashMap<Vec<String>, Position>,
    syntax_errors: Vec<SyntaxError>,
}

impl Collector {
    fn table(&mut self, table: &DeTable<'_>, path: &mut Vec<String>) {
        for (key, value) in table {
            path.push(key.get_ref().to_string());
            self.value(&key.span(), value, path);
            path.pop();
        }
    }

    /// Records the positions of a value and of any nested values. A list item uses its index as its
    /// path segment.
    fn value(&mut self, key: &Range<usize>, value: &Spanned<DeValue<'_>>, path: &mut Vec<String>) {
        let is_table = matches!(value.get_ref(), DeValue::Table(_));
        self.positions.insert(
            path.clone(),
            Position {
                key: key.clone(),
                value: value.span(),
                is_table,
            },
        );

        match value.get_ref() {
            DeValue::Table(inner) => self.table(inner, path),
            DeValue::Array(items) => {
                for (number, item) in items.iter().enumerate() {
                    path.push(number.to_string());
                    self.value(&item.span(), item, path);
                    path.pop();
                }
            }
            DeValue::Integer(number)
                if i64::from_str_radix(number.as_str(), number.radix()).is_err() =>
            {
                let message = "integer does not fit in 64 bits".to_owned();
                self.syntax_errors.push(SyntaxError {
                    range: value.span(),
                    message,
                });
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_positions_are_found_in_every_toml_table_syntax() {
        let text = "# a comment\n[broker]\nname = \"local\"\nstore.ack_sync = true\n\n[ templates . \"order.template\" ]\n\
                    receive_timeout = 5\nnote = \"\"\"\nname = 1\n\"\"\"\nlast = 1\n[destinations]\norders = { queue = \"x\" }\n";
        let positions = Positions::parse(text).unwrap();
        let found = |path: &[&str]| {
            positions.nearest(path).map(|(position, exact)| {
                (
                    &text[position.key.clone()],
                    &text[position.value.clone()],
                    exact,
                )
            })
        };
        assert_eq!(
            found(&["broker", "name"]),
            Some(("name", "\"local\"", true))
        );
        assert_eq!(
            found(&["broker", "store", "ack_sync"]),
            Some(("ack_sync", "true", true))
        );
        assert_eq!(
            found(&["templates", "order.template", "receive_timeout"])
                .unwrap()
                .1,
            "5"
        );
        assert_eq!(
            found(&["templates", "order.template", "last"]).unwrap().1,
            "1"
        );
        assert_eq!(
            found(&["destinations", "orders", "queue"]),
            Some(("queue", "\"x\"", true))
        );
        assert_eq!(
            found(&["broker", "absent"]),
            Some(("broker", "[broker]", false))
        );
        assert_eq!(found(&["beans"]), None);
    }

    #[test]
    fn all_toml_syntax_errors_are_reported() {
        assert_eq!(
            Positions::parse("a = \nb = 1\nc = \"x\nd = 2\n")
                .unwrap_err()
                .len(),
            2
        );
    }
}

//! Renders the effective configuration: all values and defaults with their origins.

use std::fmt;

use config::{Map, Value, ValueKind};
use easy_ext::ext;

use super::Preset;
use super::diagnostics::Location;
use super::diagnostics::secret::{self, MASK};
use super::key_path;
use super::reader::ConfigReader;
use super::schema::{self, KeyKind, KeySchema, Shape};
use crate::internal::LocationInternals;

/// The merged configuration for display, with secrets masked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EffectiveConfig {
    files: Vec<String>,
    tables: Vec<Table>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Table {
    /// The table header, without brackets.
    name: String,
    values: Vec<Line>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Line {
    key: String,
    /// The value in TOML syntax.
    value: String,
    origin: String,
    /// Whether the key is unset, in which case `value` is its default.
    is_default: bool,
}

impl EffectiveConfig {
    pub(super) fn new(
        files: Vec<String>,
        reader: &ConfigReader<'_>,
        preset: Option<Preset>,
    ) -> Self {
        let mut tables = Vec::new();
        for table in schema::table_names().into_iter().filter_map(schema::table) {
            let Some(ValueKind::Table(values)) =
                reader.tree().get(table.name).map(|value| &value.kind)
            else {
                continue;
            };

            let lister = Lister {
                reader,
                preset,
                is_open: table.shape == Shape::Open,
            };
            if table.shape == Shape::Single {
                let path = vec![table.name];
                tables.push(lister.table(&path, table.keys, values));
                continue;
            }

            for (name, value) in values {
                if let ValueKind::Table(values) = &value.kind {
                    tables.push(lister.table(&[table.name, name], table.keys, values));
                }
            }
        }

        Self { files, tables }
    }
}

/// The methods of [`EffectiveConfig`] that only Corriere's own crates call.
#[ext(EffectiveConfigInternals)]
pub impl EffectiveConfig {
    /// Changes the default value that the listing shows for `key`, along with the value's origin.
    /// Does nothing if the key is set explicitly.
    fn set_default(&mut self, table: &[&str], key: &[&str], value: &str, origin: &str) {
        let table = key_path::format(table);
        let key = key_path::format(key);
        let table = self.tables.iter_mut().find(|found| found.name == table);
        let lines = table.into_iter().flat_map(|table| &mut table.values);
        for line in lines.filter(|line| line.is_default && line.key == key) {
            line.value = value.to_owned();
            line.origin = origin.to_owned();
        }
    }
}

struct Lister<'a> {
    reader: &'a ConfigReader<'a>,
    preset: Option<Preset>,
    /// Whether the table allows user-defined keys.
    is_open: bool,
}

impl Lister<'_> {
    fn table(&self, path: &[&str], keys: &[KeySchema], values: &Map<String, Value>) -> Table {
        let mut lines = Vec::new();
        self.schema_keys(path, &mut Vec::new(), keys, Some(values), &mut lines);
        if self.is_open {
            for (name, value) in values
                .iter()
                .filter(|(name, _)| keys.iter().all(|key| key.name != *name))
            {
                self.user_key(path, &mut vec![name.as_str()], value, &mut lines);
            }
        }
        Table {
            name: key_path::format(path),
            values: lines,
        }
    }

    /// Appends a line to `lines` for each key in the schema. The line shows the key's configured
    /// value, or its default if the key is not set.
    fn schema_keys<'k>(
        &self,
        table: &[&'k str],
        subpath: &mut Vec<&'k str>,
        keys: &[KeySchema],
        values: Option<&'k Map<String, Value>>,
        lines: &mut Vec<Line>,
    ) {
        for key in keys {
            let value = values.and_then(|values| values.get(key.name));
            subpath.push(key.name);
            match (key.kind, value.map(|value| &value.kind)) {
                // An optional feature is off without its table, so the defaults of that table do
                // not apply.
                (KeyKind::Table(keys), None) if keys.iter().any(|key| key.name == "enabled") => {}
                (KeyKind::Table(_), inner) => {
                    let inner = match inner {
                        Some(ValueKind::Table(inner)) => Some(inner),
                        _ => None,
                    };
                    self.schema_keys(table, subpath, &key.nested_keys(), inner, lines);
                }
                (KeyKind::Tables(_), inner) => {
                    let tables = match inner {
                        Some(ValueKind::Table(tables)) => Some(tables),
                        _ => None,
                    };
                    for (name, value) in tables.into_iter().flatten() {
                        if let ValueKind::Table(values) = &value.kind {
                            subpath.push(name);
                            self.schema_keys(
                                table,
                                subpath,
                                &key.nested_keys(),
                                Some(values),
                                lines,
                            );
                            subpath.pop();
                        }
                    }
                }
                (KeyKind::Map, _) => {
                    if let Some(value) = value {
                        self.user_key(table, subpath, value, lines);
                    }
                }
                (kind, Some(_)) => {
                    // Values that parse as numbers, sizes and so on are never treated as secrets.
                    let may_be_secret =
                        matches!(kind, KeyKind::Text(_) | KeyKind::Name(_) | KeyKind::List(_));
                    lines
                        .extend(value.map(|value| self.line(table, subpath, value, may_be_secret)));
                }
                (_, None) => lines.extend(self.default(subpath, key)),
            }
            subpath.pop();
        }
    }

    /// Appends a line to `lines` for a user-defined key. If the value is a table, appends a line
    /// for each nested key instead.
    fn user_key<'k>(
        &self,
        table: &[&'k str],
        subpath: &mut Vec<&'k str>,
        value: &'k Value,
        lines: &mut Vec<Line>,
    ) {
        let ValueKind::Table(inner) = &value.kind else {
            lines.push(self.line(table, subpath, value, true));
            return;
        };
        for (name, value) in inner {
            subpath.push(name);
            self.user_key(table, subpath, value, lines);
            subpath.pop();
        }
    }

    fn line(&self, table: &[&str], subpath: &[&str], value: &Value, may_be_secret: bool) -> Line {
        let path = [table, subpath].concat();
        let is_secret = may_be_secret && secret::redaction(&path, value).is_some();
        let value = if is_secret {
            format!("\"{MASK}\"")
        } else {
            to_toml(value)
        };
        Line {
            key: key_path::format(subpath),
            value,
            origin: origin(&self.reader.location(&path)),
            is_default: false,
        }
    }

    fn default(&self, subpath: &[&str], key: &KeySchema) -> Option<Line> {
        let preset_value = self.preset.and(key.activemq);
        let (value, origin) = match (preset_value, self.preset) {
            (Some(value), Some(preset)) => {
                (value, format!("default of preset `{}`", preset.name()))
            }
            _ => (key.default?, "default".to_owned()),
        };
        Some(Line {
            key: key_path::format(subpath),
            value: value.to_owned(),
            origin,
            is_default: true,
        })
    }
}

fn origin(location: &Location) -> String {
    let mut origin = location.origin().to_string();
    for note in location.notes() {
        origin.push_str(", ");
        origin.push_str(note);
    }
    origin
}

/// Formats a value as TOML, masking URL passwords.
fn to_toml(value: &Value) -> String {
    match &value.kind {
        ValueKind::String(text) => quoted(&secret::mask_passwords(text)),
        ValueKind::Array(items) => {
            let items: Vec<_> = items.iter().map(to_toml).collect();
            format!("[{}]", items.join(", "))
        }
        ValueKind::Table(table) => {
            let pair = |(name, value): (&String, &Value)| {
                format!("{} = {}", key_path::format(&[name]), to_toml(value))
            };
            format!(
                "{{ {} }}",
                table.iter().map(pair).collect::<Vec<_>>().join(", ")
            )
        }
        _ => value.to_string(),
    }
}

/// Quotes a string for TOML. Uses JSON escaping, which is also valid in TOML.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Formats the configuration as TOML, with the origin of each value in a comment.
impl fmt::Display for EffectiveConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.files.is_empty() {
            writeln!(
                f,
                "# Merged from {}, the environment and code.",
                self.files.join(", ")
            )?;
        }

        for table in &self.tables {
            writeln!(f, "\n[{}]", table.name)?;
            let assignment = |line: &Line| format!("{} = {}", line.key, line.value);
            let lengths = table
                .values
                .iter()
                .map(|line| assignment(line).chars().count());
            let width = lengths
                .filter(|length| *length <= 60)
                .max()
                .unwrap_or_default();
            for line in &table.values {
                writeln!(f, "{:width$}  # {}", assignment(line), line.origin)?;
            }
        }

        Ok(())
    }
}

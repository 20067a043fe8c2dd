//! Reads typed values from the merged configuration tree and collects errors.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use config::{Map, Value, ValueKind};
use corriere_core::nearest::nearest;

use super::diagnostics::origin::{self, Base, Substitution};
use super::diagnostics::{ConfigError, ConfigErrors, Location, Origin, Setting, Source, SourceSpan, secret};
use super::schema::{self, KeySchema, Kind, Shape};
use super::source::file::ConfigFile;
use super::{key_path, value};

/// A key that is accepted but has no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IgnoredKey {
    /// Where the ignored key is set in the configuration.
    pub location: Location,
    /// The reason the key has no effect.
    pub reason: &'static str,
}

impl fmt::Display for IgnoredKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} has no effect: {}", self.location, self.reason)
    }
}

/// Reads values from the merged configuration tree and collects the errors that it finds.
pub(super) struct ConfigReader<'a> {
    tree: &'a Map<String, Value>,
    files: &'a [ConfigFile],
    environment: &'a HashMap<String, String>,
    /// The keys whose placeholders could not be resolved. These keys already have an error, so their values
    /// are not validated.
    unresolved: Vec<Vec<String>>,
    problems: RefCell<ConfigErrors>,
    ignored_keys: RefCell<Vec<IgnoredKey>>,
}

impl<'a> ConfigReader<'a> {
    pub(super) fn new(
        tree: &'a Map<String, Value>,
        files: &'a [ConfigFile],
        environment: &'a HashMap<String, String>,
        unresolved: Vec<Vec<String>>,
        problems: ConfigErrors,
    ) -> Self {
        let (problems, ignored_keys) = (RefCell::new(problems), RefCell::default());
        Self { tree, files, environment, unresolved, problems, ignored_keys }
    }

    pub(super) fn report(&self, error: ConfigError) {
        self.problems.borrow_mut().push(error);
    }

    /// Takes the ignored keys found by [`ConfigReader::check_keys`].
    pub(super) fn take_ignored_keys(&self) -> Vec<IgnoredKey> {
        self.ignored_keys.take()
    }

    pub(super) fn into_problems(self) -> ConfigErrors {
        self.problems.into_inner()
    }

    /// Returns the location of a key's value, or of its table if the key is missing.
    pub(super) fn location(&self, path: &[&str]) -> Location {
        let location = self.location_of(path, false);
        match self.value(path) {
            Some(value) => location.with_notes(self.notes(value)),
            None => location,
        }
    }

    /// Returns the location of the key itself, as opposed to the location of its value.
    fn key_location(&self, path: &[&str]) -> Location {
        self.location_of(path, true)
    }

    fn location_of(&self, path: &[&str], is_key: bool) -> Location {
        let key = key_path::format(path);
        let value = self.value(path);
        // For a missing key, point at the nearest enclosing table.
        let nearest = value.or_else(|| (1..path.len()).rev().find_map(|length| self.value(&path[..length])));
        let location = match nearest.map(|value| origin::of(value).base) {
            Some(Base::Code) => Location::new(key, Origin::Code),
            Some(Base::Definition(location)) => Location::in_attribute(key, location),
            Some(Base::Variable(name)) => {
                let raw = self.environment.get(name).map(String::as_str).unwrap_or_default();
                let is_secret = value.is_some_and(|value| secret::redaction(path, value).is_some());
                let (source, range) = Source::variable(name, raw, is_secret);
                let range = if is_key { 0..name.len() } else { range };
                let part = SourceSpan { source: Arc::new(source), range };
                Location::new(key, Origin::Environment { variable: name.to_owned() }).with_span(Some(part))
            }
            Some(Base::File(number)) => self.location_in(self.files.get(number), path, key, is_key),
            None => self.location_in(self.files.first(), path, key, is_key),
        };
        let Some(value) = value else { return location };
        location.with_redaction(secret::redaction(path, value))
    }

    fn location_in(&self, file: Option<&ConfigFile>, path: &[&str], key: String, is_key: bool) -> Location {
        let Some(file) = file else { return Location::new(key, Origin::Code) };
        let range = file.positions.nearest(path).map(|(position, is_exact)| match is_exact && is_key {
            true => position.key.clone(),
            false => position.value.clone(),
        });
        file.named.location(key, range)
    }

    /// Returns a note for each placeholder in `value`, stating which variable, file or key supplied the
    /// substituted text.
    fn notes(&self, value: &Value) -> Vec<String> {
        let note = |substitution: &Substitution<'_>| match substitution {
            Substitution::Variable(name) => format!("substituted from environment variable `{name}`"),
            Substitution::File(path) => format!("substituted from file `{path}`"),
            Substitution::Key(key) => {
                let path = key_path::parse(key).unwrap_or_default();
                let path: Vec<&str> = path.iter().map(String::as_str).collect();
                // Do not describe the placeholders inside the referenced key here. They have their own
                // entries in `substitutions`.
                format!("substituted from {}", self.location_of(&path, false))
            }
        };
        origin::of(value).substitutions.iter().map(note).collect()
    }

    fn is_unresolved(&self, path: &[&str]) -> bool {
        let is_same = |unresolved: &Vec<String>| unresolved.iter().eq(path);
        self.unresolved.iter().any(is_same)
    }

    pub(super) fn tree(&self) -> &Map<String, Value> {
        self.tree
    }

    fn value(&self, path: &[&str]) -> Option<&'a Value> {
        let (first, rest) = path.split_first()?;
        let mut value = self.tree.get(*first)?;
        for segment in rest {
            let ValueKind::Table(table) = &value.kind else { return None };
            value = table.get(*segment)?;
        }
        Some(value)
    }

    /// Returns a reader for a top-level table, if it is present and valid.
    pub(super) fn table(&self, name: &'static str) -> Option<TableReader<'_>> {
        let schema = schema::table(name)?;
        let values = self.as_table(self.tree.get(name)?, &[name])?;
        Some(TableReader { reader: self, path: vec![name], values, keys: schema.keys })
    }

    /// Returns the name of each subtable of the top-level table `name`, along with a reader for that
    /// subtable.
    pub(super) fn named(&self, name: &'static str) -> Vec<(&str, TableReader<'_>)> {
        let Some(outer) = self.table(name) else { return Vec::new() };
        outer
            .values
            .iter()
            .filter_map(|(inner, value)| {
                let path = vec![name, inner.as_str()];
                let values = self.as_table(value, &path)?;
                Some((inner.as_str(), TableReader { reader: self, path, values, keys: outer.keys }))
            })
            .collect()
    }

    fn as_table<'v>(&self, value: &'v Value, path: &[&str]) -> Option<&'v Map<String, Value>> {
        if let ValueKind::Table(table) = &value.kind {
            return Some(table);
        }
        self.report(ConfigError::Value {
            location: self.location(path),
            found: value::describe(path, value),
            expected: match path {
                ["destinations", _] => "a table, { queue = \"…\" } or { topic = \"…\" }".to_owned(),
                _ => "a table".to_owned(),
            },
        });
        None
    }

    /// Reports every key that is not in the schema.
    pub(super) fn check_keys(&self) {
        for (name, value) in self.tree {
            let Some(table) = schema::table(name) else {
                self.report_unknown(&[name], &schema::table_names());
                continue;
            };
            let ValueKind::Table(values) = &value.kind else { continue };
            match table.shape {
                Shape::Single => self.check_table(&[table.name], values, table.keys),
                Shape::Named => {
                    for (inner, value) in values {
                        if let ValueKind::Table(values) = &value.kind {
                            self.check_table(&[table.name, inner], values, table.keys);
                        }
                    }
                }
                Shape::Open => {}
            }
        }
    }

    fn check_table(&self, path: &[&str], values: &Map<String, Value>, keys: &'static [KeySchema]) {
        for (name, value) in values {
            let mut path = path.to_vec();
            path.push(name);
            match keys.iter().find(|key| key.name == name).map(|key| &key.kind) {
                None => {
                    let known: Vec<_> = keys
                        .iter()
                        .filter(|key| !matches!(key.kind, Kind::Ignored(_)))
                        .map(|key| key.name)
                        .collect();
                    self.report_unknown(&path, &known);
                }
                Some(Kind::Ignored(reason)) => {
                    self.ignored_keys
                        .borrow_mut()
                        .push(IgnoredKey { location: self.key_location(&path), reason });
                }
                Some(Kind::Tables(keys)) => {
                    let ValueKind::Table(tables) = &value.kind else { continue };
                    for (name, value) in tables {
                        if let ValueKind::Table(values) = &value.kind {
                            path.push(name);
                            self.check_table(&path, values, keys);
                            path.pop();
                        }
                    }
                }
                Some(Kind::Table(keys)) => {
                    if let ValueKind::Table(values) = &value.kind {
                        self.check_table(&path, values, keys);
                    }
                }
                Some(_) => {}
            }
        }
    }

    fn report_unknown(&self, path: &[&str], known: &[&str]) {
        let name = path.last().copied().unwrap_or_default();
        self.report(ConfigError::UnknownKey {
            location: self.key_location(path),
            known: known.iter().map(ToString::to_string).collect(),
            nearest: nearest(name, known.iter().copied()).map(str::to_owned),
        });
    }
}

/// Reads the keys of one table.
pub(super) struct TableReader<'a> {
    reader: &'a ConfigReader<'a>,
    path: Vec<&'a str>,
    values: &'a Map<String, Value>,
    keys: &'static [KeySchema],
}

impl<'a> TableReader<'a> {
    /// Parses a key's value with `read`. If `read` returns `None`, records an error stating that the value is
    /// invalid.
    pub(super) fn setting<T>(
        &self,
        key: &'static str,
        read: impl FnOnce(&Value) -> Option<T>,
    ) -> Option<Setting<T>> {
        let value = self.values.get(key)?;
        let location = self.location(key);
        let mut path = self.path.clone();
        path.push(key);
        if self.reader.is_unresolved(&path) {
            return None;
        }
        match read(value) {
            Some(value) => Some(Setting { value, location }),
            None => {
                self.reader.report(ConfigError::Value {
                    location,
                    found: value::describe(&path, value),
                    expected: self.expects(key, Some(value)),
                });
                None
            }
        }
    }

    pub(super) fn value<T>(&self, key: &'static str, read: impl FnOnce(&Value) -> Option<T>) -> Option<T> {
        self.setting(key, read).map(|setting| setting.value)
    }

    /// Parses a string or integer value with `FromStr`.
    pub(super) fn parsed<T: FromStr>(&self, key: &'static str) -> Option<T> {
        self.value(key, |value| {
            let text =
                value::string(value).or_else(|| value::integer(value).map(|number| number.to_string()))?;
            text.parse().ok()
        })
    }

    /// Like [`TableReader::setting`], but records an error if the key is missing.
    pub(super) fn required<T>(
        &self,
        key: &'static str,
        read: impl FnOnce(&Value) -> Option<T>,
    ) -> Option<Setting<T>> {
        if !self.values.contains_key(key) {
            let mut expected = self.expects(key, None);
            if let Some(other) = self.sibling_with(key) {
                expected.push_str(&format!("; did you mean `[{other}]`?"));
            }
            self.reader.report(ConfigError::Missing { location: self.location(key), expected });
        }
        self.setting(key, read)
    }

    /// Finds a sibling table that has a similar name and contains `key`. If such a table exists, the name of
    /// this table is probably misspelled.
    fn sibling_with(&self, key: &str) -> Option<String> {
        let [table, name] = self.path.as_slice() else { return None };
        let ValueKind::Table(all) = &self.reader.tree.get(*table)?.kind else { return None };
        let has_key = |value: &Value| matches!(&value.kind, ValueKind::Table(keys) if keys.contains_key(key));
        let others = all.iter().filter(|(other, value)| other != name && has_key(value));
        nearest(name, others.map(|(other, _)| other.as_str()))
            .map(str::to_owned)
            .map(|other| key_path::format(&[*table, &other]))
    }

    /// Returns a reader for a nested table.
    pub(super) fn table(&self, key: &'static str) -> Option<TableReader<'a>> {
        let mut path = self.path.clone();
        path.push(key);
        let values = self.reader.as_table(self.values.get(key)?, &path)?;
        let schema = self.keys.iter().find(|schema| schema.name == key)?;
        let Kind::Table(keys) = schema.kind else { return None };
        Some(TableReader { reader: self.reader, path, values, keys })
    }

    /// Returns the name of each table nested under `key`, along with a reader for that table.
    pub(super) fn tables(&self, key: &'static str) -> Vec<(&'a str, TableReader<'a>)> {
        let outer = [self.path.as_slice(), &[key]].concat();
        let schema = self.keys.iter().find(|schema| schema.name == key);
        let Some(Kind::Tables(keys)) = schema.map(|schema| schema.kind) else { return Vec::new() };
        let tables = self.values.get(key).and_then(|value| self.reader.as_table(value, &outer));
        let tables = tables.into_iter().flatten().filter_map(|(name, value)| {
            let path = [outer.as_slice(), &[name.as_str()]].concat();
            let values = self.reader.as_table(value, &path)?;
            Some((name.as_str(), TableReader { reader: self.reader, path, values, keys }))
        });
        tables.collect()
    }

    pub(super) fn report(&self, error: ConfigError) {
        self.reader.report(error);
    }

    pub(super) fn location(&self, key: &str) -> Location {
        let mut path = self.path.clone();
        path.push(key);
        self.reader.location(&path)
    }

    /// Returns the location of the value at `path`, which is relative to this table.
    pub(super) fn nested_location(&self, path: &[&str]) -> Location {
        self.reader.location(&[&self.path, path].concat())
    }

    /// Returns the location of a nested key.
    pub(super) fn nested_key_location(&self, path: &[&str]) -> Location {
        self.reader.key_location(&[&self.path, path].concat())
    }

    pub(super) fn table_location(&self) -> Location {
        self.reader.location(&self.path)
    }

    pub(super) fn values(&self) -> &'a Map<String, Value> {
        self.values
    }

    /// Describes the valid values of `key`, with a suggestion if `found` looks like a misspelling.
    fn expects(&self, key: &str, found: Option<&Value>) -> String {
        let schema = self.keys.iter().find(|schema| schema.name == key);
        debug_assert!(schema.is_some(), "`{key}` is read but not in the schema of {:?}", self.path);
        let Some(schema) = schema else { return "a value".to_owned() };
        let mut expected = schema.expects();
        if let (Kind::OneOf(words), Some(found)) = (schema.kind, found.and_then(value::string))
            && let Some(nearest) = nearest(&found, words.iter().copied())
        {
            expected.push_str(&format!("; did you mean \"{nearest}\"?"));
        }
        expected
    }
}

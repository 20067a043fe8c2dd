//! Reads typed values from the merged configuration tree and collects errors.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use config::{Map, Value, ValueKind};
use corriere_core::nearest::nearest;

use super::diagnostics::origin::{self, Base, Substitution};
use super::diagnostics::{
    ConfigError, ConfigErrors, Location, Origin, SourceSpan, SourceText, printable, secret,
};
use super::schema::{self, KeyKind, KeySchema, Shape};
use super::source::file::ConfigFile;
use super::{Preset, key_path, value};
use crate::internal::LocationInternals;
use crate::{named_policy, unsupported};

/// Reads values from the merged configuration tree and collects the errors that it finds.
pub(super) struct ConfigReader<'a> {
    tree: &'a Map<String, Value>,
    files: &'a [ConfigFile],
    environment: &'a HashMap<String, String>,
    /// The keys whose placeholders could not be resolved. These keys already have an error, so
    /// their values are not validated.
    unresolved: Vec<Vec<String>>,
    problems: RefCell<ConfigErrors>,
}

impl<'a> ConfigReader<'a> {
    pub(super) fn new(
        tree: &'a Map<String, Value>,
        files: &'a [ConfigFile],
        environment: &'a HashMap<String, String>,
        unresolved: Vec<Vec<String>>,
        problems: ConfigErrors,
    ) -> Self {
        Self {
            tree,
            files,
            environment,
            unresolved,
            problems: RefCell::new(problems),
        }
    }

    pub(super) fn report(&self, error: ConfigError) {
        self.problems.borrow_mut().push(error);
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
        let nearest = value.or_else(|| {
            (1..path.len())
                .rev()
                .find_map(|length| self.value(&path[..length]))
        });
        let location = match nearest.map(|value| origin::of(value).base) {
            Some(Base::Code) => Location::new(key, Origin::Code),
            Some(Base::Definition(location)) => Location::in_attribute(key, location),
            Some(Base::Variable(name)) => {
                let raw = self.environment.get(name).map_or_default(String::as_str);
                // A table records the variable that created it as its origin. That variable may set
                // a password inside the table, so check the variable's name as well as the value.
                let is_secret = secret::is_secret_name(name)
                    || value.is_some_and(|value| secret::redaction(path, value).is_some());
                let (source, range) = SourceText::variable(name, raw, is_secret);
                let range = if is_key { 0..name.len() } else { range };
                let part = SourceSpan {
                    source: Arc::new(source),
                    range,
                };
                Location::new(
                    key,
                    Origin::Environment {
                        variable: name.to_owned(),
                    },
                )
                .with_span(Some(part))
            }
            Some(Base::File(number)) => self.location_in(self.files.get(number), path, key, is_key),
            None => self.location_in(self.files.first(), path, key, is_key),
        };

        let Some(value) = value else { return location };
        location.with_redaction(secret::redaction(path, value))
    }

    fn location_in(
        &self,
        file: Option<&ConfigFile>,
        path: &[&str],
        key: String,
        is_key: bool,
    ) -> Location {
        let Some(file) = file else {
            return Location::new(key, Origin::Code);
        };
        let range =
            file.positions
                .nearest(path)
                .map(|(position, is_exact)| match is_exact && is_key {
                    true => position.key.clone(),
                    false => position.value.clone(),
                });
        file.named.location(key, range)
    }

    /// Returns a note for each placeholder in `value`, stating which variable, file or key supplied
    /// the substituted text.
    fn notes(&self, value: &Value) -> Vec<String> {
        let note = |substitution: &Substitution<'_>| match substitution {
            Substitution::Variable(name) => {
                format!("substituted from environment variable `{name}`")
            }
            Substitution::File(path) => format!("substituted from file `{path}`"),
            Substitution::Key(key) => {
                let path = key_path::parse(key).unwrap_or_default();
                let path: Vec<&str> = path.iter().map(String::as_str).collect();
                // Do not describe the placeholders inside the referenced key here. They have their
                // own entries in `substitutions`.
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
            let ValueKind::Table(table) = &value.kind else {
                return None;
            };
            value = table.get(*segment)?;
        }
        Some(value)
    }

    /// Returns a reader for the table that contains the top-level tables.
    pub(super) fn root(&self) -> TableReader<'_> {
        TableReader {
            reader: self,
            path: Vec::new(),
            values: Some(self.tree),
            base: None,
        }
    }

    fn has_preset(&self) -> bool {
        let preset = self.value(&["broker", "preset"]).and_then(value::string);
        preset.as_deref() == Some(Preset::ActiveMq.name())
    }

    fn as_table<'v>(&self, value: &'v Value, path: &[&str]) -> Option<&'v Map<String, Value>> {
        if let ValueKind::Table(table) = &value.kind {
            return Some(table);
        }

        self.report(ConfigError::Value {
            location: self.location(path),
            found: describe(path, value),
            expected: match path {
                ["destinations", _] => "a table, { queue = \"…\" } or { topic = \"…\" }".to_owned(),
                [.., named_policy::KEY] => format!("a table, or \"{}\"", named_policy::PATIENT),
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
            let ValueKind::Table(values) = &value.kind else {
                continue;
            };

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

            match keys
                .iter()
                .find(|key| key.name == name)
                .map(|key| &key.kind)
            {
                None => {
                    self.report_unknown(
                        &path,
                        &keys.iter().map(|key| key.name).collect::<Vec<_>>(),
                    );
                }
                Some(KeyKind::Tables(keys)) => {
                    let ValueKind::Table(tables) = &value.kind else {
                        continue;
                    };
                    for (name, value) in tables {
                        if let ValueKind::Table(values) = &value.kind {
                            path.push(name);
                            self.check_table(&path, values, keys);
                            path.pop();
                        }
                    }
                }
                Some(KeyKind::Table(keys)) => {
                    if let ValueKind::Table(values) = &value.kind {
                        self.check_table(&path, values, keys);
                    }
                }
                Some(_) => {}
            }
        }
    }

    fn report_unknown(&self, path: &[&str], known: &[&str]) {
        if let Some(reason) = unsupported::missing_feature(path) {
            return self.report(ConfigError::Invalid {
                location: self.key_location(path),
                reason,
            });
        }
        if let Some(advice) = unsupported::advice(path) {
            let reason = format!("this key is not supported; {advice}");
            return self.report(ConfigError::Invalid {
                location: self.key_location(path),
                reason,
            });
        }

        let name = path.last().copied().unwrap_or_default();
        let nearest = nearest(name, known.iter().copied());
        // Under `[destinations]`, a misplaced line such as `broker.data_directory = "data"` looks
        // like the definition of a destination.
        let table = if let ["destinations", destination, _] = path {
            destination
        } else {
            name
        };
        if let Some(mut reason) = unsupported::misplaced_table(table) {
            reason.extend(nearest.map(|nearest| format!("; or did you mean `{nearest}`?")));
            return self.report(ConfigError::Invalid {
                location: self.key_location(path),
                reason,
            });
        }

        self.report(ConfigError::UnknownKey {
            location: self.key_location(path),
            known: known.iter().map(ToString::to_string).collect(),
            nearest: nearest.map(str::to_owned),
        });
    }
}

/// Reads the keys of one table.
#[derive(Clone)]
pub struct TableReader<'a> {
    reader: &'a ConfigReader<'a>,
    path: Vec<&'a str>,
    /// `None` if the table is absent.
    values: Option<&'a Map<String, Value>>,
    /// The table from which unset keys are inherited.
    base: Option<Box<TableReader<'a>>>,
}

impl fmt::Debug for TableReader<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The values may be secret.
        f.debug_struct("TableReader")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl<'a> TableReader<'a> {
    /// Makes this table and its nested tables inherit their unset keys from `base`.
    pub fn inheriting(self, base: Option<Self>) -> Self {
        Self {
            base: base.map(Box::new),
            ..self
        }
    }

    /// Returns the last segment of the table's path.
    pub fn name(&self) -> String {
        self.path.last().copied().unwrap_or_default().to_owned()
    }

    /// Returns the value that this table sets for `key`, ignoring inherited values.
    pub fn get(&self, key: &str) -> Option<&'a Value> {
        self.values?.get(key)
    }

    /// Iterates over the keys and values that this table sets, ignoring inherited values.
    pub fn entries(&self) -> impl Iterator<Item = (&'a String, &'a Value)> {
        self.values.into_iter().flatten()
    }

    /// Returns the table that supplies the value of `key`.
    fn owner(&self, key: &str) -> &Self {
        match &self.base {
            Some(base) if self.get(key).is_none() && base.get(key).is_some() => base,
            _ => self,
        }
    }

    fn path_to(&self, key: &'a str) -> Vec<&'a str> {
        [self.path.as_slice(), &[key]].concat()
    }

    /// Parses the value of `key`, and reports an error if the value is invalid or missing.
    ///
    /// Falls back to the default even after an error, so that validation can continue.
    pub fn value<T>(&self, key: &KeySchema, parse: impl Fn(&Value) -> Option<T>) -> Option<T> {
        let owner = self.owner(key.name);
        match owner.get(key.name) {
            // The placeholder that could not be resolved has been reported.
            Some(_) if self.reader.is_unresolved(&owner.path_to(key.name)) => {}
            Some(value) => match parse(value) {
                Some(parsed) if key.admits(value) => return Some(parsed),
                _ => owner.reject(key),
            },
            None if key.is_required() => self.report_missing(key),
            None => {}
        }

        // The default of an optional key applies only after inheritance. A key without a default
        // can still get a value from the preset.
        if key.is_optional && key.default.is_some() {
            return None;
        }
        parse(&key.default_value(self.reader.has_preset())?)
    }

    /// Reports that the value of `key` is invalid, with a suggestion if it looks like a
    /// misspelling.
    pub fn reject(&self, key: &KeySchema) {
        let Some(value) = self.get(key.name) else {
            return;
        };

        let mut expected = key.expected();
        if let (KeyKind::OneOf(words), Some(found)) = (key.kind, value::string(value))
            && let Some(nearest) = nearest(&found, words.iter().copied())
        {
            expected.push_str(&format!("; did you mean \"{nearest}\"?"));
        }

        let found = describe(&self.path_to(key.name), value);
        self.report(ConfigError::Value {
            location: self.location(key.name),
            found,
            expected,
        });
    }

    fn report_missing(&self, key: &KeySchema) {
        let mut expected = key.expected();
        if let Some(other) = self.sibling_with(key.name) {
            expected.push_str(&format!("; did you mean `[{other}]`?"));
        }
        self.report(ConfigError::Missing {
            location: self.location(key.name),
            expected,
        });
    }

    /// Finds a sibling table that has a similar name and contains `key`. If such a table exists,
    /// the name of this table is probably misspelled.
    fn sibling_with(&self, key: &str) -> Option<String> {
        let [table, name] = self.path.as_slice() else {
            return None;
        };
        let ValueKind::Table(all) = &self.reader.tree.get(*table)?.kind else {
            return None;
        };
        let has_key =
            |value: &Value| matches!(&value.kind, ValueKind::Table(keys) if keys.contains_key(key));
        let others = all
            .iter()
            .filter(|(other, value)| other != name && has_key(value));
        nearest(name, others.map(|(other, _)| other.as_str()))
            .map(str::to_owned)
            .map(|other| key_path::format(&[*table, &other]))
    }

    /// Returns a reader for a nested table, if it is present and valid.
    pub fn table(&self, key: &'a str) -> Option<Self> {
        let base = self.base.as_ref().and_then(|base| base.table(key));
        let Some(value) = self.get(key) else {
            return base;
        };
        let values = self.reader.as_table(value, &self.path_to(key))?;
        Some(
            Self {
                values: Some(values),
                ..self.empty_table(key)
            }
            .inheriting(base),
        )
    }

    /// Returns a reader for a nested table that is absent.
    pub fn empty_table(&self, key: &'a str) -> Self {
        Self {
            reader: self.reader,
            path: self.path_to(key),
            values: None,
            base: None,
        }
    }

    /// Returns a reader for each of the named tables under `key`.
    pub fn tables(&self, key: &'a str) -> Vec<Self> {
        let Some(outer) = self.table(key) else {
            return Vec::new();
        };
        outer
            .entries()
            .filter_map(|(name, _)| outer.table(name))
            .collect()
    }

    pub fn report(&self, error: ConfigError) {
        self.reader.report(error);
    }

    /// Returns the location of the value of `key`, which may be inherited.
    pub fn location(&self, key: &str) -> Location {
        self.owner(key).nested_location(&[key])
    }

    /// Returns the location of the value at `path`, which is relative to this table.
    pub fn nested_location(&self, path: &[&str]) -> Location {
        self.reader.location(&[&self.path, path].concat())
    }

    /// Returns the location of a nested key.
    pub fn nested_key_location(&self, path: &[&str]) -> Location {
        self.reader.key_location(&[&self.path, path].concat())
    }

    pub fn table_location(&self) -> Location {
        self.reader.location(&self.path)
    }
}

/// Describes the value at `path` for an error message of the form "KEY is …". Secrets are masked.
fn describe(path: &[&str], value: &Value) -> String {
    let is_empty = matches!(&value.kind, ValueKind::String(text) if text.is_empty());
    if !is_empty && let Some(hidden) = secret::redaction(path, value) {
        return hidden;
    }

    match &value.kind {
        ValueKind::Nil => "empty".to_owned(),
        ValueKind::String(text) => format!("\"{}\"", printable(&secret::mask_passwords(text))),
        ValueKind::Table(_) => "a table".to_owned(),
        ValueKind::Array(items) if items.len() <= 3 => {
            let items: Vec<_> = items
                .iter()
                .map(|item| describe(path, item).replace('`', ""))
                .collect();
            format!("`[{}]`", items.join(", "))
        }
        ValueKind::Array(_) => "a list".to_owned(),
        _ => format!("`{value}`"),
    }
}

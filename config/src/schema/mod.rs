//! The configuration schema, with each key's type, default and description. `#[derive(Table)]`
//! generates it.
//!
//! The schema is used to validate the configuration, and to generate `docs/configuration.schema.json` and the
//! tables in `docs/configuration.md`. Regenerate both files with
//! `CONFIG_DOCS=overwrite cargo test -p corriere-config schema`.

mod json;
mod kind;
#[cfg(test)]
mod markdown;
#[cfg(test)]
mod tests;

use config::Value;
pub use json::json_schema;
pub use kind::Kind;
use linkme::distributed_slice;

use crate::field::Field;
use crate::value;

/// The schemas of all top-level tables. Each schema is registered by `#[table(name = "…")]`.
#[distributed_slice]
pub static TABLES: [TableSchema];

/// The schema of a top-level table.
#[derive(Debug)]
pub struct TableSchema {
    pub name: &'static str,
    pub shape: Shape,
    /// Description in Markdown.
    pub description: &'static str,
    pub keys: &'static [KeySchema],
}

/// The layout of a top-level table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// One table with fixed keys: `[broker]`.
    Single,
    /// Sub-tables with user-defined names and fixed keys: `[templates.order_template]`.
    Named,
    /// Like `Named`, but also allows user-defined keys: `[beans.mailer]`.
    Open,
}

#[derive(Clone, Copy, Debug)]
pub struct KeySchema {
    pub name: &'static str,
    pub kind: Kind,
    /// Description in Markdown.
    pub description: &'static str,
    /// The default value in TOML syntax. `None` if the key has no default or if `description` explains the
    /// default.
    pub default: Option<&'static str>,
    /// The default value under the `activemq` preset, if it differs from `default`.
    pub activemq: Option<&'static str>,
    /// The equivalent Spring Boot property or ActiveMQ option, in Markdown.
    pub equivalent: Option<&'static str>,
    /// Whether the field is an `Option`, which stays `None` instead of getting the default.
    pub(crate) is_optional: bool,
    /// Whether an unset value comes from another table instead of from a default.
    is_inherited: bool,
    /// A custom description of the valid values, for error messages. If `None`, the description is derived
    /// from `kind`.
    expects: Option<&'static str>,
    check: Option<fn(&str) -> bool>,
}

/// `#[derive(Table)]` calls one of these methods for each option in `#[key(…)]`.
impl KeySchema {
    pub(crate) const fn new<T: Field>(name: &'static str, description: &'static str) -> Self {
        Self {
            name,
            kind: T::KIND,
            description,
            default: None,
            activemq: None,
            equivalent: None,
            is_optional: T::IS_OPTIONAL,
            is_inherited: false,
            expects: None,
            check: None,
        }
    }

    pub(crate) const fn default(self, toml: &'static str) -> Self {
        Self { default: Some(toml), ..self }
    }

    pub(crate) const fn activemq(self, toml: &'static str) -> Self {
        Self { activemq: Some(toml), ..self }
    }

    pub(crate) const fn equivalent(self, equivalent: &'static str) -> Self {
        Self { equivalent: Some(equivalent), ..self }
    }

    pub(crate) const fn expects(self, expects: &'static str) -> Self {
        Self { expects: Some(expects), ..self }
    }

    pub(crate) const fn inherited(self) -> Self {
        Self { default: None, activemq: None, is_inherited: true, ..self }
    }

    pub(crate) const fn kind(self, kind: Kind) -> Self {
        Self { kind, ..self }
    }

    pub(crate) const fn refers_to(self, component: &'static str) -> Self {
        self.kind(Kind::Name(component))
    }

    pub(crate) const fn min(self, min: i64) -> Self {
        self.kind(match self.kind {
            Kind::Integer { max, .. } => Kind::Integer { min, max },
            Kind::Size { max, .. } => Kind::Size { min: min as u64, max },
            _ => panic!("only an integer or a size has a minimum"),
        })
    }

    pub(crate) const fn max(self, max: i64) -> Self {
        self.kind(match self.kind {
            Kind::Integer { min, .. } => Kind::Integer { min, max },
            Kind::Size { min, .. } => Kind::Size { min, max: Some(max as u64) },
            _ => panic!("only an integer or a size has a maximum"),
        })
    }

    pub(crate) const fn positive(self) -> Self {
        match self.kind {
            Kind::Duration { .. } => self.kind(Kind::Duration { may_be_zero: false }),
            _ => self.min(1),
        }
    }

    pub(crate) const fn check(self, check: fn(&str) -> bool) -> Self {
        Self { check: Some(check), ..self }
    }

    pub(crate) const fn non_empty(self) -> Self {
        self.kind(Kind::Text("a non-empty string")).check(|text| !text.is_empty())
    }
}

impl KeySchema {
    #[must_use]
    pub fn is_required(&self) -> bool {
        let is_table = matches!(self.kind, Kind::Table(_) | Kind::Tables(_));
        !is_table && !self.is_optional && !self.is_inherited && self.default.is_none()
    }

    /// Returns the keys of a nested table as they are documented: without defaults if the table is inherited.
    #[must_use]
    pub fn nested_keys(&self) -> Vec<Self> {
        match self.kind {
            Kind::Table(keys) | Kind::Tables(keys) if self.is_inherited => {
                keys.iter().map(|key| key.inherited()).collect()
            }
            Kind::Table(keys) | Kind::Tables(keys) => keys.to_vec(),
            _ => Vec::new(),
        }
    }

    pub(crate) fn default_value(&self, has_preset: bool) -> Option<Value> {
        let text = if has_preset { self.activemq.or(self.default) } else { self.default };
        // A test ensures that all defaults are valid values, and valid as both TOML and JSON.
        serde_json::from_str(text?).ok()
    }

    /// Returns whether `value` meets the conditions in `#[key(…)]`.
    pub(crate) fn admits(&self, value: &Value) -> bool {
        match self.check {
            Some(check) => value::string(value).is_some_and(|text| check(&text)),
            None => self.kind.admits(value),
        }
    }

    /// Describes the valid values, for the "expected …" part of an error message.
    pub(crate) fn expected(&self) -> String {
        self.expects.map_or_else(|| self.kind.expects(), str::to_owned)
    }
}

pub(crate) const fn total_length(parts: &[&[KeySchema]]) -> usize {
    match parts {
        [] => 0,
        [first, rest @ ..] => first.len() + total_length(rest),
    }
}

/// Joins the keys of a table's fields at compile time. `N` is their [`total_length`].
pub(crate) const fn concat<const N: usize>(mut parts: &[&[KeySchema]]) -> [KeySchema; N] {
    let (mut keys, mut length) = ([parts[0][0]; N], 0);
    while let [part, rest @ ..] = parts {
        let (_, free) = keys.split_at_mut(length);
        free.split_at_mut(part.len()).0.copy_from_slice(part);
        (parts, length) = (rest, length + part.len());
    }
    keys
}

/// Marks all `N` keys as inherited at compile time.
pub(crate) const fn inherited<const N: usize>(keys: &[KeySchema]) -> [KeySchema; N] {
    let (mut keys, mut index) = (concat::<N>(&[keys]), 0);
    while index < N {
        keys[index] = keys[index].inherited();
        index += 1;
    }
    keys
}

/// Returns the names of all top-level tables, sorted so that the result does not depend on link order.
pub(crate) fn table_names() -> Vec<&'static str> {
    let mut names: Vec<_> = TABLES.iter().map(|table| table.name).collect();
    names.sort_unstable();
    names
}

#[must_use]
pub fn table(name: &str) -> Option<&'static TableSchema> {
    TABLES.iter().find(|table| table.name == name)
}

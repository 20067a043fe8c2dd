//! The configuration schema, with each key's type, default and description. `#[derive(Table)]`
//! generates it.
//!
//! The schema is used to validate the configuration, and to generate
//! `docs/configuration.schema.json` and the tables in `docs/configuration.md`. Regenerate both
//! files with `CONFIG_DOCS=overwrite cargo test --test framework schema::`.

mod json;
mod key;

pub use json::json_schema;
pub use key::{KeyKind, KeySchema, size};
use linkme::distributed_slice;

/// The schemas of all top-level tables. Each schema is registered by `#[table(name = "…")]`.
#[distributed_slice]
pub static TABLES: [TableSchema];

/// A reference that prevents the linker from removing a schema from [`TABLES`].
///
/// The GNU linker for Windows discards the elements of the slice that nothing refers to
/// (<https://github.com/dtolnay/linkme/issues/25>). It keeps values that are registered with
/// `inventory`, so the reference is registered that way.
#[cfg(all(windows, target_env = "gnu"))]
#[derive(Debug)]
pub struct LinkerRoot {
    pub _schema: &'static TableSchema,
}

#[cfg(all(windows, target_env = "gnu"))]
inventory::collect!(LinkerRoot);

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

pub const fn total_length(parts: &[&[KeySchema]]) -> usize {
    match parts {
        [] => 0,
        [first, rest @ ..] => first.len() + total_length(rest),
    }
}

/// Joins the keys of a table's fields at compile time. `N` is their [`total_length`].
pub const fn concat<const N: usize>(mut parts: &[&[KeySchema]]) -> [KeySchema; N] {
    let mut keys = [parts[0][0]; N];
    let mut length = 0;
    while let [part, rest @ ..] = parts {
        let (_, free) = keys.split_at_mut(length);
        free.split_at_mut(part.len()).0.copy_from_slice(part);
        parts = rest;
        length += part.len();
    }
    keys
}

/// Marks all `N` keys as inherited at compile time.
pub const fn inherited<const N: usize>(keys: &[KeySchema]) -> [KeySchema; N] {
    let mut keys = concat::<N>(&[keys]);
    let mut index = 0;
    while index < N {
        keys[index] = keys[index].inherited();
        index += 1;
    }
    keys
}

/// Returns the names of all top-level tables, sorted so that the result does not depend on link
/// order.
pub fn table_names() -> Vec<&'static str> {
    let mut names: Vec<_> = TABLES.iter().map(|table| table.name).collect();
    names.sort_unstable();
    names
}

#[must_use]
pub fn table(name: &str) -> Option<&'static TableSchema> {
    TABLES.iter().find(|table| table.name == name)
}

//! Top-level tables that other crates declare, such as `[broker]`.

use corriere_core::cargo_feature;

use crate::reader::TableReader;
use crate::{Configuration, EffectiveConfig, schema};

/// The hooks of a table that `#[derive(Table)]` declares in another crate. Register it with `inventory::submit!`.
#[derive(Debug)]
pub struct ExternalTable {
    /// Reads the table from the root, after the built-in tables, and stores it with [`Configuration::set_table`].
    pub read: fn(&mut Configuration, &TableReader<'_>),
    /// Corrects the listed defaults that depend on other keys.
    pub list: fn(&Configuration, &mut EffectiveConfig),
    /// Returns what to use instead of the unknown key at a path, if people are likely to look for that key.
    pub advice: fn(&[&str]) -> Option<&'static str>,
}

inventory::collect!(ExternalTable);

pub(crate) fn tables() -> impl Iterator<Item = &'static ExternalTable> {
    inventory::iter::<ExternalTable>()
}

/// Says which Cargo feature to enable, if `path` is a table of Corriere that the program was built without.
pub(crate) fn missing_feature(path: &[&str]) -> Option<String> {
    let is_missing = path == ["broker"] && schema::table("broker").is_none();
    is_missing.then(|| format!("the embedded broker {}", cargo_feature::required("embedded")))
}

//! Top-level tables that other crates declare, such as `[broker]`.

use super::Configuration;
use crate::EffectiveConfig;
use crate::reader::TableReader;

/// The hooks of a table that `#[derive(Table)]` declares in another crate. Register it with `inventory::submit!`.
#[derive(Debug)]
pub struct ExternalTable {
    /// Reads the table from the root, after the built-in tables, and stores it with [`Configuration::set_table`].
    pub read: fn(&mut Configuration, &TableReader<'_>),
    /// Corrects the listed defaults that depend on other keys.
    pub list: fn(&Configuration, &mut EffectiveConfig),
}

inventory::collect!(ExternalTable);

pub(crate) fn tables() -> impl Iterator<Item = &'static ExternalTable> {
    inventory::iter::<ExternalTable>()
}

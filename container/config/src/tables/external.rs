//! Top-level tables that other crates declare, such as `[broker]`.

use super::Configuration;
use crate::EffectiveConfig;
use crate::reader::TableReader;

/// The functions that read and display a table that another crate declares with `#[derive(Table)]`.
///
/// Register an `ExternalTable` with `inventory::submit!`.
#[derive(Debug)]
pub struct ExternalTable {
    /// Reads the table from the root of the configuration, and stores it with
    /// [`Configuration::set_table`]. This function is called after the built-in tables have been
    /// read.
    pub read: fn(&mut Configuration, &TableReader<'_>),
    /// Corrects the defaults that the effective configuration shows, for keys whose default depends
    /// on other keys.
    pub list: fn(&Configuration, &mut EffectiveConfig),
}

inventory::collect!(ExternalTable);

pub(crate) fn tables() -> impl Iterator<Item = &'static ExternalTable> {
    inventory::iter::<ExternalTable>()
}

//! The store settings of a `[broker]` table that names no store.

use std::borrow::Cow;

use corriere_config::internal::LocationInternals;
use corriere_config::{Location, Setting};

use super::EmbeddedBrokerConfig;

pub(crate) const DEFAULT_DATA_DIRECTORY: &str = "data";
/// An idle journal takes about four and a half segments, which must suit a first program.
const SEGMENT_BYTES: u64 = 4 << 20;

/// Returns `table` with the default store, if `is_allowed`, and if the table neither names a store
/// nor sets `persistent = false`.
///
/// A standby and a member of a cluster never get it. Each of them would take a directory of its
/// own for the shared store, and become a master.
pub(crate) fn with_default_store(
    table: &EmbeddedBrokerConfig,
    is_allowed: bool,
) -> Cow<'_, EmbeddedBrokerConfig> {
    let has_chosen = table.has_store() || table.persistent == Some(false);
    if !is_allowed || has_chosen || table.standby || table.replication.is_some() {
        return Cow::Borrowed(table);
    }

    let mut table = table.clone();
    table.has_default_store = true;
    table.data_directory = Some(Setting {
        value: DEFAULT_DATA_DIRECTORY.into(),
        location: Location::in_code("broker.data_directory"),
    });
    if table.store.explicit.get("max_file_length").is_none() {
        table.store.max_file_length = table.store.max_file_length.min(SEGMENT_BYTES);
    }
    Cow::Owned(table)
}

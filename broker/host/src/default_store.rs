//! The journal of an embedded broker whose configuration names no store.

use std::borrow::Cow;
use std::fs;
use std::path::Path;

use corriere_config::internal::{ConfigErrorInternals, LocationInternals};
use corriere_config::{ConfigError, ConfigErrors, Location, Setting};

use crate::config::{EmbeddedBrokerConfig, GENERATED_SUBDIRECTORY};
use crate::settings::local_journal;

const DATA_DIRECTORY: &str = "data";
/// An idle journal takes about four and a half segments, which must suit a first program.
const SEGMENT_BYTES: u64 = 4 << 20;
const IGNORE_EVERYTHING: &str = "*\n";

/// Returns `table` with the default store, if `is_allowed`, and if the table neither names a store
/// nor sets `persistent = false`.
///
/// A standby and a member of a cluster never get it. Each of them would take a directory of its
/// own for the shared store, and become a master.
pub(crate) fn apply(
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
        value: DATA_DIRECTORY.into(),
        location: Location::in_code("broker.data_directory"),
    });
    if table.store.explicit.get("max_file_length").is_none() {
        table.store.max_file_length = table.store.max_file_length.min(SEGMENT_BYTES);
    }
    Cow::Owned(table)
}

/// Rejects a process that only sends, if its messages would stay in a store that nobody chose.
pub(crate) fn check_sender(table: &EmbeddedBrokerConfig, problems: &mut ConfigErrors) {
    if table.has_default_store && !table.has_remote_clients() {
        let reason = "this process only sends, but to an embedded broker that no other process \
            can reach; set `connection_factories.default.url` to the broker of the listeners, or \
            `broker.data_directory` to the directory of a service that is stopped meanwhile";
        let location = Location::in_code("application.send_only");
        problems.push(ConfigError::invalid(location, reason.to_owned()));
    }
}

/// Keeps the journal's `directory` out of git. Its parent can hold the project's own files.
pub(crate) fn hide_from_git(directory: &Path) {
    let file = directory.join(".gitignore");
    // The file is empty if a crash or a full disk has interrupted an earlier attempt.
    let is_written = fs::metadata(&file).is_ok_and(|file| file.len() > 0);
    // A failure must not stop the startup, because only consumers can free a full disk.
    if !is_written && let Err(error) = fs::write(&file, IGNORE_EVERYTHING) {
        tracing::warn!(%error, "cannot write {}", file.display());
    }
}

/// Warns if the default store exists, but the broker of `table` has been given another store.
///
/// Another process may use the default store, so it is never opened here.
pub(crate) fn warn_if_left_behind(table: &EmbeddedBrokerConfig) {
    let default = Path::new(DATA_DIRECTORY).join(GENERATED_SUBDIRECTORY);
    let Ok(default) = default.canonicalize() else {
        return;
    };
    let used = local_journal(table).and_then(|journal| journal.directory.canonicalize().ok());
    if table.has_store() && used.as_ref() != Some(&default) && default.join("journal").is_dir() {
        tracing::warn!(
            "the embedded broker does not use the queues in {}; unless another process uses them, \
             set `broker.data_directory = {DATA_DIRECTORY:?}` and `broker.name = \
             {GENERATED_SUBDIRECTORY:?}` to get their messages back, or delete that directory",
            default.display()
        );
    }
}

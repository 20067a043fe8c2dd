//! Checks and tidies the journal of an embedded broker whose configuration names no store.

use std::fs;
use std::path::Path;

use corriere_config::internal::{ConfigErrorInternals, LocationInternals};
use corriere_config::{ConfigError, ConfigErrors, Location};

use crate::config::{DEFAULT_DATA_DIRECTORY, EmbeddedBrokerConfig, GENERATED_SUBDIRECTORY};
use crate::settings::local_journal;

const IGNORE_EVERYTHING: &str = "*\n";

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
    let default = Path::new(DEFAULT_DATA_DIRECTORY).join(GENERATED_SUBDIRECTORY);
    let Ok(default) = default.canonicalize() else {
        return;
    };
    let used = local_journal(table).and_then(|journal| journal.directory.canonicalize().ok());
    if table.has_store() && used.as_ref() != Some(&default) && default.join("journal").is_dir() {
        tracing::warn!(
            "the embedded broker does not use the queues in {}; unless another process uses them, \
             set `broker.data_directory = {DEFAULT_DATA_DIRECTORY:?}` and `broker.name = \
             {GENERATED_SUBDIRECTORY:?}` to get their messages back, or delete that directory",
            default.display()
        );
    }
}

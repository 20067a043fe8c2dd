//! What the test kit may do to the SQL features beyond the public API.

use std::path::PathBuf;

use corriere_container::application::{Application, ApplicationBuilder};
use corriere_container::harness;

use super::defaults::{SAGA_DATABASE_KEY, needs_saga_database, saga_database_url};
use crate::saga::{SagaStore, assume_caught_up};

/// If the application has sagas but no data source, puts their database into the directory that `directory` returns.
pub fn place_saga_database(
    builder: ApplicationBuilder,
    directory: impl FnOnce() -> PathBuf,
) -> ApplicationBuilder {
    if !needs_saga_database(&harness::listeners(&builder), harness::document(&builder)) {
        return builder;
    }
    builder.set(SAGA_DATABASE_KEY, saga_database_url(&directory()))
}

/// Lets the sagas fire their due timeouts at once. The listeners must be idle, which the application would conclude only
/// after waiting.
pub fn assume_sagas_caught_up(application: &Application) {
    for store in application.beans().all::<SagaStore>() {
        assume_caught_up(&store, &application.listener_registry());
    }
}

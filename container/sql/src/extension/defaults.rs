//! The data source that an application gets if it defines none.

use std::path::Path;

use corriere_config::Document;
use corriere_container::application::ConfigNotice;
use corriere_container::extension::Draft;
use corriere_container::listener::ListenerDef;

/// The URL of the data source that an application gets if it has sagas but no data source.
pub(super) const SAGA_DATABASE_KEY: &str = "data_sources.sagas.url";

pub(super) fn add(draft: &mut Draft<'_>) {
    if needs_saga_database(draft.listeners, &draft.document) {
        let provider = draft.document.read_partial(draft.listener_ids).0.local_provider;
        let directory = provider.and_then(|provider| provider.data_directory);
        let url = saga_database_url(&directory.unwrap_or_default());
        draft.document.set(SAGA_DATABASE_KEY, url.clone());
        draft.notices.push(ConfigNotice::default_saga_database(url));
    }
}

/// Returns whether the application has sagas but no data source.
pub(super) fn needs_saga_database(listeners: &[ListenerDef], document: &Document) -> bool {
    listeners.iter().any(|listener| listener.saga.is_some()) && !document.contains(&["data_sources"])
}

/// Returns the default value of [`SAGA_DATABASE_KEY`], for a database in `directory`.
pub(super) fn saga_database_url(directory: &Path) -> String {
    let path = directory.join("sagas.db").display().to_string();
    format!("sqlite:{}", path.replace('%', "%25").replace('?', "%3F").replace('#', "%23"))
}

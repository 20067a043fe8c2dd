//! Helpers for starting applications from a TOML configuration.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use corriere::config::Document;
use corriere::service::{Selection, Service, State};
use corriere::{Application, ApplicationBuilder};
use corriere_container::internal::ApplicationBuilderInternals;

/// Returns a builder for an application that keeps its messages in memory, unless `document` names
/// a store.
///
/// [`Application::from_document`] would create the default store in the repository.
pub fn application_from(document: Document) -> ApplicationBuilder {
    Application::from_document(document).without_default_store()
}

/// Returns a builder for an application that has the configuration `config` and no listeners.
pub fn application_builder(config: &str) -> ApplicationBuilder {
    application_from(Document::from_text("config.toml", config).unwrap()).listeners([])
}

/// Starts an application that has the configuration `config` and no listeners.
pub async fn start_application(config: &str) -> Application {
    application_builder(config).start().await.unwrap()
}

/// Shortens the selection of a listener's dead letters.
pub trait DeadLettersOf {
    /// Selects all dead letters of `listener`, which must exist.
    fn dead(&self, listener: &str) -> Selection;
}

impl DeadLettersOf for Service {
    fn dead(&self, listener: &str) -> Selection {
        self.listener(listener).unwrap().messages(State::Dead)
    }
}

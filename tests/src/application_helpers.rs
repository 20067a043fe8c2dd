//! Helpers for starting applications from a TOML configuration.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use corriere::config::Document;
use corriere::service::{Selection, Service, State};
use corriere::{Application, ApplicationBuilder};

/// Returns a builder for an application that has the configuration `config` and no listeners.
pub fn application_builder(config: &str) -> ApplicationBuilder {
    Application::from_document(Document::from_text("config.toml", config).unwrap()).listeners([])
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

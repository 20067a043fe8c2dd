//! Tests of configuration parsing, validation and error messages.

mod check;
mod connection_factories;
mod environment;
mod invalid;
mod listeners;
mod placeholders;
mod precedence;
mod secrets;
mod snapshot_cases;
mod valid;

use corriere::config::{ConfigError, Document};
use corriere_broker_host::config::EmbeddedBrokerConfig;
use corriere_config::internal::DocumentInternals;
use corriere_container::config::Configuration;

trait BrokerTable {
    fn broker(&self) -> Option<EmbeddedBrokerConfig>;
}

impl BrokerTable for Configuration {
    fn broker(&self) -> Option<EmbeddedBrokerConfig> {
        EmbeddedBrokerConfig::of(self)
    }
}

/// Parses `text` as the configuration of an application whose only listener is `on_order`. No
/// environment overrides are applied.
fn read(text: &str) -> Result<Configuration, ConfigError> {
    Document::from_text("config.toml", text)?.read(&["on_order"])
}

/// Parses the configuration `text` and returns the first line of each error. Panics if the
/// configuration is valid.
fn errors(text: &str) -> Vec<String> {
    first_lines(&read(text).expect_err(text))
}

fn first_lines(error: &ConfigError) -> Vec<String> {
    error
        .errors()
        .iter()
        .map(|error| {
            error
                .to_string()
                .lines()
                .next()
                .unwrap_or_default()
                .to_owned()
        })
        .collect()
}

//! Application lifecycle tests with the embedded broker.

mod acceptors;
mod admin;
mod auto_configuration;
mod bean_names;
mod bean_order;
mod beans;
mod broker_availability;
mod broker_names;
mod converter_beans;
mod data_directory;
mod default_store;
mod deletion;
mod durable_listeners;
mod flow_control;
mod group_inheritance;
mod handler_errors;
mod handler_signatures;
mod health;
mod lifecycle;
mod listener_forms;
mod listeners;
mod log_limits;
mod message_size;
mod recovery;
mod remote_delivery;
mod routing;
mod shutdown;
mod stop_from_handler;
mod templates_in_handlers;
mod test_harness;
mod test_harness_order;

use corriere::config::Document;
use corriere::{ApplicationBuilder, Error};
use corriere_tests::application_helpers::application_from;

/// Creates an application builder from the TOML configuration `text`. Environment variables are
/// ignored.
fn application(text: &str) -> ApplicationBuilder {
    application_from(
        Document::from_text("config.toml", text).unwrap_or_else(|error| panic!("{error}")),
    )
}

/// Starts the application and returns the first line of each startup error. Panics if startup
/// succeeds.
async fn startup_errors(builder: ApplicationBuilder) -> Vec<String> {
    let first_line = |text: String| text.lines().next().unwrap_or_default().to_owned();
    match builder.start().await {
        Ok(_) => panic!("startup should have failed"),
        Err(Error::Config(error)) => error
            .errors()
            .iter()
            .map(|error| first_line(error.to_string()))
            .collect(),
        Err(other) => vec![first_line(other.to_string())],
    }
}

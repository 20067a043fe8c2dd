//! Error messages for invalid listen addresses.

use corriere_broker_net::BindError;
use corriere_config::internal::{ConfigErrorInternals, LocationInternals};
use corriere_config::{ConfigError, Location};
use corriere_core::cargo_feature;
use corriere_core::url_option::UrlOptionError;

/// Returns the error for the invalid listen address at `location`.
pub(crate) fn invalid_address(location: Location, error: &BindError) -> ConfigError {
    let description = describe_bind_error(&location, error);
    ConfigError::listen(location, description)
}

/// Formats a bind error for display directly after `location`, the place where the address was
/// configured. The listen address is redacted if it may contain a secret.
pub(crate) fn describe_bind_error(location: &Location, error: &BindError) -> String {
    match location.redaction() {
        None => format!(": {error}"),
        Some(hidden) => format!(" is {hidden}; {}", redacted_bind_error(error)),
    }
}

/// Formats a bind error, leaving the listen address out of the message.
fn redacted_bind_error(error: &BindError) -> String {
    match error {
        BindError::Scheme {
            nearest: Some(nearest),
            ..
        } => {
            format!("unsupported scheme; did you mean `{nearest}`?")
        }
        BindError::Feature { feature, .. } => {
            format!("the protocol {}", cargo_feature::required(feature))
        }
        BindError::Options(error) => redacted_option_error(error),
        BindError::NotLoopback { .. } => {
            "cannot listen on a non-loopback address without authentication; expected a loopback \
             address such as `tcp://127.0.0.1:61616`"
                .to_owned()
        }
        BindError::Tls { reason, .. } => (*reason).to_owned(),
        BindError::Io { error, .. } => {
            format!(
                "cannot bind: {}",
                corriere_broker_net::describe_bind_error(error)
            )
        }
        _ => "expected addresses such as `tcp://127.0.0.1:61616`".to_owned(),
    }
}

fn redacted_option_error(error: &UrlOptionError) -> String {
    match error {
        UrlOptionError::Unknown {
            nearest: Some(nearest),
            ..
        } => {
            format!("unknown option; did you mean `{nearest}`?")
        }
        UrlOptionError::Duplicate { option, .. } => {
            format!("duplicate option `{option}`")
        }
        UrlOptionError::Value {
            option, expected, ..
        } => format!("option `{option}` must be {expected}"),
        _ => "unknown option".to_owned(),
    }
}

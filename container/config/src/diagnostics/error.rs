//! Configuration errors.

use std::collections::HashSet;
use std::error::Error as StdError;
use std::path::PathBuf;

use corriere_core::nearest::{did_you_mean_inline, nearest};
use easy_ext::ext;
use thiserror::Error;

use super::location::{Location, Origin, Setting};
use crate::destinations::UnknownDestination;
use crate::internal::LocationInternals;

/// A configuration error, with its source location.
// thiserror does not return an `r#source` field from `source()`. The message already includes it.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// There is no `config.toml`.
    ///
    /// This error never appears alone. It is reported only together with an error about something
    /// that the file could have defined.
    #[error(
        "there is no configuration file `{}`; if you have one, start the program in its directory or set `CORRIERE_CONFIG`",
        path.display()
    )]
    #[non_exhaustive]
    MissingFile {
        /// Where the file was looked for.
        path: PathBuf,
    },
    /// The file cannot be read.
    #[error("cannot read configuration file `{}`: {source}", path.display())]
    #[non_exhaustive]
    Unreadable {
        /// The file path.
        path: PathBuf,
        /// The underlying error.
        r#source: std::io::Error,
    },
    /// The file is not valid UTF-8.
    #[error("{origin}: invalid UTF-8; TOML files must be UTF-8 encoded")]
    #[non_exhaustive]
    NotUtf8 {
        /// The position of the first invalid byte.
        origin: Origin,
    },
    /// The file is not valid TOML.
    #[error("{} is not valid TOML: {message}{}", location.origin(), location.excerpt())]
    #[non_exhaustive]
    Syntax {
        /// The position of the syntax error in the file. No configuration key is included, because
        /// the file could not be parsed.
        location: Location,
        /// The parser's error message.
        message: String,
    },
    /// An active profile has no configuration file.
    #[error(
        "profile `{profile}` (from `CORRIERE_PROFILE`) has no configuration file: expected `{}`{}; {}{}",
        path.display(), did_you_mean_inline(nearest.as_deref()), known_names("available", known), location.excerpt()
    )]
    #[non_exhaustive]
    MissingProfile {
        /// The position of the profile name in the value of `CORRIERE_PROFILE`.
        location: Location,
        /// The profile name.
        profile: String,
        /// The expected file path.
        path: PathBuf,
        /// The profiles that have a configuration file.
        known: Vec<String>,
        /// The most similar profile name.
        nearest: Option<String>,
    },
    /// A profile name contains invalid characters.
    #[error(
        "invalid profile name `{profile}` in `CORRIERE_PROFILE`; expected comma-separated names of \
         letters, digits, `_` and `-`{}",
        location.excerpt()
    )]
    #[non_exhaustive]
    ProfileName {
        /// The position of the profile name in the value of `CORRIERE_PROFILE`.
        location: Location,
        /// The invalid name.
        profile: String,
    },
    /// `CORRIERE_PROFILE` selects a profile, but the configuration was not loaded from a file.
    #[error(
        "`CORRIERE_PROFILE` is set, but no configuration file was read; profiles need `config.toml` or `CORRIERE_CONFIG`"
    )]
    ProfileWithoutFile,
    /// A table or key is unknown.
    #[error(
        "unknown key {location}{}; {}{}",
        did_you_mean_inline(nearest.as_deref()), known_names("valid keys", known), location.excerpt()
    )]
    #[non_exhaustive]
    UnknownKey {
        /// The location of the unknown key.
        location: Location,
        /// The keys that are valid in this table.
        known: Vec<String>,
        /// The most similar valid key.
        nearest: Option<String>,
    },
    /// A key path set in code is malformed.
    #[error(
        "invalid key path `{key}` set in code; expected dot-separated names, quoted if they contain \
         special characters, such as `templates.\"order.template\".priority`"
    )]
    #[non_exhaustive]
    KeyPath {
        /// The malformed path.
        key: String,
    },
    /// An environment variable has the `CORRIERE__` prefix but does not correspond to any
    /// configuration key.
    #[error(
        "environment variable `{}` matches no configuration key: {reason}{}{}",
        location.key(), did_you_mean_inline(nearest.as_deref()), location.excerpt()
    )]
    #[non_exhaustive]
    UnknownVariable {
        /// Identifies the unrecognized environment variable. `location.key()` returns the
        /// variable's name.
        location: Location,
        /// An explanation of which part of the variable name is not recognized.
        reason: String,
        /// The most similar valid environment variable name, shown as a suggestion.
        nearest: Option<String>,
    },
    /// Two environment variables set the same key, for example because they differ only in case.
    #[error("environment variables `{}` both set `{key}`; remove one of them", variables.join("` and `"))]
    #[non_exhaustive]
    DuplicateVariable {
        /// The key that is set twice.
        key: String,
        /// The names of the two environment variables that set the key.
        variables: [String; 2],
    },
    /// A configuration key has an invalid value.
    #[error("{location} is {found}; expected {expected}{}", location.excerpt())]
    #[non_exhaustive]
    Value {
        /// Where the invalid value is set.
        location: Location,
        /// The invalid value as shown in the error message, or a description of the value.
        found: String,
        /// A description of the valid values.
        expected: String,
    },
    /// A setting cannot be used, for example because it conflicts with another setting or needs a
    /// Cargo feature.
    #[error("{location}: {reason}{}", location.excerpt())]
    #[non_exhaustive]
    Invalid {
        /// Where the setting appears in the configuration.
        location: Location,
        /// A description of the problem.
        reason: String,
    },
    /// A required key is missing.
    #[error("{location} is missing; expected {expected}{}", location.excerpt())]
    #[non_exhaustive]
    Missing {
        /// Where the missing key should be set.
        location: Location,
        /// A description of the valid values.
        expected: String,
    },
    /// A name refers to a component that does not exist.
    #[error(
        "{location}: unknown {kind} `{name}`{}; {}{}",
        did_you_mean_inline(nearest.as_deref()), known_names("available", known), location.excerpt()
    )]
    #[non_exhaustive]
    UnknownName {
        /// Where the configuration refers to the unknown name.
        location: Location,
        /// The kind of component, such as `"connection factory"`.
        kind: &'static str,
        /// The unknown name.
        name: String,
        /// The names of the existing components of this kind.
        known: Vec<String>,
        /// The most similar available name.
        nearest: Option<String>,
    },
    /// Several types are registered under the same name.
    #[error(
        "{location}: {kind} `{name}` is registered by {}; give each a unique name{}",
        rust_types.join(" and "), location.excerpt()
    )]
    #[non_exhaustive]
    DuplicateTypeName {
        /// Where the configuration refers to the duplicate type name.
        location: Location,
        /// The kind of item that the name identifies, such as `"bean type"`.
        kind: &'static str,
        /// The duplicate name.
        name: String,
        /// The Rust types registered under the name.
        rust_types: Vec<String>,
    },
    /// A template or listener does not specify a connection factory, and there is no default
    /// because the application does not have exactly one factory.
    #[error(
        "{dependent} has no connection factory: {location} is required unless exactly one factory is \
         defined; {}{}",
        known_names("available", known), location.excerpt()
    )]
    #[non_exhaustive]
    NoConnectionFactory {
        /// The template or listener that needs a connection factory.
        dependent: String,
        /// Where the connection factory should be specified in the configuration.
        location: Location,
        /// The names of the available connection factories.
        known: Vec<String>,
    },
    /// A destination name cannot be resolved.
    #[error("{location}: {source}{}", location.excerpt())]
    #[non_exhaustive]
    UnknownDestination {
        /// Where the configuration refers to the unknown destination.
        location: Location,
        /// The underlying error.
        r#source: UnknownDestination,
    },
    /// Several listeners have the same id.
    #[error("duplicate listener id `{id}` in {}; give each listener a unique id with `id = \"…\"`", modules.join(" and "))]
    #[non_exhaustive]
    DuplicateListener {
        /// The duplicate id.
        id: String,
        /// The modules that define the listeners.
        modules: Vec<String>,
    },
    /// A required listener is not linked into the program.
    #[error(
        "{location}: required listener `{id}` not found{}; {}; if it is defined in an otherwise unused \
         crate, add `use the_crate as _;` to link it{}",
        did_you_mean_inline(nearest.as_deref()), known_names("available", known), location.excerpt()
    )]
    #[non_exhaustive]
    MissingListener {
        /// Where the configuration lists the listener as required.
        location: Location,
        /// The id of the missing listener.
        id: String,
        /// The available listener ids.
        known: Vec<String>,
        /// The available listener id most similar to `id`, shown as a suggestion.
        nearest: Option<String>,
    },
    /// A placeholder cannot be resolved.
    #[error(
        "{location}: placeholder `{placeholder}` {reason}{}{}",
        location.excerpt(), definition.as_ref().map_or_default(should_be_defined)
    )]
    #[non_exhaustive]
    Placeholder {
        /// Where the unresolved placeholder appears in the configuration.
        location: Location,
        /// The location where the key that the placeholder refers to should be defined. `None` if
        /// the placeholder does not refer to a configuration key.
        definition: Option<Location>,
        /// The placeholder text.
        placeholder: String,
        /// A description of the failure.
        reason: String,
    },
    /// A listener needs a feature that the provider of its connection factory lacks.
    #[error("listener `{listener}` cannot use connection factory `{factory}`: {source}")]
    #[non_exhaustive]
    UnsupportedByProvider {
        /// The listener's id.
        listener: String,
        /// The name of the connection factory.
        factory: String,
        /// The provider's description of the missing feature.
        r#source: Box<corriere_core::provider::ProviderError>,
    },
    /// A connection factory URL is invalid.
    #[error("{location}: {source}{}", location.excerpt())]
    #[non_exhaustive]
    ConnectionFactory {
        /// Where the invalid URL is set in the configuration.
        location: Location,
        /// The underlying error.
        r#source: Box<corriere_core::JmsError>,
    },
    /// A listen address of the embedded broker is invalid.
    #[error("{location}{description}{}", location.excerpt())]
    #[non_exhaustive]
    Listen {
        /// Where the invalid listen address is set in the configuration.
        location: Location,
        /// The text that follows the location in the message. It omits an address that may be
        /// secret.
        description: String,
    },
    /// A physical destination name is invalid.
    #[error("{location}: {source}{}", location.excerpt())]
    #[non_exhaustive]
    Destination {
        /// Where the invalid destination name is set in the configuration.
        location: Location,
        /// The underlying error.
        r#source: corriere_core::DestinationError,
    },
    /// A bean could not be created.
    #[error("{location}: cannot create bean: {source}{}", location.excerpt())]
    #[non_exhaustive]
    Bean {
        /// The location of the setting that caused the failure. Falls back to the bean's
        /// `[beans.NAME]` table if the setting cannot be identified.
        location: Location,
        /// The underlying `BeanBuildError`.
        r#source: Box<dyn StdError + Send + Sync>,
    },
    /// Several errors were found.
    #[error("{} configuration errors:{}", .0.len(), .0.iter().map(|error| format!("\n- {error}")).collect::<String>())]
    Multiple(Vec<ConfigError>),
    /// A bean dependency cannot be resolved.
    #[error("{error}{excerpts}")]
    #[non_exhaustive]
    Wiring {
        /// The underlying `WiringError`.
        error: Box<dyn StdError + Send + Sync>,
        /// The configuration lines involved, formatted for display.
        excerpts: String,
    },
}

/// The methods of [`ConfigError`] that only Corriere's own crates call.
#[ext(ConfigErrorInternals)]
#[doc(hidden)]
pub impl ConfigError {
    fn value(location: Location, found: String, expected: String) -> Self {
        Self::Value {
            location,
            found,
            expected,
        }
    }

    fn invalid(location: Location, reason: String) -> Self {
        Self::Invalid { location, reason }
    }

    fn missing(location: Location, expected: String) -> Self {
        Self::Missing { location, expected }
    }

    fn duplicate_type_name(
        location: Location,
        kind: &'static str,
        name: String,
        rust_types: Vec<String>,
    ) -> Self {
        Self::DuplicateTypeName {
            location,
            kind,
            name,
            rust_types,
        }
    }

    fn no_connection_factory(dependent: String, location: Location, known: Vec<String>) -> Self {
        Self::NoConnectionFactory {
            dependent,
            location,
            known,
        }
    }

    fn unknown_destination(location: Location, source: UnknownDestination) -> Self {
        Self::UnknownDestination { location, source }
    }

    fn missing_file(path: impl Into<PathBuf>) -> Self {
        Self::MissingFile { path: path.into() }
    }

    fn duplicate_listener(id: String, modules: Vec<String>) -> Self {
        Self::DuplicateListener { id, modules }
    }

    fn missing_listener(
        location: Location,
        id: String,
        known: Vec<String>,
        nearest: Option<String>,
    ) -> Self {
        Self::MissingListener {
            location,
            id,
            known,
            nearest,
        }
    }

    fn unsupported_by_provider(
        listener: String,
        factory: String,
        source: Box<corriere_core::provider::ProviderError>,
    ) -> Self {
        Self::UnsupportedByProvider {
            listener,
            factory,
            source,
        }
    }

    fn connection_factory(location: Location, source: Box<corriere_core::JmsError>) -> Self {
        Self::ConnectionFactory { location, source }
    }

    fn listen(location: Location, description: String) -> Self {
        Self::Listen {
            location,
            description,
        }
    }

    fn bean(location: Location, source: Box<dyn StdError + Send + Sync>) -> Self {
        Self::Bean { location, source }
    }

    fn wiring(error: Box<dyn StdError + Send + Sync>, excerpts: String) -> Self {
        Self::Wiring { error, excerpts }
    }
}

/// The top-level tables whose entries can be referenced by name elsewhere in the configuration.
const REFERENCED_TABLES: [&str; 6] = [
    "beans",
    "broker",
    "connection_factories",
    "listener_containers",
    "message_converters",
    "templates",
];

impl ConfigError {
    /// Returns the configuration key that caused this error, or `None` if the error cannot be
    /// attributed to a key in a known table.
    fn key(&self) -> Option<&str> {
        let location = match self {
            Self::Value { location, .. }
            | Self::Missing { location, .. }
            | Self::Placeholder { location, .. }
            | Self::Destination { location, .. }
            | Self::Invalid { location, .. } => location,
            // Return `None` for an unknown top-level table, because its name could be a misspelling
            // of any table.
            Self::UnknownKey { location, .. } if location.key().contains('.') => location,
            _ => return None,
        };
        Some(location.key())
    }

    /// Returns whether this error may be a consequence of an earlier error. `invalid_key` is the
    /// key that caused the earlier error, or `None` if that key is unknown.
    fn may_follow_from(&self, invalid_key: Option<&str>) -> bool {
        let tables: &[&str] = match self {
            Self::UnknownName { .. } | Self::NoConnectionFactory { .. } | Self::Wiring { .. } => {
                &REFERENCED_TABLES
            }
            Self::UnknownDestination { .. } => &["destinations"],
            Self::ConnectionFactory { location, .. } => {
                let table = |key: &str| key.rsplit_once('.').map(|(table, _)| table.to_owned());
                return invalid_key
                    .is_some_and(|invalid_key| table(invalid_key) == table(location.key()));
            }
            _ => return false,
        };

        invalid_key.is_none_or(|invalid_key| {
            tables
                .iter()
                .any(|table| invalid_key.split('.').next() == Some(table))
        })
    }

    /// Returns the individual errors of [`ConfigError::Multiple`]. For any other variant, the slice
    /// contains only this error.
    #[must_use]
    pub fn errors(&self) -> &[ConfigError] {
        match self {
            Self::Multiple(errors) => errors,
            single => std::slice::from_ref(single),
        }
    }
}

/// Collects the errors of a validation pass.
#[derive(Debug, Default)]
pub struct ConfigErrors(Vec<ConfigError>);

impl ConfigErrors {
    /// Returns whether no error has been found.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds an error, or each of the errors in [`ConfigError::Multiple`].
    pub fn push(&mut self, error: ConfigError) {
        match error {
            ConfigError::Multiple(errors) => self.0.extend(errors),
            single => self.0.push(single),
        }
    }

    /// Adds the errors from a later validation pass. Skips any error that was probably caused by an
    /// error that has already been collected.
    pub fn add_later(&mut self, later: Self) {
        let invalid_keys: Vec<Option<&str>> = self.0.iter().map(ConfigError::key).collect();
        let follows = |error: &ConfigError| {
            invalid_keys
                .iter()
                .any(|invalid_key| error.may_follow_from(*invalid_key))
        };
        let later: Vec<_> = later
            .0
            .into_iter()
            .filter(|error| !follows(error))
            .collect();
        self.0.extend(later);
    }

    /// Reports that the file at `path` does not exist, if another error is about something that the
    /// file could define.
    pub fn add_missing_file(&mut self, path: impl Into<PathBuf>) {
        if self.0.iter().any(|error| error.may_follow_from(None)) {
            self.0.insert(0, ConfigError::missing_file(path));
        }
    }

    /// Returns `value` if there are no errors.
    ///
    /// # Errors
    /// Returns the collected errors, combined into one.
    pub fn into_result<T>(self, value: T) -> Result<T, ConfigError> {
        if self.0.is_empty() {
            Ok(value)
        } else {
            Err(self.into_error())
        }
    }

    /// Combines the collected errors into one.
    #[must_use]
    pub fn into_error(mut self) -> ConfigError {
        // Remove duplicates, because an error in a container's table is reported once for each
        // listener in that container.
        let mut seen = HashSet::new();
        self.0.retain(|error| seen.insert(error.to_string()));
        if self.0.len() == 1 {
            self.0.remove(0)
        } else {
            ConfigError::Multiple(self.0)
        }
    }
}

/// Builds the error for a reference to an unknown component. The error suggests the most similar
/// name in `known`.
#[must_use]
pub fn unknown_name(
    kind: &'static str,
    named: &Setting<String>,
    known: Vec<String>,
) -> ConfigError {
    let expected = format!("the name of a {kind}; {}", known_names("available", &known));
    named.location.error(
        || expected,
        |location| ConfigError::UnknownName {
            location,
            kind,
            name: named.value.clone(),
            nearest: nearest(&named.value, &known).cloned(),
            known,
        },
    )
}

fn should_be_defined(location: &Location) -> String {
    format!("\n  define it as {location}{}", location.excerpt())
}

/// Formats a list of names for an error message, after `label`.
#[must_use]
pub fn known_names(label: &str, known: &[String]) -> String {
    if known.is_empty() {
        return format!("{label}: none");
    }
    let names: Vec<_> = known.iter().map(|name| format!("`{name}`")).collect();
    format!("{label}: {}", names.join(", "))
}

/// The methods of [`Location`] that only Corriere's own crates call.
#[ext(LocationErrorInternals)]
pub impl Location
where
    Self: Sized,
{
    /// Builds an error about the value at this location by calling `detailed`. If the value is
    /// secret, builds a generic error instead, which hides the value and includes only the text
    /// returned by `expected`.
    fn error(
        &self,
        expected: impl FnOnce() -> String,
        detailed: impl FnOnce(Self) -> ConfigError,
    ) -> ConfigError {
        match self.redaction() {
            Some(found) => ConfigError::Value {
                location: self.clone(),
                found: found.to_owned(),
                expected: expected(),
            },
            None => detailed(self.clone()),
        }
    }
}

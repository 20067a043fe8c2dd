//! Errors from looking up and creating beans.

use std::error::Error as StdError;
use std::path::Path;

use corriere_config::internal::ConfigErrorInternals;
use corriere_core::nearest::did_you_mean_inline;
use corriere_core::text::error_chain;
use thiserror::Error;

use crate::config::{ConfigError, misplaced_table};

/// An error from looking up or registering a bean.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum BeanError {
    /// No bean has the requested type.
    #[error("no bean of type `{type_name}`; {}{}", beans(known), file_note(missing_file.as_deref()))]
    #[non_exhaustive]
    NoSuchType {
        /// The requested type.
        type_name: &'static str,
        /// The available beans, as `name: type`.
        known: Vec<String>,
        /// The path of the configuration file, if the application did not find that file. The
        /// missing file may be the reason why the bean is undefined.
        missing_file: Option<Box<Path>>,
    },
    /// Several beans have the requested type.
    #[error(
        "{} beans have type `{type_name}`: {}; select one by name",
        names.len(),
        names.iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
    )]
    #[non_exhaustive]
    Ambiguous {
        /// The requested type.
        type_name: &'static str,
        /// The names of the matching beans.
        names: Vec<String>,
    },
    /// No bean has the requested name.
    #[error(
        "no bean named `{name}`{}; {}{}",
        did_you_mean_inline(nearest.as_ref()),
        beans(known),
        file_note(missing_file.as_deref())
    )]
    #[non_exhaustive]
    NoSuchName {
        /// The requested name.
        name: String,
        /// The registered name most similar to the requested name, shown as a suggestion.
        nearest: Option<String>,
        /// The available beans, as `name: type`.
        known: Vec<String>,
        /// The path of the configuration file, if the application did not find that file. The
        /// missing file may be the reason why the bean is undefined.
        missing_file: Option<Box<Path>>,
    },
    /// The bean was not created, because only listeners use it and `application.send_only` is set.
    #[error(
        "bean `{name}` was not created, because only listeners take it and `application.send_only` is set; to use it \
         here too, take it as an argument of a bean that no listener takes"
    )]
    #[non_exhaustive]
    OnlyForListeners {
        /// The bean name.
        name: String,
    },
    /// A bean with the requested name exists but does not have the requested type.
    #[error("bean `{name}` has type `{found}`, expected `{expected}`")]
    #[non_exhaustive]
    TypeMismatch {
        /// The bean name.
        name: String,
        /// The requested type.
        expected: &'static str,
        /// The actual type.
        found: &'static str,
    },
    /// A bean with this name is already registered.
    #[error("bean `{name}` already exists with type `{type_name}`")]
    #[non_exhaustive]
    NameInUse {
        /// The duplicate name.
        name: String,
        /// The type of the existing bean.
        type_name: &'static str,
    },
}

/// An error from creating a bean.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum BeanBuildError {
    /// A setting has an invalid value.
    #[error("{reason}")]
    Settings {
        /// The path of the invalid key, relative to the bean's configuration table.
        path: Vec<String>,
        /// The error message, including the key.
        reason: String,
    },
    /// A required setting is missing.
    #[error("{reason}")]
    MissingSetting {
        /// The path of the enclosing table, relative to the bean's table.
        path: Vec<String>,
        /// The missing key.
        field: &'static str,
        /// The error message, including the key.
        reason: String,
    },
    /// The bean's configuration table contains a key that the bean type does not recognise.
    #[error("{reason}")]
    UnknownSetting {
        /// The path of the unknown key, relative to the bean's configuration table.
        path: Vec<String>,
        /// The error message, including the key.
        reason: String,
    },
    /// The configuration contains settings for a bean type that accepts no settings.
    #[error("unknown key `{key}`: {}", misplaced_table(key).as_deref().unwrap_or("this type takes no settings"))]
    NoSettings {
        /// The first unexpected key.
        key: String,
    },
    /// The constructor returned an error.
    #[error("{}", error_chain(.0.as_ref()))]
    Constructor(Box<dyn StdError + Send + Sync>),
    /// A panic occurred in the bean's constructor or while the bean's settings were being
    /// deserialized.
    #[error("the constructor panicked: {0}")]
    Panic(String),
    /// A dependency is missing.
    #[error(transparent)]
    Bean(#[from] BeanError),
}

impl BeanError {
    /// If this error is about a missing bean, adds a note that the configuration file at `path`
    /// does not exist.
    pub(crate) fn with_missing_file(mut self, path: Option<&Path>) -> Self {
        if let Self::NoSuchType { missing_file, .. } | Self::NoSuchName { missing_file, .. } =
            &mut self
        {
            *missing_file = path.map(Box::from);
        }
        self
    }
}

fn file_note(missing_file: Option<&Path>) -> String {
    missing_file.map_or_default(|path| format!("; {}", ConfigError::missing_file(path)))
}

fn beans(known: &[String]) -> String {
    if known.is_empty() {
        "no beans are defined".to_owned()
    } else {
        format!("available: {}", known.join(", "))
    }
}

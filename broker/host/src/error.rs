//! The errors of an application's embedded broker.

use std::error::Error as StdError;

use corriere_config::Location;
use corriere_container::application::Error;
use corriere_core::provider::ProviderError;

/// Why the embedded broker could not start, has stopped or is not there. An application reports it
/// as [`Error::Extension`].
// thiserror does not return an `r#source` field from `source()`. The message already includes it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BrokerError {
    /// The application has no embedded broker, or it was not started because nothing uses it.
    #[error("this application has no embedded broker; add a `[broker]` table to its configuration")]
    NotConfigured,
    /// The broker failed to start.
    #[error("cannot start the embedded broker: {0}")]
    Start(corriere_broker::StartError),
    /// The journal could not be opened.
    #[error("{location}: cannot open the message store: {source}")]
    Store {
        /// The location of the configuration key that sets the data directory.
        location: Location,
        /// The underlying error.
        r#source: Box<corriere_broker_journal::OpenError>,
    },
    /// The journal of an application that names no store is locked, or cannot be written.
    #[error(
        "cannot open the default message store: {0}; set `broker.data_directory` to a writable \
         directory that only this process uses, or `broker.persistent = false` to lose the messages \
         on exit; in a test, use a `TestApp` or `Application::without_config()`"
    )]
    DefaultStore(Box<corriere_broker_journal::OpenError>),
    /// The SQL message store could not be opened.
    #[cfg(feature = "sql")]
    #[error("{location}: cannot open the message store: {source}")]
    SqlStore {
        /// The location of the configuration key that sets the database URL.
        location: Location,
        /// The underlying error.
        r#source: Box<corriere_broker_sql_store::SqlStoreError>,
    },
    /// A listen address could not be bound.
    #[cfg(feature = "openwire")]
    #[error(
        "{location}{}",
        crate::bind_error::describe_bind_error(location, error)
    )]
    Listen {
        /// The location of the configuration key that sets the listen address.
        location: Location,
        /// The bind error. It is not exposed through `Error::source`, because its message may
        /// contain a secret from an environment variable.
        error: Box<corriere_broker_net::BindError>,
    },
    /// The broker failed at runtime and has stopped.
    #[error("the embedded broker failed: {0}")]
    Failed(ProviderError),
    /// The standalone broker's member of a replicated cluster has stopped, for example because its
    /// disk is full.
    #[error("this member of the cluster has stopped: {0}")]
    MemberFailed(Box<dyn StdError + Send + Sync>),
}

impl From<BrokerError> for Error {
    fn from(error: BrokerError) -> Self {
        Self::Extension(Box::new(error))
    }
}

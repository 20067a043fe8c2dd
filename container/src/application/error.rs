//! The top-level error type.

use std::error::Error as StdError;
use std::fmt;

use corriere_core::error::{QueueError, UrlError, UrlOptionError};
use corriere_core::id::MessageIdError;
use corriere_core::provider::ProviderError;
use corriere_core::text::error_chain;
use corriere_core::{DestinationError, MessageError, SelectorError};
use corriere_templates::send_middleware::SendMiddlewareError;
use corriere_templates::{ConversionError, TemplateError};

use crate::beans::BeanError;
use crate::config::{ConfigError, UnknownDestination};
use crate::listener::{ConcurrencyError, ShuttingDown};
use crate::listener_container::ContainerError;
use crate::middleware::{HandlerPanic, HandlerTimeout};
use crate::service::ServiceError;

/// The top-level error type for application code.
///
/// Corriere's more specific error types convert into `Error` with `?`.
///
/// The `Debug` output is the human-readable message, because Rust prints the `Debug` form when
/// `main` returns an error.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The configuration is invalid or could not be applied.
    #[error(transparent)]
    Config(Box<ConfigError>),
    /// A bean lookup failed.
    #[error(transparent)]
    Bean(#[from] BeanError),
    /// A listener container operation failed.
    #[error(transparent)]
    Container(#[from] ContainerError),
    /// An operation that inspects or controls the service or its messages failed.
    #[error(transparent)]
    Operation(#[from] ServiceError),
    /// The outbox, a saga or a schema in a data source could not be read.
    #[error(transparent)]
    Database(Box<dyn StdError + Send + Sync>),
    /// A message id cannot be parsed.
    #[error(transparent)]
    MessageId(#[from] MessageIdError),
    /// The embedded broker could not start, has failed or is not configured.
    #[error(transparent)]
    Extension(Box<dyn StdError + Send + Sync>),
    /// An admin operation on a queue failed.
    #[error(transparent)]
    Queue(#[from] QueueError),
    /// A template operation failed.
    #[error(transparent)]
    Template(#[from] TemplateError),
    /// A message could not be converted.
    #[error(transparent)]
    Conversion(#[from] ConversionError),
    /// A destination name could not be resolved.
    #[error(transparent)]
    Destination(Box<UnknownDestination>),
    /// A listener concurrency setting cannot be parsed.
    #[error(transparent)]
    Concurrency(#[from] ConcurrencyError),
    /// A handler stopped early because of a shutdown. If the handler returns this error, the
    /// delivery does not count towards the message's redelivery limit.
    #[error(transparent)]
    ShuttingDown(#[from] ShuttingDown),
    /// A handler has panicked.
    #[error(transparent)]
    HandlerPanic(#[from] HandlerPanic),
    /// A handler has exceeded its `timeout`.
    #[error(transparent)]
    HandlerTimeout(#[from] HandlerTimeout),
    /// A client operation failed, or a message or destination is invalid.
    #[error(transparent)]
    Client(#[from] corriere_core::JmsError),
    /// The configuration is valid, but the application was not started because `CORRIERE_CHECK` is
    /// set.
    #[error("configuration is valid; not starting because `CORRIERE_CHECK` is set")]
    CheckOnly,
    /// The shutdown signal handlers could not be installed.
    #[error("cannot install shutdown signal handlers: {0}")]
    Signals(std::io::Error),
    /// A function passed to
    /// [`ApplicationBuilder::before_listeners`](super::ApplicationBuilder::before_listeners)
    /// failed.
    #[error("a `before_listeners` hook failed: {}", error_chain(.0.as_ref()))]
    StartupHook(Box<dyn StdError + Send + Sync>),
    /// The service passed to [`Application::run_with`](super::Application::run_with) failed.
    #[error("the service failed: {}", error_chain(.0.as_ref()))]
    Service(Box<dyn StdError + Send + Sync>),
    /// A second signal interrupted the graceful shutdown.
    #[error("shutdown interrupted by a second signal")]
    Interrupted,
}

// Boxed to keep `Result` small.
impl From<ConfigError> for Error {
    fn from(error: ConfigError) -> Self {
        Self::Config(Box::new(error))
    }
}

impl From<UnknownDestination> for Error {
    fn from(error: UnknownDestination) -> Self {
        Self::Destination(Box::new(error))
    }
}

impl From<MessageError> for Error {
    fn from(error: MessageError) -> Self {
        Self::Client(error.into())
    }
}

impl From<DestinationError> for Error {
    fn from(error: DestinationError) -> Self {
        Self::Client(error.into())
    }
}

impl From<UrlError> for Error {
    fn from(error: UrlError) -> Self {
        Self::Client(error.into())
    }
}

impl From<ProviderError> for Error {
    fn from(error: ProviderError) -> Self {
        Self::Client(error.into())
    }
}

impl From<SelectorError> for Error {
    fn from(error: SelectorError) -> Self {
        Self::Client(error.into())
    }
}

impl From<UrlOptionError> for Error {
    fn from(error: UrlOptionError) -> Self {
        UrlError::from(error).into()
    }
}

impl From<SendMiddlewareError> for Error {
    fn from(error: SendMiddlewareError) -> Self {
        Self::Template(error.into())
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")?;
        // Some errors of other crates repeat their cause in their message.
        let mut previous = self.to_string();
        let mut cause = self.source();
        while let Some(error) = cause {
            let text = error.to_string();
            if !previous.contains(&text) {
                write!(f, "\n  caused by: {text}")?;
            }
            previous = text;
            cause = error.source();
        }

        Ok(())
    }
}

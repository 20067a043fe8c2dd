//! The client error type.

use easy_ext::ext;
use thiserror::Error;

use crate::destination::DestinationError;
use crate::message::MessageError;
use crate::provider::{Capability, ProviderError};
use crate::selector::SelectorError;
pub use crate::url_option::UrlOptionError;
use crate::xa::XaCode;

/// An error from a connection, session, producer or consumer (Jakarta Messaging 3.1, section 10.3).
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum JmsError {
    /// The call is not allowed in the current state, for example after a close
    /// (`IllegalStateException`).
    #[error("{operation} failed: {reason}")]
    #[non_exhaustive]
    IllegalState {
        /// The name of the failed operation.
        operation: &'static str,
        /// The reason the operation is not allowed.
        reason: String,
    },
    /// The transaction was rolled back instead of committed (`TransactionRolledBackException`).
    #[error("transaction rolled back: {reason}")]
    #[non_exhaustive]
    TransactionRolledBack {
        /// The failure that caused the rollback.
        reason: String,
        /// Whether the cause of the rollback was a full destination, a full broker or a quota. If
        /// so, a retry may succeed.
        is_full: bool,
        /// Whether the cause of the rollback was a [`ProviderError::PartialSend`].
        is_partial_send: bool,
    },
    /// The provider does not support a required capability.
    #[error("the provider does not support {0}{remedy}", remedy = .0.remedy())]
    Unsupported(Capability),
    /// The connection URL is invalid.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// A destination name or option is invalid.
    #[error(transparent)]
    Destination(#[from] DestinationError),
    /// A message selector is invalid (`InvalidSelectorException`).
    #[error(transparent)]
    Selector(#[from] SelectorError),
    /// A message could not be read or modified.
    #[error(transparent)]
    Message(#[from] MessageError),
    /// The provider reported an error.
    #[error(transparent)]
    Provider(ProviderError),
}

/// The methods of [`JmsError`] that only Corriere's own crates call.
#[ext(JmsErrorInternals)]
#[doc(hidden)]
pub impl JmsError {
    fn illegal_state(operation: &'static str, reason: String) -> Self {
        Self::IllegalState { operation, reason }
    }

    fn transaction_rolled_back(reason: String, is_full: bool) -> Self {
        Self::TransactionRolledBack {
            reason,
            is_full,
            is_partial_send: false,
        }
    }

    fn is_partial_send(&self) -> bool {
        match self {
            Self::Provider(error) => error.is_partial_send(),
            Self::TransactionRolledBack {
                is_partial_send, ..
            } => *is_partial_send,
            _ => false,
        }
    }
}

impl From<ProviderError> for JmsError {
    fn from(error: ProviderError) -> Self {
        match error {
            ProviderError::Unsupported(capability) => Self::Unsupported(capability),
            ProviderError::RolledBack {
                reason,
                is_full,
                is_partial_send,
                ..
            } => Self::TransactionRolledBack {
                reason,
                is_full,
                is_partial_send,
            },
            other => Self::Provider(other),
        }
    }
}

impl JmsError {
    /// Returns `true` if a destination or the broker is full, or if a quota is used up.
    ///
    /// The result is the same whether the error comes from the send or from the commit of the
    /// send's transaction.
    #[must_use]
    pub fn is_full(&self) -> bool {
        match self {
            Self::Provider(error) => error.is_full(),
            Self::TransactionRolledBack { is_full, .. } => *is_full,
            _ => false,
        }
    }

    /// Returns `true` if the broker is [full](Self::is_full) or unavailable, so that the operation
    /// may succeed later.
    ///
    /// In a listener, such an error does not count as a delivery attempt for the message that is
    /// being handled.
    #[must_use]
    pub fn is_back_pressure(&self) -> bool {
        self.is_full() || matches!(self, Self::Provider(error) if error.is_outage())
    }

    /// Returns the code to report to a transaction manager if an [`XaSession`](crate::XaSession)
    /// returns this error.
    #[must_use]
    pub fn xa_code(&self) -> XaCode {
        match self {
            Self::Provider(error) => error.xa_code(),
            Self::TransactionRolledBack { .. } => XaCode::RolledBack,
            Self::IllegalState { .. } => XaCode::Protocol,
            _ => XaCode::Rejected,
        }
    }

    /// Converts a provider error into a client error. A missing client id is reported as
    /// `IllegalState` for `operation`.
    pub(crate) fn from_provider(operation: &'static str, error: ProviderError) -> Self {
        match error {
            error @ ProviderError::NoClientId { .. } => Self::IllegalState {
                operation,
                reason: error.to_string(),
            },
            other => other.into(),
        }
    }

    #[cold]
    pub(crate) fn closed(operation: &'static str, resource: &str) -> Self {
        Self::IllegalState {
            operation,
            reason: format!("the {resource} is closed"),
        }
    }
}

/// An error from parsing a connection URL.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum UrlError {
    /// The URL has no scheme.
    #[error("`{url}` has no scheme; expected something like `vm://local`")]
    #[non_exhaustive]
    NoScheme {
        /// The URL.
        url: String,
    },
    /// The URL uses the `user:password@host` form, which is rejected to keep credentials out of
    /// logs.
    #[error(
        "`{url}`: credentials before the host are not supported; use the options `jms.userName` and \
         `jms.password`, as in `tcp://HOST:PORT?jms.userName=USER&jms.password=PASSWORD`"
    )]
    #[non_exhaustive]
    UserInfo {
        /// The URL, without its options and with the credentials replaced by `***`.
        url: String,
    },
    /// The URL has both a password and a password file.
    #[error("`{url}`: set only one of `jms.password` and `jms.passwordFile`")]
    #[non_exhaustive]
    TwoPasswords {
        /// The URL, without its options.
        url: String,
    },
    /// The `jms.password` option is preceded by the wrong separator. The error omits the URL to
    /// keep the password out of logs.
    #[error(
        "option `jms.password` is misplaced; put `?` before the first option of the URL and `&` before the others"
    )]
    MisplacedPassword,
    /// The URL has no host or broker name.
    #[error("`{url}` has no host or broker name; expected something like `vm://local`")]
    #[non_exhaustive]
    NoTarget {
        /// The URL.
        url: String,
    },
    /// The URL's TLS options conflict with each other or with the URL scheme.
    #[error("`{url}`: {reason}")]
    #[non_exhaustive]
    Tls {
        /// The URL, without its options.
        url: String,
        /// A description of the conflict.
        reason: &'static str,
    },
    /// A `failover:` URL has an invalid broker list or conflicting options.
    #[error("`{url}`: {reason}")]
    #[non_exhaustive]
    Failover {
        /// The URL, without its options.
        url: String,
        /// A description of the error.
        reason: &'static str,
    },
    /// The URL's scheme is not available here.
    #[error("`{url}`: {reason}")]
    #[non_exhaustive]
    Scheme {
        /// The URL, without its options.
        url: String,
        /// What to use instead.
        reason: &'static str,
    },
    /// An option is unknown, duplicated or invalid.
    #[error(transparent)]
    Options(#[from] UrlOptionError),
}

/// Error returned by admin operations on a queue.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum QueueError {
    /// The queue does not exist.
    #[error("broker `{broker}` has no queue `{queue}`{}", nearest.as_ref().map_or_default(|nearest| format!("; did you mean `{nearest}`?")))]
    #[non_exhaustive]
    NotFound {
        /// The broker name.
        broker: String,
        /// The requested queue name.
        queue: String,
        /// The most similar existing queue name, if any.
        nearest: Option<String>,
    },
    /// A message to import has no `JMSMessageID`.
    #[error("cannot import a message that has no id")]
    NoMessageId,
    /// The broker or its store stopped during the operation.
    #[error(transparent)]
    Broker(#[from] ProviderError),
}

/// The methods of [`QueueError`] that only Corriere's own crates call.
#[ext(QueueErrorInternals)]
#[doc(hidden)]
pub impl QueueError {
    fn not_found(broker: String, queue: String, nearest: Option<String>) -> Self {
        Self::NotFound {
            broker,
            queue,
            nearest,
        }
    }
}

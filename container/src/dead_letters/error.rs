//! The errors of the dead-letter API.

use std::time::Duration;

use corriere_core::Destination;

/// The reason why dead letters could not be read, retried or discarded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub enum DeadLetterError {
    /// The application has no such listener, or has stopped.
    #[error("the application has no listener `{listener}`")]
    #[non_exhaustive]
    UnknownListener {
        /// The requested id.
        listener: String,
    },
    /// The listener has no such letter. Somebody may have retried or discarded it.
    #[error("listener `{listener}` has no dead letter `{}`", id.escape_debug())]
    #[non_exhaustive]
    UnknownLetter {
        /// The listener's id.
        listener: String,
        /// The requested id.
        id: String,
    },
    /// A cursor or an edit is not valid.
    #[error("dead letters of listener `{listener}`: {reason}")]
    #[non_exhaustive]
    Invalid {
        /// The listener's id.
        listener: String,
        /// What is wrong.
        reason: String,
    },
    /// The broker cannot do this, the listener is not running, or another action is in progress.
    #[error("dead letters of listener `{listener}`: {reason}")]
    #[non_exhaustive]
    Refused {
        /// The listener's id.
        listener: String,
        /// The condition, and what to do about it.
        reason: String,
    },
    /// The broker or the database has failed, or has denied access.
    #[error("dead letters of listener `{listener}` are unavailable: {reason}")]
    #[non_exhaustive]
    Unavailable {
        /// The listener's id.
        listener: String,
        /// The error of the broker or the database.
        reason: String,
    },
}

/// An error before it is given its listener.
#[derive(Clone, Debug)]
pub(super) enum Problem {
    UnknownLetter(String),
    Invalid(String),
    Refused(String),
    /// Reading the queue could make the broker drop the letters of others.
    Shared(Destination),
    /// Another process is working on the letters.
    Busy,
    Unavailable(String),
}

pub(super) type Result<T> = std::result::Result<T, Problem>;

impl Problem {
    pub(super) fn of(self, listener: &str) -> DeadLetterError {
        let listener = listener.to_owned();
        match self {
            Self::UnknownLetter(id) => DeadLetterError::UnknownLetter { listener, id },
            Self::Invalid(reason) => DeadLetterError::Invalid { listener, reason },
            Self::Refused(reason) => DeadLetterError::Refused { listener, reason },
            Self::Shared(queue) => {
                let reason = format!(
                    "`{queue}` can have the letters of others, and reading past them would use up their delivery limit; \
                     give the listener a `dead_letter_queue` of its own, and set `owns_dead_letter_queue = true`"
                );
                DeadLetterError::Refused { listener, reason }
            }
            Self::Busy => {
                let reason = "another retry or discard is in progress; wait for its end".to_owned();
                DeadLetterError::Refused { listener, reason }
            }
            Self::Unavailable(reason) => DeadLetterError::Unavailable { listener, reason },
        }
    }
}

impl From<corriere_core::JmsError> for Problem {
    fn from(error: corriere_core::JmsError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

impl From<anyhow::Error> for Problem {
    fn from(error: anyhow::Error) -> Self {
        Self::Unavailable(error.to_string())
    }
}

/// Fails if a request hangs, as one through `failover:` does during an outage.
pub(super) async fn in_time<T>(request: impl Future<Output = Result<T>>) -> Result<T> {
    /// Long enough to join a Kafka group whose previous member has crashed.
    const LIMIT: Duration = Duration::from_secs(60);
    match tokio::time::timeout(LIMIT, request).await {
        Ok(result) => result,
        Err(_) => {
            Err(Problem::Unavailable(format!("the broker or the database did not respond within {LIMIT:?}")))
        }
    }
}

//! The errors of operations on dead letters. `Problem::of` adds the listener's id and makes a
//! `ServiceError`.

use corriere_core::provider::ProviderError;
use corriere_core::{Destination, JmsError};

use crate::service::error::ServiceError;

#[derive(Clone, Debug)]
pub(super) enum Problem {
    UnknownLetter(String),
    Invalid(String),
    Refused(String),
    /// The queue may be shared, and reading it could make the broker drop other listeners' letters.
    Shared(Destination),
    /// Another process is working on the letters.
    Busy,
    /// The broker works, but has rejected a request, such as the return of an oversized letter.
    Rejected(String),
    Unavailable(String),
}

pub(super) type Result<T> = std::result::Result<T, Problem>;

impl Problem {
    pub(super) fn of(self, listener: &str) -> ServiceError {
        let about = |reason: &str| format!("dead letters of listener `{listener}`: {reason}");
        match self {
            Self::UnknownLetter(id) => ServiceError::NotFound(format!(
                "listener `{listener}` has no dead letter `{}`",
                id.escape_debug()
            )),
            Self::Invalid(reason) => ServiceError::Invalid(about(&reason)),
            Self::Refused(reason) => ServiceError::Refused(about(&reason)),
            Self::Shared(queue) => ServiceError::Refused(about(&format!(
                "`{queue}` can have the letters of others, and reading past them would use up their delivery limit; \
                 give the listener a `dead_letter_queue` of its own, and set `owns_dead_letter_queue = true`"
            ))),
            Self::Busy => ServiceError::Refused(about(
                "another retry or deletion is in progress; wait for its end",
            )),
            Self::Rejected(reason) | Self::Unavailable(reason) => ServiceError::Unavailable(
                format!("dead letters of listener `{listener}` are unavailable: {reason}"),
            ),
        }
    }
}

impl From<JmsError> for Problem {
    fn from(error: JmsError) -> Self {
        match error {
            JmsError::Provider(ProviderError::InvalidMessage(_) | ProviderError::Remote { .. }) => {
                Self::Rejected(error.to_string())
            }
            _ => Self::Unavailable(error.to_string()),
        }
    }
}

impl From<anyhow::Error> for Problem {
    fn from(error: anyhow::Error) -> Self {
        Self::Unavailable(error.to_string())
    }
}

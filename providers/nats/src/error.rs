//! Classifies the failures of requests.

use std::fmt;

use async_nats::jetstream::{self, ErrorCode};
use corriere_core::provider::ProviderError;

/// The errors that end when a cluster has elected a leader or caught up.
const TRANSIENT: &[ErrorCode] = &[
    ErrorCode::CLUSTER_INCOMPLETE,
    ErrorCode::CLUSTER_NOT_AVAILABLE,
    ErrorCode::CLUSTER_NO_PEERS,
    ErrorCode::CONSUMER_OFFLINE,
    ErrorCode::STREAM_DUPLICATE_MESSAGE_CONFLICT,
    ErrorCode::STREAM_OFFLINE,
    ErrorCode::STREAM_TOO_MANY_REQUESTS,
];

/// The errors of a stream, an account or a server that has reached a limit.
const FULL: &[ErrorCode] = &[
    ErrorCode::ACCOUNT_RESOURCES_EXCEEDED,
    ErrorCode::INSUFFICIENT_RESOURCES,
    ErrorCode::MEMORY_RESOURCES_EXCEEDED,
    ErrorCode::STORAGE_RESOURCES_EXCEEDED,
    ErrorCode::STREAM_STORE_FAILED,
];

/// The status of a temporary error. The server gives some of these no error code.
const SERVICE_UNAVAILABLE: usize = 503;

/// The reason why a request failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Nothing subscribes to the subject, as during an election.
    NoResponders,
    /// No reply arrived, so the request may have taken effect.
    TimedOut,
    /// The user may not subscribe to this subject, so no reply can arrive.
    CannotSubscribe(String),
    JetStream(jetstream::Error),
    Other(ProviderError),
}

impl Failure {
    pub(crate) fn has_code(&self, codes: &[ErrorCode]) -> bool {
        matches!(self, Self::JetStream(error) if codes.contains(&error.error_code()))
    }

    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::NoResponders | Self::TimedOut => true,
            Self::JetStream(error) if error.error_code() == ErrorCode(0) => {
                error.code() == SERVICE_UNAVAILABLE
            }
            _ => self.has_code(TRANSIENT),
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.has_code(FULL)
    }

    pub(crate) fn is_denied(&self) -> bool {
        matches!(self, Self::Other(ProviderError::Security { .. }))
    }
}

impl From<ProviderError> for Failure {
    fn from(error: ProviderError) -> Self {
        Self::Other(error)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoResponders => {
                f.write_str("no stream or consumer answers; it does not exist, or has no leader")
            }
            Self::CannotSubscribe(subject) => write!(
                f,
                "the NATS user may not subscribe to `{subject}`; grant that, or set `nats.inboxPrefix`"
            ),
            Self::TimedOut => {
                f.write_str("NATS did not answer in time, but may have executed the request")
            }
            Self::JetStream(error) => write!(f, "{error}"),
            Self::Other(error) => write!(f, "{error}"),
        }
    }
}

pub(crate) fn rejected(reason: impl Into<String>) -> ProviderError {
    ProviderError::Remote {
        exception: "NATS".to_owned(),
        reason: reason.into(),
    }
}

pub(crate) fn may_not_publish(subject: &str) -> ProviderError {
    ProviderError::Security {
        reason: format!("the NATS user may not publish to `{subject}`"),
    }
}

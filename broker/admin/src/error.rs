//! Startup errors, and the mapping from request failures to HTTP responses.

use std::fmt::Display;

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use corriere_broker::QueueError;
use corriere_broker_net::BindError;
use corriere_broker_net::security::AccessDenied;
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, DestinationError, MessageError, SelectorError};
use corriere_web::explain_rejection;

use crate::model::{Candidate, ErrorResponse, InvalidMessage, InvalidTarget};

/// The error returned when the admin server cannot start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The address is not a valid [`AdminAddress`](crate::AdminAddress).
    #[error("invalid admin address `{address}`: {reason}")]
    Address {
        /// The rejected address.
        address: String,
        /// The rule that the address violates.
        reason: &'static str,
    },
    /// The address uses `https`, but the broker has no certificate.
    #[error(
        "an `https://` admin address needs `broker.tls.certificate` and `broker.tls.private_key`"
    )]
    NoCertificate,
    /// Binding failed, or was rejected because it would expose the broker to the network without
    /// authentication.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The local address of the listening socket could not be read.
    #[error("cannot read the address of the admin socket: {0}")]
    Socket(std::io::Error),
}

impl From<std::io::Error> for StartError {
    fn from(error: std::io::Error) -> Self {
        Self::Socket(error)
    }
}

pub(crate) type ApiResult<T> = Result<T, ApiError>;

/// The error of a failed API request, which is sent to the client as an HTTP error response.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    reason: String,
    candidates: Vec<Candidate>,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, reason: impl Display) -> Self {
        Self {
            status,
            reason: reason.to_string(),
            candidates: Vec::new(),
        }
    }

    /// Creates the error for a request that an extractor has rejected with `text`.
    pub(crate) fn rejection(status: StatusCode, text: &str) -> Self {
        Self::new(status, explain_rejection(text))
    }

    /// Creates the error for a message id that several messages have.
    pub(crate) fn ambiguous(id: &str, candidates: Vec<Candidate>) -> Self {
        let reason = format!(
            "several messages have the id `{id}`, so nothing was changed; select a candidate by \
             its entry"
        );
        Self {
            candidates,
            ..Self::new(StatusCode::CONFLICT, reason)
        }
    }

    pub(crate) fn bad_request(reason: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, reason)
    }

    pub(crate) fn forbidden(reason: impl Display) -> Self {
        Self::new(StatusCode::FORBIDDEN, reason)
    }

    pub(crate) fn not_found(reason: impl Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, reason)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = (
            self.status,
            Json(ErrorResponse {
                error: self.reason.clone(),
                candidates: self.candidates.clone(),
            }),
        )
            .into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Basic realm=\"Corriere\", charset=\"UTF-8\"");
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, challenge);
        }
        // The audit log reads the reason from the response.
        response.extensions_mut().insert(self);
        response
    }
}

impl From<ProviderError> for ApiError {
    fn from(error: ProviderError) -> Self {
        let status = match &error {
            ProviderError::Unsupported(_) | ProviderError::InvalidMessage(_) => {
                StatusCode::BAD_REQUEST
            }
            // A rejected wildcard or composite is invalid regardless of the broker's state.
            ProviderError::InvalidDestination { destination, .. }
                if destination
                    .parse::<Destination>()
                    .is_ok_and(|it| !it.is_physical()) =>
            {
                StatusCode::BAD_REQUEST
            }
            ProviderError::Security { .. } => StatusCode::FORBIDDEN,
            ProviderError::UnknownSubscription { .. } => StatusCode::NOT_FOUND,
            ProviderError::InvalidDestination { .. }
            | ProviderError::Xa { .. }
            | ProviderError::SubscriptionInUse { .. }
            | ProviderError::ClientIdInUse { .. } => StatusCode::CONFLICT,
            ProviderError::QuotaExceeded { .. } => StatusCode::TOO_MANY_REQUESTS,
            error if error.is_resource_exhausted() => StatusCode::INSUFFICIENT_STORAGE,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error)
    }
}

impl From<corriere_core::JmsError> for ApiError {
    fn from(error: corriere_core::JmsError) -> Self {
        match error {
            corriere_core::JmsError::Provider(error) => error.into(),
            corriere_core::JmsError::TransactionRolledBack { .. } => {
                Self::new(StatusCode::CONFLICT, error)
            }
            _ => Self::bad_request(error),
        }
    }
}

impl From<QueueError> for ApiError {
    fn from(error: QueueError) -> Self {
        match error {
            QueueError::Broker(error) => error.into(),
            QueueError::NotFound { .. } => Self::not_found(error),
            _ => Self::bad_request(error),
        }
    }
}

impl From<AccessDenied> for ApiError {
    fn from(error: AccessDenied) -> Self {
        Self::forbidden(error)
    }
}

macro_rules! bad_request_from {
    ($($error:ty),*) => {$(
        impl From<$error> for ApiError {
            fn from(error: $error) -> Self {
                Self::bad_request(error)
            }
        }
    )*};
}

bad_request_from!(
    DestinationError,
    InvalidMessage,
    InvalidTarget,
    MessageError,
    SelectorError
);

//! Error responses, which consist of a status and a line of text.

use std::fmt::Display;

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use corriere_broker_net::mapping::MappingError;
use corriere_core::provider::ProviderError;

pub(crate) type Result<T = ()> = std::result::Result<T, Error>;

#[derive(Debug)]
pub(crate) struct Error {
    status: StatusCode,
    message: String,
    is_unanswered: bool,
}

/// Marks a response that must not be sent, because the broker has stopped or failed. A proxy tries
/// another broker after a closed socket, and the client cannot mistake a send with an unknown
/// outcome for a rejected one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unanswered;

impl Error {
    pub(crate) fn new(status: StatusCode, message: impl Display) -> Self {
        Self {
            status,
            message: message.to_string(),
            is_unanswered: false,
        }
    }

    pub(crate) fn bad_request(message: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }
}

impl From<MappingError> for Error {
    fn from(error: MappingError) -> Self {
        Self::bad_request(error)
    }
}

impl From<ProviderError> for Error {
    fn from(error: ProviderError) -> Self {
        let status = match &error {
            ProviderError::Security { .. } => StatusCode::FORBIDDEN,
            ProviderError::Store { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            ProviderError::LoginUnavailable { .. } => StatusCode::SERVICE_UNAVAILABLE,
            ProviderError::InDoubt { .. } => StatusCode::CONFLICT,
            ProviderError::QuotaExceeded { .. } => StatusCode::TOO_MANY_REQUESTS,
            _ if error.is_resource_exhausted() => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::BAD_REQUEST,
        };
        Self {
            is_unanswered: error.ends_connection(),
            ..Self::new(status, error)
        }
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let mut response = (self.status, self.message + "\n").into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Basic realm=\"Corriere\", charset=\"UTF-8\"");
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, challenge);
        }
        if self.is_unanswered {
            response.extensions_mut().insert(Unanswered);
        }
        response
    }
}

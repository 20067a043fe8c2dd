//! Limits the number of values in a request's JSON, because each value takes memory when parsed.

use axum::Json;
use axum::body::Bytes;
use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use corriere_web::{MAX_VALUES, count_values, explain_rejection};
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use crate::error::{ApiError, ApiResult};

/// A JSON body with up to `MAX` values.
pub(super) struct LimitedJson<T, const MAX: usize = MAX_VALUES>(pub(super) T);

impl<T: DeserializeOwned, S: Send + Sync, const MAX: usize> FromRequest<S> for LimitedJson<T, MAX> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> ApiResult<Self> {
        let (parts, body) = request.into_parts();
        let bytes = Bytes::from_request(Request::from_parts(parts.clone(), body), state)
            .await
            .map_err(|error| ApiError::new(error.status(), error.body_text()))?;
        check_values(&bytes, MAX)?;

        match Json::<T>::from_request(Request::from_parts(parts, bytes.into()), state).await {
            Ok(Json(value)) => Ok(Self(value)),
            Err(error) => Err(ApiError::new(
                error.status(),
                explain_rejection(&error.body_text()),
            )),
        }
    }
}

/// Parses a part of a body that has been kept as text.
pub(super) fn parse<T: DeserializeOwned>(json: &RawValue) -> ApiResult<T> {
    check_values(json.get().as_bytes(), MAX_VALUES)?;
    serde_json::from_str(json.get())
        .map_err(|error| ApiError::bad_request(explain_rejection(&error.to_string())))
}

fn check_values(json: &[u8], limit: usize) -> ApiResult<()> {
    if count_values(json) > limit {
        let reason = format!("the request has more than {limit} JSON values");
        return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, reason));
    }
    Ok(())
}

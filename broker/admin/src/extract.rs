//! Request extractors that report malformed input as a JSON error.

use std::ops::RangeInclusive;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use corriere_core::Selector;
use corriere_core::internal::SelectorInternals;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{ApiError, ApiResult};

/// A JSON response. For requests, see [`JsonBody`](crate::body::JsonBody).
pub(crate) struct Json<T>(pub(crate) T);
pub(crate) struct Path<T>(pub(crate) T);
pub(crate) struct Query<T>(pub(crate) T);

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        axum::Json(self.0).into_response()
    }
}

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for Path<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> ApiResult<Self> {
        let result = axum::extract::Path::<T>::from_request_parts(parts, state).await;
        result
            .map(|path| Self(path.0))
            .map_err(|error| ApiError::rejection(error.status(), &error.body_text()))
    }
}

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> ApiResult<Self> {
        let result = axum::extract::Query::<T>::from_request_parts(parts, state).await;
        result
            .map(|query| Self(query.0))
            .map_err(|error| ApiError::rejection(error.status(), &error.body_text()))
    }
}

/// Checks the range of a numeric request field.
pub(crate) fn in_range(field: &str, value: u64, range: RangeInclusive<u64>) -> ApiResult<u64> {
    if range.contains(&value) {
        return Ok(value);
    }
    let (min, max) = range.into_inner();
    Err(ApiError::bad_request(format!(
        "`{field}` is {value}: expected a number from {min} to {max}"
    )))
}

pub(crate) fn parse_selector(source: Option<&str>) -> ApiResult<Option<Selector>> {
    Ok(Selector::parse_optional(source.unwrap_or_default())?)
}

//! Reads JSON request bodies within limits on memory and time.

use std::convert::Infallible;
use std::marker::PhantomData;
use std::time::Duration;

use axum::body::{Bytes, HttpBody};
use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use corriere_web::{MAX_VALUES, count_values};
use serde::de::DeserializeOwned;

use crate::context::Caller;
use crate::error::{ApiError, ApiResult};
use crate::turns::Turn;

/// The size above which a request must wait for its [`Turn`].
const SMALL_BODY_BYTES: usize = 16 * 1024;
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// A JSON body that has not been read yet. A handler first checks the caller's permissions.
pub(crate) struct JsonBody<T>(Request, PhantomData<fn() -> T>);

impl<T, S: Send + Sync> FromRequest<S> for JsonBody<T> {
    type Rejection = Infallible;

    async fn from_request(request: Request, _: &S) -> Result<Self, Infallible> {
        Ok(Self(request, PhantomData))
    }
}

impl<T: DeserializeOwned> JsonBody<T> {
    /// Reads and parses the body. The handler must keep the turn for as long as it keeps the
    /// contents.
    pub(crate) async fn read(self, caller: &Caller) -> ApiResult<(T, Turn)> {
        let (parts, body) = self.0.into_parts();
        let mut turn = Turn::default();
        if body
            .size_hint()
            .upper()
            .is_none_or(|bytes| bytes > SMALL_BODY_BYTES as u64)
        {
            turn = caller.context.turns.wait(caller.principal.user()).await;
        }

        let read = Bytes::from_request(Request::from_parts(parts.clone(), body), &());
        let bytes = tokio::time::timeout(BODY_TIMEOUT, read)
            .await
            .map_err(|_| {
                ApiError::new(
                    StatusCode::REQUEST_TIMEOUT,
                    "the client sent the body too slowly",
                )
            })?
            .map_err(|error| ApiError::new(error.status(), error.body_text()))?;
        if bytes.len() <= SMALL_BODY_BYTES {
            turn = Turn::default();
        } else if count_values(&bytes) > MAX_VALUES {
            let reason = format!("the request has more than {MAX_VALUES} JSON values; split it");
            return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, reason));
        }

        match axum::Json::<T>::from_request(Request::from_parts(parts, bytes.into()), &()).await {
            Ok(json) => Ok((json.0, turn)),
            Err(error) => Err(ApiError::rejection(error.status(), &error.body_text())),
        }
    }
}

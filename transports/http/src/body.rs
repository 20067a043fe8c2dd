//! Reads a request body within the limits on size, memory and time.

use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::StatusCode;
use corriere_net::{FrameBudget, FrameReservation, SMALL_FRAME_BYTES};
use futures_util::StreamExt;
use tokio::time::{Instant, timeout_at};

use crate::error::{Error, Result};

/// The time limit for reading a small request body. `FrameReservation` sets the deadline for a large body.
const SMALL_BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads the whole request body. A large body reserves memory from `budget`, and the reservation is returned
/// together with the bytes.
pub(crate) async fn read(
    body: Body,
    max_bytes: usize,
    budget: FrameBudget,
) -> Result<(Vec<u8>, FrameReservation)> {
    let (declared, started) = (body.size_hint().lower(), Instant::now());
    let (mut chunks, mut reservation, mut bytes) =
        (body.into_data_stream(), FrameReservation::new(budget), Vec::new());
    while declared <= max_bytes as u64 && bytes.len() <= max_bytes {
        if bytes.len() >= SMALL_FRAME_BYTES {
            reservation.reserve(max_bytes, bytes.len()).await;
        }
        let deadline = reservation.deadline(bytes.len()).unwrap_or(started + SMALL_BODY_TIMEOUT);
        match timeout_at(deadline, chunks.next()).await {
            Ok(Some(chunk)) => bytes.extend_from_slice(&chunk.map_err(Error::bad_request)?),
            Ok(None) => return Ok((bytes, reservation)),
            Err(_) => {
                return Err(Error::new(StatusCode::REQUEST_TIMEOUT, "the client sent the body too slowly"));
            }
        }
    }
    let reason = format!("body exceeds the limit of {max_bytes} bytes (wireFormat.maxFrameSize)");
    Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, reason))
}

#[cfg(test)]
mod tests {
    use axum::response::IntoResponse;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slowly_sent_body_times_out() {
        let chunks = futures_util::stream::iter(0..20).then(|_| async {
            tokio::time::sleep(Duration::from_secs(7)).await;
            std::io::Result::Ok("x")
        });
        let error = read(Body::from_stream(chunks), 1_000, FrameBudget::new(0)).await.unwrap_err();
        assert_eq!(error.into_response().status(), StatusCode::REQUEST_TIMEOUT);
    }
}

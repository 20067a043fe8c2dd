//! Reads a request body within the limits on size, memory and time, and charges a response body to
//! its user.

use axum::body::{Body, Bytes, HttpBody};
use axum::http::StatusCode;
use corriere_broker_net::driver::{Meter, SMALL_FRAME_BYTES, TransferDeadline};
use futures_util::StreamExt;
use tokio::time::timeout_at;

use crate::error::{Error, Result};

/// Reads the whole request body. A large body reserves memory from `meter`, which the caller must
/// release.
pub(crate) async fn read(body: Body, max_bytes: usize, meter: &mut Meter) -> Result<Vec<u8>> {
    let declared = body.size_hint().lower();
    let (mut chunks, mut deadline, mut bytes) = (
        body.into_data_stream(),
        TransferDeadline::default(),
        Vec::new(),
    );
    while declared <= max_bytes as u64 && bytes.len() <= max_bytes {
        if bytes.len() >= SMALL_FRAME_BYTES && meter.reserve(bytes.len() + SMALL_FRAME_BYTES).await
        {
            deadline.clear();
        }
        match timeout_at(deadline.get(), chunks.next()).await {
            Ok(Some(chunk)) => {
                let chunk = chunk.map_err(Error::bad_request)?;
                deadline.extend(chunk.len(), meter.min_rate());
                bytes.extend_from_slice(&chunk);
            }
            Ok(None) => return Ok(bytes),
            Err(_) => {
                return Err(Error::new(
                    StatusCode::REQUEST_TIMEOUT,
                    "the client sent the body too slowly",
                ));
            }
        }
    }
    let reason = format!("body exceeds the limit of {max_bytes} bytes (wireFormat.maxFrameSize)");
    Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, reason))
}

/// Waits until a response may grow to `bytes`. A small response never waits, so that one client
/// that does not read cannot stop all others of its user.
pub(crate) async fn make_room(meter: &mut Meter, bytes: usize) {
    if bytes > SMALL_FRAME_BYTES {
        meter.reserve(bytes).await;
    }
}

/// Returns a body that `meter` is charged for until the socket has taken it.
pub(crate) fn charged(content: Vec<u8>, mut meter: Meter) -> Body {
    meter.set_buffered(content.len());
    meter.release();
    Body::from(Bytes::from_owner(Charged {
        content,
        _meter: meter,
    }))
}

struct Charged {
    content: Vec<u8>,
    _meter: Meter,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.content
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::response::IntoResponse;
    use corriere_broker_net::driver::Budget;
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn large_response_waits_until_an_unread_one_is_gone() {
        let budget = Budget::new(SMALL_FRAME_BYTES);
        let has_room = |bytes| {
            make_room(&mut budget.output_meter(), bytes)
                .now_or_never()
                .is_some()
        };
        let unread = charged(vec![0; 2 * SMALL_FRAME_BYTES], budget.output_meter());
        assert!(has_room(SMALL_FRAME_BYTES) && !has_room(SMALL_FRAME_BYTES + 1));
        drop(unread);
        assert!(has_room(SMALL_FRAME_BYTES + 1));
    }

    #[tokio::test(start_paused = true)]
    async fn slowly_sent_body_times_out() {
        let chunks = futures_util::stream::iter(0..20).then(|_| async {
            tokio::time::sleep(Duration::from_secs(7)).await;
            std::io::Result::Ok("x")
        });
        let error = read(
            Body::from_stream(chunks),
            1_000,
            &mut Budget::new(0).input_meter(),
        )
        .await
        .unwrap_err();
        assert_eq!(error.into_response().status(), StatusCode::REQUEST_TIMEOUT);
    }
}

//! Tracks the frames whose commands the broker has not confirmed yet.

use std::collections::VecDeque;

use corriere_core::DiscardReason;
use corriere_core::provider::Receipt;
use futures_util::FutureExt;

use crate::codec::Encoder;
use crate::error::{Error, Result};

/// The estimated memory that a command uses in addition to the size of its frame.
const COMMAND_OVERHEAD_BYTES: usize = 512;

/// Tracks the client frames whose results are still pending. Results are reported in frame order, because a
/// `RECEIPT` also confirms all earlier frames.
#[derive(Debug, Default)]
pub(crate) struct Receipts {
    queue: VecDeque<Pending>,
    bytes: usize,
    has_failed: bool,
}

#[derive(Debug)]
struct Pending {
    outcome: Option<Receipt>,
    id: Option<String>,
    bytes: usize,
    is_send: bool,
}

impl Receipts {
    /// Tracks a client frame until it is confirmed. `outcome` is `None` if the frame has already taken
    /// effect. `id` is the frame's `receipt` header.
    pub(crate) fn push(
        &mut self,
        outcome: Option<Receipt>,
        id: Option<&str>,
        frame_bytes: usize,
        is_send: bool,
    ) {
        if outcome.is_some() || id.is_some() {
            let bytes = frame_bytes + COMMAND_OVERHEAD_BYTES;
            self.bytes += bytes;
            self.queue.push_back(Pending { outcome, id: id.map(str::to_owned), bytes, is_send });
        }
    }

    /// Returns the estimated memory use, in bytes, of the client frames that have not been confirmed yet.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Waits until the oldest pending client frame has been processed, and returns the id of the `RECEIPT` to
    /// send for it. Returns `None` if the frame requested no receipt or an earlier frame failed.
    ///
    /// Never completes if no frames are pending. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<String>> {
        let Some(oldest) = self.queue.front_mut() else { return std::future::pending().await };
        let error = match &mut oldest.outcome {
            Some(outcome) => outcome.await.err(),
            None => None,
        };
        if error.is_some() && oldest.is_send && oldest.id.is_none() {
            DiscardReason::SendFailed.count(1);
        }
        self.bytes -= oldest.bytes;
        let id = self.queue.pop_front().and_then(|pending| pending.id);
        self.has_failed |= error.is_some();
        match error {
            Some(error) => Err(Error::from(error).with_receipt(id.as_deref())),
            None => Ok(id.filter(|_| !self.has_failed)),
        }
    }

    /// Encodes the receipts of all frames that have already completed.
    pub(crate) fn encode_completed(&mut self, encoder: &mut Encoder) -> Result {
        while let Some(completed) = self.next().now_or_never() {
            if let Some(id) = completed? {
                encoder.receipt(&id);
            }
        }
        Ok(())
    }
}

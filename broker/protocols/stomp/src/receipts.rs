//! Answers the client's frames when the broker confirms their commands.

use corriere_core::provider::ProviderError;
use corriere_core::{Destination, DiscardReason};
use corriere_net::driver::Outcome;

use crate::codec::Encoder;
use crate::error::{Error, Result};

/// A client frame whose result is pending. Results are reported in frame order, because a `RECEIPT` also confirms
/// all earlier frames.
#[derive(Debug)]
pub(crate) struct Request {
    /// The frame's `receipt` header.
    pub(crate) receipt: Option<String>,
    pub(crate) is_send: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Receipts {
    has_failed: bool,
}

impl Receipts {
    /// Encodes the `RECEIPT` for a completed request, unless it asked for none or an earlier request has failed.
    pub(crate) fn confirm(&mut self, request: &Request, outcome: Outcome, encoder: &mut Encoder) -> Result {
        if request.is_send
            && let Err(ProviderError::InvalidDestination { destination, .. }) = &outcome
            && destination.parse::<Destination>().is_ok_and(|it| it.is_temporary())
        {
            // The requester has left. An `ERROR` would disconnect the responder before it acknowledges the request.
            DiscardReason::TemporaryDeleted.record(destination, 1);
        } else if let Err(error) = outcome {
            if request.is_send && request.receipt.is_none() {
                DiscardReason::SendFailed.count(1);
            }
            self.has_failed = true;
            return Err(Error::from(error).with_receipt(request.receipt.as_deref()));
        }
        if let Some(id) = &request.receipt
            && !self.has_failed
        {
            encoder.receipt(id);
        }
        Ok(())
    }
}

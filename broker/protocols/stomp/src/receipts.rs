//! Answers the client's frames when the broker confirms their commands.

use std::net::SocketAddr;

use corriere_broker_net::driver::Outcome;
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, DiscardReason, SubscriptionId};

use crate::codec::Encoder;
use crate::error::{Error, Result};

/// A client frame whose result is pending. Results are reported in frame order, because a `RECEIPT`
/// also confirms the earlier frames that have had no `ERROR`.
#[derive(Debug)]
pub(crate) struct Request {
    /// The frame's `receipt` header.
    pub(crate) receipt: Option<String>,
    pub(crate) kind: Kind,
    /// Whether the frame counts among the connection's `PendingWrites`.
    pub(crate) is_write: bool,
    /// Why the frame was not submitted to the broker.
    pub(crate) refusal: Option<Box<Error>>,
}

#[derive(Debug)]
pub(crate) enum Kind {
    Send,
    /// Settles messages. If the broker fails to do that, only the end of the connection has them
    /// delivered again.
    Settlement,
    /// Has the subscription and the number of each delivery that a rollback leaves unsettled.
    Commit(Vec<(SubscriptionId, u64)>),
    Other,
}

impl Kind {
    /// Returns whether the broker's `error` leaves it open what has happened to the client's
    /// messages.
    fn is_in_doubt_after(&self, error: &ProviderError) -> bool {
        match self {
            Self::Settlement => true,
            Self::Commit(_) => !matches!(error, ProviderError::RolledBack { .. }),
            Self::Send | Self::Other => false,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Receipts {
    peer: SocketAddr,
    has_refused: bool,
    has_failed: bool,
}

impl Receipts {
    pub(crate) fn new(peer: SocketAddr) -> Self {
        Self {
            peer,
            has_refused: false,
            has_failed: false,
        }
    }

    /// Encodes the `RECEIPT` or the `ERROR` for a completed request. Fails instead if the
    /// connection must end, and then encodes no more receipts.
    ///
    /// STOMP 1.2 ends a connection after any `ERROR`. ActiveMQ does not, and relays such as
    /// Spring's rely on that: they send the messages of a whole application over one connection.
    pub(crate) fn confirm(
        &mut self,
        request: Request,
        outcome: Outcome,
        encoder: &mut Encoder,
    ) -> Result {
        let Request {
            receipt,
            kind,
            refusal,
            ..
        } = request;
        let is_send = matches!(kind, Kind::Send);
        let (error, is_fatal) = match (refusal, outcome) {
            (Some(error), _) => (*error, false),
            (None, Err(error)) if !is_send || !discard_late_reply(&error) => {
                let is_fatal = kind.is_in_doubt_after(&error);
                (Error::from(error), is_fatal)
            }
            (None, _) => {
                if let Some(id) = &receipt
                    && !self.has_failed
                {
                    encoder.receipt(id);
                }
                return Ok(());
            }
        };
        if is_send && receipt.is_none() {
            DiscardReason::SendFailed.count(1);
        }

        let error = Error { receipt, ..error };
        if is_fatal || error.is_silent {
            self.has_failed = true;
            return Err(error);
        }

        if std::mem::replace(&mut self.has_refused, true) {
            tracing::debug!(peer = %self.peer, %error, "refused a STOMP frame");
        } else {
            tracing::warn!(peer = %self.peer, %error, "refused a STOMP frame; further ones are logged at debug level");
        }
        encoder.error(&error);
        Ok(())
    }
}

/// Counts a send to the temporary destination of a requester that has left, which is an ordinary
/// race and no error. Returns whether `error` reports such a send.
fn discard_late_reply(error: &ProviderError) -> bool {
    let ProviderError::InvalidDestination { destination, .. } = error else {
        return false;
    };
    let is_late = destination
        .parse::<Destination>()
        .is_ok_and(|it| it.is_temporary());
    if is_late {
        DiscardReason::TemporaryDeleted.record(destination, 1);
    }
    is_late
}

//! Flow control and message reassembly for links on which the client sends messages.
//!
//! Credit is renewed only when the provider confirms sends. A full destination therefore blocks
//! only the links that send to it.

use std::borrow::Cow;
use std::sync::Arc;

use corriere_core::{Destination, MessageId, ProducerId};
use fe2o3_amqp_types::messaging::DeliveryState;
use fe2o3_amqp_types::performatives::{Flow, Transfer};

use super::session::{LinkKey, Session};
use super::transactions::TransactionNumber;
use crate::error::{Condition, Result};

/// The credit that a new producer link receives, before the size of its messages is known.
const INITIAL_WINDOW: u32 = 8;
const MAX_WINDOW: usize = 2_000;
/// The approximate total size of the messages that a client may send on one link before the
/// provider confirms them.
const WINDOW_BYTES: usize = 2 * 1024 * 1024;

pub(super) enum Target {
    Destination(Destination),
    /// Each message names its own destination.
    AnonymousRelay,
    /// The link targets the transaction coordinator. Its messages begin, commit and roll back
    /// transactions.
    Coordinator,
}

/// A message from the client for which the broker has not yet sent an outcome (accepted or
/// rejected).
#[derive(Clone, Copy)]
pub(super) struct IncomingDelivery {
    pub(super) producer: ProducerId,
    pub(super) id: u32,
    /// Whether the client sent the message pre-settled, and therefore expects no response.
    pub(super) is_settled: bool,
    pub(super) transaction: Option<TransactionNumber>,
}

pub(super) struct Producer {
    id: ProducerId,
    pub(super) link: LinkKey,
    pub(super) target: Target,
    last_message_id: MessageId,
    delivery_count: u32,
    credit: u32,
    /// The number of deliveries that the client has started to transfer and that have no outcome
    /// yet.
    unconfirmed: u32,
    /// The upper limit on the sum of `credit` and `unconfirmed`.
    window: u32,
    /// The delivery whose last frame has not arrived yet.
    pub(super) incomplete: Option<IncomingDelivery>,
    payload: Vec<u8>,
}

impl Producer {
    pub(super) fn new(
        id: ProducerId,
        link: LinkKey,
        target: Target,
        identity: Arc<str>,
        delivery_count: u32,
    ) -> Self {
        Self {
            id,
            link,
            target,
            last_message_id: MessageId::new(identity, 0),
            delivery_count,
            credit: 0,
            unconfirmed: 0,
            window: INITIAL_WINDOW,
            incomplete: None,
            payload: Vec::new(),
        }
    }

    pub(super) fn next_message_id(&mut self) -> MessageId {
        self.last_message_id.sequence += 1;
        self.last_message_id.clone()
    }

    pub(super) fn incomplete_bytes(&self) -> usize {
        self.payload.len()
    }

    /// Adds a frame to the current delivery. After the last frame, returns the delivery and its
    /// message.
    pub(super) fn receive<'a>(
        &mut self,
        transfer: &Transfer,
        payload: &'a [u8],
    ) -> Result<Option<(IncomingDelivery, Cow<'a, [u8]>)>> {
        let mut delivery = match self.incomplete {
            Some(delivery) if transfer.delivery_id.is_none_or(|id| id == delivery.id) => delivery,
            Some(_) => {
                return Err(Condition::INVALID_FIELD.error("the previous delivery is incomplete"));
            }
            None => self.start_delivery(transfer)?,
        };
        delivery.is_settled |= transfer.settled == Some(true);
        if let Some(DeliveryState::TransactionalState(state)) = &transfer.state {
            delivery.transaction = Some(TransactionNumber::parse(&state.txn_id));
        }

        self.incomplete = None;
        if transfer.aborted {
            self.payload = Vec::new();
            self.confirm();
            return Ok(None);
        }

        if transfer.more || !self.payload.is_empty() {
            self.payload.extend_from_slice(payload);
        }
        if transfer.more {
            self.incomplete = Some(delivery);
            return Ok(None);
        }

        let message: Cow<'_, _> = if self.payload.is_empty() {
            payload.into()
        } else {
            std::mem::take(&mut self.payload).into()
        };
        self.window = (WINDOW_BYTES / message.len().max(1)).clamp(2, MAX_WINDOW) as u32;
        Ok(Some((delivery, message)))
    }

    fn start_delivery(&mut self, transfer: &Transfer) -> Result<IncomingDelivery> {
        let id = transfer.delivery_id.ok_or_else(|| {
            Condition::INVALID_FIELD.error("the first frame of a delivery has no delivery-id")
        })?;
        if transfer.resume || transfer.message_format.is_some_and(|format| format != 0) {
            return Err(Condition::NOT_IMPLEMENTED
                .error("resumed deliveries and custom message formats are not supported"));
        }
        self.credit = self
            .credit
            .checked_sub(1)
            .ok_or_else(|| Condition::TRANSFER_LIMIT_EXCEEDED.error("the link has no credit"))?;
        self.delivery_count = self.delivery_count.wrapping_add(1);
        self.unconfirmed += 1;
        Ok(IncomingDelivery {
            producer: self.id,
            id,
            is_settled: false,
            transaction: None,
        })
    }

    /// Records that one of the client's deliveries has finished, which frees space in the credit
    /// window.
    pub(super) fn confirm(&mut self) {
        self.unconfirmed -= 1;
    }

    /// Tops up the link credit if the remaining credit and the unconfirmed sends together fill at
    /// most half of the window. Returns `true` if it did, in which case the client must be
    /// notified.
    pub(super) fn renew_credit(&mut self) -> bool {
        let is_due = self.credit + self.unconfirmed <= self.window / 2;
        if is_due {
            self.credit = self.window - self.unconfirmed;
        }
        is_due
    }

    pub(super) fn flow(&self, session: &Session) -> Flow {
        session.link_flow(self.link, self.delivery_count, self.credit)
    }
}

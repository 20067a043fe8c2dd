//! Flow control for links on which the client receives messages (AMQP 1.0, section 2.6.7).
//!
//! A client may grant billions of credits and then stop reading. To bound memory use, the acceptor
//! passes credit to the provider in batches, and grants more only as messages are written.

use std::collections::VecDeque;

use corriere_core::provider::{Dispatch, MAX_PREFETCH_BYTES};
use fe2o3_amqp_types::definitions::SenderSettleMode;
use fe2o3_amqp_types::messaging::Outcome;
use fe2o3_amqp_types::performatives::{Attach, Flow};

use super::session::{LinkKey, Session};
use crate::codec::MAX_FRAME_BYTES;

/// The number of messages that a new consumer requests from the provider, before their size is
/// known.
const INITIAL_BATCH: u32 = 16;
const MAX_BATCH: u64 = 1_024;

pub(super) struct Consumer {
    pub(super) link: LinkKey,
    pub(super) is_browser: bool,
    /// Whether the client requested at-most-once delivery.
    pub(super) is_presettled: bool,
    /// The outcome to assume if the client settles a delivery but does not specify an outcome.
    pub(super) default_outcome: Option<Outcome>,
    pub(super) max_message_bytes: u64,
    pub(super) is_scheduled: bool,
    delivery_count: u32,
    /// The remaining link credit, in messages.
    credit: u32,
    /// The messages that the provider has dispatched and the connection has not written yet.
    queue: VecDeque<Dispatch>,
    /// The credit granted to the provider that it has not used yet, in messages.
    granted: u32,
    /// The maximum number of messages to prefetch from the provider, counting both `granted` and
    /// `queue`. Adapts to the size of the latest message.
    batch: u32,
    drain: Drain,
    /// Whether a `Drain` command is in flight. When it completes, the provider revokes the unused
    /// credit in `granted`.
    is_revoking: bool,
}

/// The state of a drain request, which asks the broker to use or discard all link credit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Drain {
    Off,
    Requested,
    /// The provider is dispatching a batch of messages in response to the drain request.
    Running,
    /// The provider has no more messages.
    Exhausted,
}

/// The `GrantCredit` and `Drain` commands to submit to the provider for a consumer.
#[derive(Default)]
pub(super) struct CreditRequest {
    pub(super) grant: u32,
    pub(super) drain: bool,
}

impl Consumer {
    pub(super) fn new(link: LinkKey, attach: &Attach, is_browser: bool) -> Self {
        Self {
            link,
            is_browser,
            is_presettled: attach.snd_settle_mode == SenderSettleMode::Settled,
            default_outcome: attach
                .source
                .as_ref()
                .and_then(|source| source.default_outcome.clone()),
            max_message_bytes: attach
                .max_message_size
                .filter(|size| *size > 0)
                .unwrap_or(u64::MAX),
            is_scheduled: false,
            delivery_count: 0,
            credit: 0,
            queue: VecDeque::new(),
            granted: 0,
            batch: INITIAL_BATCH,
            drain: Drain::Off,
            is_revoking: false,
        }
    }

    pub(super) fn update_credit(&mut self, flow: &Flow) {
        if let Some(credit) = flow.link_credit {
            let in_transit = self
                .delivery_count
                .wrapping_sub(flow.delivery_count.unwrap_or(0));
            self.credit = credit.saturating_sub(in_transit);
        }
        self.drain = if flow.drain {
            Drain::Requested
        } else {
            Drain::Off
        };
    }

    pub(super) fn flow(&self, session: &Session) -> Flow {
        Flow {
            drain: self.drain != Drain::Off,
            ..session.link_flow(self.link, self.delivery_count, self.credit)
        }
    }

    pub(super) fn push(&mut self, dispatch: Dispatch) {
        self.granted = self.granted.saturating_sub(1);
        self.batch =
            (MAX_PREFETCH_BYTES / dispatch.message.size() as u64).clamp(1, MAX_BATCH) as u32;
        self.queue.push_back(dispatch);
    }

    pub(super) fn can_send(&self) -> bool {
        self.credit > 0 && !self.queue.is_empty()
    }

    /// Returns whether the consumer has credit for its next message, and that message needs several
    /// frames.
    pub(super) fn is_next_large(&self) -> bool {
        self.credit > 0 && self.next_size() > MAX_FRAME_BYTES
    }

    pub(super) fn next_size(&self) -> usize {
        self.queue.front().map_or(0, |next| next.message.size())
    }

    /// Removes the next queued message and deducts one link credit. Returns `None` if the queue is
    /// empty or the link has no credit.
    pub(super) fn pop(&mut self) -> Option<Dispatch> {
        let dispatch = self.queue.pop_front_if(|_| self.credit > 0)?;
        self.credit -= 1;
        self.delivery_count = self.delivery_count.wrapping_add(1);
        Some(dispatch)
    }

    /// Removes a queued message that cannot be sent because the client has withdrawn its link
    /// credit. The caller requeues the message for other consumers.
    pub(super) fn pop_excess(&mut self) -> Option<Dispatch> {
        // While the provider has credit, it would dispatch the message to this consumer again.
        let is_excess = self.credit == 0 && self.granted == 0 && !self.is_browser;
        self.queue.pop_front_if(|_| is_excess)
    }

    /// Decides how to adjust this consumer's credit at the provider, based on the link credit that
    /// the AMQP client has granted. The returned request adds credit, drains it, does both or does
    /// nothing.
    pub(super) fn request_credit(&mut self) -> CreditRequest {
        let queued = self.queue.len() as u32;
        let grant = self
            .credit
            .min(self.batch)
            .saturating_sub(queued + self.granted);
        let request = match self.drain {
            _ if self.is_revoking => return CreditRequest::default(),
            _ if self.granted > self.credit.saturating_sub(queued) => CreditRequest {
                grant: 0,
                drain: true,
            },
            Drain::Requested if queued == 0 && self.credit > 0 => {
                self.drain = Drain::Running;
                CreditRequest { grant, drain: true }
            }
            Drain::Off if self.granted <= self.batch / 2 => CreditRequest {
                grant,
                drain: false,
            },
            _ => CreditRequest::default(),
        };
        self.granted += request.grant;
        self.is_revoking = request.drain;
        request
    }

    /// Records that a `Drain` command has completed, which revokes the provider's unused credit.
    /// Call `push` first for every message that the command dispatched.
    pub(super) fn on_revoked(&mut self) {
        if self.drain == Drain::Running {
            self.drain = if self.granted > 0 {
                Drain::Exhausted
            } else {
                Drain::Requested
            };
        }
        (self.granted, self.is_revoking) = (0, false);
    }

    /// Completes the client's drain request by discarding the unused link credit. Returns the
    /// `flow` frame to send in response, or `None` if no drain request is ready to complete.
    pub(super) fn finish_drain(&mut self, session: &Session) -> Option<Flow> {
        let is_complete =
            self.credit == 0 || (self.drain == Drain::Exhausted && self.queue.is_empty());
        if self.drain == Drain::Off || !is_complete || session.is_writing() {
            return None;
        }
        self.delivery_count = self
            .delivery_count
            .wrapping_add(std::mem::take(&mut self.credit));
        let flow = self.flow(session);
        self.drain = Drain::Off;
        Some(flow)
    }
}

//! Keeps the order of a listener's messages when its consumer leaves ActiveMQ or Artemis.
//!
//! ActiveMQ appends a consumer's messages to those that earlier consumers have returned. If one
//! worker returns 1 to 5, and the next one takes and returns only 1, a third gets 2, 3, 4, 5, 1. So
//! a consumer first takes the rest, which costs no attempt.
//!
//! Artemis releases a consumer's groups at once, but returns its messages only after the
//! connection's pending writes. Later messages of a group could overtake them in between. So a
//! consumer first makes Artemis wait for those writes.

use corriere_core::DestinationKind;
use corriere_core::provider::Confirmation;

use super::error::RequestContext;
use super::outgoing::Outgoing;
use super::prefetch_window::prefetch_command;
use super::state::{PendingAction, State};
use super::subscription::Subscription;
use crate::codec::structures::{AckType, ConsumerId, ConsumerInfo, MessageAck, RemoveInfo};

/// A prefetch size with room for what other consumers have returned. The consumer ends before a
/// backlog can fill it.
const COLLECTING_PREFETCH: i32 = 30_000;

/// How many times a leaving consumer makes Artemis wait for its writes.
///
/// Artemis ends each wait from a callback, and treats that callback as a pending write until it has
/// returned. On a busy server, the consumer's removal often runs first, which can reorder a group.
/// Each further wait about halves that risk. The client sends all waits without awaiting responses.
const ARTEMIS_WAIT_COUNT: usize = 16;

impl State {
    /// Prepares the broker for the removal of `leaving`, which must follow next.
    pub(super) fn prepare_handover(&mut self, leaving: &Subscription) {
        if leaving.destination.kind != DestinationKind::Queue || !leaving.needs_handover() {
            return;
        }
        if self.peer.dialect.is_artemis() {
            for _ in 0..ARTEMIS_WAIT_COUNT {
                self.await_writes(leaving);
            }
        } else if self.peer.dialect.is_classic() {
            self.collect_returned(leaving);
        }
    }

    /// Makes Artemis finish its pending writes. When it removes a consumer with a prefetch above 1,
    /// it executes no further command until they are done.
    fn await_writes(&mut self, leaving: &Subscription) {
        const PREFETCH: i32 = 2;

        let browser = self.open_auxiliary(
            leaving,
            ConsumerInfo {
                browser: true,
                prefetch_size: PREFETCH,
                selector: Some("1 = 0".into()),
                ..ConsumerInfo::default()
            },
        );
        // A browser with credit searches the whole backlog, even after its removal. The queue
        // delivers nothing meanwhile. A negative count takes the credit away.
        self.attempt(MessageAck {
            response_required: true,
            destination: Some(leaving.destination.clone()),
            consumer_id: browser.clone(),
            ack_type: AckType::Delivered,
            message_count: -PREFETCH,
            ..MessageAck::default()
        });
        self.remove_auxiliary(browser);
    }

    /// Makes ActiveMQ assign the returned messages to `leaving`.
    fn collect_returned(&mut self, leaving: &Subscription) {
        self.attempt(prefetch_command(leaving, COLLECTING_PREFETCH));
        // The queue would use the larger prefetch only later, but it dispatches at once when any
        // consumer is removed.
        let trigger = self.open_auxiliary(
            leaving,
            ConsumerInfo {
                prefetch_size: 0,
                // The broker can remember each consumer's selector as a filter of a virtual topic.
                selector: leaving.selector.clone(),
                ..ConsumerInfo::default()
            },
        );
        self.remove_auxiliary(trigger);
    }

    /// Opens a consumer on the queue of `leaving`, with a number that no other has.
    fn open_auxiliary(&mut self, leaving: &Subscription, settings: ConsumerInfo) -> ConsumerId {
        let consumer = ConsumerId {
            value: i64::MAX - leaving.consumer.value,
            ..leaving.consumer.clone()
        };
        self.attempt(ConsumerInfo {
            response_required: true,
            consumer_id: consumer.clone(),
            destination: Some(leaving.destination.clone()),
            ..settings
        });
        consumer
    }

    fn remove_auxiliary(&mut self, consumer: ConsumerId) {
        self.attempt(RemoveInfo {
            response_required: true,
            object_id: Some(consumer.into()),
            ..RemoveInfo::default()
        });
    }

    /// Sends a request and ignores the response. The refusal of a one-way command would be an error
    /// of the connection.
    fn attempt(&mut self, request: impl Into<Outgoing>) {
        drop(self.request(
            request,
            RequestContext::Other,
            PendingAction::Confirm(Confirmation::Done),
        ));
    }
}

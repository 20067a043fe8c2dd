//! Callbacks that report delivery outcomes and slow listeners.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::{Destination, MessageId};

use crate::settlement::DeliveryOutcome;

/// Observes a container's delivery outcomes and slow-consumer events.
pub trait DeliveryObserver: Debug + Send + Sync {
    /// Called with the outcome of each delivery.
    ///
    /// The worker may already have started the handlers of later messages. The worker does nothing
    /// else until this method returns.
    fn on_delivery(&self, report: &DeliveryReport);

    /// Called when a worker stalls: messages are waiting, but the worker's prefetch window is full
    /// of unacknowledged messages. Runs once per stall, on a background task of the connection.
    fn slow(&self, slow: &SlowListener) {
        let _ = slow;
    }
}

/// Describes a listener that has stalled because it has too many unacknowledged messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlowListener {
    /// The listener's id.
    pub listener: &'static str,
    /// The listener's destination.
    pub destination: Destination,
    /// Number of unacknowledged messages.
    pub unacknowledged: u64,
}

/// The result of one delivery to a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliveryReport {
    /// The listener's id.
    pub listener: &'static str,
    /// The unique id of the send that produced this message.
    ///
    /// See [`DeliveryReport::jms_message_id`] for the id that the sender knows.
    pub message_id: Option<MessageId>,
    /// The message's [preserved id](corriere_core::Headers::preserved_id).
    pub preserved_id: Option<Arc<str>>,
    /// The delivery count, starting at 1.
    pub delivery_count: u32,
    /// The outcome for the message after the handler ran.
    pub outcome: DeliveryOutcome,
    /// The error message with its causes, if the delivery failed.
    pub failure: Option<String>,
    /// Whether the failure was a panic.
    pub panicked: bool,
    /// Time spent handling and settling the message.
    pub elapsed: Duration,
}

impl DeliveryReport {
    /// Returns the message's `JMSMessageID`.
    #[must_use]
    pub fn jms_message_id(&self) -> Option<String> {
        match &self.preserved_id {
            Some(id) => Some(id.to_string()),
            None => self.message_id.as_ref().map(ToString::to_string),
        }
    }
}

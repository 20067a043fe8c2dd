//! Detects a handler that omits its acknowledgement in order to have a message redelivered.
//!
//! Omitting the acknowledgement works in plain JMS. In Corriere, as in Spring, the container
//! acknowledges the message whenever the handler succeeds.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use corriere_core::Delivery;
use corriere_core::internal::DeliveryInternals;

/// Whether a listener's successful calls have acknowledged their messages themselves.
#[derive(Debug, Default)]
pub(crate) struct HandlerAcks {
    has_acknowledged: AtomicBool,
    /// The id of the first message that a successful handler call did not acknowledge itself.
    first_omitted: OnceLock<Option<String>>,
    has_warned: AtomicBool,
}

impl HandlerAcks {
    /// Warns once when the handler has acknowledged some messages and not others.
    pub(crate) fn on_success(&self, listener: &str, deliveries: &[Delivery]) {
        if self.has_warned.load(Ordering::Relaxed) {
            return;
        }

        for delivery in deliveries {
            if delivery.is_settled() {
                self.has_acknowledged.store(true, Ordering::Relaxed);
            } else {
                self.first_omitted
                    .get_or_init(|| delivery.headers().jms_message_id());
            }
        }

        if let Some(message_id) = self.first_omitted.get()
            && self.has_acknowledged.load(Ordering::Relaxed)
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                listener,
                message_id,
                "the handler acknowledges only some of its messages, but returning `Ok` has \
                 acknowledged this one too; to have a message redelivered, return the error, or \
                 use `ack = \"manual\"`"
            );
        }
    }
}

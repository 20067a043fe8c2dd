//! Remembers the attempts of the messages that a listener has returned to ActiveMQ or Artemis.
//!
//! A closing consumer cannot always report a failure. A listener also closes consumers while it
//! runs, for example to spread its load. A message that fails each time must still use up its
//! attempts.

use std::collections::HashMap;
use std::sync::Arc;

use corriere_core::attempts::Attempts;
use corriere_core::{Destination, Message, MessageId};

use super::{Redelivery, Subscription};

/// The number of messages above which all are forgotten. A message that another connection has
/// finished would otherwise be remembered for ever.
const MAX_REMEMBERED_MESSAGES: usize = 10_000;

/// The failures of the messages that the listeners of one connection have run and returned.
#[derive(Debug, Default)]
pub(in crate::client) struct ReturnedMessages {
    failures: HashMap<Key, u32>,
}

impl ReturnedMessages {
    pub(in crate::client) fn remember(&mut self, leaving: &Subscription) {
        if !leaving.is_listener() {
            return;
        }
        if self.failures.len() > MAX_REMEMBERED_MESSAGES {
            self.failures.clear();
        }

        for (_, entry) in leaving.unacked.iter() {
            let has_run = entry.was_delivered || entry.attempts.delivery_count() > 1;
            if has_run && let Some(key) = Key::of(leaving, &entry.message) {
                self.failures.insert(key, entry.attempts.failures());
            }
        }
    }

    /// Returns the attempts of an arriving message, of which the broker has `counted` some.
    pub(in crate::client) fn take_attempts(
        &mut self,
        receiver: &Subscription,
        message: &Message,
        counted: u32,
    ) -> Attempts {
        if !self.failures.is_empty()
            && let Some(key) = Key::of(receiver, message)
            && let Some(failures) = self.failures.remove(&key)
        {
            // A worker keeps its consumer during a redelivery, so the next delay is not lost.
            let is_redelivered = true;
            return Attempts::resume(failures.max(counted), false, is_redelivered);
        }
        Attempts::new(counted)
    }
}

/// One copy of a message. The id alone is not enough, because a topic's subscribers share it.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Key {
    listener: Arc<str>,
    destination: Destination,
    id: MessageId,
}

impl Key {
    fn of(subscription: &Subscription, message: &Message) -> Option<Self> {
        let Redelivery::Client(policy) = &subscription.redelivery else {
            return None;
        };
        let headers = message.headers();
        Some(Self {
            listener: policy.listener.clone()?,
            destination: headers.destination.clone()?,
            id: headers.message_id.clone()?,
        })
    }
}

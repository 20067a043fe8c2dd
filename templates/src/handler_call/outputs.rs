//! Collects the messages that one handler call sends, for its listener's history.

use std::sync::Arc;

use corriere_core::{Destination, Message, MessageId, Value, identity};
use parking_lot::Mutex;

/// The number of sends that are collected for one call, besides its reply.
const MAX_SENDS: usize = 32;

/// The messages that one handler call has sent so far. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct Outputs(Arc<Mutex<SentMessages>>);

/// The content of [`Outputs`].
#[derive(Clone, Debug, Default)]
pub struct SentMessages {
    /// The first sends, in the order in which they have ended.
    pub sends: Vec<SentMessage>,
    /// The number of further sends.
    pub omitted: u64,
    /// The message that the handler has returned.
    pub reply: Option<SentMessage>,
}

/// A message that a handler call has sent. Its transaction may still be rolled back.
#[derive(Clone, Debug)]
pub struct SentMessage {
    /// The destination to which the message was sent.
    pub destination: Destination,
    /// The id that the send has returned.
    pub id: MessageId,
    /// The history key of a dead letter that returns to its source, where it is the same message.
    pub kept_key: Option<String>,
    /// What is known about the send's effect.
    pub certainty: Certainty,
}

/// Whether a send has taken effect, apart from the outcome of the whole attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Certainty {
    /// The send was not part of a transaction.
    Sent,
    /// The send may be part of a transaction, of which no failure is known.
    Provisional,
    /// The send was made during work that has failed, and has probably been rolled back.
    Doubtful,
}

impl Outputs {
    /// Returns a copy of the list.
    #[must_use]
    pub fn sent(&self) -> SentMessages {
        self.0.lock().clone()
    }

    /// Notes that the reply has been submitted to the broker with another id.
    pub fn change_reply_id(&self, id: MessageId) {
        if let Some(reply) = &mut self.0.lock().reply {
            reply.id = id;
        }
    }
}

/// Watches the sends of a part of a handler call that can be rolled back by itself. Dropping the
/// guard without [`Self::confirm`] makes these sends [doubtful](Certainty::Doubtful).
#[derive(Debug)]
pub struct SendsGuard {
    outputs: Option<Outputs>,
    earlier_sends: usize,
}

impl SendsGuard {
    pub(super) fn begin(outputs: Outputs) -> Self {
        let earlier_sends = outputs.0.lock().sends.len();
        Self {
            outputs: Some(outputs),
            earlier_sends,
        }
    }

    /// Notes that the work has succeeded.
    pub fn confirm(mut self) {
        self.outputs = None;
    }
}

impl Drop for SendsGuard {
    fn drop(&mut self) {
        let Some(outputs) = &self.outputs else {
            return;
        };
        for send in &mut outputs.0.lock().sends[self.earlier_sends..] {
            if send.certainty == Certainty::Provisional {
                send.certainty = Certainty::Doubtful;
            }
        }
    }
}

/// A send of a handler call that has no id yet.
#[derive(Debug)]
pub(crate) struct PendingOutput {
    outputs: Outputs,
    destination: Destination,
    kept_key: Option<String>,
    pub(crate) certainty: Certainty,
}

impl PendingOutput {
    pub(super) fn new(outputs: Outputs, destination: &Destination, message: &Message) -> Self {
        Self {
            outputs,
            destination: destination.clone(),
            kept_key: kept_key(message, destination),
            certainty: Certainty::Provisional,
        }
    }

    pub(crate) fn add_as_send(self, id: MessageId) {
        let (outputs, message) = self.complete(id);
        let mut sent = outputs.0.lock();
        if sent.sends.len() < MAX_SENDS {
            sent.sends.push(message);
        } else {
            sent.omitted += 1;
        }
    }

    pub(crate) fn add_as_reply(self, id: MessageId) {
        let (outputs, message) = self.complete(id);
        outputs.0.lock().reply = Some(message);
    }

    fn complete(self, id: MessageId) -> (Outputs, SentMessage) {
        let message = SentMessage {
            destination: self.destination,
            id,
            kept_key: self.kept_key,
            certainty: self.certainty,
        };
        (self.outputs, message)
    }
}

/// Returns the history key that `message` still has from its earlier time in `destination`.
fn kept_key(message: &Message, destination: &Destination) -> Option<String> {
    let key = message.properties().get(identity::MESSAGE_KEY);
    let key = key.and_then(Value::as_str)?;
    let is_returning = message.headers().destination.as_ref() == Some(destination)
        || message.original_destination().as_ref() == Some(destination);
    // The history key outlasts this send only if it comes from the message key. It is then that
    // whole key, or the end of a copy's key.
    let history_key = identity::history_key(message)?;
    (is_returning && key.ends_with(&history_key)).then_some(history_key)
}

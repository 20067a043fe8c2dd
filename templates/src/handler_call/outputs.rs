//! Collects the messages that one handler call sends, for its listener's history.

use std::sync::Arc;

use corriere_core::{Destination, MessageId};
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

/// A send of a handler call that has no id yet.
#[derive(Debug)]
pub(crate) struct PendingOutput {
    pub(super) outputs: Outputs,
    pub(super) destination: Destination,
}

impl PendingOutput {
    pub(crate) fn add_as_send(self, id: MessageId) {
        let destination = self.destination;
        let mut sent = self.outputs.0.lock();
        if sent.sends.len() < MAX_SENDS {
            sent.sends.push(SentMessage { destination, id });
        } else {
            sent.omitted += 1;
        }
    }

    pub(crate) fn add_as_reply(self, id: MessageId) {
        let destination = self.destination;
        self.outputs.0.lock().reply = Some(SentMessage { destination, id });
    }
}

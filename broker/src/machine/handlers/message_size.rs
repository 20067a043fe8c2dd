//! Limits the size of the new messages that in-process clients send.
//!
//! An acceptor limits the messages of remote clients, with `wireFormat.maxFrameSize`.

use corriere_core::Message;
use corriere_core::identity::MESSAGE_KEY;
use corriere_core::provider::ProviderError;

use crate::machine::ids::ConnectionKey;
use crate::machine::state::Machine;

/// The size of the largest body, unless `memory_limit` is larger. The acceptors have the same
/// default.
const MAX_BODY_BYTES: u64 = 100 * 1024 * 1024;

impl Machine {
    /// Applies [`Self::check_size`] to a message that no other limit has already admitted.
    #[inline]
    pub(super) fn check_sent_size(
        &self,
        sender: ConnectionKey,
        message: &Message,
    ) -> Result<(), ProviderError> {
        if message.body().size() as u64 <= MAX_BODY_BYTES
            || self.clients.peer(sender).is_some()
            || has_been_stored(message)
        {
            return Ok(());
        }
        self.check_size(message)
    }

    pub(super) fn check_size(&self, message: &Message) -> Result<(), ProviderError> {
        let size = message.body().size() as u64;
        let limit = MAX_BODY_BYTES.max(self.destinations.config().memory_limit);
        if size <= limit {
            return Ok(());
        }
        let destination = message.headers().destination.as_ref();
        Err(ProviderError::Remote {
            exception: "Corriere".to_owned(),
            reason: format!(
                "a message for `{}` has a body of {size} bytes, but the limit is {limit}; send a \
                 smaller body, or raise `broker.memory_limit` above its size",
                destination.map_or_default(ToString::to_string)
            ),
        })
    }
}

/// Returns whether a send only moves a stored message, which a refusal would strand.
///
/// A dead letter that returns to its queue preserves its id, and so does a message from a bridge.
/// The row of an outbox has a key.
fn has_been_stored(message: &Message) -> bool {
    message.headers().preserved_id.is_some() || message.properties().get(MESSAGE_KEY).is_some()
}

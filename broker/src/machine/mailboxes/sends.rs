//! What a mailbox adds to the sends of its connection: entries of its state, and topics that cost
//! no quota.

use bytes::Bytes;
use corriere_core::provider::{MAILBOX_STATE_KEY, ProviderError};
use corriere_core::{Destination, DestinationKind, Message, Value};

use super::{MailboxStep, Mailboxes};
use crate::machine::clients::Clients;
use crate::machine::continuation::{MailboxWrite, OnStored};
use crate::machine::destinations::Destinations;
use crate::machine::facts::{FactKey, MailboxPart};
use crate::machine::ids::ConnectionKey;
use crate::machine::store_writes::SideWrites;

/// The number of transient topics beyond which the broker removes those that are not in use.
const MAX_TRANSIENT_TOPICS: usize = 16_384;

impl Mailboxes {
    pub(crate) fn is_attached(&self, connection: ConnectionKey) -> bool {
        self.attachments.contains_key(&connection)
    }

    pub(crate) fn adds_state(&self, sender: ConnectionKey, message: &Message) -> bool {
        self.state_entry_of(sender, message).is_some()
    }

    /// Fails if `sender` has no quota for what `message` adds to its state.
    #[inline]
    pub(crate) fn check_send(
        &self,
        sender: ConnectionKey,
        message: &Message,
        clients: &Clients,
    ) -> Result<(), ProviderError> {
        match self
            .state_entry_of(sender, message)
            .and_then(|(number, _)| self.get(number))
        {
            Some(mailbox) => mailbox.check_room_for_state(clients.account(sender)),
            None => Ok(()),
        }
    }

    /// Returns what must be stored atomically with `message`.
    #[inline]
    pub(crate) fn side_writes(
        &self,
        sender: ConnectionKey,
        message: &Message,
    ) -> SideWrites<OnStored> {
        let mut side = SideWrites::default();
        if let Some((mailbox, key)) = self.state_entry_of(sender, message) {
            side.operations
                .push(FactKey::Mailbox(mailbox, MailboxPart::State(key)).put(Bytes::new()));
            let write = MailboxWrite::State {
                mailbox,
                key,
                value: Some(Bytes::new()),
            };
            side.continuations.push(OnStored::Mailbox(Box::new(write)));
        }
        side
    }

    /// Returns the mailbox of `sender` and the entry that `message` adds to its state. See
    /// [`MAILBOX_STATE_KEY`].
    #[inline]
    fn state_entry_of(&self, sender: ConnectionKey, message: &Message) -> Option<(u64, u32)> {
        let number = self.attachment(sender)?.mailbox;
        let Value::Int(key) = message.properties().get(MAILBOX_STATE_KEY)? else {
            return None;
        };
        if !message.headers().is_persistent() || !self.get(number)?.is_durable {
            return None;
        }
        Some((number, key.cast_unsigned()))
    }
}

impl MailboxStep<'_> {
    /// Creates `destination` if it is a missing topic, and makes room by removing the oldest
    /// transient topics. Devices can use millions of topic names, and a topic without subscriptions
    /// holds only statistics.
    pub(crate) fn create_transient_topic(&mut self, destination: &Destination) {
        if !is_transient(destination, self.destinations) {
            return;
        }
        // Two attempts for each new topic shorten the list again after many topics were in use.
        for _ in 0..2 {
            if self.mailboxes.transient_topics.len() >= MAX_TRANSIENT_TOPICS
                && let Some(oldest) = self.mailboxes.transient_topics.pop_front()
                && let Some(name) = self.destinations.name(oldest).cloned()
            {
                if self.destinations.queue_count(oldest) + self.destinations.incoming(oldest) == 0 {
                    self.destinations.remove(&name);
                } else {
                    self.mailboxes.transient_topics.push_back(oldest);
                }
            }
        }
        let created = self.destinations.find_or_create(destination);
        self.mailboxes.transient_topics.extend(created);
    }
}

/// Returns whether `destination` is a missing topic that a connection with a mailbox need not pay
/// for. A new virtual topic is not free if it creates queues, and neither is a mirrored topic.
pub(crate) fn is_transient(destination: &Destination, destinations: &Destinations) -> bool {
    destination.kind() == DestinationKind::Topic
        && destination.is_physical()
        && destinations.find(destination).is_none()
        && destinations.group_queues(destination).is_empty()
        && !destinations.is_mirrored(destination)
}

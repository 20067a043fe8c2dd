//! What the scheduler, mailboxes and retained messages add to a send. `send.rs` calls these hooks in their order here,
//! and each does nothing for an ordinary message.

use std::sync::Arc;

use bytes::Bytes;
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, DestinationKind, Message};

use crate::machine::cache::RoutedMessage;
use crate::machine::continuation::OnStored;
use crate::machine::facts::{FactKey, MailboxPart};
use crate::machine::ids::ConnectionKey;
use crate::machine::mailboxes::MailboxWrite;
use crate::machine::scheduler::job;
use crate::machine::state::Machine;
use crate::machine::store_writes::SideWrites;
use crate::schedule_guard::ScheduleGuard;

/// The number of transient topics beyond which the broker removes those that are not in use.
const MAX_TRANSIENT_TOPICS: usize = 16_384;

impl Machine {
    /// Decides where a validated message goes, and creates the destinations that its sender pays for.
    pub(super) fn prepare_send(
        &mut self,
        sender: ConnectionKey,
        message: &mut Arc<Message>,
    ) -> Result<(), ProviderError> {
        if self.destinations.has_forward_rules() {
            self.create_mirrors(sender, message)?;
        }
        if self.scheduler.divert(message, self.context.wall(), self.destinations.last_key())? {
            job::set_owner(Arc::make_mut(message), self.schedule_owner(sender));
        }
        let Some(destination) = &message.headers().destination else { return Ok(()) };
        if self.mailboxes.attachment(sender).is_some() && self.is_transient(destination) {
            return Ok(());
        }
        self.create_for_send(sender, destination)
    }

    /// Fails if the sender has no quota for what a new message makes the broker hold, besides the message.
    pub(super) fn check_send_quotas(
        &self,
        sender: ConnectionKey,
        message: &Message,
    ) -> Result<(), ProviderError> {
        if let Some((number, _)) = self.mailboxes.state_entry_of(sender, message)
            && let Some(mailbox) = self.mailboxes.get(number)
        {
            mailbox.check_room_for_state(self.clients.account(sender))?;
        }
        self.check_job(sender, message)
    }

    /// Routes a message that has been admitted, and charges its quotas.
    pub(super) fn route_admitted(
        &mut self,
        sender: ConnectionKey,
        message: &Arc<Message>,
    ) -> Option<RoutedMessage> {
        if self.mailboxes.attachment(sender).is_some() {
            self.create_transient_topic(message.headers().destination.as_ref()?);
        }
        let mut routed = self.route_send(Arc::clone(message), sender)?;
        routed.charge = self.charge_job(sender, message);
        Some(routed)
    }

    /// Returns what must be stored atomically with a non-transacted message. `has_append` tells whether a recipient
    /// stores the message.
    pub(super) fn side_writes(
        &mut self,
        sender: ConnectionKey,
        message: &Message,
        routed: &RoutedMessage,
        has_append: bool,
    ) -> SideWrites<OnStored> {
        let mut side = SideWrites::default();
        if let Some((mailbox, key)) = self.mailboxes.state_entry_of(sender, message) {
            side.operations.push(FactKey::Mailbox(mailbox, MailboxPart::State(key)).put(Bytes::new()));
            let write = MailboxWrite::State { mailbox, key, value: Some(Bytes::new()) };
            side.continuations.push(OnStored::Mailbox(Box::new(write)));
        }
        if has_append || !side.operations.is_empty() {
            self.retain_early(routed, &mut side);
        }
        side
    }

    /// Returns the user whose permission the messages that `connection` schedules will need.
    pub(super) fn schedule_owner(&self, connection: ConnectionKey) -> Option<&str> {
        self.destinations.config().schedule_guard.as_ref()?;
        Some(self.clients.peer(connection)?.verified_user.as_deref().unwrap_or(ScheduleGuard::ANONYMOUS))
    }

    /// Returns whether `destination` is a missing topic that a connection with a mailbox need not pay for. A new virtual
    /// topic is not free if it creates queues, and neither is a mirrored topic.
    pub(super) fn is_transient(&self, destination: &Destination) -> bool {
        destination.kind() == DestinationKind::Topic
            && destination.is_physical()
            && self.destinations.find(destination).is_none()
            && self.destinations.group_queues(destination).is_empty()
            && !self.destinations.is_mirrored(destination)
    }

    /// Creates `destination` if it is a missing topic, and makes room by removing the oldest transient topics. Devices
    /// can use millions of topic names, and a topic without subscriptions holds only statistics.
    pub(super) fn create_transient_topic(&mut self, destination: &Destination) {
        if !self.is_transient(destination) {
            return;
        }
        // Two attempts for each new topic shorten the list again after many topics were in use.
        for _ in 0..2 {
            if self.mailboxes.transient_topics().len() >= MAX_TRANSIENT_TOPICS
                && let Some(oldest) = self.mailboxes.transient_topics().pop_front()
                && let Some(name) = self.destinations.name(oldest).cloned()
            {
                if self.destinations.queue_count(oldest) + self.destinations.incoming(oldest) == 0 {
                    self.destinations.remove(&name);
                } else {
                    self.mailboxes.transient_topics().push_back(oldest);
                }
            }
        }
        let created = self.destinations.find_or_create(destination);
        self.mailboxes.transient_topics().extend(created);
    }
}

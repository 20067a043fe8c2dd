//! What the scheduler, mailboxes, replace keys and retained messages add to a send. The path of a
//! send knows them only through these hooks, each of which does nothing for an ordinary message.

use std::sync::Arc;

use corriere_core::internal::MessageInternals;
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, Message};

use crate::machine::cache::RoutedMessage;
use crate::machine::continuation::OnStored;
use crate::machine::facts::QueueSetting;
use crate::machine::ids::ConnectionKey;
use crate::machine::mailboxes::is_transient;
use crate::machine::queue::set_send_order;
use crate::machine::scheduler::job;
use crate::machine::state::Machine;
use crate::machine::store_writes::SideWrites;
use crate::reserved_names;
use crate::schedule_guard::ScheduleGuard;

impl Machine {
    /// Decides where a validated message goes, and creates the destinations that its sender pays
    /// for.
    pub(super) fn prepare_send(
        &mut self,
        sender: ConnectionKey,
        message: &mut Arc<Message>,
    ) -> Result<(), ProviderError> {
        if self.destinations.has_forward_rules() {
            self.create_mirrors(sender, message)?;
        }
        let has_replace_key = message.replace_key()?.is_some();
        if has_replace_key {
            set_send_order(Arc::make_mut(message), self.cache.last_id());
        }

        if self
            .scheduler
            .divert(message, self.context.wall(), self.destinations.last_key())?
        {
            job::set_owner(Arc::make_mut(message), self.schedule_owner(sender));
        }
        let Some(destination) = &message.headers().destination else {
            return Ok(());
        };
        if self.mailboxes.is_attached(sender) && is_transient(destination, &self.destinations) {
            return Ok(());
        }

        self.create_for_send(sender, destination)?;
        if has_replace_key {
            self.index_replace_keys(destination);
            if let Some(target) = reserved_names::job_target(destination) {
                self.index_replace_keys(&target);
            }
        }
        Ok(())
    }

    /// Makes a queue keep track of replace keys from now on. The store gets that fact before the
    /// first such message.
    fn index_replace_keys(&mut self, queue: &Destination) {
        let Some(queue) = self.destinations.find_queue(queue) else {
            return;
        };
        if !queue.backlog().has_replace_keys() {
            let key = queue.key();
            self.put_queue_setting(key, QueueSetting::Keyed, "");
            self.apply_queue_setting(key, QueueSetting::Keyed, Some(""));
        }
    }

    /// Fails if the sender has no quota for what a new message makes the broker hold, besides the
    /// message.
    pub(super) fn check_send_quotas(
        &self,
        sender: ConnectionKey,
        message: &Message,
    ) -> Result<(), ProviderError> {
        self.mailboxes.check_send(sender, message, &self.clients)?;
        self.check_job(sender, message)
    }

    /// Routes a message that has been admitted, and charges its quotas.
    pub(super) fn route_admitted(
        &mut self,
        sender: ConnectionKey,
        message: &Arc<Message>,
    ) -> Option<RoutedMessage> {
        if self.mailboxes.is_attached(sender) {
            self.mailboxes()
                .create_transient_topic(message.headers().destination.as_ref()?);
        }
        let mut routed = self.route_send(Arc::clone(message), sender)?;
        routed.charge = self.charge_job(sender, message);
        Some(routed)
    }

    /// Returns what must be stored atomically with a non-transacted message. `has_append` tells
    /// whether a recipient stores the message.
    pub(super) fn side_writes(
        &mut self,
        sender: ConnectionKey,
        message: &Message,
        routed: &RoutedMessage,
        has_append: bool,
    ) -> SideWrites<OnStored> {
        let mut side = self.mailboxes.side_writes(sender, message);
        if has_append || !side.operations.is_empty() {
            self.retain_early(routed, &mut side);
        }
        side
    }

    /// Returns the user whose permission the messages that `connection` schedules will need.
    pub(super) fn schedule_owner(&self, connection: ConnectionKey) -> Option<&str> {
        self.destinations.config().schedule_guard.as_ref()?;
        Some(
            self.clients
                .peer(connection)?
                .verified_user
                .as_deref()
                .unwrap_or(ScheduleGuard::ANONYMOUS),
        )
    }

    /// Returns whether a send writes a fact, and so needs room in the store even if no recipient
    /// stores it.
    pub(super) fn has_fact(&self, sender: ConnectionKey, message: &Message) -> bool {
        self.needs_store_to_retain(message) || self.mailboxes.adds_state(sender, message)
    }
}

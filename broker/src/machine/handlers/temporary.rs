//! Creation and deletion of temporary destinations.
//!
//! - Any connection can send to a temporary destination. Only the connection that created the
//!   destination can consume from it, browse it or delete it.
//! - Messages in a temporary destination are never persisted or dead-lettered. They are discarded
//!   when the destination is deleted, and so are the messages that are scheduled for it.
//! - A transacted send to a deleted temporary destination does not cause a rollback. As in
//!   ActiveMQ, the transaction commits without that message.

use corriere_broker_store::StoreOperation;
use corriere_core::provider::ProviderError;
use corriere_core::quota::Resource;
use corriere_core::{Destination, DiscardReason, Timestamp};

use crate::machine::errors::{invalid_destination, missing_temporary};
use crate::machine::ids::{ConnectionKey, QueueKey, Target};
use crate::machine::state::Machine;
use crate::machine::timers::Timer;
use crate::reserved_names;

/// How often the broker tries to delete scheduled messages that a transaction or a store write
/// refers to.
const DELETION_RETRY_MILLIS: u64 = 1_000;
/// The most subscriptions of a temporary topic, and the most browsers of a temporary queue. One
/// step ends them all when the destination is deleted. Only its owner's connection can open them.
const MAX_READERS: usize = 1_024;

impl Machine {
    pub(super) fn create_temporary(
        &mut self,
        owner: ConnectionKey,
        destination: &Destination,
    ) -> Result<(), ProviderError> {
        if !destination.is_temporary() {
            let reason = "it is not temporary; other destinations are created on first use";
            return Err(invalid_destination(destination, reason));
        }
        let prefix = format!("{}:", self.clients.connection_id(owner)?.as_str());
        if destination
            .name()
            .strip_prefix(&prefix)
            .is_none_or(str::is_empty)
        {
            let reason = format!(
                "a temporary destination's name must start with its connection id, `{prefix}`"
            );
            return Err(invalid_destination(destination, reason));
        }
        if self.destinations.find(destination).is_some() {
            return Err(ProviderError::AlreadyExists {
                resource: destination.to_string(),
            });
        }

        let charge = self
            .clients
            .charge(owner, Resource::TemporaryDestinations, 0)?;
        self.destinations
            .create_temporary(destination, owner, charge);
        self.context
            .effects()
            .notifications
            .extend(self.destinations.temporaries().notify(destination));
        Ok(())
    }

    /// Deletes a temporary destination at the request of the connection that owns it. Fails if the
    /// destination has open consumers.
    pub(super) fn delete_temporary(
        &mut self,
        connection: ConnectionKey,
        destination: &Destination,
    ) -> Result<(), ProviderError> {
        self.owned_temporary(connection, destination)?;
        let target = self.destinations.find(destination);
        let queues = target
            .into_iter()
            .flat_map(|target| self.destinations.queues_of(target));
        let keys = queues.flat_map(|queue| queue.dispatcher().consumers());
        let attached = keys.filter_map(|key| self.clients.consumer(key));
        let consumers = attached
            .filter(|it| !it.is_closed() && it.destination() == destination)
            .count();
        if consumers > 0 {
            let reason =
                format!("it still has consumers ({consumers}); close them before deleting it");
            return Err(invalid_destination(destination, reason));
        }
        self.remove_temporary(destination);
        Ok(())
    }

    /// Removes a temporary destination. Its open browsers receive an end-of-browse notification,
    /// and any blocked sends to the destination fail.
    pub(super) fn remove_temporary(&mut self, destination: &Destination) {
        for queue in self.destinations.remove_temporary(destination) {
            self.delete_queue(queue, DiscardReason::TemporaryDeleted);
            for key in self.clients.browsers_of(queue).collect::<Vec<_>>() {
                self.poll_browser(key);
            }
        }
        while let Some(number) = self.admission.oldest_send_to(destination) {
            if let Some(transaction) =
                self.cancel_blocked_send(number, missing_temporary(destination))
            {
                self.advance_transaction(&transaction);
            }
        }
        if let Ok(jobs) = reserved_names::job_queue(destination)
            && let Some(Target::Queue(jobs)) = self.destinations.find(&jobs)
        {
            self.schedule_queue(jobs);
        }
    }

    /// Fails if a temporary topic cannot have another subscription.
    pub(super) fn check_temporary_subscriptions(
        &self,
        destination: &Destination,
    ) -> Result<(), ProviderError> {
        if let Some(topic @ Target::Topic(_)) = self.destinations.find(destination)
            && self.destinations.queue_count(topic) >= MAX_READERS as u64
        {
            let reason = format!(
                "a temporary topic can have at most {MAX_READERS} subscriptions; close some, or use a regular topic"
            );
            return Err(invalid_destination(destination, reason));
        }
        Ok(())
    }

    /// Fails if a temporary queue cannot have another browser.
    pub(super) fn check_temporary_browsers(
        &self,
        destination: &Destination,
    ) -> Result<(), ProviderError> {
        if let Some(Target::Queue(queue)) = self.destinations.find(destination)
            && self.clients.browsers_of(queue).count() >= MAX_READERS
        {
            let reason = format!(
                "a temporary queue can have at most {MAX_READERS} open browsers; close some"
            );
            return Err(invalid_destination(destination, reason));
        }
        Ok(())
    }

    /// Deletes the job queue `key`, whose temporary destination has been deleted or has not
    /// survived a restart.
    pub(super) fn delete_orphaned_jobs(&mut self, key: QueueKey) {
        if self.reason_in_use(Target::Queue(key)).is_some() {
            // Rounding lets repeated attempts share one timer.
            let retry =
                Timestamp((self.context.now().0 + 1).next_multiple_of(DELETION_RETRY_MILLIS));
            self.timers.insert(retry, Timer::RetryDispatch(key));
        } else if let Some(jobs) = self.destinations.name(Target::Queue(key)).cloned() {
            self.delete_queue(key, DiscardReason::TemporaryDeleted);
            self.destinations.remove(&jobs);
            self.writes.push(StoreOperation::RemoveQueue(jobs));
        }
    }

    /// Checks that the temporary `destination` exists and belongs to `connection`.
    pub(super) fn owned_temporary(
        &mut self,
        connection: ConnectionKey,
        destination: &Destination,
    ) -> Result<(), ProviderError> {
        let temporary = self.destinations.temporaries().get(destination);
        let (owner, _) = temporary.ok_or_else(|| missing_temporary(destination))?;
        if owner != connection {
            let owner = self.clients.describe(owner);
            let reason = format!(
                "it belongs to {owner}; only its owner can consume from, browse or delete it"
            );
            return Err(invalid_destination(destination, reason));
        }
        Ok(())
    }
}

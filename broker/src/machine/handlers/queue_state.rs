//! The state that an operator gives a queue: that it is paused, and that it exists although it has stored no message.
//!
//! Each fact is stored as a placeholder subscription with the queue's name, so every store keeps and replicates it.
//! Resuming removes a placeholder, which a full store also accepts.

use corriere_core::Destination;
use corriere_core::provider::ProviderError;
use corriere_store::{StoreOperation, SubscriptionName};

use crate::machine::continuation::OnStored;
use crate::machine::errors::{Expected, invalid_destination};
use crate::machine::ids::{QueueKey, Target};
use crate::machine::state::Machine;

/// The topic of the placeholder subscriptions, which receive no messages.
const TOPIC: &str = "$corriere.queues";

impl Machine {
    /// Starts pausing or resuming a queue. The change takes effect when it is stored.
    pub(super) fn request_pause(
        &mut self,
        queue: &Destination,
        is_paused: bool,
    ) -> Result<(), ProviderError> {
        let key = self.find_lasting_queue(queue)?;
        let placeholder = SubscriptionName::for_paused_queue(queue);
        if is_paused {
            self.store_placeholder(key, placeholder)?;
        } else {
            self.writes.record(StoreOperation::RemoveSubscription(placeholder));
        }
        self.writes.on_complete(OnStored::Pause { queue: key, is_paused });
        Ok(())
    }

    /// Makes a queue survive a restart even if it has never stored a message.
    pub(super) fn keep_queue(&mut self, queue: &Destination) -> Result<(), ProviderError> {
        let key = self.find_lasting_queue(queue)?;
        self.store_placeholder(key, SubscriptionName::for_created_queue(queue))
    }

    fn find_lasting_queue(&self, queue: &Destination) -> Result<QueueKey, ProviderError> {
        crate::internal::check(queue)?;
        match self.destinations.find(queue) {
            Some(Target::Queue(key)) if !queue.is_temporary() => Ok(key),
            Some(_) => Err(invalid_destination(queue, "it is temporary or not a queue")),
            None => Err(invalid_destination(queue, "it does not exist")),
        }
    }

    fn store_placeholder(
        &mut self,
        key: QueueKey,
        subscription: SubscriptionName,
    ) -> Result<(), ProviderError> {
        let topic = Destination::topic(TOPIC).ok().expected().ok_or(ProviderError::ConnectionLost)?;
        if let Some(queue) = self.destinations.queue_mut(key).expected() {
            queue.note_placeholder();
        }
        self.writes.record(StoreOperation::CreateSubscription {
            subscription,
            topic,
            no_local: false,
            selector: None,
            shared: true,
        });
        Ok(())
    }

    pub(super) fn set_paused(&mut self, key: QueueKey, is_paused: bool) {
        // The queue may have been deleted during the write.
        let Some(queue) = self.destinations.queue_mut(key) else { return };
        queue.dispatcher_mut().set_paused(is_paused);
        let consumers: Vec<_> = queue.dispatcher().consumers().collect();
        self.context.schedule_queue(queue);
        // Their pending redeliveries bypass the dispatcher.
        for consumer in consumers {
            self.schedule_consumer(consumer);
        }
    }

    pub(super) fn recover_queue_state(&mut self, placeholder: &SubscriptionName) {
        let Ok(destination) = Destination::queue(&placeholder.name) else { return };
        if let Some(Target::Queue(key)) = self.destinations.find_or_create(&destination)
            && let Some(queue) = self.destinations.queue_mut(key).expected()
        {
            queue.note_placeholder();
            if *placeholder == SubscriptionName::for_paused_queue(&destination) {
                queue.dispatcher_mut().set_paused(true);
            }
        }
    }

    /// Removes the placeholders of a queue that is about to be deleted.
    pub(super) fn remove_queue_state(&mut self, key: QueueKey) {
        let Some(queue) = self.destinations.queue(key).filter(|queue| queue.has_placeholder()) else {
            return;
        };
        let name = queue.destination();
        for placeholder in
            [SubscriptionName::for_paused_queue(name), SubscriptionName::for_created_queue(name)]
        {
            self.writes.record(StoreOperation::RemoveSubscription(placeholder));
        }
    }
}

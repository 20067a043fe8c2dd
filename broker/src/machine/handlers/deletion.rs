//! Deletion of queues, topics and durable subscriptions, on request or after a timeout.
//!
//! A destination is never deleted while a pending operation could still enqueue or requeue a
//! message there. If a send races with a deletion, either the deletion is refused or the send
//! recreates the destination.

use std::time::Duration;

use corriere_broker_store::{StoreOperation, SubscriptionName};
use corriere_core::collections::LookupSet;
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, DiscardReason, Timestamp};

use super::routing::check_physical;
use crate::machine::errors::{Expected, invalid_destination};
use crate::machine::facts::FactKey;
use crate::machine::ids::{QueueKey, RequestId, Target};
use crate::machine::queue::Queue;
use crate::machine::state::Machine;
use crate::machine::tasks::Task;
use crate::machine::timers::Timer;
use crate::reserved_names;

const CHECKS_PER_TIMEOUT: u32 = 4;
const MIN_INTERVAL: Duration = Duration::from_millis(1);
const MAX_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of deletions and updates in one cleanup pass, which keeps cleanup from
/// starving other work. The limit applies separately to destinations and to subscriptions.
const MAX_CHANGES: usize = 256;

impl Machine {
    pub(super) fn handle_admin_deletion(&mut self, request: RequestId, destination: &Destination) {
        let mark = self.writes.mark();
        self.transfers.begin_request(request);
        match self.delete_destination(destination) {
            Ok(()) => self.confirm_when_stored(request, mark),
            Err(error) => self.confirm(request, Err(error)),
        }
    }

    pub(super) fn delete_destination(
        &mut self,
        destination: &Destination,
    ) -> Result<(), ProviderError> {
        reserved_names::check(destination)?;
        if destination.is_temporary() {
            return Err(invalid_destination(
                destination,
                "only its owner can delete a temporary destination",
            ));
        }

        check_physical(destination, "deleted")?;
        if self.destinations.is_declared(destination) {
            let reason =
                "it is declared in `broker.destinations`; purge it, or remove the declaration";
            return Err(invalid_destination(destination, reason));
        }

        if let Some(reason) = self
            .destinations
            .find(destination)
            .and_then(|target| self.reason_in_use(target))
        {
            return Err(invalid_destination(destination, reason));
        }

        self.remove_destination(destination);
        if let Some(deletion) = self.retained.clear(destination) {
            self.writes.push(deletion);
        }
        Ok(())
    }

    /// Returns the reason why a destination or a subscription's queue cannot be deleted now, if
    /// any.
    pub(super) fn reason_in_use(&self, target: Target) -> Option<&'static str> {
        let queues = || self.destinations.queues_of(target);
        if queues().any(|queue| queue.usage().consumers() > 0) {
            return Some("it still has consumers; close their sessions before deleting it");
        }
        let is_busy = |queue: &Queue| {
            queue.usage().incoming() + queue.stats().in_flight > 0
                || queue
                    .durable_name()
                    .and_then(|name| self.durables.get(name))
                    .is_some_and(|it| !it.is_stored)
        };
        if self.destinations.incoming(target) > 0 || queues().any(is_busy) {
            return Some(
                "a transaction or an unconfirmed write refers to it; retry the deletion later",
            );
        }
        None
    }

    fn remove_destination(&mut self, destination: &Destination) {
        match self.destinations.find(destination) {
            Some(Target::Queue(key)) => {
                self.delete_queue_settings(key);
                self.delete_queue(key, DiscardReason::DestinationDeleted);
                self.writes
                    .push(StoreOperation::RemoveQueue(destination.clone()));
            }
            Some(topic) => {
                let names: Vec<_> = self
                    .destinations
                    .queues_of(topic)
                    .filter_map(Queue::durable_name)
                    .cloned()
                    .collect();
                for name in names {
                    self.remove_subscription(name);
                }
            }
            None => {}
        }
        self.destinations.remove(destination);
    }

    pub(super) fn remove_subscription(&mut self, name: SubscriptionName) {
        let was_changed = self.durables.was_changed(&name);
        for queue in self.durables.remove(&name) {
            self.delete_queue(queue, DiscardReason::SubscriptionDeleted);
        }
        self.writes
            .push(StoreOperation::RemoveSubscription(name.clone()));
        if was_changed {
            self.writes
                .extend_last(FactKey::Subscription(name).delete());
        }
    }

    pub(super) fn store_offline_since(
        &mut self,
        subscription: SubscriptionName,
        since: Option<Timestamp>,
    ) {
        if self.durables.set_offline_since(&subscription, since) {
            let since = since.map(|time| self.context.moment().to_wall(time));
            self.writes.push(StoreOperation::SubscriptionOffline {
                subscription,
                since,
            });
        }
    }

    pub(super) fn schedule_cleanup(&mut self) {
        let config = self.destinations.config();
        if let Some(timeout) = config
            .idle_destination_timeout
            .into_iter()
            .chain(config.offline_subscription_timeout)
            .min()
        {
            let interval = (timeout / CHECKS_PER_TIMEOUT).clamp(MIN_INTERVAL, MAX_INTERVAL);
            self.timers
                .insert(self.context.now().saturating_add(interval), Timer::Cleanup);
        }
    }

    pub(super) fn clean_up(&mut self) {
        let now = self.context.now();
        let scheduled: LookupSet<_> = self
            .schedules()
            .iter()
            .flat_map(|(target, _)| target.members())
            .collect();
        let idle: Vec<_> = self
            .destinations
            .idle(now)
            .filter(|it| !scheduled.contains(*it))
            .take(MAX_CHANGES)
            .cloned()
            .collect();
        for destination in &idle {
            self.remove_destination(destination);
        }

        if self.clean_up_subscriptions().max(idle.len()) == MAX_CHANGES {
            self.tasks.push(Task::CleanUp);
        } else {
            self.schedule_cleanup();
        }
    }

    /// Starts the offline timeout of durable subscriptions that have lost their consumer, and
    /// deletes subscriptions whose timeout has expired. Returns the number of subscriptions updated
    /// or deleted.
    fn clean_up_subscriptions(&mut self) -> usize {
        let Some(timeout) = self.destinations.config().offline_subscription_timeout else {
            return 0;
        };
        let now = self.context.now();
        let offline = self
            .durables
            .offline()
            .map(|(name, it)| (name.clone(), Target::Queue(it.queue), it.offline_since));
        let due = offline.filter(|(_, queue, since)| {
            since.is_none_or(|since| {
                now.since(since) >= timeout && self.reason_in_use(*queue).is_none()
            })
        });
        let due: Vec<_> = due.take(MAX_CHANGES).collect();
        let count = due.len();
        for (name, queue, since) in due {
            if since.is_none() {
                self.store_offline_since(name, Some(now));
            } else if let Some(topic) = self.destinations.name(queue).expected().cloned() {
                let text = format!(
                    "subscription deleted: `broker.offline_subscription_timeout` ({timeout:?}) has passed"
                );
                self.warn(topic, Some(queue), text);
                self.remove_subscription(name);
            }
        }
        count
    }

    /// Deletes a queue and discards all of its messages, including those in flight.
    pub(super) fn delete_queue(&mut self, key: QueueKey, reason: DiscardReason) {
        let pending = self
            .destinations
            .queue(key)
            .map_or(0, |queue| queue.stats().pending);
        self.report_discards_from(key, reason, pending);
        if !self.mailboxes().on_queue_deleted(key) {
            self.advise_subscription_deleted(key);
        }
        if let Some(backlog) = self.destinations.delete_queue(key).expected() {
            self.free_backlog(key, backlog);
        }
    }
}

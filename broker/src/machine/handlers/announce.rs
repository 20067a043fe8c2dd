//! Delivers advisories to their subscribers, and tells clients about deleted temporary
//! destinations.

use std::sync::Arc;

use corriere_broker_store::EnqueueReason;
use corriere_core::provider::Subscribe;

use super::advisory::connection_notice;
use crate::machine::advisories::{Endpoint, EndpointKey, Notice, Subscriber, subscribed_topics};
use crate::machine::budget::{COPY_COST, MESSAGE_COST};
use crate::machine::errors::Expected;
use crate::machine::ids::{ConnectionKey, ConsumerKey, QueueKey};
use crate::machine::state::Machine;
use crate::machine::tasks::Task;
use crate::machine::warnings::WarningKind;
use crate::reserved_names::is_internal;

/// The number of pending advisories at which a subscriber counts as stalled. Advisories are exempt
/// from flow control, so only this limit bounds their memory.
const MAX_PENDING_ADVISORIES: u64 = 10_000;

impl Machine {
    /// Publishes an advisory for a new consumer. If the consumer subscribes to advisory topics,
    /// also sends it the advisories for existing connections, destinations, consumers and
    /// producers.
    pub(super) fn advise_consumer(&mut self, connection: ConnectionKey, subscribe: &Subscribe) {
        let key = (connection, subscribe.subscription);
        let Ok(id) = self.clients.connection_id(connection) else {
            return;
        };
        let endpoint = Endpoint {
            client_id: self.clients.client_id(connection).cloned(),
            selector: subscribe.selector.clone(),
            subscription_name: if subscribe.kind.is_durable() {
                subscribe.kind.name().cloned()
            } else {
                None
            },
            priority: subscribe.priority,
            ..Endpoint::new(id.clone(), subscribe.session, subscribe.destination.clone())
        };
        self.advisories.open(EndpointKey::Consumer(key), endpoint);
        let topics: Vec<_> = subscribed_topics(subscribe).collect();
        if topics.is_empty() {
            return;
        }

        let Some(queue) = self
            .clients
            .consumer(key)
            .and_then(|it| it.queues().next())
            .expected()
        else {
            return;
        };

        // The new subscriber must not receive earlier changes in addition to their result.
        while self.announce_next() {}
        self.advisories.subscribe(
            key,
            Subscriber {
                topics,
                selector: subscribe.selector.clone(),
                queue,
            },
        );
        let mut existing: Vec<_> = self
            .connections()
            .into_iter()
            .filter_map(|it| connection_notice(it, true))
            .collect();
        existing.extend(
            self.destinations
                .list()
                .iter()
                .filter_map(|it| Notice::destination(it, true)),
        );
        existing.extend(self.advisories.existing_endpoints());
        for notice in &existing {
            self.enqueue_notice(notice, Some(key));
        }
        self.schedule_slow_consumer_check();
    }

    /// Announces events until the budget is spent, because one close can cause thousands for each
    /// of many recipients. Returns whether there were any.
    pub(super) fn announce(&mut self) -> bool {
        if self.context.budget().is_spent() && self.tasks.contains(Task::Announce) {
            return false;
        }
        let mut has_announced = false;
        while self.announce_next() {
            has_announced = true;
            if self.context.budget().is_spent() {
                self.tasks.push(Task::Announce);
                break;
            }
        }
        has_announced
    }

    /// Reports one deleted temporary destination or enqueues one advisory. Returns `false` if none
    /// is pending.
    fn announce_next(&mut self) -> bool {
        if let Some(deleted) = self.destinations.temporaries().pop_unannounced() {
            for notification in self.destinations.temporaries().notify(&deleted) {
                self.context.budget().charge(MESSAGE_COST);
                self.context.effects().notifications.push(notification);
            }
            return true;
        }

        while let Some((destination, exists)) = self.destinations.pop_change() {
            self.advisories.publish(|| {
                if is_internal(&destination) {
                    return None;
                }
                Notice::destination(&destination, exists)
            });
        }
        let Some(notice) = self.advisories.pop_pending() else {
            return false;
        };

        self.enqueue_notice(&notice, None);
        self.context
            .budget()
            .charge(COPY_COST * self.advisories.subscriber_count() as u64);
        true
    }

    fn enqueue_notice(&mut self, notice: &Notice, only: Option<ConsumerKey>) {
        let Some((message, queues)) = self.advisories.route(notice, only, self.context.wall())
        else {
            return;
        };
        for key in queues {
            if (only.is_some() || self.admit_notice(key, notice))
                && let Some(queue) = self.destinations.queue(key).expected()
            {
                let message = self.cache.insert(Arc::clone(&message), queue.target());
                self.enqueue(key, message, EnqueueReason::Sent);
            }
        }
    }

    /// Returns whether an advisory subscriber's queue has space for `notice`. If the queue is full
    /// and `notice` reports a state change, closes the subscriber. The subscriber must then
    /// resubscribe, which gives it the current state.
    fn admit_notice(&mut self, key: QueueKey, notice: &Notice) -> bool {
        let Some(queue) = self.destinations.queue(key).expected() else {
            return false;
        };
        let pending = queue.backlog().deliverable();
        let reason = || format!("{pending} advisories are pending");
        if notice.is_state_change() {
            // The report of the current state can legitimately be longer than the limit.
            let state = self.advisories.endpoint_count()
                + self.clients.connection_count()
                + self.destinations.count();
            if pending < 2 * MAX_PENDING_ADVISORIES + state as u64 {
                return true;
            }
            self.close_slow_subscriber(key, &queue.destination().clone(), &reason());
        } else if pending < MAX_PENDING_ADVISORIES {
            return true;
        } else {
            self.warn_queue(key, WarningKind::Eviction, |_| {
                format!("dropping advisories: {}", reason())
            });
        }
        false
    }
}

//! Turns the broker's events into advisories and enqueues them for their subscribers.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::advisory::{Advisory, AdvisoryTopic, ConnectionDetails};
use corriere_core::provider::Subscribe;
use corriere_core::{Destination, SessionId};
use corriere_store::EnqueueReason;

use crate::internal::{is_internal, public_name};
use crate::machine::advisories::{Endpoint, EndpointKey, Notice, Subscriber, subscribed_topics};
use crate::machine::budget::{COPY_COST, MESSAGE_COST};
use crate::machine::errors::Expected;
use crate::machine::ids::{ConnectionKey, ConsumerKey, EntryKey, ProducerKey, QueueKey};
use crate::machine::state::Machine;
use crate::machine::tasks::Task;
use crate::machine::timers::Timer;
use crate::machine::warnings::WarningKind;
use crate::status::ConnectionStatus;

/// The number of pending advisories at which a subscriber counts as stalled. Advisories are exempt from flow
/// control, so only this limit bounds their memory.
const MAX_PENDING_ADVISORIES: u64 = 10_000;
const SLOW_CONSUMER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Machine {
    /// Publishes an advisory for a connection that has just opened or is about to close.
    pub(super) fn advise_connection(&mut self, key: ConnectionKey, is_open: bool) {
        self.advisories.publish(|| connection_notice(self.clients.connection_status(key)?, is_open));
    }

    pub(super) fn advise_producer(
        &mut self,
        key: ProducerKey,
        session: SessionId,
        destination: Option<Destination>,
    ) {
        if let Ok(id) = self.clients.connection_id(key.0)
            && let Some(destination) = destination
        {
            self.advisories.open(EndpointKey::Producer(key), Endpoint::new(id.clone(), session, destination));
        }
    }

    /// Publishes an advisory for a new consumer. If the consumer subscribes to advisory topics, also sends it
    /// the advisories for existing connections, destinations, consumers and producers.
    pub(super) fn advise_consumer(&mut self, connection: ConnectionKey, subscribe: &Subscribe) {
        let key = (connection, subscribe.subscription);
        let Ok(id) = self.clients.connection_id(connection) else { return };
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
        let Some(queue) = self.clients.consumer(key).and_then(|it| it.queues().next()).expected() else {
            return;
        };
        // The new subscriber must not receive earlier changes in addition to their result.
        while self.announce_next() {}
        self.advisories.subscribe(key, Subscriber { topics, selector: subscribe.selector.clone(), queue });
        let mut existing: Vec<_> =
            self.connections().into_iter().filter_map(|it| connection_notice(it, true)).collect();
        existing.extend(self.destinations.list().iter().filter_map(|it| Notice::destination(it, true)));
        existing.extend(self.advisories.existing_endpoints());
        for notice in &existing {
            self.enqueue_notice(notice, Some(key));
        }
        self.schedule_slow_consumer_check();
    }

    /// Publishes an advisory if the queue `key`, which is about to be deleted, backs a durable subscription.
    pub(super) fn advise_subscription_deleted(&mut self, key: QueueKey) {
        let Some(queue) = self.destinations.queue(key) else { return };
        let Some(subscription) = queue.durable_name().map(|it| self.durables.public_name(it)) else { return };
        for topic in queue.destination().members() {
            let (client_id, name) = (Arc::clone(&subscription.client_id), Arc::clone(&subscription.name));
            let advisory = Advisory::SubscriptionDeleted { client_id, name };
            self.advisories.publish(|| Notice::new(AdvisoryTopic::Consumer, &topic, advisory));
        }
    }

    /// Publishes an expiry advisory for the message if `is_expired` is set, or else a dead-letter advisory.
    pub(super) fn advise_removal(&mut self, at: EntryKey, is_expired: bool) {
        self.advisories.publish(|| {
            let entry = self.destinations.entry(at)?;
            let message_id = entry.body().and_then(|it| it.headers().jms_message_id());
            let subject = &self.destinations.queue(at.queue)?.source_of(entry);
            if is_internal(subject) {
                return None;
            }
            let destination = subject.clone();
            if is_expired {
                Notice::new(AdvisoryTopic::Expired, subject, Advisory::Expired { destination, message_id })
            } else {
                Notice::new(
                    AdvisoryTopic::DeadLettered,
                    subject,
                    Advisory::DeadLettered { destination, message_id },
                )
            }
        });
    }

    pub(super) fn advise_full(&mut self, destination: &Destination, limit: &str) {
        let destination = &public_name(destination);
        let advisory = || Advisory::Full { destination: destination.clone(), limit: limit.into() };
        self.advisories.publish(|| Notice::new(AdvisoryTopic::Full, destination, advisory()));
    }

    /// Finds consumers whose prefetch window is full while messages are waiting. The check runs on a timer,
    /// so it adds no cost to dispatch and ignores short bursts.
    pub(super) fn check_slow_consumers(&mut self) {
        let full = self.clients.all_open_consumers().filter(|it| it.is_window_full());
        self.advisories.report_lagging(full.filter_map(|consumer| {
            let mut queues = consumer.queues().filter_map(|key| self.destinations.queue(key));
            let queue = queues.find(|it| it.dispatcher().lacks_credit(consumer.key(), it.backlog()))?;
            Some((consumer.key(), queue.destination().members().next()?))
        }));
        self.schedule_slow_consumer_check();
    }

    fn schedule_slow_consumer_check(&mut self) {
        if self.advisories.schedule_check() {
            let due = self.context.now().saturating_add(SLOW_CONSUMER_CHECK_INTERVAL);
            self.timers.insert(due, Timer::CheckSlowConsumers);
        }
    }

    /// Announces events until the budget is spent, because one close can cause thousands for each of many recipients.
    /// Returns whether there were any.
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

    /// Reports one deleted temporary destination or enqueues one advisory. Returns `false` if none is pending.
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
        let Some(notice) = self.advisories.pop_pending() else { return false };
        self.enqueue_notice(&notice, None);
        self.context.budget().charge(COPY_COST * self.advisories.subscriber_count() as u64);
        true
    }

    fn enqueue_notice(&mut self, notice: &Notice, only: Option<ConsumerKey>) {
        let Some((message, queues)) = self.advisories.route(notice, only, self.context.wall()) else {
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

    /// Returns whether an advisory subscriber's queue has space for `notice`. If the queue is full and
    /// `notice` reports a state change, closes the subscriber. The subscriber must then resubscribe, which
    /// gives it the current state.
    fn admit_notice(&mut self, key: QueueKey, notice: &Notice) -> bool {
        let Some(queue) = self.destinations.queue(key).expected() else { return false };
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
            self.warn_queue(key, WarningKind::Eviction, |_| format!("dropping advisories: {}", reason()));
        }
        false
    }
}

fn connection_notice(status: ConnectionStatus, is_open: bool) -> Option<Notice> {
    let id = status.id.as_str().into();
    if !is_open {
        return Notice::connection(Advisory::ConnectionClosed { id });
    }
    let mut details = ConnectionDetails::new(id);
    details.client_id = status.client_id;
    details.address = status.peer.as_ref().map(|peer| format!("tcp://{}", peer.address).into());
    details.user = status.peer.and_then(|peer| peer.verified_user);
    Notice::connection(Advisory::ConnectionOpened(details))
}

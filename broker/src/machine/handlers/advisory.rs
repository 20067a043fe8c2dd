//! Turns the broker's events into advisories, which `announce` delivers.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::advisory::{Advisory, AdvisoryTopic, ConnectionDetails};
use corriere_core::internal::ConnectionDetailsInternals;
use corriere_core::{Destination, SessionId};

use crate::machine::advisories::{Endpoint, EndpointKey, Notice};
use crate::machine::ids::{ConnectionKey, EntryKey, ProducerKey, QueueKey};
use crate::machine::state::Machine;
use crate::machine::timers::Timer;
use crate::reserved_names::{is_internal, public_name};
use crate::status::ConnectionStatus;

const SLOW_CONSUMER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Machine {
    /// Publishes an advisory for a connection that has just opened or is about to close.
    pub(super) fn advise_connection(&mut self, key: ConnectionKey, is_open: bool) {
        self.advisories
            .publish(|| connection_notice(self.clients.connection_status(key)?, is_open));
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
            self.advisories.open(
                EndpointKey::Producer(key),
                Endpoint::new(id.clone(), session, destination),
            );
        }
    }

    /// Publishes an advisory if the queue `key`, which is about to be deleted, backs a durable
    /// subscription.
    pub(super) fn advise_subscription_deleted(&mut self, key: QueueKey) {
        let Some(queue) = self.destinations.queue(key) else {
            return;
        };
        let Some(subscription) = queue.durable_name().map(|it| self.durables.public_name(it))
        else {
            return;
        };
        for topic in queue.destination().members() {
            let (client_id, name) = (
                Arc::clone(&subscription.client_id),
                Arc::clone(&subscription.name),
            );
            let advisory = Advisory::SubscriptionDeleted { client_id, name };
            self.advisories
                .publish(|| Notice::new(AdvisoryTopic::Consumer, &topic, advisory));
        }
    }

    /// Publishes an expiry advisory for the message if `is_expired` is set, or else a dead-letter
    /// advisory.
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
                Notice::new(
                    AdvisoryTopic::Expired,
                    subject,
                    Advisory::Expired {
                        destination,
                        message_id,
                    },
                )
            } else {
                Notice::new(
                    AdvisoryTopic::DeadLettered,
                    subject,
                    Advisory::DeadLettered {
                        destination,
                        message_id,
                    },
                )
            }
        });
    }

    pub(super) fn advise_full(&mut self, destination: &Destination, limit: &str) {
        let destination = &public_name(destination);
        let advisory = || Advisory::Full {
            destination: destination.clone(),
            limit: limit.into(),
        };
        self.advisories
            .publish(|| Notice::new(AdvisoryTopic::Full, destination, advisory()));
    }

    /// Finds consumers whose prefetch window is full while messages are waiting. The check runs on
    /// a timer, so it adds no cost to dispatch and ignores short bursts.
    pub(super) fn check_slow_consumers(&mut self) {
        let full = self
            .clients
            .all_open_consumers()
            .filter(|it| it.is_window_full());
        self.advisories.report_lagging(full.filter_map(|consumer| {
            let mut queues = consumer
                .queues()
                .filter_map(|key| self.destinations.queue(key));
            let queue =
                queues.find(|it| it.dispatcher().lacks_credit(consumer.key(), it.backlog()))?;
            Some((consumer.key(), queue.destination().members().next()?))
        }));
        self.schedule_slow_consumer_check();
    }

    pub(super) fn schedule_slow_consumer_check(&mut self) {
        if self.advisories.schedule_check() {
            let due = self
                .context
                .now()
                .saturating_add(SLOW_CONSUMER_CHECK_INTERVAL);
            self.timers.insert(due, Timer::CheckSlowConsumers);
        }
    }
}

pub(super) fn connection_notice(status: ConnectionStatus, is_open: bool) -> Option<Notice> {
    let id = status.id.as_str().into();
    if !is_open {
        return Notice::connection(Advisory::ConnectionClosed { id });
    }
    let mut details = ConnectionDetails::new(id);
    details.client_id = status.client_id;
    details.address = status
        .peer
        .as_ref()
        .map(|peer| format!("tcp://{}", peer.address).into());
    details.user = status.peer.and_then(|peer| peer.verified_user);
    Notice::connection(Advisory::ConnectionOpened(details))
}

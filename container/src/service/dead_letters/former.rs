//! Finds the dead letters from before a listener has changed its subscription's topic.
//!
//! A dead-letter queue is usually named after the topic, so these letters are in other queues than
//! the listener's new letters. The broker remembers which topics a durable subscription has had.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::internal::ConnectionInternals;
use corriere_core::{Connection, Destination};
use tokio::time::Instant;

use crate::listener_container::ContainerSettings;

/// How long a confirmed list of topics is cached. RabbitMQ logs an error for each query.
const MAX_AGE: Duration = Duration::from_mins(10);

/// The topics that a listener's durable subscription has left.
#[derive(Clone, Debug, Default)]
pub(super) struct FormerTopics {
    /// The topics, oldest first.
    pub(super) topics: Vec<Destination>,
    /// Whether the broker keeps no history, so that any topic may be a former topic. The name of a
    /// subscription then identifies its letters, because that name is unique in the broker.
    pub(super) is_any: bool,
    /// The queues that can have the letters of `topics`, except for the listener's current queues.
    pub(super) queues: Vec<Destination>,
    /// The listener's topic and the time of the query, if the broker listed that topic as current.
    confirmed: Option<(Destination, Instant)>,
}

impl FormerTopics {
    /// Asks the broker. Returns `None` after a failure, which must not hide the other letters.
    pub(super) async fn read(
        connection: &Connection,
        settings: &ContainerSettings,
    ) -> Option<Self> {
        let ContainerSettings {
            factory,
            destination,
            subscription,
            ..
        } = settings;
        let Some(name) = subscription.name() else {
            return Some(Self::default());
        };
        let client_id = subscription
            .durable_name()
            .and(factory.client_id())
            .map(Arc::from);
        let listed = connection.list_topics(Arc::clone(name), client_id, destination.clone());
        let mut topics = match listed.await {
            Ok(Some(topics)) => topics,
            Ok(None) => {
                return Some(Self {
                    is_any: true,
                    ..Self::default()
                });
            }
            Err(error) => {
                tracing::debug!(%destination, %error, "cannot list a subscription's former topics");
                return None;
            }
        };

        let is_confirmed = topics.last() == Some(destination);
        let queues = settings.former_dead_letter_queues(&topics);
        topics.retain(|topic| topic != destination);
        Some(Self {
            topics,
            is_any: false,
            queues,
            confirmed: is_confirmed.then(|| (destination.clone(), Instant::now())),
        })
    }

    /// Returns whether a listener of `topic` need not ask the broker again.
    pub(super) fn is_recent_for(&self, topic: &Destination) -> bool {
        self.confirmed
            .as_ref()
            .is_some_and(|(confirmed, time)| confirmed == topic && time.elapsed() < MAX_AGE)
    }

    pub(super) fn includes(&self, origin: &Destination) -> bool {
        (self.is_any && origin.is_topic()) || self.topics.iter().any(|it| it.includes(origin))
    }
}

//! Locates a listener's dead letters, and distinguishes them from other listeners' letters.

use corriere_core::dead_letter::{self, Subscriber};
use corriere_core::internal::{ConnectionFactoryInternals, DestinationRoutingInternals};
use corriere_core::{
    Clock, Connection, ConnectionFactory, Destination, JmsError, Message, RedeliveryPolicy,
    Selector, Value,
};

use super::former::FormerTopics;
use crate::internal::{ListenerContainerInternals, QueuedMessageInternals};
use crate::listener_container::{ContainerSettings, ListenerContainer};
use crate::service::model::QueuedMessage;

/// The facts about a listener that are needed to find and retry its dead letters.
#[derive(Clone, Debug)]
pub(super) struct Owner {
    pub(super) id: &'static str,
    /// The listener's factory, without its client id.
    pub(super) factory: ConnectionFactory,
    pub(super) destination: Destination,
    selector: Option<Selector>,
    pub(super) subscriber: Subscriber,
    /// The service that the listener's letters name, if its topic subscription has no name.
    pub(super) service: Option<&'static str>,
    /// The consumer group, if the dead-letter queue is a log that each group reads for itself.
    pub(super) log_group: Option<String>,
    /// The queues that can have the letters. If the listener's destination is a wildcard, they are
    /// wildcards too.
    pub(super) queues: Vec<Destination>,
    /// Whether the listener has a durable subscription that stays the same if its topic changes.
    ///
    /// This is `false` on Kafka. There, two services can use one name for different topics.
    pub(super) can_change_topic: bool,
    /// The subscription's former topics. Empty until `Letters::locate` has asked the broker.
    pub(super) former: FormerTopics,
    /// Whether the listener has a `dead_letter_queue`, either because one was configured or because
    /// its destination is a wildcard.
    has_named_queue: bool,
    /// Whether `queues` are assumed to contain only this listener's letters.
    /// `owns_dead_letter_queue` decides if it is set. Otherwise the answer is inferred from the
    /// queues' names.
    pub(super) owns_queues: bool,
    /// Whether the listener is configured with `owns_dead_letter_queue = true`.
    pub(super) claims_queues: bool,
    /// Whether the listener also owns the letters that name another listener id. A renamed listener
    /// needs this to find its earlier letters.
    ///
    /// This is `true` if the listener is the application's only consumer of its queue or
    /// subscription, and has no selector. If the original messages were sent now, this listener
    /// would receive them.
    is_successor: bool,
    pub(super) policy: RedeliveryPolicy,
    pub(super) clock: Clock,
}

impl Owner {
    pub(super) fn of(
        container: &ListenerContainer,
        all: &[ListenerContainer],
    ) -> Result<Self, JmsError> {
        let settings = container.settings();
        let ContainerSettings {
            factory,
            destination,
            subscription,
            cursor,
            ..
        } = settings;
        let provider = factory.provider()?;
        let log_group =
            provider.consumer_group(destination, subscription, factory.client_id(), cursor);

        let queues = settings.dead_letter_queues(&*provider);
        let is_named_after_source = !destination.is_topic()
            && queues
                .iter()
                .all(|queue| is_named_after(queue.name(), destination.name()));
        let is_rival = |other: &ListenerContainer| {
            let theirs = other.settings();
            other.listener().id != container.listener().id
                && theirs.destination.overlaps(destination)
                && theirs.subscription.name() == subscription.name()
                && theirs.cursor.group == cursor.group
        };
        let is_successor = (!destination.is_topic() || subscription.name().is_some())
            && settings.selector.is_none()
            && !all.iter().any(is_rival);

        Ok(Self {
            id: container.listener().id,
            factory: factory.clone().without_client_id(),
            destination: destination.clone(),
            selector: settings.selector.clone(),
            subscriber: settings.subscriber(),
            service: settings.subscribing_service(container.listener()),
            can_change_topic: subscription.is_durable() && log_group.is_none(),
            former: FormerTopics::default(),
            log_group,
            queues,
            has_named_queue: settings.dead_letter_queue.is_some(),
            owns_queues: settings
                .options
                .owns_dead_letter_queue
                .unwrap_or(is_named_after_source),
            claims_queues: settings.options.owns_dead_letter_queue == Some(true),
            is_successor,
            policy: settings.effective_redelivery().0,
            clock: settings.clock.clone(),
        })
    }

    /// Returns the queues that can have the letters on the broker of `connection`. The queues of
    /// former topics come first, because their letters are older.
    pub(super) fn queues_on(&self, connection: &Connection) -> Vec<Destination> {
        match connection.dead_letter_queue() {
            Some(queue) if !self.has_named_queue => vec![queue],
            _ => [&self.former.queues[..], &self.queues[..]].concat(),
        }
    }

    /// Returns the listener's key in a `LetterTable`. The key also differs between services whose
    /// listeners have the same id, unless only [`Self::service`] tells them apart.
    pub(super) fn key(&self) -> String {
        self.key_for(&self.destination)
    }

    /// Returns the [`Self::key`] that this listener would have with `destination`.
    pub(super) fn key_for(&self, destination: &Destination) -> String {
        let parts = self.subscriber.properties().map(|(_, value)| value);
        let destination = destination.to_string();
        Vec::from_iter([self.id, &*destination].into_iter().chain(parts)).join(" ")
    }

    /// Returns whether `key` is the [`Self::key`] that this listener had under another id.
    pub(super) fn had_key(&self, key: &str) -> bool {
        let own = self.key();
        self.is_successor && key != own && key.ends_with(&own[self.id.len()..])
    }

    /// Returns whether `key` is the [`Self::key`] that this listener would have with another topic.
    pub(super) fn is_key_of_other_topic(&self, key: &str) -> bool {
        let topic = key
            .strip_prefix(self.id)
            .and_then(|rest| rest.split(' ').nth(1));
        let topic = topic.and_then(|uri| Destination::topic(uri.strip_prefix("topic://")?).ok());
        topic.is_some_and(|topic| topic != self.destination && key == self.key_for(&topic))
    }

    /// Returns whether a renamed listener also takes the broker's letters that carry one of its
    /// former ids.
    ///
    /// This is `false` on Kafka. Kafka's log also keeps the letters that have already been
    /// processed, and only the former id's consumer group knows which letters those are.
    pub(super) fn takes_former_letters(&self) -> bool {
        self.is_successor && self.log_group.is_none()
    }

    /// Returns whether this listener's consumer has given up on `letter`.
    pub(super) fn owns(&self, letter: &Message) -> bool {
        self.matches(letter) && !self.names_other_service(letter)
    }

    /// Returns whether `letter` belongs to a listener that differs from this listener only in its
    /// service.
    pub(super) fn belongs_to_other_service(&self, letter: &Message) -> bool {
        self.matches(letter) && self.names_other_service(letter)
    }

    /// A letter from an earlier release names no service, so any service may take it.
    fn names_other_service(&self, letter: &Message) -> bool {
        let service = letter.properties().get(dead_letter::SERVICE);
        service.is_some_and(|service| service.as_str() != self.service)
    }

    /// Returns whether the destination, the subscriber and the listener id of `letter` fit this
    /// listener.
    fn matches(&self, letter: &Message) -> bool {
        let Some(origin) = letter.original_destination() else {
            return false;
        };
        let is_current = self.destination.includes(&origin);
        if !(is_current || self.former.includes(&origin)) || !self.subscriber.is_named_by(letter) {
            return false;
        }

        match letter
            .properties()
            .get(dead_letter::LISTENER)
            .and_then(Value::as_str)
        {
            Some(listener) if listener == self.id => true,
            // If both the id and the topic were different, another service may have used the
            // subscription's name.
            Some(_) => {
                let queue = letter.headers().destination.as_ref();
                let is_in_former_queue = queue.is_some_and(|it| self.former.queues.contains(it));
                is_current && !is_in_former_queue && self.takes_former_letters()
            }
            // A letter names no listener if its message expired, or if the broker dead-lettered the
            // message after repeated crashes. The letter then belongs to the listener that would
            // have received the message.
            None if origin.is_topic() => self.subscriber.has_subscription(),
            None => self
                .selector
                .as_ref()
                .is_none_or(|selector| selector.matches(letter)),
        }
    }

    /// Returns the original message, as it was before it became the dead letter `letter`.
    pub(super) fn restore(&self, letter: &Message) -> Message {
        dead_letter::restore(letter, &self.origin_of(letter))
    }

    pub(super) fn describe(&self, id: String, letter: &Message) -> QueuedMessage {
        QueuedMessage {
            attempts: dead_letter::attempts(letter),
            last_error: Some(dead_letter::cause(letter).to_owned()),
            failed_at: dead_letter::failed_at(letter),
            ..QueuedMessage::new(id, self.restore(letter))
        }
    }

    fn origin_of(&self, letter: &Message) -> Destination {
        letter
            .original_destination()
            .unwrap_or_else(|| self.destination.clone())
    }
}

/// Returns whether `queue` is `source` with one word before or after it, such as `DLQ.orders` or
/// `orders-failed`.
fn is_named_after(queue: &str, source: &str) -> bool {
    const SEPARATORS: [char; 3] = ['.', '-', '_'];
    let before = queue
        .strip_suffix(source)
        .and_then(|rest| rest.strip_suffix(SEPARATORS));
    let after = queue
        .strip_prefix(source)
        .and_then(|rest| rest.strip_prefix(SEPARATORS));
    before
        .or(after)
        .is_some_and(|word| !word.contains(SEPARATORS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_is_named_after_its_source_only_with_one_further_word() {
        for queue in ["DLQ.order", "order-failed"] {
            assert!(is_named_after(queue, "order"), "{queue}");
        }
        for queue in ["orders.dlq", "DLQ.reorder", "order.created.dlq"] {
            assert!(!is_named_after(queue, "order"), "{queue}");
        }
    }
}

//! Declares the queue of a named subscription, and changes its topic.
//!
//! AMQP can neither list a queue's bindings nor change its arguments. The subscription's queue has
//! its first topic as an argument. Each change of topic is recorded in the same argument of an
//! empty queue, named `QUEUE.topic-1` and so on. Of two processes that declare the same record,
//! only one succeeds. Each subscriber then brings the bindings in line with the records, which also
//! completes a change that a crash has interrupted.
//!
//! `topic_probe` reads the topic of such a queue.

use corriere_core::internal::DestinationRoutingInternals;
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, DiscardReason};
use corriere_provider_kit::{Subscription, invalid_destination};
use lapin::types::ShortString;

use crate::connector::Connector;
use crate::error::{ACCESS_REFUSED, reply};
use crate::names::{binding_key, digest_name, exchange, matched_topic, short};
use crate::topic_copy::TopicCopy;
use crate::topic_probe::TopicProbe;
use crate::topology::Topology;

/// A queue with a longer name appears as a digest in the names of its records, which could
/// otherwise get too long. No earlier release has created a record for such a queue.
const MAX_REPEATED_NAME_BYTES: usize = 150;

/// The topics that a subscription has left. Its queue may still have their messages.
#[derive(Debug, Default)]
pub(crate) struct FormerTopics(Vec<Destination>);

impl FormerTopics {
    /// Returns the topic of a message that only a former topic can have brought into the queue.
    ///
    /// A message with any other route has come by an operator's binding or from another exchange.
    pub(crate) fn source_of(
        &self,
        current: &Destination,
        sent_to: &str,
        key: &str,
    ) -> Option<Destination> {
        let routes = |topic: &Destination| {
            exchange(topic) == sent_to && matches_binding(binding_key(topic).as_str(), key)
        };
        // An exchange that the topic names may ignore routing keys.
        let has_left_exchange = |topic: &Destination| {
            topic.exchange_and_key().is_some()
                && exchange(topic) == sent_to
                && exchange(current) != sent_to
        };
        let former = self
            .0
            .iter()
            .find(|topic| routes(topic) || has_left_exchange(topic))?;
        if routes(current) {
            return None;
        }
        Some(matched_topic(former, key).unwrap_or_else(|| former.clone()))
    }
}

/// Returns whether a topic exchange routes `key` by a binding with the key `binding`.
fn matches_binding(binding: &str, key: &str) -> bool {
    let words = Vec::from_iter(key.split('.'));
    // Whether the segments so far can match the first `index` words.
    let mut reaches = vec![false; words.len() + 1];
    reaches[0] = true;
    for segment in binding.split('.') {
        if segment == "#" {
            for index in 1..reaches.len() {
                reaches[index] |= reaches[index - 1];
            }
            continue;
        }
        for (index, word) in words.iter().enumerate().rev() {
            reaches[index + 1] = reaches[index] && (segment == "*" || segment == *word);
        }
        reaches[0] = false;
    }
    reaches[words.len()]
}

/// The queue of a named subscription, and the means to declare it.
pub(crate) struct SubscriptionQueue<'a> {
    pub(crate) connector: &'a Connector,
    pub(crate) topology: &'a mut Topology,
    pub(crate) queue: &'a ShortString,
}

impl SubscriptionQueue<'_> {
    /// Creates or changes the subscription, and binds its queue.
    ///
    /// A listener keeps the messages of a durable subscription whose topic it changes. Any other
    /// change replaces the queue, as JMS demands.
    pub(crate) async fn declare(
        &mut self,
        subscription: &Subscription,
    ) -> Result<FormerTopics, ProviderError> {
        let connector = self.connector;
        let report = |error| connector.report(&error);
        let topic = &subscription.destination;
        let is_durable = subscription.kind.is_durable();
        let keeps_backlog = is_durable && subscription.redelivery.listener.is_some();
        let mut topics = self.read_topics(topic, is_durable).await?;
        if topics.last().and_then(Option::as_ref) != Some(topic) {
            let is_unused = self.topology.wait_until_unused(self.queue).await;
            if !is_unused.map_err(report)? {
                return Err(self.in_use(subscription));
            }
            if keeps_backlog {
                self.record_change(subscription, &topics).await?;
                topics.push(Some(topic.clone()));
            } else {
                self.replace(subscription).await?;
                topics.clear();
            }
        }

        if is_durable {
            self.copy_topic(topic, topics.len().saturating_sub(1))
                .await?;
        }

        self.topology
            .bind(self.queue, topic)
            .await
            .map_err(report)?;
        let route = |topic: &Destination| (exchange(topic).to_owned(), binding_key(topic));
        let former = topics.into_iter().flatten();
        let former = Vec::from_iter(former.filter(|former| route(former) != route(topic)));
        for former in &former {
            match self.topology.unbind(self.queue, former).await {
                // The user may have lost the permission on the former topic's exchange.
                Err(error) if error.is_amqp_soft_error() => tracing::warn!(
                    queue = self.queue.as_str(),
                    topic = former.name(),
                    %error,
                    "cannot unbind a subscription from its former topic, whose messages become \
                     dead letters until you remove that binding"
                ),
                result => result.map_err(report)?,
            }
        }
        Ok(FormerTopics(former))
    }

    /// Returns the topics that a durable subscription has had, oldest first. Creates nothing.
    pub(crate) async fn list_topics(
        &mut self,
        own: &Destination,
    ) -> Result<Vec<Destination>, ProviderError> {
        let consumers = self.topology.consumer_count(self.queue).await;
        let consumers = consumers.map_err(|error| self.connector.report(&error))?;
        if consumers.is_none() {
            return Ok(Vec::new());
        }
        let topics = self.read_topics(own, true).await?;
        Ok(topics.into_iter().flatten().collect())
    }

    /// Deletes the queue and its records. Returns the number of messages that it held.
    pub(crate) async fn delete(&mut self) -> lapin::Result<u32> {
        let records = self.records().await?;
        let discarded = self.topology.delete(self.queue).await?;
        // A record behind a missing one would never be found again.
        for record in records.iter().rev() {
            self.copy_of(record).delete().await?;
            self.topology.delete(record).await?;
        }
        self.copy_of(self.queue).delete().await?;
        Ok(discarded)
    }

    /// Returns each topic that the subscription has had, oldest first, or `None` for a topic that
    /// cannot be read. Creates the queue for the subscriber's `own` topic if it is missing.
    async fn read_topics(
        &mut self,
        own: &Destination,
        is_durable: bool,
    ) -> Result<Vec<Option<Destination>>, ProviderError> {
        let mut queues = vec![self.queue.clone()];
        if is_durable {
            let records = self.records().await;
            queues.extend(records.map_err(|error| self.connector.report(&error))?);
        }
        let mut topics = Vec::new();
        for queue in &queues {
            let probe = TopicProbe {
                connector: self.connector,
                topology: self.topology,
                queue,
                is_durable,
            };
            topics.push(probe.read(own).await?);
        }
        Ok(topics)
    }

    /// Makes the current `topic` readable for a later subscriber. `changes` is the number of the
    /// subscription's records.
    async fn copy_topic(
        &mut self,
        topic: &Destination,
        changes: usize,
    ) -> Result<(), ProviderError> {
        let queue = match changes {
            0 => self.queue.clone(),
            number => self.record_name(number)?,
        };
        let written = self.copy_of(&queue).write(topic.name()).await;
        match written {
            // Only a later change needs the copy, so a missing permission must not stop a listener.
            Err(error) if error.is_amqp_soft_error() => {
                tracing::warn!(
                    queue = self.queue.as_str(),
                    %error,
                    "cannot record a subscription's topic, so a change of it may be refused"
                );
                Ok(())
            }
            result => result.map_err(|error| self.connector.report(&error)),
        }
    }

    fn copy_of<'a>(&'a mut self, queue: &'a ShortString) -> TopicCopy<'a> {
        TopicCopy {
            endpoint: &self.connector.endpoint,
            topology: self.topology,
            queue,
        }
    }

    async fn records(&mut self) -> lapin::Result<Vec<ShortString>> {
        let mut records = Vec::new();
        while let Ok(record) = self.record_name(records.len() + 1) {
            match self.topology.consumer_count(&record).await {
                Ok(Some(_)) => records.push(record),
                Ok(None) => break,
                // A user who may not look at a record cannot have declared it either.
                Err(error) if matches!(reply(&error), Some((ACCESS_REFUSED, _))) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(records)
    }

    fn record_name(&self, number: usize) -> Result<ShortString, ProviderError> {
        let queue = if self.queue.as_str().len() > MAX_REPEATED_NAME_BYTES {
            digest_name(&self.connector.endpoint.queue_prefix, self.queue)
        } else {
            self.queue.to_string()
        };
        let name = format!("{queue}.topic-{number}");
        short("queue name for the subscription's new topic", &name)
    }

    /// Appends the subscription's topic to the earlier `topics`.
    async fn record_change(
        &mut self,
        subscription: &Subscription,
        topics: &[Option<Destination>],
    ) -> Result<(), ProviderError> {
        let topic = &subscription.destination;
        if topics.contains(&None) {
            let reason = format!(
                "the subscription's queue `{}` has another topic, whose name is too long for \
                 RabbitMQ to report; start the listener once with that topic, so that Corriere \
                 records it, or drain and delete that queue",
                self.queue
            );
            return Err(invalid_destination(topic, &reason));
        }
        let record = self.record_name(topics.len())?;
        self.declare_or_yield(&record, subscription).await
    }

    async fn replace(&mut self, subscription: &Subscription) -> Result<(), ProviderError> {
        let deleted = self.delete().await;
        let discarded = deleted.map_err(|error| self.connector.report(&error))?;
        if discarded > 0 {
            DiscardReason::SubscriptionReplaced.record(&subscription.destination, discarded.into());
        }
        self.declare_or_yield(self.queue, subscription).await
    }

    /// Declares `queue` for the subscription's topic, unless another process has just declared it
    /// for another topic.
    async fn declare_or_yield(
        &mut self,
        queue: &ShortString,
        subscription: &Subscription,
    ) -> Result<(), ProviderError> {
        let topic = subscription.destination.name();
        let prefix = &self.connector.endpoint.queue_prefix;
        match self
            .topology
            .declare_subscription(queue, topic, subscription.kind.is_durable(), prefix)
            .await
        {
            Ok(None) => Ok(()),
            Ok(Some(_)) => Err(self.in_use(subscription)),
            Err(error) => Err(self.connector.report(&error)),
        }
    }

    fn in_use(&self, Subscription { kind, .. }: &Subscription) -> ProviderError {
        let holder = if kind.is_shared() {
            "a consumer with a different topic"
        } else {
            "another consumer"
        };
        self.connector.context.subscription_in_use(kind, holder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_route_of_a_former_topic_marks_a_message() {
        let topic = |name| Destination::topic(name).unwrap();
        let former = FormerTopics(vec![topic("orders.>"), topic("shop/#.paid")]);
        for (current, sent_to, key, expected) in [
            ("orders.eu", "amq.topic", "orders.us", Some("orders.us")),
            ("orders.eu", "amq.topic", "orders", Some("orders")),
            ("orders.eu", "shop", "any", Some("shop/any")),
            ("shop/a.*", "shop", "b.c.paid", Some("shop/b.c.paid")),
            ("orders.eu", "amq.topic", "orders.eu", None),
            ("shop/a.*", "shop", "a.paid", None),
            // These have come by forwarding.
            ("orders.eu", "amq.topic", "legacy.orders", None),
            ("orders.eu", "retries", "orders.us", None),
            ("orders.eu", "", "corriere.shared-durable.s", None),
        ] {
            let found = former.source_of(&topic(current), sent_to, key);
            assert_eq!(found, expected.map(topic), "{sent_to} {key}");
        }
    }
}

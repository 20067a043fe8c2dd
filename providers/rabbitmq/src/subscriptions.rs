//! Declares the queue of a named subscription, and changes its topic.
//!
//! AMQP can neither list a queue's bindings nor change its arguments. The subscription's queue has
//! its first topic as an argument. Each change of topic is recorded in the same argument of an
//! empty queue, named `QUEUE.topic-1` and so on. Of two processes that declare the same record,
//! only one succeeds. Each subscriber then brings the bindings in line with the records, which also
//! completes a change that a crash has interrupted.

use corriere_core::internal::DestinationRoutingInternals;
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, DiscardReason};
use corriere_provider_kit::{Subscription, invalid_destination};
use lapin::types::ShortString;

use crate::connector::Connector;
use crate::error::{ACCESS_REFUSED, reply};
use crate::names::{binding_key, exchange, matched_topic, short};
use crate::topology::Topology;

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
        let mut topics = self.read_topics(subscription).await.map_err(report)?;
        if topics.last().and_then(Option::as_ref) != Some(topic) {
            let is_unused = self.topology.wait_until_unused(self.queue).await;
            if !is_unused.map_err(report)? {
                return Err(self.in_use(subscription));
            }
            if subscription.kind.is_durable() && subscription.redelivery.listener.is_some() {
                self.record_change(subscription, &topics).await?;
            } else {
                self.replace(subscription).await?;
                topics.clear();
            }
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

    /// Deletes the queue and its records. Returns the number of messages that it held.
    pub(crate) async fn delete(&mut self) -> lapin::Result<u32> {
        let records = self.records().await?;
        let discarded = self.topology.delete(self.queue).await?;
        // A record behind a missing one would never be found again.
        for record in records.iter().rev() {
            self.topology.delete(record).await?;
        }
        Ok(discarded)
    }

    /// Returns each topic that the subscription has had, oldest first, or `None` for a topic that
    /// cannot be read. Creates the queue if it is missing.
    async fn read_topics(
        &mut self,
        subscription: &Subscription,
    ) -> lapin::Result<Vec<Option<Destination>>> {
        let mut topics = vec![self.read_topic(self.queue, subscription).await?];
        if subscription.kind.is_durable() {
            for record in self.records().await? {
                topics.push(self.read_topic(&record, subscription).await?);
            }
        }
        Ok(topics)
    }

    /// Reads the topic of `queue` from the text of RabbitMQ's refusal to redeclare it. Returns
    /// `None` if that text is cut off.
    async fn read_topic(
        &mut self,
        queue: &ShortString,
        subscription: &Subscription,
    ) -> lapin::Result<Option<Destination>> {
        let own = &subscription.destination;
        let Some(mut refusal) = self.declare_for(queue, own.name(), subscription).await? else {
            return Ok(Some(own.clone()));
        };
        // RabbitMQ cuts its refusal after 255 bytes, some of which repeat the rejected value.
        if !refusal.ends_with('\'')
            && let Some(shorter) = self.declare_for(queue, "", subscription).await?
        {
            refusal = shorter;
        }

        let quoted = refusal.rsplit_once(" but current is ");
        let Some(name) = quoted.and_then(|(_, quoted)| quoted.split('\'').nth(1)) else {
            return Ok(None);
        };
        if self.declare_for(queue, name, subscription).await?.is_some() {
            return Ok(None);
        }
        Ok(Destination::topic(name).ok())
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
        let name = format!("{}.topic-{number}", self.queue);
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
                 RabbitMQ to report; drain and delete that queue, or rename the subscription",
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
        match self.declare_for(queue, topic, subscription).await {
            Ok(None) => Ok(()),
            Ok(Some(_)) => Err(self.in_use(subscription)),
            Err(error) => Err(self.connector.report(&error)),
        }
    }

    /// Returns RabbitMQ's refusal if `queue` exists for another topic.
    async fn declare_for(
        &mut self,
        queue: &ShortString,
        topic: &str,
        subscription: &Subscription,
    ) -> lapin::Result<Option<String>> {
        let prefix = &self.connector.endpoint.queue_prefix;
        self.topology
            .declare_subscription(queue, topic, subscription.kind.is_durable(), prefix)
            .await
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

//! Names the dead-letter queues of a listener with a wildcard, or with former topics.

use corriere_core::Destination;
use corriere_core::internal::{ConnectionFactoryInternals, DestinationRoutingInternals};

use super::ContainerSettings;

impl ContainerSettings {
    /// Returns a single dead-letter queue for all topics that the wildcard `topic` matches.
    ///
    /// The common queue is used only if the broker cannot read the topics' separate dead-letter
    /// queues through a wildcard.
    pub(crate) fn common_dead_letter_queue(&self, topic: &Destination) -> Option<Destination> {
        if !topic.is_topic() || !topic.is_wildcard() {
            return None;
        }

        let provider = self.factory.provider().ok()?;
        let pattern = topic.default_dead_letter_queue().ok()?;
        if pattern.is_wildcard() && provider.check_destination(&pattern, None).is_ok() {
            return None;
        }

        let name = pattern.name().replace('*', "ANY").replace('>', "ALL");
        let queue = Destination::queue(&name).ok()?;
        (queue.is_physical() && provider.check_destination(&queue, None).is_ok()).then_some(queue)
    }

    /// Returns the readable queues that can have the listener's dead letters from the time when its
    /// subscription had one of `topics`. Leaves out the listener's current queues.
    pub(crate) fn former_dead_letter_queues(&self, topics: &[Destination]) -> Vec<Destination> {
        let Ok(provider) = self.factory.provider() else {
            return Vec::new();
        };
        // A listener may have got its `dead_letter_queue` only because a wildcard needed one.
        let had_default_queue = self.dead_letter_queue.is_none()
            || self.destination.is_wildcard()
            || topics.iter().any(Destination::is_wildcard);

        let mut candidates = Vec::new();
        for topic in topics.iter().filter(|topic| **topic != self.destination) {
            if had_default_queue {
                candidates.extend(self.common_dead_letter_queue(topic));
                for member in topic.members() {
                    candidates.extend(provider.dead_letter_queues(&member));
                }
            }
            if let Some(template) = &self.dead_letter_queue_template {
                let name = template.replace("{destination}", topic.name());
                if let Ok(queue) = Destination::queue(&name)
                    && provider.check_destination(&queue, None).is_ok()
                {
                    candidates.push(queue);
                }
            }
        }

        let current = self.dead_letter_queues(&*provider);
        let mut queues = Vec::new();
        for queue in candidates {
            if queue.is_physical() && !current.contains(&queue) && !queues.contains(&queue) {
                queues.push(queue);
            }
        }
        queues
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use corriere_core::ConnectionFactory;
    use corriere_templates::JsonConverter;

    use super::*;

    #[test]
    fn only_a_placeholder_gives_a_former_topic_another_named_queue() {
        // Unlike `vm:`, this URL has a provider without a running broker.
        let factory = ConnectionFactory::from_url("failover:(vm://nowhere)").unwrap();
        let topics = ["created", "orders"].map(|name| Destination::topic(name).unwrap());
        let converter = Arc::new(JsonConverter::new());
        let mut settings = ContainerSettings::new(factory, topics[1].clone(), converter);
        settings.dead_letter_queue = Destination::queue("orders-dead").ok();
        assert_eq!(settings.former_dead_letter_queues(&topics), []);

        settings.dead_letter_queue_template = Some("{destination}-dead".to_owned());
        assert_eq!(
            settings.former_dead_letter_queues(&topics),
            [Destination::queue("created-dead").unwrap()]
        );
    }
}

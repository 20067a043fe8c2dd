//! Simulates the consumer groups of Kafka and NATS, where each group gets every message of a queue.
//!
//! The test broker has no consumer groups. Instead, the first group of a queue consumes the queue
//! itself, and each further group consumes its own copy of the queue.

use std::sync::Arc;

use corriere_core::internal::{DestinationRoutingInternals, MessageInternals, PropertiesInternals};
use corriere_core::provider::Subscribe;
use corriere_core::{Destination, Message, dead_letter};
use parking_lot::Mutex;

/// The prefix of each copy's name. It keeps a wildcard that matches the original queue from also
/// matching the copy.
const COPY_PREFIX: &str = "corriere-group-";

#[derive(Debug, Default)]
pub(super) struct Groups(Mutex<Vec<Group>>);

#[derive(Debug)]
struct Group {
    queue: Destination,
    /// The name of the group, or `None` for the queue's default group.
    name: Option<Arc<str>>,
    /// The queue that the group consumes in the test broker.
    source: Destination,
}

impl Groups {
    /// Makes a listener consume its group's copy of the queue, if it needs one.
    pub(super) fn join(&self, subscribe: &mut Subscribe) {
        let queue = subscribe.destination.clone();
        let name = subscribe.cursor.group.clone();
        let Some(redelivery) = subscribe
            .redelivery
            .as_mut()
            .filter(|it| it.listener.is_some())
        else {
            return;
        };
        if queue.is_topic() || queue.is_temporary() || !queue.is_physical() {
            return;
        }

        let mut groups = self.0.lock();
        let rivals = Vec::from_iter(groups.iter().filter(|group| group.queue == queue));
        let source = match rivals.iter().find(|group| group.name == name) {
            Some(known) => known.source.clone(),
            None => {
                let copy =
                    Destination::queue(&format!("{COPY_PREFIX}{}.{}", rivals.len(), queue.name()));
                // The first group reads the queue itself.
                let source = match copy {
                    Ok(copy) if !rivals.is_empty() => copy,
                    _ => queue.clone(),
                };
                groups.push(Group {
                    queue: queue.clone(),
                    name,
                    source: source.clone(),
                });
                source
            }
        };

        if source != queue {
            subscribe.destination = source;
            if redelivery.dead_letter_queue.is_none() {
                redelivery.dead_letter_queue = queue.default_dead_letter_queue().ok().map(Arc::new);
            }
        }
    }

    /// Returns what the group `name` of `destination` consumes in the test broker.
    pub(super) fn source(&self, destination: &Destination, name: Option<&str>) -> Destination {
        let groups = self.0.lock();
        let group = groups
            .iter()
            .find(|group| group.queue == *destination && group.name.as_deref() == name);
        group.map_or(destination, |group| &group.source).clone()
    }

    /// Adds all copies of the queue to the destination of an outgoing message, so that every group
    /// receives the message.
    pub(super) fn spread(&self, message: &mut Arc<Message>) {
        let groups = self.0.lock();
        let members = groups
            .iter()
            .filter(|group| Some(&group.queue) == message.headers().destination.as_ref());
        let names = Vec::from_iter(members.map(|group| group.source.name()));
        if names.len() > 1
            && let Ok(all) = Destination::queue(&names.join(","))
        {
            Arc::make_mut(message).headers_mut().destination = Some(all);
        }
    }

    /// Replaces the name of a queue's copy in `message` with the name of the original queue. This
    /// also covers the original destination of a dead letter.
    pub(super) fn restore(&self, message: &mut Arc<Message>) {
        for Group { queue, source, .. } in self
            .0
            .lock()
            .iter()
            .filter(|group| group.source != group.queue)
        {
            if message.headers().destination.as_ref() == Some(source) {
                Arc::make_mut(message).headers_mut().destination = Some(queue.clone());
            }
            if message.original_destination().as_ref() == Some(source) {
                let properties = Arc::make_mut(message).properties_mut_unchecked();
                properties
                    .set_unchecked(dead_letter::ORIGINAL_DESTINATION, queue.to_string().into());
            }
        }
    }
}

/// Removes the copies that [`Groups::spread`] has added to a destination name, which leaves the
/// name that the sender used.
pub(super) fn without_copies(name: &str) -> &str {
    name.split_once(&format!(",{COPY_PREFIX}"))
        .map_or(name, |(queue, _)| queue)
}

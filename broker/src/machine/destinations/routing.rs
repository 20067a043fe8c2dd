//! Routing for wildcard, composite and virtual destinations, based on the table in `bindings`.
//!
//! A wildcard or composite topic is registered as a topic of its own, named after the pattern, for as long as
//! it has subscriptions. This topic receives a copy of each matching message and has its own statistics and
//! limits.

use std::collections::BTreeSet;

use corriere_core::Destination;

use super::bindings::Binding;
use super::registry::Destinations;
use crate::internal::is_internal;
use crate::machine::ids::{ConsumerKey, QueueKey, Target};

impl Destinations {
    /// Returns the additional destinations that receive a copy of each message sent to the physical
    /// destination `source`.
    pub(crate) fn forwards(&self, source: &Destination) -> Vec<Destination> {
        let mut forwards = Vec::new();
        if source.is_topic() {
            self.bindings.for_each_match(source, |binding| match binding {
                Binding::Forward(to) => forwards.push(to.clone()),
                Binding::Group(group, _) => forwards.extend(group_queue(group, source)),
                Binding::Consumer(_) => {}
            });
            forwards.sort_unstable();
            forwards.dedup();
        }
        forwards
    }

    /// Returns the wildcard consumers whose groups get a copy of the messages of `topic`, each with its group's queue.
    pub(crate) fn group_queues(&self, topic: &Destination) -> Vec<(ConsumerKey, Destination)> {
        let mut queues = Vec::new();
        self.bindings.for_each_match(topic, |binding| {
            if let Binding::Group(group, key) = binding
                && let Some(queue) = group_queue(group, topic)
            {
                queues.push((*key, queue));
            }
        });
        queues
    }

    /// Returns every destination that receives a message sent to `destination`, even if not yet created.
    pub(crate) fn recipients(&self, destination: &Destination) -> impl Iterator<Item = Destination> {
        destination.members().flat_map(|member| {
            let forwards = self.forwards(&member);
            std::iter::once(member).chain(forwards)
        })
    }

    /// Returns the existing queues or the topic that a consumer of `destination` receives from.
    pub(crate) fn find_all(&self, destination: &Destination) -> impl Iterator<Item = Target> {
        let spans_queues = !destination.is_physical() && !destination.is_topic();
        let queues = spans_queues.then(|| self.matching_queues(destination)).into_iter().flatten();
        queues.map(Target::Queue).chain(self.find(destination))
    }

    /// Returns the queues that a new queue consumer receives from, creating any that are named without
    /// wildcards. Also registers a wildcard consumer, so that it is attached to future matching queues.
    pub(crate) fn bind_consumer(
        &mut self,
        key: ConsumerKey,
        destination: &Destination,
    ) -> BTreeSet<QueueKey> {
        let mut queues = BTreeSet::new();
        for member in destination.members() {
            match self.find_or_create(&member) {
                Some(Target::Queue(queue)) => _ = queues.insert(queue),
                _ => queues.extend(self.matching_queues(&member)),
            }
        }
        consumer_bindings(key, destination).for_each(|(pattern, it)| self.bindings.insert(&pattern, &it));
        queues
    }

    pub(crate) fn unbind_consumer(&mut self, key: ConsumerKey, destination: &Destination) {
        consumer_bindings(key, destination).for_each(|(pattern, it)| self.bindings.remove(&pattern, &it));
    }

    /// Returns the wildcard consumers that match a queue.
    pub(crate) fn bound_consumers(&self, queue: &Destination) -> BTreeSet<ConsumerKey> {
        let mut consumers = BTreeSet::new();
        self.bindings.for_each_match(queue, |binding| {
            if let Binding::Consumer(key) = binding
                && !is_internal(queue)
            {
                consumers.insert(*key);
            }
        });
        consumers
    }
}

fn group_queue(group: &str, topic: &Destination) -> Option<Destination> {
    let queue = Destination::queue(&format!("Consumer.{group}.{}", topic.name()));
    queue.ok().filter(|queue| queue.virtual_topic().is_some())
}

/// Returns the routing table entries, as `(pattern, binding)`, that a consumer needs for the wildcard queues
/// in `destination`.
fn consumer_bindings(
    key: ConsumerKey,
    destination: &Destination,
) -> impl Iterator<Item = (Destination, Binding)> {
    destination.members().filter(|it| it.is_wildcard() && !it.is_topic()).flat_map(move |pattern| {
        let parts = pattern.name().strip_prefix("Consumer.").and_then(|rest| rest.split_once('.'));
        let group = parts.filter(|(group, topic)| *group != "*" && topic.starts_with("VirtualTopic."));
        let group = pattern.virtual_topic().zip(group.map(|(group, _)| Binding::Group(group.into(), key)));
        group.into_iter().chain([(pattern, Binding::Consumer(key))])
    })
}

//! Routing for wildcard, composite, virtual and forwarding destinations, based on the table in
//! `bindings`.
//!
//! A wildcard or composite topic is registered as a topic of its own, named after the pattern, for
//! as long as it has subscriptions. This topic receives a copy of each matching message and has its
//! own statistics and limits.

use std::collections::BTreeSet;
use std::sync::Arc;

use corriere_core::collections::LookupSet;
use corriere_core::internal::{DestinationRoutingInternals, MessageInternals, SelectorInternals};
use corriere_core::message::BRIDGE_SUBSCRIBERS_ONLY;
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, Message, Selector};

use super::bindings::Binding;
use super::registry::Destinations;
use super::selection::Selection;
use crate::config::BrokerConfig;
use crate::machine::budget::MAX_ATOMIC_COST;
use crate::machine::errors::invalid_destination;
use crate::machine::ids::{ConsumerKey, QueueKey, Target};
use crate::reserved_names::is_internal;

/// The most that one send spends on selectors before it stops consulting those of selector-aware
/// queues, which clients choose. The remaining queues get the message.
const MAX_SELECTION_COST: u64 = MAX_ATOMIC_COST / 16;

/// Where a message that is sent to one physical destination goes.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    /// Each queue and topic that gets a copy, with the `JMSDestination` that its consumers see.
    pub(crate) recipients: Vec<(Destination, Destination)>,
    /// The selector-aware queues that get no copy.
    pub(crate) unselected: Vec<Destination>,
    /// The cost of the selectors that were evaluated.
    pub(crate) cost: u64,
    /// The index of a forwarding rule that was skipped because it has produced an invalid name.
    pub(crate) failed_rule: Option<usize>,
    /// The destinations that have been reached, so that each gets one copy however many routes lead
    /// to it.
    visited: LookupSet<Destination>,
}

impl Destinations {
    pub(crate) fn has_forward_rules(&self) -> bool {
        !self.config().forwards.is_empty()
    }

    /// Returns `true` if nothing copies or redirects the messages sent to the physical
    /// `destination`.
    pub(crate) fn is_direct(&self, destination: &Destination) -> bool {
        let mut is_direct = true;
        if self.can_be_forwarded(destination) {
            self.bindings.for_each_match(destination, |it| {
                is_direct &= matches!(it, Binding::Consumer(_));
            });
        }
        is_direct
    }

    /// Returns whether the binding table must be searched for the recipients of the physical
    /// `destination`.
    pub(crate) fn can_be_forwarded(&self, destination: &Destination) -> bool {
        (destination.is_topic() || (self.has_forward_rules() && !is_internal(destination)))
            && self.bindings.may_match(destination)
    }

    /// Returns whether a rule derives further destinations from the name of the physical
    /// `destination`.
    pub(crate) fn is_mirrored(&self, destination: &Destination) -> bool {
        self.config()
            .forwards
            .iter()
            .any(|rule| rule.from.matches(destination) && rule.is_mirror())
    }

    /// Returns where `message` goes if it is sent to the physical destination `source`. Without a
    /// message, returns everywhere that some message can go.
    pub(crate) fn routes(&self, source: &Destination, message: Option<&Message>) -> Routes {
        let mut routes = Routes::default();
        let skips_queues = message.is_some_and(|it| {
            it.is_bridged() && it.properties().get(BRIDGE_SUBSCRIBERS_ONLY).is_some()
        });
        self.follow(source, message, false, skips_queues, &mut routes);
        // Only a cycle that validation has missed could forward a message to nowhere.
        if routes.recipients.is_empty() {
            routes.recipients.push((source.clone(), source.clone()));
        }
        routes
    }

    /// Adds the routes of a message that has reached `source`. `skips_queues` leaves out the
    /// consumer queues of `source`.
    fn follow(
        &self,
        source: &Destination,
        message: Option<&Message>,
        is_mirrored: bool,
        skips_queues: bool,
        routes: &mut Routes,
    ) {
        if self.has_forward_rules() && !routes.visited.insert(source.clone()) {
            return;
        }
        if !self.can_be_forwarded(source) {
            return routes.recipients.push((source.clone(), source.clone()));
        }

        let (mut copies, mut rules) = (Vec::new(), BTreeSet::new());
        self.bindings
            .for_each_match(source, |binding| match binding {
                Binding::Forward(to) => copies.push(to.clone()),
                Binding::Group(group, _) => copies.extend(self.group_queue(group, source)),
                Binding::Rule(index) => _ = rules.insert(*index),
                Binding::Consumer(_) => {}
            });
        let (mut forwards, mut bypasses_source) = (Vec::new(), false);
        for index in rules {
            let rule = &self.config().forwards[index];
            if is_mirrored && rule.is_mirror() {
                continue;
            }
            if let (Some(selector), Some(message)) = (&rule.selector, message) {
                routes.cost += selector.cost(message.header_size());
                if !selector.matches_delivery(message, 1) {
                    continue;
                }
            }
            let Some(targets) = rule.targets(source) else {
                routes.failed_rule = Some(index);
                continue;
            };
            bypasses_source |=
                rule.is_forward_only && (rule.selector.is_none() || message.is_some());
            forwards.extend(
                targets
                    .into_iter()
                    .map(|to| (to, is_mirrored || rule.is_mirror())),
            );
        }

        if !bypasses_source {
            routes.recipients.push((source.clone(), source.clone()));
            copies.sort_unstable();
            copies.dedup();
            for to in copies {
                if to.is_topic() {
                    // A wildcard subscriber needs to know the topic to which the message was
                    // published.
                    routes.recipients.push((to, source.clone()));
                } else if !skips_queues && self.is_selected(&to, message, routes) {
                    self.follow(&to, message, is_mirrored, false, routes);
                }
            }
        }
        for (to, is_mirrored) in forwards {
            self.follow(&to, message, is_mirrored, false, routes);
        }
    }

    /// Returns whether the consumer queue of a virtual topic gets a copy of `message`.
    fn is_selected(
        &self,
        queue: &Destination,
        message: Option<&Message>,
        routes: &mut Routes,
    ) -> bool {
        let (Some(selection), Some(message)) = (self.selections.get(queue), message) else {
            return true;
        };
        let cost = routes.cost + selection.cost(message.header_size());
        if cost > MAX_SELECTION_COST {
            return true;
        }
        routes.cost = cost;
        let is_selected = selection.accepts(message);
        if !is_selected {
            routes.unselected.push(queue.clone());
        }
        is_selected
    }

    /// Records the selector of a new consumer of the queue `key`, if that is selector-aware. A
    /// change makes [`Self::pop_new_queue`] return the queue, so that it is stored again.
    pub(crate) fn remember_selector(&mut self, key: QueueKey, selector: Option<&Selector>) {
        let Some(queue) = self.name(Target::Queue(key)) else {
            return;
        };
        if !self.config().is_selector_aware(queue) {
            return;
        }
        let queue = queue.clone();
        let selection = self
            .selections
            .entry(queue)
            .or_insert_with(|| Selection::Matching(Vec::new()));
        if selection.add(selector) && self.new_queues.last() != Some(&key) {
            self.new_queues.push(key);
        }
    }

    /// Returns the remembered selectors of a consumer queue, in the form that
    /// [`Self::recover_selection`] reads.
    pub(crate) fn stored_selection(&self, queue: &Destination) -> Option<Arc<str>> {
        self.selections.get(queue).map(Selection::to_stored)
    }

    /// Restores the selectors of a consumer queue. `text` is empty if it had none.
    pub(crate) fn recover_selection(&mut self, queue: &Destination, text: &str) {
        if !text.is_empty() && self.config().is_selector_aware(queue) {
            self.selections
                .insert(queue.clone(), Selection::from_stored(text));
        }
    }

    /// Fails if `destination` names a queue or topic that does not exist and that a client may not
    /// create.
    #[inline]
    pub(crate) fn check_declared(&self, destination: &Destination) -> Result<(), ProviderError> {
        if self.config().auto_create {
            return Ok(());
        }
        match destination
            .members()
            .find(|it| it.is_physical() && !self.is_available(it))
        {
            Some(missing) => Err(invalid_destination(
                &missing,
                "it does not exist and `broker.auto_create` is false; add it to `broker.destinations`",
            )),
            None => Ok(()),
        }
    }

    fn is_available(&self, destination: &Destination) -> bool {
        self.find(destination).is_some() || self.config().may_create(destination)
    }

    /// Returns the wildcard consumers whose groups get a copy of the messages of `topic`, each with
    /// its group's queue.
    pub(crate) fn group_queues(&self, topic: &Destination) -> Vec<(ConsumerKey, Destination)> {
        let mut queues = Vec::new();
        self.bindings.for_each_match(topic, |binding| {
            if let Binding::Group(group, key) = binding
                && let Some(queue) = self.group_queue(group, topic)
            {
                queues.push((*key, queue));
            }
        });
        queues
    }

    fn group_queue(&self, group: &str, topic: &Destination) -> Option<Destination> {
        let queue = Destination::queue(&format!("{group}{}", topic.name())).ok()?;
        let is_valid = self.config().virtual_topic(&queue).as_ref() == Some(topic)
            && self.is_available(&queue);
        is_valid.then_some(queue)
    }

    /// Returns every destination that can receive a message sent to `destination`, even if not yet
    /// created.
    pub(crate) fn recipients(
        &self,
        destination: &Destination,
    ) -> impl Iterator<Item = Destination> {
        self.recipients_of(destination, None)
    }

    /// Like [`Self::recipients`], but a `message` leaves out the forwarding rules and
    /// selector-aware queues that do not select it.
    pub(crate) fn recipients_of(
        &self,
        destination: &Destination,
        message: Option<&Message>,
    ) -> impl Iterator<Item = Destination> {
        destination.members().flat_map(move |member| {
            // The common case allocates nothing.
            let (direct, routed) = if self.is_direct(&member) {
                (Some(member), Vec::new())
            } else {
                (None, self.routes(&member, message).recipients)
            };
            direct
                .into_iter()
                .chain(routed.into_iter().map(|(to, _)| to))
        })
    }

    /// Returns the existing queues or the topic that a consumer of `destination` receives from.
    pub(crate) fn find_all(&self, destination: &Destination) -> impl Iterator<Item = Target> {
        let spans_queues = !destination.is_physical() && !destination.is_topic();
        let queues = spans_queues
            .then(|| self.matching_queues(destination))
            .into_iter()
            .flatten();
        queues.map(Target::Queue).chain(self.find(destination))
    }

    /// Returns the queues that a new queue consumer names without wildcards, and creates them if
    /// necessary. Also registers a wildcard consumer, so that it is attached to future matching
    /// queues.
    pub(crate) fn bind_consumer(
        &mut self,
        key: ConsumerKey,
        destination: &Destination,
    ) -> BTreeSet<QueueKey> {
        let mut queues = BTreeSet::new();
        for member in destination.members() {
            if let Some(Target::Queue(queue)) = self.find_or_create(&member) {
                queues.insert(queue);
            }
        }
        for (pattern, binding) in consumer_bindings(self.config(), key, destination) {
            self.bindings.insert(&pattern, &binding);
        }
        queues
    }

    pub(crate) fn unbind_consumer(&mut self, key: ConsumerKey, destination: &Destination) {
        for (pattern, binding) in consumer_bindings(self.config(), key, destination) {
            self.bindings.remove(&pattern, &binding);
        }
    }

    /// Forwards the messages of the topics that match `pattern` to `mailbox`, the private topic of
    /// a mailbox.
    pub(crate) fn bind_mailbox(&mut self, pattern: &Destination, mailbox: &Destination) {
        self.bindings
            .insert(pattern, &Binding::Forward(mailbox.clone()));
    }

    pub(crate) fn unbind_mailbox(&mut self, pattern: &Destination, mailbox: &Destination) {
        self.bindings
            .remove(pattern, &Binding::Forward(mailbox.clone()));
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

/// Returns the routing table entries, as `(pattern, binding)`, that a consumer needs for the
/// wildcard queues in `destination`.
fn consumer_bindings(
    config: &BrokerConfig,
    key: ConsumerKey,
    destination: &Destination,
) -> Vec<(Destination, Binding)> {
    let mut bindings = Vec::new();
    for pattern in destination
        .members()
        .filter(|it| it.is_wildcard() && !it.is_topic())
    {
        if let Some((group, rest)) = pattern
            .name()
            .strip_prefix("Consumer.")
            .and_then(|it| it.split_once('.'))
            && group != "*"
            && rest.starts_with("VirtualTopic.")
            && let Some(topic) = pattern.virtual_topic()
        {
            bindings.push((
                topic,
                Binding::Group(format!("Consumer.{group}.").into(), key),
            ));
        }
        for names in &config.virtual_topics {
            if let (Some(topic), Some(group)) = (names.topic_of(&pattern), names.group_of(&pattern))
            {
                bindings.push((topic, Binding::Group(group.into(), key)));
            }
        }
        bindings.push((pattern, Binding::Consumer(key)));
    }
    bindings
}

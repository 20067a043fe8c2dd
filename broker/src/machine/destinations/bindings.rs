//! The binding table, which connects destination names to their other recipients and to forwarding
//! rules.
//!
//! The table is a trie of name segments. A lookup follows only the branches that match the name, so
//! its cost does not depend on the number of other bindings.

use std::collections::HashMap;
use std::str::Split;
use std::sync::Arc;

use corriere_core::Destination;
use hashlink::DefaultHashBuilder;

use crate::machine::ids::ConsumerKey;

/// The effect that a binding has on the destinations that match its pattern.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Binding {
    /// Copies a topic's messages to the consumer queue of a virtual topic, or to the subscriptions
    /// of a wildcard or composite topic.
    Forward(Destination),
    /// Copies a virtual topic's messages to the queue with this prefix, such as
    /// `Consumer.<group>.`, and creates the queue if necessary. A consumer of
    /// `Consumer.<group>.VirtualTopic.>` owns this binding.
    Group(Arc<str>, ConsumerKey),
    /// Attaches a wildcard consumer to each matching queue when the queue is created.
    Consumer(ConsumerKey),
    /// Applies the forwarding rule with this index in the configuration.
    Rule(usize),
}

#[derive(Debug, Default)]
pub(super) struct Bindings {
    queues: Node,
    topics: Node,
}

#[derive(Debug, Default)]
struct Node {
    /// The bindings whose pattern ends at this node, in ascending order.
    bindings: Vec<Binding>,
    /// The subtrees, keyed by the next segment of the pattern, which can be `*` or `>`.
    children: HashMap<Box<str>, Node, DefaultHashBuilder>,
    /// One further subtree. Most nodes have no other, and a map would allocate room for four.
    first_child: Option<Box<(Box<str>, Node)>>,
}

impl Bindings {
    pub(super) fn insert(&mut self, pattern: &Destination, binding: &Binding) {
        for member in pattern.members() {
            let segments = member.name().split('.');
            let node = segments.fold(self.root(&member), Node::child_or_new);
            if let Err(index) = node.bindings.binary_search(binding) {
                node.bindings.insert(index, binding.clone());
            }
        }
    }

    pub(super) fn remove(&mut self, pattern: &Destination, binding: &Binding) {
        for member in pattern.members() {
            self.root(&member).remove(member.name().split('.'), binding);
        }
    }

    fn root(&mut self, destination: &Destination) -> &mut Node {
        if destination.is_topic() {
            &mut self.topics
        } else {
            &mut self.queues
        }
    }

    /// Calls `visit` for each binding that matches a physical destination. A binding with several
    /// matching patterns is visited once per pattern. Temporary destinations never match.
    pub(super) fn for_each_match(
        &self,
        destination: &Destination,
        mut visit: impl FnMut(&Binding),
    ) {
        if let Some(root) = self.root_to_search(destination) {
            root.visit(destination.name().split('.'), &mut visit);
        }
    }

    pub(super) fn may_match(&self, destination: &Destination) -> bool {
        self.root_to_search(destination).is_some()
    }

    fn root_to_search(&self, destination: &Destination) -> Option<&Node> {
        let root = if destination.is_topic() {
            &self.topics
        } else {
            &self.queues
        };
        if root.is_empty() || destination.is_temporary() {
            None
        } else {
            Some(root)
        }
    }
}

impl Node {
    fn is_empty(&self) -> bool {
        self.bindings.is_empty() && self.first_child.is_none() && self.children.is_empty()
    }

    fn child(&self, segment: &str) -> Option<&Self> {
        match self.first_child.as_deref() {
            Some((name, child)) if **name == *segment => Some(child),
            _ => self.children.get(segment),
        }
    }

    fn child_or_new(&mut self, segment: &str) -> &mut Self {
        if self.first_child.is_none() && self.children.is_empty() {
            self.first_child = Some(Box::new((segment.into(), Self::default())));
        }
        match self.first_child.as_deref_mut() {
            Some((name, child)) if **name == *segment => child,
            _ => self.children.entry(segment.into()).or_default(),
        }
    }

    fn visit(&self, mut segments: Split<'_, char>, visit: &mut impl FnMut(&Binding)) {
        self.child(">")
            .into_iter()
            .flat_map(|rest| &rest.bindings)
            .for_each(&mut *visit);
        let Some(segment) = segments.next() else {
            return self.bindings.iter().for_each(visit);
        };
        for child in [segment, "*"].into_iter().filter_map(|key| self.child(key)) {
            child.visit(segments.clone(), visit);
        }
    }

    /// Removes a binding and prunes any trie nodes that become empty.
    fn remove(&mut self, mut segments: Split<'_, char>, binding: &Binding) {
        let Some(segment) = segments.next() else {
            if let Ok(index) = self.bindings.binary_search(binding) {
                self.bindings.remove(index);
            }
            return;
        };
        if let Some((name, child)) = self.first_child.as_deref_mut()
            && **name == *segment
        {
            child.remove(segments, binding);
            if child.is_empty() {
                self.first_child = None;
            }
        } else if let Some(child) = self.children.get_mut(segment) {
            child.remove(segments, binding);
            if child.is_empty() {
                self.children.remove(segment);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn binding_lookup_matches_a_linear_search_after_each_removal(
            patterns in prop::collection::btree_set(r"([ab*]\.){0,3}[ab*>](,[ab]\.[ab*>])?", 0..20),
            name in r"([ab]\.){0,3}[ab]",
        ) {
            let mut patterns: BTreeSet<_> = patterns.iter().map(|it| Destination::topic(it).unwrap()).collect();
            let (topic, mut table) = (Destination::topic(&name).unwrap(), Bindings::default());
            patterns.iter().for_each(|it| table.insert(it, &Binding::Forward(it.clone())));
            while let Some(pattern) = patterns.pop_first() {
                table.remove(&pattern, &Binding::Forward(pattern.clone()));
                let mut found = BTreeSet::new();
                table.for_each_match(&topic, |binding| _ = found.insert(binding.clone()));
                let expected = patterns.iter().filter(|it| it.includes(&topic)).cloned().map(Binding::Forward);
                prop_assert_eq!(found, expected.collect::<BTreeSet<_>>());
            }
            prop_assert!(table.topics.is_empty());
        }
    }
}

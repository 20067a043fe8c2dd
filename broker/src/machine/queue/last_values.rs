//! The index of a last-value queue, which finds the newest message for each value of a key property.
//!
//! The store does not know the keys. The index therefore learns the key of a recovered or paged-out message when
//! the body is loaded, and the queue does not dispatch while any key is unknown.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corriere_core::Message;

use crate::machine::ids::Position;

#[derive(Debug, Default)]
pub(crate) struct LastValues {
    property: String,
    newest: BTreeMap<Arc<str>, Position>,
    /// The key of each message that has one, including superseded messages that are still in flight.
    keys: BTreeMap<Position, Arc<str>>,
    /// The messages whose bodies must be loaded to learn their keys.
    unknown: BTreeSet<Position>,
    /// The messages that were superseded since the last dispatch pass.
    superseded: Vec<Position>,
}

impl LastValues {
    pub(super) fn new(property: String) -> Self {
        Self { property, ..Self::default() }
    }

    pub(super) fn insert(&mut self, position: Position, body: Option<&Arc<Message>>) {
        let Some(body) = body else {
            self.unknown.insert(position);
            return;
        };
        let Ok(Some(key)) = body.property::<String>(&self.property) else { return };
        // A wildcard subscription holds the messages of several topics, which must not replace each other.
        let topic = body.headers().destination.as_ref().filter(|it| it.is_topic());
        let key = Arc::<str>::from(match topic {
            Some(topic) => format!("{}\n{key}", topic.name()),
            None => key,
        });
        self.keys.insert(position, Arc::clone(&key));
        let newest = self.newest.entry(key).or_insert(position);
        if newest.sequence() < position.sequence() {
            self.superseded.push(std::mem::replace(newest, position));
        } else if *newest != position {
            self.superseded.push(position);
        }
    }

    /// Records the result of loading a body. An unreadable message is treated as having no key.
    pub(super) fn on_loaded(&mut self, position: Position, body: Option<&Arc<Message>>) {
        if self.unknown.remove(&position) && body.is_some() {
            self.insert(position, body);
        }
    }

    pub(super) fn remove(&mut self, position: Position) {
        self.unknown.remove(&position);
        if let Some(key) = self.keys.remove(&position).filter(|key| self.newest.get(key) == Some(&position)) {
            self.newest.remove(&key);
        }
    }

    pub(crate) fn is_superseded(&self, position: Position) -> bool {
        self.keys.get(&position).is_some_and(|key| self.newest.get(key) != Some(&position))
    }

    pub(crate) fn unknown(&self) -> impl Iterator<Item = Position> {
        self.unknown.iter().copied()
    }

    pub(crate) fn take_superseded(&mut self) -> Vec<Position> {
        std::mem::take(&mut self.superseded)
    }
}

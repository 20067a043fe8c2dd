//! The index of a last-value queue. It maps each key (the value of a configured message property) to the
//! newest message with that key.
//!
//! The store does not index these keys, so the key of a recovered or paged-out message is unknown until its
//! body is loaded. The queue does not dispatch while any key is unknown.

use std::collections::BTreeSet;
use std::sync::Arc;

use corriere_core::Message;
use corriere_core::collections::LookupMap;

use crate::machine::ids::Position;

#[derive(Debug, Default)]
pub(crate) struct LastValues {
    property: String,
    newest: LookupMap<Arc<str>, Position>,
    /// The last-value key of each message that has such a key, by queue position. Includes superseded
    /// messages that are still in flight.
    keys: LookupMap<Position, Arc<str>>,
    /// The messages whose last-value key is unknown until their body is loaded.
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

    /// Records the last-value key of a message that has been loaded from the store. `body` is `None` if the
    /// message is unreadable, in which case it is treated as having no key.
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

    /// Records that a recovered message had been replaced before the restart. Its key no longer matters.
    pub(crate) fn recover_superseded(&mut self, position: Position) {
        self.unknown.remove(&position);
        self.keys.insert(position, Arc::default());
        self.superseded.push(position);
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new(std::mem::take(&mut self.property));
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

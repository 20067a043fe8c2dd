//! The index of a last-value queue. It maps each key to the newest message with that key. A
//! message's key is its replace key, or else the value of the property that the queue's policy
//! names.
//!
//! The store does not index these keys, so the key of a recovered or paged-out message is unknown
//! until its body is loaded. The queue does not dispatch while any key is unknown.

use std::collections::BTreeSet;
use std::sync::Arc;

use corriere_broker_store::{StoredId, group_key};
use corriere_core::collections::LookupMap;
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::REPLACE_KEY;
use corriere_core::{Message, Value};

use super::groups::GroupKey;
use crate::machine::ids::Position;

/// Name of the property that orders the sends with one replace key. Positions cannot: a scheduled
/// message is in another queue at first, and may enter its own behind a later send.
const SEND_ORDER: &str = "JMS_CorriereSendOrder";

/// Marks a message that has a replace key as being sent after the message `last`, and all before
/// it.
pub(crate) fn set_send_order(message: &mut Message, last: StoredId) {
    let order = Value::Long(last.0.try_into().unwrap_or(i64::MAX));
    message
        .properties_mut_unchecked()
        .set_unchecked(SEND_ORDER, order);
}

/// Returns the index key and the send order of a message that has a replace key.
fn replace_key(message: &Message) -> Option<(Arc<str>, i64)> {
    let key = message
        .properties()
        .get(REPLACE_KEY)
        .and_then(Value::as_str)?;
    let order = message
        .property::<i64>(SEND_ORDER)
        .ok()
        .flatten()
        .unwrap_or(0);
    // The prefix keeps these keys apart from those of the policy.
    Some((format!("\0{key}").into(), order))
}

#[derive(Debug, Default)]
pub(crate) struct LastValues {
    property: Option<String>,
    /// Whether the store knows that this queue needs its index without a policy.
    pub(super) has_replace_keys: bool,
    /// The send order and the position of the newest message with each key. The order is 0 without
    /// a replace key.
    newest: LookupMap<Arc<str>, (i64, Position)>,
    /// The replace keys that have been inserted since the last dispatch pass, each with its send
    /// order.
    new_replace_keys: Vec<(Arc<str>, i64)>,
    /// The last-value key of each message that has such a key, by queue position. Includes
    /// superseded messages that are still in flight.
    keys: LookupMap<Position, Arc<str>>,
    /// The messages whose last-value key is unknown until their body is loaded.
    unknown: BTreeSet<Position>,
    /// The messages that were superseded since the last dispatch pass.
    superseded: Vec<Position>,
    /// The group of each message that has one, with or without a key.
    groups: LookupMap<Position, GroupKey>,
    /// How often each group occurs in `groups`.
    group_sizes: LookupMap<GroupKey, usize>,
}

impl LastValues {
    pub(super) fn new(property: Option<String>) -> Self {
        Self {
            property,
            ..Self::default()
        }
    }

    pub(super) fn insert(&mut self, position: Position, body: Option<&Arc<Message>>) {
        let Some(body) = body else {
            self.unknown.insert(position);
            return;
        };
        if let Some(group) = group_key(body)
            && self.groups.insert(position, group).is_none()
        {
            *self.group_sizes.entry(group).or_default() += 1;
        }

        let (key, order) = if let Some((key, order)) = replace_key(body) {
            self.new_replace_keys.push((Arc::clone(&key), order));
            (key, order)
        } else if let Some(key) = self.policy_key(body) {
            (key, 0)
        } else {
            return;
        };
        self.keys.insert(position, Arc::clone(&key));
        let newest = self.newest.entry(key).or_insert((order, position));
        if (newest.0, newest.1.sequence()) < (order, position.sequence()) {
            self.superseded
                .push(std::mem::replace(newest, (order, position)).1);
        } else if newest.1 != position {
            self.superseded.push(position);
        }
    }

    /// Returns the position of the earlier send with the replace key of `message`.
    pub(super) fn replaced_by(&self, message: &Message) -> Option<Position> {
        let (key, order) = replace_key(message)?;
        let (earlier_order, position) = *self.newest.get(&key)?;
        (earlier_order <= order).then_some(position)
    }

    /// Returns whether the message at `position` is known to be the only one of `group`.
    pub(super) fn is_alone_in(&self, group: GroupKey, position: Position) -> bool {
        self.unknown.is_empty()
            && self.groups.get(&position) == Some(&group)
            && self.group_sizes.get(&group) == Some(&1)
    }

    fn policy_key(&self, message: &Message) -> Option<Arc<str>> {
        let key = message.property::<String>(self.property.as_ref()?).ok()??;
        // A wildcard subscription holds the messages of several topics, which must not replace each
        // other.
        Some(
            match message
                .headers()
                .destination
                .as_ref()
                .filter(|it| it.is_topic())
            {
                Some(topic) => format!("{}\n{key}", topic.name()).into(),
                None => key.into(),
            },
        )
    }

    /// Records the last-value key of a message that has been loaded from the store. `body` is
    /// `None` if the message is unreadable, in which case it is treated as having no key.
    pub(super) fn on_loaded(&mut self, position: Position, body: Option<&Arc<Message>>) {
        if self.unknown.remove(&position) && body.is_some() {
            self.insert(position, body);
        }
    }

    pub(super) fn remove(&mut self, position: Position) {
        self.unknown.remove(&position);
        if let Some(group) = self.groups.remove(&position)
            && let Some(size) = self.group_sizes.remove(&group)
            && size > 1
        {
            self.group_sizes.insert(group, size - 1);
        }
        if let Some(key) = self.keys.remove(&position)
            && self.is_newest(&key, position)
        {
            self.newest.remove(&key);
        }
    }

    fn is_newest(&self, key: &Arc<str>, position: Position) -> bool {
        self.newest
            .get(key)
            .is_some_and(|(_, newest)| *newest == position)
    }

    /// Supersedes the message with `key` if it was sent before `order`. Otherwise returns its own
    /// order.
    pub(crate) fn supersede_before(&mut self, key: &Arc<str>, order: i64) -> Option<i64> {
        let (own_order, position) = *self.newest.get(key)?;
        if own_order >= order {
            return Some(own_order);
        }
        self.newest.remove(key);
        self.superseded.push(position);
        None
    }

    pub(crate) fn take_new_replace_keys(&mut self) -> Vec<(Arc<str>, i64)> {
        std::mem::take(&mut self.new_replace_keys)
    }

    /// Records that a recovered message had been replaced before the restart. Its key no longer
    /// matters.
    pub(crate) fn recover_superseded(&mut self, position: Position) {
        self.unknown.remove(&position);
        self.keys.insert(position, Arc::default());
        self.superseded.push(position);
    }

    pub(super) fn clear(&mut self) {
        *self = Self {
            has_replace_keys: self.has_replace_keys,
            ..Self::new(self.property.take())
        };
    }

    pub(crate) fn is_superseded(&self, position: Position) -> bool {
        self.keys
            .get(&position)
            .is_some_and(|key| !self.is_newest(key, position))
    }

    pub(crate) fn unknown(&self) -> impl Iterator<Item = Position> {
        self.unknown.iter().copied()
    }

    pub(crate) fn take_superseded(&mut self) -> Vec<Position> {
        std::mem::take(&mut self.superseded)
    }
}

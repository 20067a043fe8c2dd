//! The stored form of a durable subscription whose settings have changed in place.
//!
//! A store deletes a subscription's messages when it gets new settings. A changed subscription
//! therefore keeps its *stored topic* for life, and a fact overrides its settings. One small write
//! then changes a subscription atomically in every kind of store.

use corriere_broker_store::codec::fields::{DecodeError, FieldReader};
use corriere_broker_store::{StoreOperation, SubscriptionName};
use corriere_core::internal::SelectorInternals;
use corriere_core::{Destination, Selector};

use crate::machine::facts::{FactKey, Fields};

/// The settings that override those with which a subscription was created.
#[derive(Debug)]
pub(crate) struct Change {
    /// The topic under which the store files the subscription's messages.
    pub(crate) stored_topic: Destination,
    pub(crate) topic: Destination,
    pub(crate) no_local: bool,
    pub(crate) selector: Option<Selector>,
    /// Whether the subscription has ever had another topic than `topic`.
    pub(crate) has_former_topic: bool,
    /// The latest topics that the subscription has left, oldest first.
    pub(crate) former_topics: Vec<Destination>,
}

impl Change {
    pub(crate) fn to_fact(&self, name: &SubscriptionName) -> StoreOperation {
        let mut fields = Fields::default()
            .text(self.stored_topic.name())
            .text(self.topic.name())
            .bool(self.no_local)
            .option(self.selector.as_ref().map(Selector::as_str), Fields::text)
            .bool(self.has_former_topic);
        if self.former_topics != self.implied_former_topics() {
            fields = fields.u64(self.former_topics.len() as u64);
            for topic in &self.former_topics {
                fields = fields.text(topic.name());
            }
        }
        FactKey::Subscription(name.clone()).put(fields)
    }

    pub(crate) fn recovered(value: &[u8]) -> Result<Self, DecodeError> {
        let mut fields = FieldReader::new(value);
        let mut change = Self {
            stored_topic: read_topic(&mut fields)?,
            topic: read_topic(&mut fields)?,
            no_local: fields.bool()?,
            // If a selector no longer parses, keeping every message is the safe choice.
            selector: fields
                .option(FieldReader::shared_text)?
                .and_then(|source| Selector::parse_stored(&source).ok()),
            has_former_topic: fields.bool()?,
            former_topics: Vec::new(),
        };

        if fields.rest().is_empty() {
            change.former_topics = change.implied_former_topics();
            return Ok(change);
        }
        for _ in 0..fields.u64()? {
            change.former_topics.push(read_topic(&mut fields)?);
        }
        Ok(change)
    }

    /// Returns the former topics of a fact that does not list them. An earlier release neither
    /// writes nor reads that list.
    fn implied_former_topics(&self) -> Vec<Destination> {
        if self.stored_topic == self.topic {
            Vec::new()
        } else {
            vec![self.stored_topic.clone()]
        }
    }
}

fn read_topic(fields: &mut FieldReader<'_>) -> Result<Destination, DecodeError> {
    Destination::topic(fields.text()?).map_err(|_| "invalid topic")
}

/// How far the fact of a changed subscription has been written.
#[derive(Debug, Default)]
pub(crate) struct ChangeWrites {
    /// The number of the latest write.
    pub(crate) latest: u64,
    /// Whether the store has the subscription's current settings.
    pub(crate) is_stored: bool,
    /// Whether a timer will repeat a write that a full store has rejected.
    pub(crate) has_timer: bool,
}

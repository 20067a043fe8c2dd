//! Facts: the state that is neither a message nor a subscription.

use std::sync::Arc;

use bytes::Bytes;

use super::StoredId;

/// The queue of the retained messages. Each belongs to a [`Fact`], which names its topic.
pub const RETAINED_QUEUE: &str = "$corriere.retained";

/// The start of the keys under which a member of a cluster keeps its own state. A broker never sees
/// these facts.
pub const REPLICA_PREFIX: &str = "replica ";

/// The start of the keys of the facts that override a durable subscription's settings.
///
/// A release that ignored such a fact would discard the subscription's backlog. A store must
/// therefore write these facts in a format version that such a release refuses. All other data
/// keeps the earlier version, so that most brokers can still be rolled back.
pub const SUBSCRIPTION_PREFIX: &str = "subscription ";

/// A small value that is stored under a key.
///
/// A store returns all facts when it is opened, and may keep them in memory. Bulky data therefore
/// belongs in `message`, which is loaded on demand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fact {
    /// A word that names the kind of fact, a space, and whatever tells the facts of that kind
    /// apart.
    pub key: Arc<str>,
    /// The value, which the store does not interpret.
    pub value: Bytes,
    /// A message that was appended earlier in the same batch, outside a transaction. The store
    /// removes it when the fact is replaced or deleted.
    pub message: Option<StoredId>,
}

impl Fact {
    /// Creates a fact without a message.
    pub fn new(key: impl Into<Arc<str>>, value: impl Into<Bytes>) -> Self {
        Self {
            key: key.into(),
            value: value.into(),
            message: None,
        }
    }

    /// Returns whether the key starts with [`REPLICA_PREFIX`].
    #[must_use]
    pub fn is_replica_state(&self) -> bool {
        self.key.starts_with(REPLICA_PREFIX)
    }

    /// Returns whether the key starts with [`SUBSCRIPTION_PREFIX`].
    #[must_use]
    pub fn is_subscription_change(&self) -> bool {
        self.key.starts_with(SUBSCRIPTION_PREFIX)
    }
}

//! The permission rules in force, and the connections that depend on them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use corriere_core::DestinationPattern;
use corriere_core::virtual_topics::VirtualTopics;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::watch;

const USER_SEGMENT: &str = "{user}";

/// An authorization rule that grants groups access to the destinations matching a pattern.
///
/// The special group `*` contains every authenticated user. The special group `anonymous` contains
/// all clients without credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The name that identifies the rule in errors and logs.
    pub name: String,
    /// The destinations to which the rule applies. Only the most specific matching rule applies.
    ///
    /// The segment `{user}` stands for the name of the authenticated user. Such a rule only grants:
    /// it is skipped for a user to whom it does not give the permission.
    pub pattern: DestinationPattern,
    /// The groups with [`Permission::Read`](super::Permission::Read).
    pub read: Vec<String>,
    /// The groups with [`Permission::Write`](super::Permission::Write).
    pub write: Vec<String>,
    /// The groups with [`Permission::Admin`](super::Permission::Admin).
    pub admin: Vec<String>,
}

impl Rule {
    pub(super) fn names_user(&self) -> bool {
        self.pattern.as_destination().name().contains(USER_SEGMENT)
    }

    /// Returns the pattern as it applies to `user`, or `None` if it needs a name that cannot be one
    /// literal segment.
    pub(super) fn pattern_for(&self, user: Option<&str>) -> Option<Cow<'_, DestinationPattern>> {
        if !self.names_user() {
            return Some(Cow::Borrowed(&self.pattern));
        }
        let user = user?;
        if user.is_empty()
            || !user
                .chars()
                .all(|it| it.is_alphanumeric() || "-_.@:=|".contains(it))
        {
            return None;
        }

        // A dot within a level of an MQTT topic is a slash too.
        let template = self.pattern.as_destination();
        let name = template
            .name()
            .replace(USER_SEGMENT, &user.replace('.', "/"));
        let pattern = if template.is_topic() {
            DestinationPattern::topic(&name)
        } else {
            DestinationPattern::queue(&name)
        };
        pattern.ok().map(Cow::Owned)
    }
}

/// A connection that depends on the rules.
pub(super) trait Reauthorize: Send + Sync {
    /// Ends whatever depends on a permission that the client has lost. That is the whole connection
    /// only if the login is no longer valid.
    fn reauthorize(&self);
}

/// The id of a connection's principal, and the id of the connection.
pub(super) type ConnectionKey = (usize, usize);

/// The state that all principals of a broker share, so that a change reaches each of them.
#[derive(Debug, Default)]
pub(super) struct Rules {
    /// The rules, from the most specific pattern to the least specific pattern.
    sorted: RwLock<Vec<Rule>>,
    /// The virtual topics with configured names, whose consumer queues need permission on the
    /// topic.
    pub(super) virtual_topics: Vec<VirtualTopics>,
    /// The number of times that the rules have been replaced.
    version: AtomicU64,
    connections: Mutex<BTreeMap<ConnectionKey, Weak<dyn Reauthorize>>>,
    changes: watch::Sender<()>,
}

impl Rules {
    pub(super) fn new(rules: Vec<Rule>, virtual_topics: Vec<VirtualTopics>) -> Arc<Self> {
        Arc::new(Self {
            sorted: RwLock::new(sort_by_specificity(rules)),
            virtual_topics,
            ..Self::default()
        })
    }

    pub(super) fn sorted(&self) -> RwLockReadGuard<'_, Vec<Rule>> {
        self.sorted.read()
    }

    pub(super) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Replaces the rules, and ends whatever they no longer permit. Returns `false` if they are the
    /// same.
    pub(super) fn replace(&self, rules: Vec<Rule>) -> bool {
        let rules = sort_by_specificity(rules);
        if *self.sorted() == rules {
            return false;
        }
        *self.sorted.write() = rules;
        self.version.fetch_add(1, Ordering::Release);
        self.reauthorize(0..=usize::MAX);
        true
    }

    /// Makes the connections and requests of the principals with these ids check their permissions
    /// again.
    pub(super) fn reauthorize(&self, principals: RangeInclusive<usize>) {
        let keys = (*principals.start(), 0)..=(*principals.end(), usize::MAX);
        // The lock must be free when a connection is dropped.
        let affected: Vec<_> = self
            .connections
            .lock()
            .range(keys)
            .map(|(_, it)| Weak::clone(it))
            .collect();
        for connection in affected.iter().filter_map(Weak::upgrade) {
            connection.reauthorize();
        }
        self.changes.send_replace(());
    }

    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    pub(super) fn add_connection(&self, key: ConnectionKey, connection: Weak<dyn Reauthorize>) {
        self.connections.lock().insert(key, connection);
    }

    pub(super) fn remove_connection(&self, key: ConnectionKey) {
        self.connections.lock().remove(&key);
    }
}

fn sort_by_specificity(mut rules: Vec<Rule>) -> Vec<Rule> {
    let precedes = |a: &Rule, b: &Rule| a.pattern.is_more_specific_than(&b.pattern);
    // A user must not get around the rule for a destination by having its name.
    rules.sort_by(|a, b| {
        precedes(b, a)
            .cmp(&precedes(a, b))
            .then(a.names_user().cmp(&b.names_user()))
    });
    rules
}

//! Mailboxes, their groups and their wills.
//! [`MailboxCommand`](corriere_core::provider::MailboxCommand) describes what clients see.
//!
//! A mailbox is the only subscription of a private topic, and each filter is a binding that
//! forwards to that topic. The topic's name is a wildcard, so the broker treats it like the topic
//! of any wildcard subscription: messages keep their `JMSDestination`, and the topic ends with its
//! subscription. Everything else is stored in facts.

mod commands;
mod lifetime;
mod mailbox;
mod sends;
mod shapes;
mod wills;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use corriere_core::collections::LookupMap;
use corriere_core::provider::{MAILBOX_TOPIC_PREFIX, MailboxContents};
use corriere_core::{Destination, SessionId, SubscriptionId, Timestamp};
use hashlink::DefaultHashBuilder;

pub(crate) use self::commands::{Applied, Prerequisite};
pub(crate) use self::lifetime::MailboxRequest;
use self::mailbox::{Filter, Mailbox};
pub(crate) use self::sends::is_transient;
use self::shapes::FilterShapes;
pub(crate) use self::wills::Will;
use crate::machine::advisories::Advisories;
use crate::machine::cache::MessageCache;
use crate::machine::clients::Clients;
use crate::machine::context::StepContext;
use crate::machine::continuation::OnStored;
use crate::machine::destinations::{Destinations, DurableSubscriptions, Replays, RetainedMessages};
use crate::machine::ids::{ConnectionKey, QueueKey, Target};
use crate::machine::store_writes::StoreWrites;
use crate::machine::timers::Timers;
use crate::status::traffic::FilterStatus;

/// The part of a shared subscription's name that marks it as a group of mailboxes.
const GROUP_MARKER: &str = "$corriere.group.";

/// The backlog at which the replay to a mailbox waits, so that it does not make the mailbox drop
/// live messages.
const MAX_REPLAY_BACKLOG: u64 = 4_096;

/// The mailboxes, with the parts of the machine that they borrow for one call.
///
/// # Calling protocol
///
/// Mailboxes never open a consumer, settle a delivery or route a message. They ask their caller to
/// do so.
///
/// - For a command, call [`Self::plan`], carry out the [`Prerequisite`], and then call
///   [`Self::apply`].
/// - For a timer, call [`Self::on_timer`], and carry out the [`MailboxRequest`] or call
///   [`Self::retry`].
/// - The other `on_` methods report what has happened to a write, a consumer, a connection or a
///   queue.
pub(crate) struct MailboxStep<'a> {
    pub(crate) mailboxes: &'a mut Mailboxes,
    pub(crate) context: &'a mut StepContext,
    pub(crate) timers: &'a mut Timers,
    pub(crate) destinations: &'a mut Destinations,
    pub(crate) replays: &'a mut Replays,
    pub(crate) cache: &'a mut MessageCache,
    pub(crate) advisories: &'a mut Advisories,
    pub(crate) writes: &'a mut StoreWrites<OnStored>,
    pub(crate) clients: &'a Clients,
    pub(crate) durables: &'a DurableSubscriptions,
    pub(crate) retained: &'a RetainedMessages,
}

/// A connection that has opened a mailbox. It can outlast the mailbox.
#[derive(Clone, Copy, Debug)]
struct Attachment {
    mailbox: u64,
    session: SessionId,
    subscription: SubscriptionId,
    will: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Mailboxes {
    by_number: HashMap<u64, Box<Mailbox>, DefaultHashBuilder>,
    attachments: HashMap<ConnectionKey, Attachment, DefaultHashBuilder>,
    wills: HashMap<u64, Box<Will>, DefaultHashBuilder>,
    /// The number of filters that refer to each group's shared subscription.
    members: LookupMap<Arc<str>, usize>,
    shapes: FilterShapes,
    /// The topics that exist only because a connection with a mailbox has published to them, oldest
    /// first.
    transient_topics: VecDeque<Target>,
    /// The last number of a mailbox, filter or will.
    last_number: u64,
}

impl Mailboxes {
    /// Returns the filters that forward to `topic`, or `None` unless it is the private topic of a
    /// mailbox.
    pub(crate) fn filters(&self, topic: &Destination) -> Option<impl Iterator<Item = &Filter>> {
        Some(self.find(topic)?.filters())
    }

    pub(crate) fn contents(&self, number: u64) -> Option<MailboxContents> {
        self.get(number).map(Mailbox::contents)
    }

    /// Returns whether resuming the mailbox with the private `topic` can free space: it has
    /// messages, or is in a group.
    pub(crate) fn can_drain(&self, topic: &Destination, destinations: &Destinations) -> bool {
        let Some(mailbox) = self.find(topic) else {
            return false;
        };
        destinations
            .backlog(mailbox.queue)
            .is_some_and(|it| it.len() > 0)
            || mailbox.filters().any(|filter| filter.shared.is_some())
    }

    /// Returns who pays for the replays to a subscription of `topic`, and the backlog at which they
    /// wait. Returns `None` for a mailbox that is offline.
    pub(crate) fn replay_terms(
        &self,
        topic: &Destination,
        clients: &Clients,
    ) -> Option<(Arc<str>, u64)> {
        match self.find(topic) {
            Some(mailbox) => Some((clients.user(mailbox.connection?), MAX_REPLAY_BACKLOG)),
            None => Some((Arc::default(), u64::MAX)),
        }
    }

    /// Returns the queues of all mailboxes in ascending order.
    pub(crate) fn queues(&self) -> BTreeSet<QueueKey> {
        self.by_number
            .values()
            .map(|mailbox| mailbox.queue)
            .collect()
    }

    /// Describes up to `limit` filters of the clients whose ids contain `client`.
    pub(crate) fn list_filters(
        &self,
        client: &str,
        limit: usize,
        clients: &Clients,
        durables: &DurableSubscriptions,
    ) -> Vec<FilterStatus> {
        let offline: LookupMap<_, _> = durables
            .offline()
            .map(|(name, it)| (it.queue, name))
            .collect();
        let mut found = Vec::new();
        for mailbox in self
            .numbers()
            .into_iter()
            .filter_map(|number| self.get(number))
        {
            let client_id = match mailbox.connection {
                Some(connection) => clients.client_id(connection),
                None => offline
                    .get(&mailbox.queue)
                    .map(|name| &durables.public_name(name).client_id),
            };
            let Some(client_id) = client_id.filter(|id| id.contains(client)) else {
                continue;
            };
            let room = limit - found.len();
            found.extend(mailbox.filters().take(room).map(|filter| FilterStatus {
                client_id: Arc::clone(client_id),
                connection: mailbox.connection.map(|key| key.0),
                filter: filter.settings.clone(),
            }));
        }
        found
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Keeps a recovered number from being assigned again.
    fn reserve_number(&mut self, number: u64) {
        self.last_number = self.last_number.max(number);
    }

    fn insert(&mut self, number: u64, mailbox: Mailbox) {
        self.by_number.insert(number, Box::new(mailbox));
    }

    fn get(&self, number: u64) -> Option<&Mailbox> {
        self.by_number.get(&number).map(Box::as_ref)
    }

    fn get_mut(&mut self, number: u64) -> Option<&mut Mailbox> {
        self.by_number.get_mut(&number).map(Box::as_mut)
    }

    /// Returns the mailbox whose private topic is `topic`.
    fn find(&self, topic: &Destination) -> Option<&Mailbox> {
        self.get(number_of(topic)?)
    }

    /// Returns the numbers of all mailboxes in ascending order.
    fn numbers(&self) -> BTreeSet<u64> {
        self.by_number.keys().copied().collect()
    }

    fn attachment(&self, connection: ConnectionKey) -> Option<Attachment> {
        self.attachments.get(&connection).copied()
    }

    fn will(&mut self, number: u64) -> Option<&mut Will> {
        self.wills.get_mut(&number).map(Box::as_mut)
    }

    fn join_group(&mut self, shared: &Arc<str>) {
        *self.members.entry(Arc::clone(shared)).or_default() += 1;
    }

    /// Returns `true` if the group has no member left.
    fn leave_group(&mut self, shared: &Arc<str>) -> bool {
        if let Some(count @ 2..) = self.members.remove(shared) {
            self.members.insert(Arc::clone(shared), count - 1);
            return false;
        }
        true
    }
}

/// Returns the topic under which monitoring lists all mailboxes as its subscriptions.
pub(crate) fn common_topic() -> Option<Destination> {
    Destination::topic(&format!("{MAILBOX_TOPIC_PREFIX}>")).ok()
}

/// Returns the private topic of the mailbox `number`.
fn topic_of(number: u64) -> Option<Destination> {
    Destination::topic(&format!("{MAILBOX_TOPIC_PREFIX}{number}.>")).ok()
}

/// The inverse of [`topic_of`]. Returns `None` for any other destination.
fn number_of(topic: &Destination) -> Option<u64> {
    topic
        .name()
        .strip_prefix(MAILBOX_TOPIC_PREFIX)?
        .strip_suffix(".>")?
        .parse()
        .ok()
}

fn milliseconds(duration: Duration) -> u64 {
    Timestamp(0).saturating_add(duration).0
}

//! A session's subscriptions. The broker chooses the messages, and these filters decide how each is
//! sent.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::ops::Bound;
use std::str::Split;
use std::sync::Arc;

use corriere_broker_net::ReadAccess;
use corriere_core::{Destination, Message, SubscriptionId};
use rmqtt_codec::v5::QoS;

use crate::link::MAILBOX;
use crate::message;

/// Testing this many filters costs less than narrowing them down by another level.
const MAX_SCANNED_FILTERS: usize = 8;

/// The options of one subscription.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    pub(crate) qos: QoS,
    pub(crate) no_local: bool,
    pub(crate) retain_as_published: bool,
    pub(crate) id: Option<NonZeroU32>,
}

impl Options {
    /// Returns the form in which the broker stores the options, so it must not change.
    pub(crate) fn to_bits(self) -> u64 {
        u64::from(self.qos.value())
            | (u64::from(self.no_local) << 2)
            | (u64::from(self.retain_as_published) << 3)
            | (u64::from(self.id.map_or(0, NonZeroU32::get)) << 32)
    }

    pub(crate) fn from_bits(bits: u64) -> Self {
        Self {
            qos: QoS::try_from((bits & 3) as u8).unwrap_or(QoS::AtLeastOnce),
            no_local: (bits & 4) != 0,
            retain_as_published: (bits & 8) != 0,
            id: NonZeroU32::new((bits >> 32) as u32),
        }
    }
}

/// The combined options of all subscriptions that match a message.
#[derive(Debug)]
pub(crate) struct Matched {
    pub(crate) qos: QoS,
    pub(crate) retain_as_published: bool,
    pub(crate) ids: Vec<NonZeroU32>,
}

#[derive(Debug)]
pub(crate) struct Filters {
    client_id: Arc<str>,
    user: Option<Arc<str>>,
    exact: BTreeMap<Destination, Options>,
    wildcards: Wildcards,
    /// The consumer of each shared subscription, by topic and group.
    groups: BTreeMap<(Destination, Arc<str>), SubscriptionId>,
    shared: BTreeMap<SubscriptionId, (Destination, Options)>,
    last_consumer: SubscriptionId,
    /// Set if the session also gets the waiting messages that no filter covers. See
    /// [`Self::keep_leftovers`].
    leftovers: Option<ReadAccess>,
}

impl Filters {
    pub(crate) fn new(client_id: Arc<str>, user: Option<Arc<str>>) -> Self {
        Self {
            client_id,
            user,
            exact: BTreeMap::new(),
            wildcards: Wildcards::default(),
            groups: BTreeMap::new(),
            shared: BTreeMap::new(),
            last_consumer: MAILBOX,
            leftovers: None,
        }
    }

    /// Lets a resumed session have the waiting messages whose filter is gone, because a repair of
    /// the store may have lost it. This ends when the client unsubscribes from anything.
    pub(crate) fn keep_leftovers(&mut self, access: ReadAccess) {
        self.leftovers = Some(access);
    }

    pub(crate) fn drop_leftovers(&mut self) {
        self.leftovers = None;
    }

    /// Adds or replaces a subscription. If it is new, returns the consumer through which its
    /// messages will arrive.
    pub(crate) fn insert(
        &mut self,
        topic: &Destination,
        group: Option<&Arc<str>>,
        options: Options,
    ) -> Option<SubscriptionId> {
        let Some(group) = group else {
            let previous = if topic.is_physical() {
                self.exact.insert(topic.clone(), options)
            } else {
                self.wildcards.insert(topic, options)
            };
            return previous.is_none().then_some(MAILBOX);
        };
        let consumer = *self
            .groups
            .entry((topic.clone(), Arc::clone(group)))
            .or_insert_with(|| {
                self.last_consumer.0 += 1;
                self.last_consumer
            });
        self.shared
            .insert(consumer, (topic.clone(), options))
            .is_none()
            .then_some(consumer)
    }

    /// Removes a subscription. If it existed, returns the consumer through which its messages
    /// arrived.
    pub(crate) fn remove(
        &mut self,
        topic: &Destination,
        group: Option<&Arc<str>>,
    ) -> Option<SubscriptionId> {
        let Some(group) = group else {
            let removed = if topic.is_physical() {
                self.exact.remove(topic)
            } else {
                self.wildcards.remove(topic)
            };
            return removed.map(|_| MAILBOX);
        };
        let consumer = self.groups.remove(&(topic.clone(), Arc::clone(group)))?;
        self.shared.remove(&consumer);
        Some(consumer)
    }

    /// Returns how to send a message that has arrived through `consumer`, or `None` if no
    /// subscription wants it.
    pub(crate) fn find(&self, consumer: SubscriptionId, message: &Message) -> Option<Matched> {
        let topic = message.headers().destination.as_ref()?;
        let mut matched: Option<Matched> = None;
        let mut is_covered = false;
        let mut add = |filter: &Destination, options: &Options| {
            is_covered = true;
            // A leading wildcard does not match the topics that start with `$`.
            let is_hidden = topic.name().starts_with('$') && filter.name().starts_with(['*', '>']);
            let is_local = options.no_local
                && !message::is_replayed(message)
                && message::is_from(message, &self.client_id, self.user.as_deref());
            if is_hidden || is_local {
                return;
            }
            let nothing = Matched {
                qos: QoS::AtMostOnce,
                retain_as_published: false,
                ids: Vec::new(),
            };
            let all = matched.get_or_insert(nothing);
            all.qos = all.qos.max(options.qos);
            all.retain_as_published |= options.retain_as_published;
            all.ids.extend(options.id);
        };
        if consumer == MAILBOX {
            if let Some(options) = self.exact.get(topic) {
                add(topic, options);
            }
            self.wildcards.search(
                &mut String::new(),
                topic.name().split('.'),
                &mut |(filter, options)| {
                    if filter.includes(topic) {
                        add(filter, options);
                    }
                },
            );
        } else if let Some((filter, options)) = self.shared.get(&consumer) {
            add(filter, options);
        }

        if consumer == MAILBOX
            && !is_covered
            && self.leftovers.as_ref().is_some_and(|it| it.allows(topic))
        {
            return Some(Matched {
                qos: QoS::AtLeastOnce,
                retain_as_published: false,
                ids: Vec::new(),
            });
        }
        matched
    }
}

/// The filters with wildcards, by their name with a dot after every level. The order of these keys
/// lets a search follow only the levels that match, so that its cost does not grow with the number
/// of other filters.
#[derive(Debug, Default)]
struct Wildcards(BTreeMap<String, (Destination, Options)>);

impl Wildcards {
    fn insert(&mut self, filter: &Destination, options: Options) -> Option<Options> {
        self.0
            .insert(format!("{}.", filter.name()), (filter.clone(), options))
            .map(|(_, previous)| previous)
    }

    fn remove(&mut self, filter: &Destination) -> Option<Options> {
        self.0
            .remove(&format!("{}.", filter.name()))
            .map(|(_, options)| options)
    }

    /// Visits the filters that begin with `prefix` and whose further levels may match `levels`.
    fn search(
        &self,
        prefix: &mut String,
        mut levels: Split<'_, char>,
        visit: &mut impl FnMut(&(Destination, Options)),
    ) {
        let following = self
            .0
            .range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
        let candidates = following.take_while(|(key, _)| key.starts_with(prefix.as_str()));
        if candidates.clone().nth(MAX_SCANNED_FILTERS).is_none() {
            for (_, filter) in candidates {
                visit(filter);
            }
            return;
        }

        let (length, level) = (prefix.len(), levels.next());
        if level.is_none()
            && let Some(filter) = self.0.get(prefix.as_str())
        {
            visit(filter);
        }

        for branch in ["*", ">"].into_iter().chain(level) {
            // `>` also matches the end of a topic.
            if level.is_some() || branch == ">" {
                prefix.extend([branch, "."]);
                self.search(prefix, levels.clone(), visit);
                prefix.truncate(length);
            }
        }
    }
}

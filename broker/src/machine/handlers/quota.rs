//! Charges what a remote client creates to its quota account. In-process clients have no account.
//!
//! Each object owns its [`Charge`], so nothing here releases one. Something large counts several
//! times: see [`weight`]. Messages owe a [`Ticket`] instead, and only while memory or the store is
//! short.

use std::collections::BTreeSet;
use std::sync::Arc;

use corriere_broker_store::SubscriptionName;
use corriere_core::collections::{LookupMap, LookupSet};
use corriere_core::internal::DestinationRoutingInternals;
use corriere_core::provider::{ProviderError, SHARED_CLIENT_ID, Subscribe};
use corriere_core::quota::{Account, Charge, Ledger, Resource};
use corriere_core::{Destination, Message};

use crate::config::BrokerConfig;
use crate::forwarding::ForwardRule;
use crate::machine::accounts::Ticket;
use crate::machine::cache::{ENTRY_BYTES, RoutedMessage};
use crate::machine::errors::{Expected, invalid_destination};
use crate::machine::footprint::{self, MATCH_BYTES, weight};
use crate::machine::ids::{ConnectionKey, ConsumerKey, EntryKey, Location, QueueKey, Target};
use crate::machine::queue::Queue;
use crate::machine::scheduler::job;
use crate::machine::state::Machine;
use crate::reserved_names;

/// The number of each other user's wildcard consumers for which the creator of a destination pays.
/// Their owner pays for the rest, because a user could otherwise drain the creator's quota by
/// opening consumers.
const MAX_SPONSORED_CONSUMERS: usize = 32;

impl Machine {
    /// Creates and charges the destinations that a send to `destination` needs.
    #[inline]
    pub(super) fn create_for_send(
        &mut self,
        connection: ConnectionKey,
        destination: &Destination,
    ) -> Result<(), ProviderError> {
        let is_job = reserved_names::is_job_queue(destination);
        if !is_job && self.destinations.find_for_send(destination).is_some() {
            return Ok(());
        }
        // The delivery of a scheduled message has no sender who could pay for its target.
        let target = reserved_names::job_target(destination);
        self.create_charged(
            connection,
            target
                .iter()
                .chain([destination])
                .flat_map(Destination::members),
        )
    }

    /// Creates and charges the queues to which forwarding rules mirror `message`, because their
    /// names come from the sender. Fails if such a name is invalid, so that a sender cannot evade a
    /// mirror.
    pub(super) fn create_mirrors(
        &mut self,
        connection: ConnectionKey,
        message: &Message,
    ) -> Result<(), ProviderError> {
        let (config, mut queues) = (self.destinations.config(), LookupSet::new());
        let Some(destination) = &message.headers().destination else {
            return Ok(());
        };
        if !config.forwards.iter().any(ForwardRule::is_mirror) {
            return Ok(());
        }

        for member in destination
            .members()
            .filter(|it| !self.destinations.is_direct(it))
        {
            let routes = self.destinations.routes(&member, Some(message));
            if let Some(index) = routes.failed_rule {
                let rule = &config.forwards[index].name;
                let reason = format!(
                    "`broker.forwards.{rule}` would turn its name into one that is too long or reserved"
                );
                return Err(invalid_destination(&member, reason));
            }
            for (to, _) in routes.recipients {
                // The queues of consumer groups have payers of their own.
                if !to.is_topic()
                    && self.destinations.find(&to).is_none()
                    && config.virtual_topic(&to).is_none()
                {
                    queues.insert(to);
                }
            }
        }
        self.create_charged(connection, queues.into_iter())
    }

    /// Returns the queues that other users' consumer groups need for the virtual topics among the
    /// `new` destinations.
    fn sponsored_group_queues(
        &self,
        creator: &Account,
        new: &[Destination],
    ) -> LookupSet<Destination> {
        let mut queues = LookupSet::new();
        for topic in new {
            let groups = self.destinations.group_queues(topic);
            let mut sponsored =
                self.sponsored(creator, groups.iter().map(|(key, _)| *key).collect());
            for (key, queue) in groups {
                // The creator pays for one queue per consumer, because a composite consumer can
                // name many groups.
                if sponsored.remove(&key) {
                    queues.insert(queue);
                }
            }
        }
        queues
    }

    /// Returns those of the wildcard `consumers` of a new destination for which its `creator` pays.
    pub(super) fn sponsored(
        &self,
        creator: &Account,
        mut consumers: BTreeSet<ConsumerKey>,
    ) -> BTreeSet<ConsumerKey> {
        let mut counts = LookupMap::new();
        consumers.retain(|key| match self.clients.account(key.0) {
            Some(owner) if owner != creator => {
                let count = counts.entry(owner.user()).or_insert(0_usize);
                *count += 1;
                *count <= MAX_SPONSORED_CONSUMERS
            }
            _ => false,
        });
        consumers
    }

    /// Creates and charges those of `destinations` that do not exist: all of them or none.
    pub(super) fn create_charged(
        &mut self,
        connection: ConnectionKey,
        destinations: impl Iterator<Item = Destination>,
    ) -> Result<(), ProviderError> {
        let Some(account) = self.clients.account(connection).cloned() else {
            return Ok(());
        };
        self.create_for_account(&account, destinations)
    }

    pub(super) fn create_for_account(
        &mut self,
        account: &Account,
        destinations: impl Iterator<Item = Destination>,
    ) -> Result<(), ProviderError> {
        let is_missing = |it: &Destination| {
            it.is_physical() && !it.is_temporary() && self.destinations.find(it).is_none()
        };
        let named: Vec<_> = destinations.filter(is_missing).collect();
        if named.is_empty() {
            return Ok(());
        }

        let group_queues = self.sponsored_group_queues(account, &named);
        let mut missing = Vec::new();
        for destination in named
            .into_iter()
            .chain(group_queues.into_iter().filter(is_missing))
        {
            let matches = self
                .sponsored(account, self.destinations.bound_consumers(&destination))
                .len();
            missing.push((destination, weight(matches * MATCH_BYTES)));
        }

        account.check(
            Resource::Destinations,
            missing.iter().map(|(_, amount)| *amount).sum(),
        )?;
        for (destination, amount) in missing {
            if let Some(target) = self.destinations.find_or_create(&destination).expected() {
                self.destinations.set_charge(
                    target,
                    account.charge_unchecked(Resource::Destinations, amount),
                );
            }
        }
        Ok(())
    }

    /// Fails if `message` is a scheduled message for which its sender has no quota left. The
    /// message is charged only once flow control has admitted it.
    pub(super) fn check_job(
        &self,
        connection: ConnectionKey,
        message: &Message,
    ) -> Result<(), ProviderError> {
        match self.job_payer(connection, message) {
            Some(account) => account.check(Resource::Schedules, weight(message.size())),
            None => Ok(()),
        }
    }

    pub(super) fn charge_job(
        &self,
        connection: ConnectionKey,
        message: &Message,
    ) -> Option<Box<Charge>> {
        let account = self.job_payer(connection, message)?;
        Some(Box::new(account.charge_unchecked(
            Resource::Schedules,
            weight(message.size()),
        )))
    }

    fn job_payer(&self, connection: ConnectionKey, message: &Message) -> Option<&Account> {
        if !reserved_names::is_job_queue(message.headers().destination.as_ref()?) {
            return None;
        }
        self.clients.account(connection)
    }

    /// Charges a browsed scheduled message to the user who sent it, unless it has gone or is
    /// charged already.
    pub(crate) fn charge_recovered_job(
        &mut self,
        ledger: &Ledger,
        location: Location,
        message: &Message,
    ) {
        let at = location.at;
        if let Some(user) = job::owner(message)
            && let Some(id) = job::id(message)
            && let Some(ids) = self
                .destinations
                .queue_mut(at.queue)
                .and_then(Queue::job_ids_mut)
            && ids.contains(job::key(&id), at.position)
        {
            let charge = ledger
                .account(user)
                .charge_unchecked(Resource::Schedules, weight(message.size()));
            ids.charges.insert(at.position.sequence(), charge);
        }
    }

    /// Returns the charge for a new consumer. Also creates and charges the destinations that the
    /// consumer names. `matches` is the number of existing destinations that it is known to receive
    /// from.
    pub(super) fn charge_consumer(
        &mut self,
        connection: ConnectionKey,
        subscribe: &Subscribe,
        matches: usize,
    ) -> Result<Option<(Charge, usize)>, ProviderError> {
        let Some(account) = self.clients.account(connection) else {
            return Ok(None);
        };
        let destination = &subscribe.destination;
        if has_consumer_group(self.destinations.config(), destination) {
            account.check(Resource::Destinations, 0)?;
        }
        let bytes = footprint::of_subscription(subscribe) + matches * MATCH_BYTES;
        let charge = account.charge(Resource::Consumers, weight(bytes))?;
        // A subscription to a composite topic does not create its members.
        if destination.is_physical() || !destination.is_topic() {
            self.create_charged(connection, destination.members())?;
        }
        Ok(Some((charge, bytes)))
    }

    pub(super) fn try_charge_match(
        &mut self,
        key: ConsumerKey,
        queue: QueueKey,
    ) -> Result<(), ProviderError> {
        let Some(consumer) = self.clients.consumer_mut(key).expected() else {
            return Ok(());
        };
        let Some(queue) = self.destinations.queue(queue).expected() else {
            return Ok(());
        };
        if consumer.receives_from(queue.key()) {
            return Ok(());
        }

        // The broker creates the queues of a consumer group on behalf of the group's wildcard
        // consumer.
        let has_caused_queue = queue.usage().charge().is_none()
            && self
                .destinations
                .config()
                .virtual_topic(queue.destination())
                .is_some()
            && has_consumer_group(self.destinations.config(), consumer.destination());
        let Some((charge, bytes)) = &mut consumer.charge else {
            return Ok(());
        };

        if has_caused_queue {
            queue
                .usage()
                .set_charge(charge.account().charge_unchecked(Resource::Destinations, 1));
            charge.account().check(Resource::Destinations, 0)?;
        }
        *bytes += MATCH_BYTES;
        charge.grow(weight(*bytes) - charge.amount())
    }

    /// Returns the charge for a durable subscription that is about to be created. The subscription
    /// that it replaces, if any, does not count against it.
    pub(super) fn charge_durable(
        &self,
        connection: ConnectionKey,
        name: &SubscriptionName,
        subscribe: &Subscribe,
    ) -> Result<Option<Charge>, ProviderError> {
        let Some(account) = self.clients.account(connection) else {
            return Ok(None);
        };
        let amount = weight(footprint::of_durable(
            name,
            &subscribe.destination,
            subscribe.selector.as_ref(),
        ));
        let freed = if let Some(replaced) = self.durables.get(name)
            && let Some(queue) = self.destinations.queue(replaced.queue)
            && let Some(charge) = queue.usage().charge()
        {
            charge.amount()
        } else {
            0
        };
        if amount > freed {
            account.check(Resource::DurableSubscriptions, amount - freed)?;
        }
        Ok(Some(
            account.charge_unchecked(Resource::DurableSubscriptions, amount),
        ))
    }

    /// Charges a user for the durable subscriptions that were recovered from the store. Acceptors
    /// prefix a client id and the name of a shared subscription with the user's name, which
    /// identifies the owner.
    pub(super) fn charge_recovered_durables(&self, account: &Account) {
        let Some(user) = account.user() else { return };
        if account.used(Resource::DurableSubscriptions) > 0 {
            return;
        }
        let prefix = format!("{user}/");
        let first = SubscriptionName {
            client_id: prefix.as_str().into(),
            name: "".into(),
        };
        let own = self
            .durables
            .range(&first, |it| it.client_id.starts_with(&prefix));
        let first = SubscriptionName {
            client_id: SHARED_CLIENT_ID.into(),
            name: prefix.as_str().into(),
        };
        let shared = self
            .durables
            .range(&first, |it| it.is_shared() && it.name.starts_with(&prefix));
        for (name, key) in own.into_iter().chain(shared) {
            self.charge_existing_durable(account, name, key);
        }
    }

    /// Moves the charge of a subscription that has been renamed to `public` to the user whom that
    /// name identifies.
    pub(super) fn charge_new_owner(&mut self, public: &SubscriptionName) {
        // Without a ledger, no user has connected yet, so none has been charged.
        let Some(ledger) = self.clients.ledger() else {
            return;
        };
        let Some(durable) = self.durables.get(self.durables.stored_name(public)) else {
            return;
        };
        let Some(queue) = self.destinations.queue_mut(durable.queue).expected() else {
            return;
        };

        queue.usage_mut().release_charge();
        let prefixed = if public.is_shared() {
            &public.name
        } else {
            &public.client_id
        };
        let Some((user, _)) = prefixed.split_once('/') else {
            return;
        };

        let account = ledger.account(user);
        // This must come first, because it skips a user who has been charged for any subscription.
        self.charge_recovered_durables(&account);
        self.charge_existing_durable(&account, public, durable.queue);
    }

    /// Charges `account` for a durable subscription, unless it is charged already.
    fn charge_existing_durable(&self, account: &Account, name: &SubscriptionName, key: QueueKey) {
        let Some(topic) = self.destinations.name(Target::Queue(key)).expected() else {
            return;
        };
        let amount = weight(footprint::of_durable(
            name,
            topic,
            self.destinations.durable_selector(key),
        ));
        let charge = account.charge_unchecked(Resource::DurableSubscriptions, amount);
        self.destinations.set_charge(Target::Queue(key), charge);
    }

    /// Returns what the queued message `at` owes, for the message that replaces it.
    pub(super) fn ticket_of(&self, at: EntryKey) -> Ticket {
        Ticket {
            memory: self
                .destinations
                .entry(at)
                .and_then(|it| self.cache.debit_of(it.message()))
                .cloned(),
            store: self
                .destinations
                .queue(at.queue)
                .and_then(|it| it.store_charge(at.position))
                .cloned(),
            store_payer: None,
        }
    }

    /// Attaches what an admitted message owes to the message.
    #[inline]
    pub(super) fn charge(&mut self, ticket: Ticket, routed: &mut RoutedMessage) {
        if let Some(debit) = ticket.memory {
            for part in std::iter::once(&*routed).chain(&routed.forwards) {
                self.cache.keep_debit(&part.message, &debit);
            }
        }
        if let Some(debit) = ticket.store {
            routed.set_store_charge(Some(&debit));
        }
        if let Some(user) = ticket.store_payer {
            self.charge_store_share(&user, routed);
        }
    }

    /// Charges the stored copies of a message to the share of `user`.
    fn charge_store_share(&self, user: &Arc<str>, routed: &mut RoutedMessage) {
        let parts = std::iter::once(&*routed).chain(&routed.forwards);
        let copies = parts
            .map(|part| self.destinations.stored_copies(part).count() as u64)
            .sum::<u64>();
        if copies > 0 {
            let bytes = routed.message.size() + ENTRY_BYTES * copies;
            routed.set_store_charge(Some(&self.store_account.debit(user, bytes)));
        }
    }
}

/// Returns whether a consumer of `destination` makes the broker create the consumer queues of
/// virtual topics.
fn has_consumer_group(config: &BrokerConfig, destination: &Destination) -> bool {
    let names_group =
        |name: &str| name.starts_with("Consumer.") && !name.starts_with("Consumer.*.");
    destination
        .members()
        .filter(Destination::is_wildcard)
        .any(|queue| {
            (queue.virtual_topic().is_some() && names_group(queue.name()))
                || config
                    .virtual_topics
                    .iter()
                    .any(|it| it.group_of(&queue).is_some())
        })
}

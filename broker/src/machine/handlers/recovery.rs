//! Rebuilds the state machine from the store after a restart.
//!
//! Recovery restores message order, delivery counts, delays, expirations, lifetime statistics,
//! prepared transactions and producer sequence numbers. Unprepared transactions are rolled back.
//! Messages that were awaiting redelivery to a specific consumer become available to any consumer.

use std::collections::HashMap;
use std::sync::Arc;

use corriere_broker_store::producers::split_user;
use corriere_broker_store::{
    Fact, Hold, LifetimeStats, PageSummary, PreparedTransaction, RETAINED_QUEUE, Recipient,
    Recovered, RecoveredMessage, StoredId, SubscriptionName,
};
use corriere_core::Selector;
use corriere_core::collections::LookupMap;
use corriere_core::internal::SelectorInternals;
use corriere_core::time::Moment;

use crate::config::BrokerConfig;
use crate::machine::admission::{DuplicateKey, RecoveredId};
use crate::machine::cache::MessageRef;
use crate::machine::destinations::{Change, RetainedMessages, Swap};
use crate::machine::errors::Expected;
use crate::machine::facts::FactKey;
use crate::machine::ids::{EntryKey, QueueKey, Target};
use crate::machine::paging::Pager;
use crate::machine::queue::EntryState;
use crate::machine::state::Machine;
use crate::machine::timers::Timer;
use crate::machine::transactions::{TransactedAck, Work};

/// The queue entries of messages acknowledged in prepared XA transactions, keyed by stored id. A
/// value is `None` until recovery has rebuilt the message's queue.
type PreparedAcks = LookupMap<StoredId, Option<EntryKey>>;

impl Machine {
    /// Creates a state machine from a store's recovered state.
    ///
    /// All message bodies start out paged out. Messages that expired while the broker was down are
    /// expired during the state machine's first step. Set `can_load` if the store can read messages
    /// back, which allows the broker to page out bodies.
    #[must_use]
    pub fn recovered(
        config: BrokerConfig,
        recovered: Recovered,
        can_load: bool,
        now: impl Into<Moment>,
    ) -> Self {
        let now = now.into();
        let mut machine = Self {
            pager: Pager::new(can_load, &config),
            retained: RetainedMessages::new(config.memory_limit, can_load),
            ..Self::new(config)
        };
        machine.context.advance_to(now);
        machine.cache.resume_ids_after(recovered.last_id);
        machine.dedup.recover(recovered.producers);
        let acknowledged = recovered
            .prepared
            .iter()
            .flat_map(|prepared| &prepared.acknowledged);
        let mut acks: PreparedAcks = acknowledged.map(|id| (*id, None)).collect();

        // Retained messages are found through their facts.
        for queue in recovered
            .queues
            .into_iter()
            .filter(|it| it.destination.name() != RETAINED_QUEUE)
        {
            if let Some(Target::Queue(key)) =
                machine.destinations.find_or_create(&queue.destination)
            {
                machine.recover_queue(
                    key,
                    queue.totals,
                    &queue.messages,
                    &queue.pages,
                    queue.last_sequence,
                    &mut acks,
                );
            }
        }

        let mut changes = recover_changes(&recovered.facts);
        for durable in recovered.subscriptions {
            let name = &durable.subscription;
            // A cluster member with an earlier release may have replaced the subscription since.
            let change = match changes.get(name) {
                Some(change) if change.stored_topic == durable.topic => changes.remove(name),
                _ => None,
            };
            let (topic, no_local, selector) = match &change {
                Some(change) => (&change.topic, change.no_local, change.selector.clone()),
                // Only valid selectors are stored. If one no longer parses, keeping every message
                // is the safe choice.
                None => {
                    let source = durable.selector.as_deref();
                    let selector = source.and_then(|source| Selector::parse_stored(source).ok());
                    (&durable.topic, durable.no_local, selector)
                }
            };
            let destinations = &mut machine.destinations;
            if let Some(key) =
                machine
                    .durables
                    .create(name, topic, no_local, selector, destinations)
            {
                if let Some(change) = change {
                    machine
                        .durables
                        .recover_change(name, change, destinations)
                        .expected();
                }
                machine.durables.mark_stored(name, key);
                if durable.is_rescued {
                    machine.durables.mark_rescued(name);
                }
                machine
                    .durables
                    .set_offline_since(name, durable.offline_since.map(|time| now.to_steady(time)));
                machine.recover_queue(
                    key,
                    durable.totals,
                    &durable.messages,
                    &durable.pages,
                    durable.last_sequence,
                    &mut acks,
                );
                machine
                    .mailboxes()
                    .recover_subscription(name, &durable.topic, key);
            }
        }

        // These facts would otherwise apply to a later subscription with the same name.
        for name in changes.into_keys() {
            machine.writes.push(FactKey::Subscription(name).delete());
        }

        for prepared in recovered.prepared {
            machine.recover_prepared(prepared, &acks);
        }
        machine.recover_facts(recovered.facts);
        // The recovered queues are already stored, and no consumer exists yet.
        while machine.destinations.pop_new_queue().is_some() {}

        machine
            .scheduler
            .end_recovery(recovered.last_id, machine.destinations.last_key());
        machine
    }

    /// Passes each fact to its owner. The queues, subscriptions and transactions must have been
    /// recovered.
    fn recover_facts(&mut self, facts: Vec<Fact>) {
        let (mut swaps, mut duplicate_ids) = (Vec::new(), Vec::new());
        for Fact {
            key,
            value,
            message,
        } in facts
        {
            let result = match FactKey::parse(&key) {
                Some(FactKey::Queue(queue, setting)) => {
                    self.recover_queue_setting(&queue, setting, &value)
                }
                Some(FactKey::Rename(number)) => {
                    Swap::recovered(number, &value).map(|swap| swaps.push(swap))
                }
                // `recover_changes` has applied a valid fact.
                Some(FactKey::Subscription(_)) => Change::recovered(&value).map(drop),
                Some(FactKey::DuplicateId {
                    destination,
                    user,
                    id,
                }) => RecoveredId::read(DuplicateKey::new(destination, user, id), &value)
                    .map(|id| duplicate_ids.push(id)),
                Some(FactKey::Retained(topic)) => self.retained.recover(&topic, &value, message),
                Some(FactKey::Will(number)) => self.mailboxes().recover_will(number, &value),
                Some(FactKey::Mailbox(number, part)) => {
                    self.mailboxes().recover_part(number, part, value)
                }
                None => Err("unknown key"),
            };
            if let Err(reason) = result {
                // The further lines of a key have the duplicate id, which is a property's value.
                let key = key.lines().next();
                tracing::error!(key, reason, "ignoring an invalid fact in the store");
            }
        }
        self.durables.recover_renames(swaps, &mut self.destinations);
        self.recover_duplicate_ids(duplicate_ids);
        self.mailboxes().end_recovery();
    }

    fn recover_queue(
        &mut self,
        key: QueueKey,
        stats: LifetimeStats,
        messages: &[RecoveredMessage],
        pages: &[PageSummary],
        last_sequence: u64,
        acks: &mut PreparedAcks,
    ) {
        let now = self.context.moment();
        let Some(queue) = self.destinations.queue_mut(key).expected() else {
            return;
        };
        for (message, position) in
            messages
                .iter()
                .zip(queue.recover(messages, pages, last_sequence, stats, now))
        {
            let at = key.at(position);
            self.pager.mark_unloadable(at);
            if let Some(not_before) = queue.policy().recovered_delivery_time(&message.state, now) {
                queue.backlog_mut().set_state(position, EntryState::Delayed);
                if queue.policy().job_target.is_none() {
                    self.timers.insert(not_before, Timer::Redelivery(at));
                } else if message.state.since > now.wall() {
                    // The clock has been set back, so the job must check its delivery time.
                    self.timers.insert(now.wall(), Timer::Job(at));
                } else {
                    self.timers.insert(not_before, Timer::Job(at));
                }
            }
            if message.state.hold == Some(Hold::Superseded)
                && let Some(index) = queue.backlog_mut().last_values_mut()
            {
                index.recover_superseded(position);
            }
            if let Some(ack) = acks.get_mut(&message.stored) {
                queue
                    .backlog_mut()
                    .set_state(position, EntryState::InFlight);
                *ack = Some(at);
            }
            if let Some(expiration) = message.expiration {
                self.timers.insert(expiration, Timer::Expiry(at));
            }
        }

        queue
            .backlog_mut()
            .pages_mut()
            .update_timer(key, &mut self.timers, now.wall());
        self.context.schedule_queue(queue);
    }

    fn recover_prepared(&mut self, prepared: PreparedTransaction, acks: &PreparedAcks) {
        // The store does not record who prepared a branch, but the ids of its sends name their
        // sender.
        let mut senders = prepared
            .ids
            .iter()
            .flatten()
            .map(|id| split_user(&id.producer).0);
        let owner: Option<Arc<str>> = senders.find(|user| !user.is_empty()).map(Arc::from);
        let mut work = Work::default();
        for ((recipient, message), id) in prepared.sends.iter().zip(prepared.ids) {
            let target = match recipient {
                Recipient::Queue(queue) => self.destinations.find_or_create(queue),
                Recipient::Subscription(name) => {
                    self.durables.get(name).map(|it| Target::Queue(it.queue))
                }
            };
            if let Some(target) = target {
                self.dedup.mark_in_doubt(&id);
                let routed = self.routed_to(target, MessageRef::recovered(message, target));
                work.sends.push_recovered(routed, id);
            }
        }

        let acknowledged = prepared.acknowledged.iter().filter_map(|id| *acks.get(id)?);
        work.acks
            .extend(acknowledged.map(|at| TransactedAck { at, delivery: None }));
        self.transactions.recover(prepared.xid, work, owner);
    }
}

/// Returns the changed settings of durable subscriptions, by their stored names.
fn recover_changes(facts: &[Fact]) -> HashMap<SubscriptionName, Change> {
    let mut changes = HashMap::new();
    for fact in facts {
        if let Some(FactKey::Subscription(name)) = FactKey::parse(&fact.key)
            && let Ok(change) = Change::recovered(&fact.value)
        {
            changes.insert(name, change);
        }
    }
    changes
}

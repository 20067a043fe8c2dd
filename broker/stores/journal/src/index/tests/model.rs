//! A naive reference implementation of the index.

use std::collections::{BTreeMap, BTreeSet};

use corriere_broker_store::{
    Addressee, DeliveryState, EnqueueReason, LifetimeStats, Recipient, RecoveredMessage,
    RemoveReason, StoreTransaction, StoredId, SubscriptionName,
};
use corriere_core::Destination;

use super::SEGMENT_BYTES;
use crate::format::change::{AppendMeta, Change};

/// A message and its owner (the queue or subscription that holds it). The owner has a generation
/// number, which distinguishes a recreated subscription from an earlier subscription with the same
/// name.
#[derive(Clone, Debug)]
pub(super) struct ModelMessage {
    pub(super) stored: StoredId,
    pub(super) owner: (Recipient, u64),
    pub(super) appended: AppendMeta,
}

/// An uncommitted operation.
#[derive(Clone, Debug)]
pub(super) enum Staged {
    Send(Box<ModelMessage>),
    Remove {
        stored: StoredId,
        reason: RemoveReason,
    },
}

#[derive(Clone, Debug)]
pub(super) struct ModelSubscription {
    pub(super) name: SubscriptionName,
    pub(super) generation: u64,
    pub(super) no_local: bool,
    pub(super) totals: LifetimeStats,
}

/// An index built from plain lists and linear searches.
#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    pub(super) visible: Vec<ModelMessage>,
    pub(super) states: BTreeMap<u64, DeliveryState>,
    pub(super) lsns: BTreeMap<u64, u64>,
    pub(super) totals: BTreeMap<Destination, LifetimeStats>,
    pub(super) producers: Vec<(String, BTreeSet<u64>)>,
    pub(super) subscriptions: Vec<ModelSubscription>,
    pub(super) generations: u64,
    pub(super) open: Vec<(StoreTransaction, bool, Vec<Staged>)>,
    pub(super) last_id: u64,
    /// The ids of all messages ever committed to each queue or subscription, including messages
    /// that were later removed.
    pub(super) history: BTreeMap<(Recipient, u64), Vec<StoredId>>,
}

impl Model {
    pub(super) fn apply(&mut self, lsn: u64, change: Change) {
        match change {
            Change::Append(appended) => {
                for message in self.fan_out(lsn, &appended) {
                    match &appended.transaction {
                        Some(id) => self.open(id).2.push(Staged::Send(Box::new(message))),
                        None => self.make_visible(message),
                    }
                }
                if appended.transaction.is_none() {
                    self.record_producer(&appended);
                }
            }
            Change::Remove {
                stored,
                reason,
                transaction: Some(id),
            } => {
                self.open(&id).2.push(Staged::Remove { stored, reason });
            }
            Change::Remove {
                stored,
                reason,
                transaction: None,
            } => self.remove(stored, reason),
            Change::CreateSubscription {
                subscription: name,
                no_local,
                ..
            } => {
                self.unsubscribe(&name);
                self.generations += 1;
                let (generation, totals) = (self.generations, LifetimeStats::default());
                self.subscriptions.push(ModelSubscription {
                    name,
                    generation,
                    no_local,
                    totals,
                });
            }
            Change::RemoveSubscription(name) => self.unsubscribe(&name),
            Change::DeliveryState { stored, state } => {
                if self.visible.iter().any(|message| message.stored == stored) {
                    self.states.insert(stored.0, state);
                }
            }
            Change::Prepare(xid) => {
                let id = StoreTransaction::Xa(xid);
                self.open(&id).1 = true;
                // Keep prepared transactions in the order they were prepared.
                let index = self
                    .open
                    .iter()
                    .position(|(open, _, _)| *open == id)
                    .unwrap();
                let moved = self.open.remove(index);
                self.open.push(moved);
            }
            Change::Commit(id) => {
                let (_, _, operations) = self.open(&id).clone();
                self.open.retain(|(open, _, _)| *open != id);
                for operation in operations {
                    match operation {
                        Staged::Send(message) => {
                            self.record_producer(&message.appended);
                            self.make_visible(*message);
                        }
                        Staged::Remove { stored, reason } => self.remove(stored, reason),
                    }
                }
            }
            Change::Rollback(id) => self.open.retain(|(open, _, _)| *open != id),
            other => panic!("the model does not support {other:?}"),
        }
    }

    /// Returns a copy of the appended message for each target queue or subscription. Subscriptions
    /// that do not exist are skipped.
    pub(super) fn fan_out(&mut self, lsn: u64, appended: &AppendMeta) -> Vec<ModelMessage> {
        let owner_of = |to: &Addressee| {
            let Some(name) = &to.subscription else {
                self.totals.entry(to.destination.clone()).or_default();
                return Some((to.recipient(), 0));
            };
            let existing = self
                .subscriptions
                .iter()
                .find(|existing| existing.name == *name)?;
            Some((to.recipient(), existing.generation))
        };
        let to: Vec<_> = appended.recipients.iter().map(owner_of).collect();
        self.last_id = appended.stored.0 + (to.len() as u64).max(1) - 1;
        let to_message = |(stored, owner): (u64, Option<(Recipient, u64)>)| {
            self.lsns.insert(stored, lsn);
            Some(ModelMessage {
                stored: StoredId(stored),
                owner: owner?,
                appended: appended.clone(),
            })
        };
        (appended.stored.0..)
            .zip(to)
            .filter_map(to_message)
            .collect()
    }

    pub(super) fn totals_of(
        &mut self,
        (recipient, generation): &(Recipient, u64),
    ) -> Option<&mut LifetimeStats> {
        match recipient {
            Recipient::Queue(queue) => self.totals.get_mut(queue),
            Recipient::Subscription(_) => {
                let existing = self
                    .subscriptions
                    .iter_mut()
                    .find(|existing| existing.generation == *generation)?;
                Some(&mut existing.totals)
            }
        }
    }

    pub(super) fn exists(&self, (recipient, generation): &(Recipient, u64)) -> bool {
        matches!(recipient, Recipient::Queue(_))
            || self
                .subscriptions
                .iter()
                .any(|existing| existing.generation == *generation)
    }

    pub(super) fn unsubscribe(&mut self, name: &SubscriptionName) {
        let Some(index) = self
            .subscriptions
            .iter()
            .position(|existing| existing.name == *name)
        else {
            return;
        };
        let ModelSubscription { generation, .. } = self.subscriptions.remove(index);
        self.visible.retain(|message| message.owner.1 != generation);
    }

    pub(super) fn open(
        &mut self,
        id: &StoreTransaction,
    ) -> &mut (StoreTransaction, bool, Vec<Staged>) {
        let index = self
            .open
            .iter()
            .position(|(open, _, _)| open == id)
            .unwrap_or_else(|| {
                self.open.push((id.clone(), false, Vec::new()));
                self.open.len() - 1
            });
        &mut self.open[index]
    }

    pub(super) fn record_producer(&mut self, appended: &AppendMeta) {
        let sent = appended.enqueue_reason == EnqueueReason::Sent;
        if let Some((name, sequence)) = appended.producer.clone().filter(|_| sent) {
            let index = self
                .producers
                .iter()
                .position(|(known, _)| **known == *name);
            let mut stored = index.map_or_default(|index| self.producers.remove(index).1);
            stored.insert(sequence);
            self.producers.push((name.to_string(), stored));
        }
    }

    pub(super) fn make_visible(&mut self, message: ModelMessage) {
        if let Some(totals) = self.totals_of(&message.owner) {
            totals.enqueued += u64::from(message.appended.enqueue_reason == EnqueueReason::Sent);
            self.history
                .entry(message.owner.clone())
                .or_default()
                .push(message.stored);
            self.visible.push(message);
        }
    }

    pub(super) fn remove(&mut self, stored: StoredId, reason: RemoveReason) {
        let Some(index) = self
            .visible
            .iter()
            .position(|message| message.stored == stored)
        else {
            return;
        };
        let owner = self.visible.remove(index).owner;
        let totals = self.totals_of(&owner).unwrap();
        totals.acknowledged += u64::from(reason == RemoveReason::Acknowledged);
        totals.dead_lettered += u64::from(reason == RemoveReason::DeadLettered);
        self.states.remove(&stored.0);
    }

    pub(super) fn recovered(
        &self,
        ModelMessage {
            stored, appended, ..
        }: &ModelMessage,
    ) -> RecoveredMessage {
        RecoveredMessage {
            stored: *stored,
            priority: appended.priority,
            expiration: appended.expiration,
            size: appended.size,
            state: self.states.get(&stored.0).copied().unwrap_or_default(),
            sequence: self
                .history
                .values()
                .find_map(|ids| ids.iter().position(|id| id == stored))
                .map_or(0, |index| index as u64 + 1),
            group: None,
        }
    }

    /// Returns the messages sent by transactions that have not committed yet.
    pub(super) fn sent(&self) -> impl Iterator<Item = &ModelMessage> {
        let operations = self.open.iter().flat_map(|(_, _, operations)| operations);
        operations.filter_map(|operation| match operation {
            Staged::Send(message) => Some(&**message),
            Staged::Remove { .. } => None,
        })
    }

    pub(super) fn live_by_segment(&self) -> BTreeMap<u64, u64> {
        let mut live = BTreeMap::new();
        for message in self.visible.iter().chain(self.sent()) {
            *live
                .entry(self.lsns[&message.stored.0] / SEGMENT_BYTES * SEGMENT_BYTES)
                .or_insert(0) += 1;
        }
        live
    }
}

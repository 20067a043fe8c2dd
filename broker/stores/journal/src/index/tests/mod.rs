//! Tests that compare the index with a naive model across checkpoints and restarts.

pub(super) mod counting_map;
mod model;
mod steps;

use std::collections::{BTreeMap, BTreeSet};

use corriere_broker_store::{Addressee, Recipient};
use proptest::prelude::*;

use self::model::{Model, Staged};
use self::steps::{Step, queue, steps, subscription, topic, transaction, xid};
use super::*;
use crate::tests::short_or_full;

const SEGMENT_BYTES: u64 = 1_000;
const RECORD_BYTES: u64 = 100;

/// Applies `changes` to a snapshot, as writing a checkpoint would.
fn merge(snapshot: &mut Snapshot, changes: Changes) {
    snapshot.counters = changes.counters;
    for (stored, reference) in changes.references {
        snapshot.references.retain(|(known, _)| *known != stored);
        snapshot
            .references
            .extend(reference.map(|reference| (stored, reference)));
    }

    for (number, owner, totals) in changes.queues {
        snapshot.queues.retain(|(known, _, _)| *known != number);
        snapshot.queues.push((number, owner, totals));
    }
    snapshot
        .queues
        .retain(|(known, _, _)| !changes.removed_queues.contains(known));
    for (name, producer) in changes.producers {
        snapshot.producers.retain(|(known, _)| *known != name);
        snapshot
            .producers
            .extend(producer.map(|producer| (name, producer)));
    }

    for change in changes.transactions {
        match change {
            TransactionChange::Open {
                number,
                id,
                prepared,
                from,
                operations,
            } => {
                let known = snapshot
                    .transactions
                    .iter_mut()
                    .find(|known| known.number == number);
                if let Some(known) = known {
                    assert_eq!(known.operations.len(), from);
                    known.prepared = prepared;
                    known.operations.extend(operations);
                } else {
                    assert_eq!(from, 0);
                    snapshot.transactions.push(TransactionSnapshot {
                        number,
                        id,
                        prepared,
                        operations,
                    });
                }
            }
            TransactionChange::Ended { number, operations } => {
                let position = snapshot
                    .transactions
                    .iter()
                    .position(|known| known.number == number)
                    .unwrap();
                assert_eq!(
                    snapshot.transactions.remove(position).operations.len(),
                    operations
                );
            }
        }
    }
}

fn check(index: &Index, model: &Model) {
    let recovered = index.recovered();
    for queue in &recovered.queues {
        let owner = (Recipient::Queue(queue.destination.clone()), 0);
        let expected = model
            .visible
            .iter()
            .filter(|message| message.owner == owner);
        let expected: Vec<_> = expected.map(|message| model.recovered(message)).collect();
        assert_eq!(queue.messages, expected, "{}", queue.destination);
    }
    assert_eq!(recovered.subscriptions.len(), model.subscriptions.len());
    for (found, modelled) in recovered.subscriptions.iter().zip(&model.subscriptions) {
        let actual = (
            &found.subscription,
            &found.topic,
            found.no_local,
            found.totals,
        );
        assert_eq!(
            actual,
            (&modelled.name, &topic(), modelled.no_local, modelled.totals)
        );
        let expected = model
            .visible
            .iter()
            .filter(|message| message.owner.1 == modelled.generation);
        let expected: Vec<_> = expected.map(|message| model.recovered(message)).collect();
        assert_eq!(found.messages, expected, "{}", modelled.name);
    }
    let totals: Vec<_> = recovered
        .queues
        .iter()
        .map(|queue| (queue.destination.clone(), queue.totals))
        .collect();
    assert_eq!(totals, model.totals.clone().into_iter().collect::<Vec<_>>());
    let producers: Vec<_> = recovered
        .producers
        .iter()
        .map(|(name, stored)| (name.to_string(), stored.runs().flatten().collect()))
        .collect();
    assert_eq!(producers, model.producers);
    assert_eq!(recovered.last_id.0, model.last_id);

    let prepared: Vec<_> = model
        .open
        .iter()
        .filter(|(_, prepared, _)| *prepared)
        .collect();
    assert_eq!(recovered.prepared.len(), prepared.len());
    for (found, (id, _, operations)) in recovered.prepared.iter().zip(prepared) {
        assert_eq!(StoreTransaction::Xa(found.xid.clone()), *id);
        let sends: Vec<_> = operations
            .iter()
            .filter_map(|operation| match operation {
                Staged::Send(message) if model.exists(&message.owner) => Some(&**message),
                _ => None,
            })
            .collect();
        let expected: Vec<_> = sends
            .iter()
            .map(|message| (message.owner.0.clone(), model.recovered(message)))
            .collect();
        assert_eq!(found.sends, expected);
        let ids: Vec<_> = sends
            .iter()
            .map(|message| message.appended.producer.clone())
            .collect();
        let found_ids = found
            .ids
            .iter()
            .cloned()
            .map(|id| id.map(|id| (id.producer, id.sequence)));
        assert_eq!(found_ids.collect::<Vec<_>>(), ids);
        let acknowledged = operations.iter().filter_map(|operation| match operation {
            Staged::Remove { stored, .. } => Some(*stored),
            Staged::Send(_) => None,
        });
        let live = |stored: &StoredId| {
            model
                .visible
                .iter()
                .any(|message| message.stored == *stored)
        };
        assert_eq!(
            found.acknowledged,
            acknowledged.filter(live).collect::<Vec<_>>()
        );
    }

    let mut live: BTreeMap<_, _> = index
        .segments()
        .iter()
        .filter(|(_, live)| **live > 0)
        .map(|(b, l)| (*b, *l))
        .collect();
    for (_, reference) in index
        .references
        .iter()
        .filter(|(_, reference)| !index.has_owner(reference))
    {
        // A message of a removed subscription keeps its segment alive until it is purged.
        let segment = reference.lsn.0 / SEGMENT_BYTES * SEGMENT_BYTES;
        *live.get_mut(&segment).unwrap() -= 1;
    }
    live.retain(|_, count| *count > 0);
    assert_eq!(live, model.live_by_segment());
    assert_eq!(index.messages(), model.visible.len());
    let live: BTreeSet<u64> = model
        .visible
        .iter()
        .chain(model.sent())
        .map(|message| message.stored.0)
        .collect();
    assert_eq!(
        index
            .live()
            .map(|(stored, _)| stored.0)
            .collect::<BTreeSet<_>>(),
        live
    );
    for stored in 0..=model.last_id + 1 {
        let lsn = index
            .find(StoredId(stored))
            .map(|reference| reference.lsn.0);
        let is_live = live.contains(&stored);
        assert_eq!(
            lsn,
            model.lsns.get(&stored).copied().filter(|_| is_live),
            "message {stored}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: short_or_full(50, 400), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn index_matches_model_across_checkpoints_and_restarts(steps in steps()) {
        let (mut index, mut model, mut snapshot) = (Index::default(), Model::default(), Snapshot::default());
        let (mut lsn, mut large, mut shared) = (0, BTreeMap::new(), BTreeMap::new());
        let mut dead_large = Vec::new();
        for step in steps {
            index.add_segment(Lsn(lsn / SEGMENT_BYTES * SEGMENT_BYTES));
            let change = match step {
                Step::Append { queue: to, moved, producer, transaction: txn, large: is_large } => {
                    let stored = StoredId(model.last_id + 1);
                    large.insert(stored, is_large);
                    Change::Append(AppendMeta {
                        stored,
                        recipients: [Addressee::queue(queue(to))].into(),
                        enqueue_reason: if moved { EnqueueReason::MovedIn } else { EnqueueReason::Sent },
                        priority: Priority::default(),
                        expiration: Some(Timestamp(lsn)),
                        size: lsn,
                        producer: producer.map(|(name, last)| (format!("ID:{name}").into(), u64::from(last))),
                        transaction: txn.map(transaction),
                        large: is_large.then_some(LargeFile { id: stored, length: 7 }),
                        delivery_time: None,
                        group: None,
                    })
                }
                Step::Publish { to, moved, producer, transaction: txn, large: is_large } => {
                    let stored = StoredId(model.last_id + 1);
                    let addressee = |bit| match bit {
                        0..3 => Addressee::subscription(topic(), subscription(bit)),
                        _ => Addressee::queue(queue(bit - 3)),
                    };
                    let to: Vec<_> = (0..5).filter(|bit| to & (1 << bit) != 0).map(addressee).collect();
                    large.insert(stored, is_large);
                    shared.insert(stored, to.len().max(1) as u64);
                    Change::Append(AppendMeta {
                        stored,
                        recipients: to.into(),
                        enqueue_reason: if moved { EnqueueReason::MovedIn } else { EnqueueReason::Sent },
                        priority: Priority::default(),
                        expiration: None,
                        size: lsn,
                        producer: producer.map(|(name, last)| (format!("ID:{name}").into(), u64::from(last))),
                        transaction: txn.map(transaction),
                        large: is_large.then_some(LargeFile { id: stored, length: 7 }),
                        delivery_time: None,
                        group: None,
                    })
                }
                Step::Create { subscription: number, no_local } => Change::CreateSubscription {
                    subscription: subscription(number),
                    topic: topic(),
                    no_local,
                    selector: None,
                    shared: false,
                },
                Step::Unsubscribe { subscription: number } => {
                    Change::RemoveSubscription(subscription(number))
                }
                Step::Remove { stored, reason, transaction: txn } => Change::Remove {
                    stored: StoredId(u64::from(stored) % (model.last_id + 1)),
                    reason,
                    transaction: txn.map(transaction),
                },
                Step::State { stored, failed } => Change::DeliveryState {
                    stored: StoredId(u64::from(stored) % (model.last_id + 1)),
                    state: DeliveryState { failed_deliveries: failed, ..DeliveryState::default() },
                },
                Step::Prepare { transaction } => Change::Prepare(xid(2 + transaction % 2)),
                Step::Commit { transaction: txn } => Change::Commit(transaction(txn)),
                Step::Rollback { transaction: txn } => Change::Rollback(transaction(txn)),
                Step::Purge { max } => {
                    index.purge_orphans(max);
                    check(&index, &model);
                    continue;
                }
                Step::Checkpoint | Step::Restart => {
                    let changes = index.take_changes();
                    dead_large.extend(changes.dead_large.iter().copied());
                    for dead in &changes.dead_segments {
                        prop_assert!(!model.live_by_segment().contains_key(&dead.0));
                    }
                    merge(&mut snapshot, changes);
                    if matches!(step, Step::Restart) {
                        index = Index::restore(snapshot.clone(), (0..=lsn / SEGMENT_BYTES).map(|base| Lsn(base * SEGMENT_BYTES)));
                        index.drop_open();
                        model.open.retain(|(_, prepared, _)| *prepared);
                    }
                    check(&index, &model);
                    continue;
                }
            };
            model.apply(lsn, change.clone());
            index.apply(Entry { lsn: Lsn(lsn), length: 100, change });
            lsn += RECORD_BYTES;
            check(&index, &model);
        }
        dead_large.extend(index.take_changes().dead_large);
        let live: Vec<_> = index.live().map(|(stored, _)| stored.0).collect();
        let is_live = |stored: &StoredId| {
            let ids = stored.0..stored.0 + shared.get(stored).copied().unwrap_or(1);
            live.iter().any(|live| ids.contains(live))
        };
        let dead = large.into_iter().filter(|(stored, large)| *large && !is_live(stored));
        dead_large.sort_unstable();
        prop_assert_eq!(dead_large, dead.map(|(stored, _)| stored).collect::<Vec<_>>());
    }
}

fn sent(stored: u64, producer: u64, sequence: u64) -> Entry {
    let change = Change::Append(AppendMeta {
        stored: StoredId(stored),
        recipients: [Addressee::queue(queue(0))].into(),
        enqueue_reason: EnqueueReason::Sent,
        priority: Priority::default(),
        expiration: None,
        size: 1,
        producer: Some((format!("ID:{producer}").into(), sequence)),
        transaction: None,
        large: None,
        delivery_time: None,
        group: None,
    });
    Entry {
        lsn: Lsn(stored * RECORD_BYTES),
        length: 100,
        change,
    }
}

#[test]
fn least_recently_used_producers_are_evicted() {
    let (mut index, mut snapshot) = (Index::default(), Snapshot::default());
    for producer in 0..1_500 {
        index.apply(sent(producer, producer, 7));
        if producer % 100 == 0 {
            merge(&mut snapshot, index.take_changes());
        }
    }
    index.apply(sent(1_500, 600, 8));
    merge(&mut snapshot, index.take_changes());
    for index in [index, Index::restore(snapshot, [])] {
        let producers = index.recovered().producers;
        assert_eq!(producers.len(), 1_024);
        assert_eq!(producers[0], ("ID:476".into(), [7].into_iter().collect()));
        assert_eq!(producers[1_023], ("ID:600".into(), (7..=8).collect()));
    }
}

#[test]
fn message_added_and_removed_between_checkpoints_is_never_checkpointed() {
    let mut index = Index::default();
    index.apply(sent(1, 1, 1));
    let remove = Change::Remove {
        stored: StoredId(1),
        reason: RemoveReason::Acknowledged,
        transaction: None,
    };
    index.apply(Entry {
        lsn: Lsn(200),
        length: 50,
        change: remove,
    });
    assert_eq!(index.take_changes().references, []);
}

#[test]
fn message_lookup_stays_fast_with_large_open_transactions() {
    const SENDS: u64 = 200_000;
    let mut index = Index::default();
    for stored in 1..=SENDS {
        let mut entry = sent(stored, 1, stored);
        if let Change::Append(appended) = &mut entry.change {
            appended.transaction = Some(transaction((stored % 4) as u8));
        }
        index.apply(entry);
    }
    // This loop would time out if each lookup were linear.
    for stored in 1..=SENDS {
        assert_eq!(index.find(StoredId(SENDS + stored)), None);
    }
    assert_eq!(index.find(StoredId(7)).unwrap().lsn, Lsn(7 * RECORD_BYTES));
}

#[test]
fn replaying_an_older_delivery_attempt_does_not_lower_the_failed_delivery_count() {
    let mut index = Index::default();
    index.apply(sent(1, 1, 1));
    for (delivery, expected) in [(2, 2), (1, 2), (3, 3)] {
        index.apply_attempt(Attempt {
            stored: StoredId(1),
            delivery,
        });
        assert_eq!(
            index.find(StoredId(1)).unwrap().state.failed_deliveries,
            expected
        );
    }
    index.apply_attempt(Attempt {
        stored: StoredId(9),
        delivery: 1,
    });
    assert_eq!(index.messages(), 1);
}

fn published(stored: u64, name: u8) -> Entry {
    let mut entry = sent(stored, 1, stored);
    if let Change::Append(appended) = &mut entry.change {
        appended.recipients = [Addressee::subscription(topic(), subscription(name))].into();
    }
    entry
}

fn create(name: u8) -> Entry {
    let change = Change::CreateSubscription {
        subscription: subscription(name),
        topic: topic(),
        no_local: false,
        selector: None,
        shared: false,
    };
    Entry {
        lsn: Lsn(1),
        length: 50,
        change,
    }
}

fn remove(name: u8) -> Entry {
    Entry {
        lsn: Lsn(2),
        length: 50,
        change: Change::RemoveSubscription(subscription(name)),
    }
}

#[test]
fn removing_a_subscription_does_not_scan_the_backlogs_of_other_destinations() {
    let messages: u64 = 1_000;
    let mut index = Index::default();
    index.add_segment(Lsn(0));
    index.apply(create(0));
    for stored in 1..=messages {
        index.apply(if stored % 2 == 0 {
            published(stored, 0)
        } else {
            sent(stored, 1, stored)
        });
    }

    index.apply(create(1));
    index.apply(published(messages + 1, 1));
    let before = index.references.work();
    index.apply(remove(1));
    assert!(index.purge_orphans(2));
    assert_eq!(index.references.work() - before, 1);

    assert_eq!(index.messages() as u64, messages);
    assert!(!index.purge_orphans(1));
    index.apply(remove(0));
    assert_eq!(index.messages() as u64, messages / 2);
}

#[test]
fn segment_is_kept_until_the_messages_of_a_removed_subscription_are_purged() {
    let mut index = Index::default();
    index.add_segment(Lsn(0));
    index.apply(create(0));
    (1..=10).for_each(|stored| index.apply(published(stored, 0)));
    let created = index.take_changes();
    assert_eq!(created.references.len(), 10);

    index.apply(remove(0));
    assert_eq!(
        (
            index.messages(),
            index.live().count(),
            index.find(StoredId(1))
        ),
        (0, 0, None)
    );
    assert!(index.recovered().subscriptions.is_empty());

    for remaining in [7, 4, 1] {
        assert!(index.purge_orphans(3));
        assert_eq!(index.segments()[&0], remaining);
    }
    // Taking a checkpoint purges the subscription's remaining messages.
    let ended = index.take_changes();
    assert_eq!(
        (
            ended.references.len(),
            &*ended.removed_queues,
            &*ended.dead_segments
        ),
        (10, &[0][..], &[Lsn(0)][..])
    );
    assert!(
        ended
            .references
            .iter()
            .all(|(_, reference)| reference.is_none())
    );
    assert_eq!(
        (ended.size.references, ended.size.others),
        (0, index.size().others)
    );
    assert!(!index.purge_orphans(1));
}

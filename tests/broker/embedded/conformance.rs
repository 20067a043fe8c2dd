//! Conformance tests that check every store against the `MessageStore` contract. Add new stores to
//! `for_each_store`.

use std::ops::RangeInclusive;
use std::sync::{Arc, mpsc};

use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_simulation::SimFileSystem;
use corriere_broker_store::StoreOperation::*;
use corriere_broker_store::*;
use corriere_core::id::Xid;
use corriere_core::message::Priority;
use corriere_core::{Destination, Message, Timestamp};

type Factory<'a> = &'a dyn Fn() -> Box<dyn MessageStore>;

fn for_each_store(test: impl Fn(Subject<'_>)) {
    test(Subject::open(&|| Box::new(MemoryStore)));
    let (files, mut options) = (SimFileSystem::new(), JournalOptions::new("data"));
    options.max_file_length = 4_096;
    test(Subject::open(&|| {
        Box::new(JournalStore::open(Arc::new(files.clone()), options.clone()).unwrap())
    }));
}

fn for_each_persistent_store(test: impl Fn(Subject<'_>)) {
    for_each_store(|store| {
        if store.opened.can_load {
            test(store);
        }
    });
}

struct Subject<'a> {
    factory: Factory<'a>,
    store: Box<dyn MessageStore>,
    opened: OpenedStore,
}

impl<'a> Subject<'a> {
    fn open(factory: Factory<'a>) -> Self {
        let store = factory();
        Self {
            factory,
            opened: store.open(Box::new(drop)).unwrap(),
            store,
        }
    }

    fn restart(self) -> Self {
        self.store.close().unwrap();
        Self::open(self.factory)
    }

    fn write(&self, operations: Vec<StoreOperation>) {
        let (sender, result) = mpsc::channel();
        self.store.write(
            operations.into(),
            Completion::new(move |it| sender.send(it).unwrap()),
        );
        result.recv().unwrap().unwrap();
    }

    fn load(&self, id: u64) -> Result<Arc<Message>, StoreError> {
        let (sender, result) = mpsc::channel();
        self.store.load(
            vec![StoredId(id)],
            Box::new(move |it| sender.send(it).unwrap()),
        );
        result.recv().unwrap().remove(0).1
    }

    /// Scans a range of sequence numbers in the store, and returns the sequence number and id of
    /// each message found.
    fn scan(
        &self,
        recipient: impl Into<Recipient>,
        priority: Option<u8>,
        sequences: RangeInclusive<u64>,
    ) -> Vec<(u64, u64)> {
        let (sender, result) = mpsc::channel();
        let priority = priority.map(|level| Priority::new(level).unwrap());
        self.store.scan(
            ScanRange {
                recipient: recipient.into(),
                priority,
                sequences,
            },
            Box::new(move |it| sender.send(it).unwrap()),
        );
        result
            .recv()
            .unwrap()
            .unwrap()
            .iter()
            .map(|it| (it.sequence, it.stored.0))
            .collect()
    }
}

fn queue() -> Destination {
    Destination::queue("orders").unwrap()
}

fn xid(format: i32) -> Xid {
    Xid {
        format,
        global: "g".into(),
        branch: "b".into(),
    }
}

fn xa(number: i32) -> StoreTransaction {
    StoreTransaction::Xa(xid(number))
}

/// Builds a message whose priority is 1 if `id` is odd, and 0 otherwise.
fn message(id: u64) -> Arc<Message> {
    let mut message = Message::from_bytes(id.to_le_bytes().to_vec());
    message.headers_mut().priority = Priority::new((id % 2) as u8).unwrap();
    message.set_property("JMSXGroupID", "red").unwrap();
    Arc::new(message)
}

fn append(id: u64, transaction: Option<StoreTransaction>) -> StoreOperation {
    Append {
        stored: StoredId(id),
        recipients: [Addressee::queue(queue())].into(),
        reason: EnqueueReason::Sent,
        message: message(id),
        delivery_time: None,
        transaction,
    }
}

fn remove(id: u64, transaction: Option<StoreTransaction>) -> StoreOperation {
    Remove {
        stored: StoredId(id),
        reason: RemoveReason::Acknowledged,
        transaction,
    }
}

#[test]
fn new_store_is_empty() {
    for_each_store(|store| {
        assert_eq!(store.opened.recovered.queues, []);
        assert_eq!(store.scan(queue(), None, 0..=u64::MAX), []);
        assert_eq!(
            store.load(1),
            Err(StoreError::NotFound {
                stored: StoredId(1)
            })
        );
    });
}

#[test]
fn pending_write_batches_complete_in_order_before_the_store_closes() {
    for_each_store(|Subject { store, .. }| {
        let (sender, results) = mpsc::channel();
        for id in 1..=20 {
            let sender = sender.clone();
            store.write(
                vec![append(id, None)].into(),
                Completion::new(move |it| sender.send((id, it)).unwrap()),
            );
        }
        store.close().unwrap();
        assert!(results.try_iter().eq((1..=20).map(|id| (id, Ok(())))));
    });
}

#[test]
fn sequence_numbers_are_assigned_as_messages_become_visible_and_are_never_reused() {
    for_each_persistent_store(|mut store| {
        store.write(vec![
            append(1, Some(xa(1))),
            append(2, Some(xa(2))),
            append(3, None),
            append(4, None),
        ]);
        store.write(vec![Rollback(xa(2)), Commit(xa(1)), append(5, None)]);
        store.write(vec![remove(5, None)]);
        for _ in 0..2 {
            assert_eq!(
                store.scan(queue(), None, 0..=u64::MAX),
                [(1, 3), (2, 4), (3, 1)]
            );
            assert_eq!(store.scan(queue(), Some(1), 2..=3), [(3, 1)]);
            assert_eq!(store.load(1), Ok(message(1)));
            store = store.restart();
        }
        assert_eq!(store.opened.recovered.queues[0].last_sequence, 4);
        store.write(vec![append(6, None)]);
        assert_eq!(store.scan(queue(), None, 4..=9), [(5, 6)]);
    });
}

#[test]
fn uncommitted_transactions_survive_a_restart_only_if_they_were_prepared() {
    for_each_persistent_store(|store| {
        store.write(vec![
            append(1, None),
            append(2, Some(xa(1))),
            append(3, Some(xa(2))),
        ]);
        store.write(vec![remove(1, Some(xa(2))), Prepare(xid(2))]);
        let store = store.restart();
        let [prepared] = &*store.opened.recovered.prepared else {
            panic!("expected one transaction")
        };
        assert_eq!(prepared.acknowledged, [StoredId(1)]);
        assert!(store.load(2).is_err());
        store.write(vec![Commit(xa(2))]);
        assert_eq!(store.scan(queue(), None, 0..=9), [(2, 3)]);
    });
}

#[test]
fn removed_queue_starts_empty_when_recreated() {
    for_each_persistent_store(|store| {
        store.write(vec![append(1, None), append(2, None)]);
        let store = store.restart();
        store.write(vec![
            append(3, Some(xa(1))),
            RemoveQueue(queue()),
            append(4, None),
            Commit(xa(1)),
        ]);
        assert!(store.load(1).is_err());
        let store = store.restart();
        assert_eq!(store.scan(queue(), None, 0..=9), [(1, 4)]);
        assert_eq!(store.opened.recovered.queues[0].totals.enqueued, 1);
        store.write(vec![RemoveQueue(queue())]);
        assert_eq!(store.restart().opened.recovered.queues, []);
    });
}

#[test]
fn subscription_and_message_attributes_survive_restart() {
    for_each_persistent_store(|store| {
        let name = SubscriptionName {
            client_id: "c".into(),
            name: "s".into(),
        };
        let (topic, time) = (Destination::topic("prices").unwrap(), Some(Timestamp(7)));
        store.write(vec![
            CreateSubscription {
                subscription: name.clone(),
                topic: topic.clone(),
                no_local: false,
                selector: Some("a > 1".into()),
                shared: true,
            },
            SubscriptionOffline {
                subscription: name.clone(),
                since: time,
            },
            Append {
                stored: StoredId(1),
                recipients: [Addressee::subscription(topic, name.clone())].into(),
                reason: EnqueueReason::Sent,
                message: message(1),
                delivery_time: time,
                transaction: None,
            },
        ]);
        // Restart once without closing, and once after closing.
        let Subject { factory, store, .. } = store;
        drop(store);
        let store = Subject::open(factory).restart();
        let found = &store.opened.recovered.subscriptions[0];
        assert_eq!(
            (found.selector.as_deref(), found.shared, found.offline_since),
            (Some("a > 1"), true, time)
        );
        assert_eq!(found.messages[0].state.not_before, time);
        assert_eq!(
            found.messages[0].group.unwrap(),
            group_key(&message(1)).unwrap()
        );
        assert_eq!(
            store.scan(Recipient::Subscription(name), None, 1..=1),
            [(1, 1)]
        );
    });
}

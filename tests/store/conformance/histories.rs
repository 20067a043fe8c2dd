//! Applies the same random operations and crashes to the store under test and to a reference
//! journal store, and compares the results.

use corriere_broker_store::{
    Addressee, DeliveryState, EnqueueReason, Hold, Recipient, RemoveReason, StoreOperation,
    StoredId,
};
use corriere_core::{Destination, Timestamp};
use corriere_tests::random::{Random, env_u64};

use crate::conformance::harness::{Backend, wait_until};
use crate::conformance::operations::*;

const ROUNDS: usize = 60;
const ROUNDS_PER_CRASH: usize = 12;
const BATCHES_PER_ROUND: usize = 15;
const TRANSACTIONS: u64 = 3;

pub(crate) fn matches_the_journal(backend: &Backend) {
    let seed = env_u64("CORRIERE_SEED").unwrap_or(1);
    let mut history = History {
        random: Random::new(seed),
        last_id: 0,
        visible: Vec::new(),
        prepared: Vec::new(),
    };
    let reference = Backend::journal();
    let (mut store, mut expected) = (backend.open(), reference.open());
    let subscriptions = (0..3).map(|number| Recipient::Subscription(subscription(number)));
    let recipients: Vec<_> = subscriptions
        .chain([orders().into(), audit().into(), dead_letters().into()])
        .collect();
    for round in 1..=ROUNDS {
        let mut batches: Vec<_> = (0..BATCHES_PER_ROUND)
            .map(|_| history.next_batch())
            .collect();
        // A durable batch ensures that the staged batches before it have been written.
        batches.push(vec![send(history.next_id())]);
        // In a single batch, the journal's acknowledgements cannot overtake other operations.
        expected.write(batches.concat());
        let batches = if backend.url.is_some() {
            batches
        } else {
            vec![batches.concat()]
        };
        store
            .pipeline(batches)
            .into_iter()
            .for_each(|(_, result)| result.unwrap());
        if round.is_multiple_of(ROUNDS_PER_CRASH) {
            (store, expected) = (backend.recover(store), reference.recover(expected));
            let [found, wanted] = [&store, &expected].map(|it| format!("{:?}", it.recovered()));
            assert_eq!(found, wanted, "seed {seed}, round {round}");
        }
        history.visible.clear();
        for recipient in &recipients {
            let messages = expected.list(recipient.clone());
            assert_eq!(
                store.list(recipient.clone()),
                messages,
                "seed {seed}, round {round}"
            );
            history
                .visible
                .extend(messages.iter().map(|message| message.stored.0));
        }
        assert_eq!(
            store.load(history.visible.clone()),
            expected.load(history.visible.clone())
        );
    }

    if backend.url.is_some() {
        store.write((0..TRANSACTIONS).map(|number| StoreOperation::Rollback(transaction(number))));
        store.write(history.visible.into_iter().map(ack));
        let leaked = "SELECT id FROM corriere_messages UNION SELECT id FROM corriere_bodies \
                      UNION SELECT id FROM corriere_prepared UNION SELECT id FROM corriere_pages";
        wait_until(|| backend.query(leaked).is_empty());
    }
}

fn dead_letters() -> Destination {
    Destination::queue("DLQ.orders").unwrap()
}

struct History {
    random: Random,
    last_id: u64,
    /// The store ids of the messages that were in any queue or subscription when the current test
    /// round began.
    visible: Vec<u64>,
    prepared: Vec<u64>,
}

impl History {
    /// Returns the first of three consecutive unused store ids. A message uses one for each of its
    /// recipients.
    fn next_id(&mut self) -> u64 {
        self.last_id += 4;
        self.last_id + self.random.below(2)
    }

    fn next_batch(&mut self) -> Vec<StoreOperation> {
        let (new, number) = (self.next_id(), self.random.below(TRANSACTIONS));
        let old = StoredId(if self.visible.is_empty() {
            1
        } else {
            *self.random.pick(&self.visible)
        });
        let (is_open, time) = (
            !self.prepared.contains(&number),
            Timestamp(self.random.next()),
        );
        let operation = match self.random.below(50) {
            0..8 => send(new),
            8..12 => publish(new),
            12..16 => fan_out(new, message(new)),
            16..19 => {
                let state = DeliveryState {
                    failed_deliveries: number as u32,
                    not_before: Some(time),
                    since: Timestamp(new),
                    conversion_failed: self.random.one_in(2),
                    possibly_delivered: self.random.one_in(2),
                    hold: [None, Some(Hold::Parked), Some(Hold::Superseded)][new as usize % 3],
                };
                StoreOperation::DeliveryState { stored: old, state }
            }
            19..22 => {
                let append = StoreOperation::Append {
                    stored: StoredId(new),
                    recipients: [Addressee::queue(dead_letters())].into(),
                    reason: EnqueueReason::MovedIn,
                    message: message(new),
                    delivery_time: self.random.one_in(2).then_some(time),
                    transaction: None,
                };
                let reason = *self
                    .random
                    .pick(&[RemoveReason::DeadLettered, RemoveReason::Expired]);
                return vec![
                    StoreOperation::Remove {
                        stored: old,
                        reason,
                        transaction: None,
                    },
                    append,
                ];
            }
            22..24 if is_open => {
                self.prepared.push(number);
                StoreOperation::Prepare(xid(number))
            }
            choice @ 24..27 => {
                self.prepared.retain(|prepared| *prepared != number);
                let end = if choice == 24 {
                    StoreOperation::Rollback
                } else {
                    StoreOperation::Commit
                };
                end(transaction(number))
            }
            27 => subscribe(number as usize),
            28 if self.random.one_in(3) => {
                StoreOperation::RemoveSubscription(subscription(number as usize))
            }
            29 if self.random.one_in(3) => StoreOperation::RemoveQueue(orders()),
            30..32 => return vec![send(new), put(&number.to_string(), new, Some(new))],
            32 => return vec![delete(&number.to_string())],
            _ => ack(old.0),
        };
        vec![if is_open && self.random.one_in(2) {
            within(number, operation)
        } else {
            operation
        }]
    }
}

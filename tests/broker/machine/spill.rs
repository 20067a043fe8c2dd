//! Randomized tests for spilling messages to temporary storage. While spill writes are in progress,
//! the tests make the broker page out in-flight messages, requeue dispatched messages and move
//! messages to the dead-letter queue, and they commit or roll back transactions.

use std::time::Duration;

use corriere_broker::machine::{Input, RequestId};
use corriere_broker::{BrokerConfig, DestinationLimits};
use corriere_broker_store::StoreError;
use corriere_core::Destination;
use corriere_core::provider::{AcceptorCommand, AckKind, Command, Dispatch};
use proptest::prelude::*;

use super::harness::*;
use super::limits::{limited, with_size};

/// Completes the pending write to temporary storage. Simulates a write failure if the batch has
/// more than `capacity` messages.
pub(crate) fn complete_spill(harness: &mut Harness, capacity: usize) {
    let batch = std::mem::take(&mut harness.spilling);
    if !batch.is_empty() {
        batch
            .iter()
            .skip(capacity)
            .for_each(|(id, _)| drop(harness.spilled.remove(id)));
        let error = (capacity < batch.len()).then(|| "disk full".to_owned());
        harness.step(Input::Spilled {
            written: capacity.min(batch.len()),
            error,
        });
    }
}

fn complete_loads(harness: &mut Harness) {
    for stored in std::mem::take(&mut harness.loads) {
        let message = harness
            .spilled
            .get(&stored)
            .cloned()
            .or_else(|| harness.stored_message(stored));
        harness.step(Input::Loaded {
            messages: vec![(stored, message.ok_or(StoreError::NotFound { stored }))],
        });
    }
}

struct Reader {
    consumer: Consumer,
    inbox: Vec<Dispatch>,
    settled: Vec<u64>,
    /// The response to a poison ack can wait for the message to be paged in.
    acks: Vec<RequestId>,
}

impl Reader {
    fn new(harness: &mut Harness, from: &Destination) -> Self {
        let connection = harness.connect();
        Self {
            consumer: harness.consumer(connection, from, window(4)),
            inbox: Vec::new(),
            settled: Vec::new(),
            acks: Vec::new(),
        }
    }

    fn settle_one(&mut self, harness: &mut Harness, kind: AckKind) {
        self.inbox.extend(harness.received(self.consumer));
        if !self.inbox.is_empty() {
            let dispatch = self.inbox.remove(0);
            self.settled.push(sequence_of(&dispatch));
            let ack = acknowledge(self.consumer, dispatch.number, dispatch.number, kind, None);
            self.acks
                .push(harness.submit(self.consumer.connection, ack));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn messages_spilled_to_disk_are_delivered_once_and_in_order(
        (is_topic, is_persistent, has_own_limit, is_transacted) in any::<(bool, bool, bool, bool)>(),
        steps in prop::collection::vec((0..15, 0..2_usize), 1..150),
    ) {
        let mut harness = Harness::with_paging(BrokerConfig {
            memory_limit: 10_000,
            temp_directory: Some("unused".into()),
            send_timeout: Duration::from_secs(3_600),
            dead_letter_non_persistent: Some(true),
            ..limited(DestinationLimits { memory_limit: has_own_limit.then_some(4_000), ..Default::default() })
        });
        let harness = &mut harness;
        let to = if is_topic { Destination::topic("t").unwrap() } else { queue("q") };
        let dlq = queue(if is_topic { "DLQ.topic.t" } else { "DLQ.q" });
        let mut readers: Vec<_> = (0..=usize::from(is_topic)).map(|_| Reader::new(harness, &to)).collect();
        let (producer, last, mut sent) = (harness.connect(), readers.len() - 1, 0);
        let (mut transaction, mut commits) = (1, Vec::new());
        harness.begin(producer, transaction);
        let mut expected = Vec::new();
        let mut uncommitted = Vec::new();
        for (step, choice) in steps {
            let reader = &mut readers[choice.min(last)];
            match step {
                0..=3 => {
                    sent += 1;
                    let build = if is_persistent { message } else { non_persistent };
                    let message = with_size(build(&to, sent), 100 + choice * 2_500);
                    if is_transacted {
                        harness.send_in(producer, transaction, message);
                        uncommitted.push(sent);
                    } else {
                        harness.send(producer, message);
                        expected.push(sent);
                    }
                }
                4..=6 => complete_spill(harness, usize::MAX),
                7 => complete_spill(harness, choice),
                8 => complete_loads(harness),
                9 => reader.settle_one(harness, AckKind::Standard),
                10 => reader.settle_one(harness, poison()),
                11 => {
                    let Consumer { connection, subscription, .. } = reader.consumer;
                    harness.call_ok(connection, Command::Acceptor(AcceptorCommand::MarkWritten { subscription, number: u64::MAX }));
                }
                12 => harness.advance(Duration::from_secs(1)),
                13 => {
                    let sequences = std::mem::take(&mut uncommitted);
                    if choice == 0 {
                        commits.push((harness.commit(producer, transaction), sequences));
                    } else {
                        harness.roll_back(producer, transaction);
                    }
                    transaction += 1;
                    harness.begin(producer, transaction);
                }
                _ => {
                    harness.close_session(readers[last].consumer);
                    let settled = std::mem::take(&mut readers[last].settled);
                    let acks = std::mem::take(&mut readers[last].acks);
                    readers[last] = Reader { settled, acks, ..Reader::new(harness, &to) };
                }
            }
        }
        commits.push((harness.commit(producer, transaction), uncommitted));
        readers.push(Reader::new(harness, &dlq));
        harness.advance(Duration::from_secs(1));
        for _ in 0..3 * sent {
            complete_spill(harness, usize::MAX);
            complete_loads(harness);
            readers.iter_mut().for_each(|reader| reader.settle_one(harness, AckKind::Standard));
        }
        for (commit, sequences) in commits {
            match harness.outcome(commit) {
                Some(Ok(_)) => expected.extend(sequences),
                // A transaction cannot wait for temporary storage while it holds all the memory.
                Some(Err(error)) => prop_assert!(error.to_string().contains("disk full"), "{error}"),
                None => prop_assert!(false, "the commit of {sequences:?} hangs"),
            }
        }
        for ack in readers.iter().flat_map(|reader| &reader.acks) {
            prop_assert!(matches!(harness.outcome(*ack), Some(Ok(_))), "{ack:?} was not confirmed");
        }
        prop_assert_eq!(&readers[0].settled, &expected);
        prop_assert!(readers[last].settled.is_sorted_by(|a, b| a < b) && harness.quarantined.is_empty());
        prop_assert_eq!((harness.stats(&to).pending, harness.stats(&dlq).pending), (0, 0));
        prop_assert_eq!((harness.machine.memory_used(), harness.spilled.len()), (0, 0));
    }
}

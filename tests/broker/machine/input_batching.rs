//! Tests that the state machine produces the same effects whether it receives inputs in a batch or
//! one at a time.

use std::sync::Arc;

use corriere_broker::machine::{Batch, Effects, Input, RequestId};
use corriere_core::provider::{Ack, AckKind, Command, SendMessage};
use corriere_core::{Message, ProducerId, TransactionId};
use proptest::collection::vec;
use proptest::prelude::*;

use super::harness::{Consumer, Harness, failed, message, non_persistent, poison, queue, window};

/// A randomly generated client request. It may refer to deliveries that do not exist.
#[derive(Clone, Debug)]
enum Request {
    Send {
        is_persistent: bool,
        transaction: Option<u64>,
    },
    Acknowledge {
        consumer: usize,
        number: u64,
        kind: AckKind,
        transaction: Option<u64>,
    },
    MarkDelivered {
        consumer: usize,
        number: u64,
    },
    Begin(u64),
    Commit(u64),
    Rollback(u64),
    Drain {
        consumer: usize,
    },
}

/// The store operations, confirmations and deliveries accumulated over several steps of the state
/// machine.
#[derive(Debug, Default, PartialEq)]
struct Outcome {
    operations: Vec<String>,
    confirmations: Vec<String>,
    deliveries: Vec<String>,
}

/// A broker state machine with two consumers on one queue.
struct Fixture {
    harness: Harness,
    consumers: [Consumer; 2],
}

fn any_request() -> impl Strategy<Value = Request> {
    let transaction = || prop::option::weighted(0.4, 1..3_u64);
    let kind = prop_oneof![4 => Just(AckKind::Standard), 1 => Just(failed()), 1 => Just(poison())];
    prop_oneof![
        6 => (any::<bool>(), transaction())
            .prop_map(|(is_persistent, transaction)| Request::Send { is_persistent, transaction }),
        5 => (0..2_usize, 1..12_u64, kind, transaction()).prop_map(|(consumer, number, kind, transaction)| {
            Request::Acknowledge { consumer, number, kind, transaction }
        }),
        3 => (0..2_usize, 1..12_u64).prop_map(|(consumer, number)| Request::MarkDelivered { consumer, number }),
        2 => (1..3_u64).prop_map(Request::Begin),
        2 => (1..3_u64).prop_map(Request::Commit),
        1 => (1..3_u64).prop_map(Request::Rollback),
        1 => (0..2_usize).prop_map(|consumer| Request::Drain { consumer }),
    ]
}

impl Fixture {
    fn new() -> Self {
        let mut harness = Harness::new();
        let connection = harness.connect();
        let consumers =
            [3, 2].map(|prefetch| harness.consumer(connection, &queue("orders"), window(prefetch)));
        Self { harness, consumers }
    }

    fn command(&self, request: &Request, sent: &Arc<Message>) -> Command {
        let transaction = |number: u64| TransactionId::Local(number);
        match request {
            Request::Send {
                transaction: in_transaction,
                ..
            } => Command::Send(SendMessage {
                producer: ProducerId(1),
                message: Arc::clone(sent),
                transaction: in_transaction.map(transaction),
                timeout: None,
            }),
            Request::Acknowledge {
                consumer,
                number,
                kind,
                transaction: in_transaction,
            } => Command::Acknowledge(Ack {
                subscription: self.consumers[*consumer].subscription,
                first: *number,
                last: *number,
                kind: kind.clone(),
                transaction: in_transaction.map(transaction),
            }),
            Request::MarkDelivered { consumer, number } => Command::MarkDelivered {
                subscription: self.consumers[*consumer].subscription,
                number: *number,
            },
            Request::Begin(number) => Command::Begin {
                transaction: transaction(*number),
            },
            Request::Commit(number) => Command::Commit {
                transaction: transaction(*number),
                one_phase: true,
            },
            Request::Rollback(number) => Command::Rollback {
                transaction: transaction(*number),
                cause: None,
            },
            Request::Drain { consumer } => Command::Drain {
                subscription: self.consumers[*consumer].subscription,
            },
        }
    }

    /// Applies the inputs in a single state machine step if `is_batched` is set, or otherwise in
    /// one step each. Then completes each store batch in a separate step.
    fn apply(&mut self, inputs: Vec<Input>, is_batched: bool) -> Outcome {
        let (now, machine) = (self.harness.now, &mut self.harness.machine);
        let mut outcome = Outcome::default();
        let mut pending_batches = if is_batched {
            outcome.record(machine.step_all(now, inputs))
        } else {
            inputs
                .into_iter()
                .flat_map(|input| outcome.record(machine.step(now, input)))
                .collect()
        };
        while !pending_batches.is_empty() {
            let batch = pending_batches.remove(0);
            pending_batches.extend(outcome.record(machine.step(
                now,
                Input::Stored {
                    batch,
                    outcome: Ok(()),
                },
            )));
        }
        outcome
    }
}

impl Outcome {
    fn record(&mut self, effects: Effects) -> Vec<corriere_broker::machine::BatchId> {
        let mut batches = Vec::new();
        for Batch { id, operations, .. } in effects.store {
            batches.push(id);
            self.operations
                .extend(operations.iter().map(|operation| format!("{operation:?}")));
        }
        self.confirmations.extend(
            effects
                .confirmations
                .iter()
                .map(|response| format!("{response:?}")),
        );
        let deliveries = effects.deliveries.iter().flat_map(|(_, batch)| batch);
        self.deliveries
            .extend(deliveries.map(|dispatch| format!("{dispatch:?}")));
        batches
    }
}

#[test]
fn consecutive_sends_of_one_transaction_share_a_store_batch() {
    let mut fixture = Fixture::new();
    let connection = fixture.consumers[0].connection;
    let sends = [Some(1), Some(1), Some(1), Some(2), None, None, Some(1)].map(|transaction| {
        Request::Send {
            is_persistent: true,
            transaction,
        }
    });
    let mut inputs = Vec::new();
    for (request, number) in [Request::Begin(1), Request::Begin(2)]
        .iter()
        .chain(&sends)
        .zip(1..)
    {
        let command = fixture.command(request, &Arc::new(message(&queue("orders"), number)));
        inputs.push(Input::Command {
            connection,
            request_id: RequestId::ONE_WAY,
            command,
        });
    }

    let effects = fixture
        .harness
        .machine
        .step_all(fixture.harness.now, inputs);
    let sizes: Vec<_> = effects
        .store
        .iter()
        .map(|batch| batch.operations.len())
        .collect();
    assert_eq!(sizes, [3, 1, 1, 1, 1]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn batched_and_unbatched_commands_have_the_same_effects(
        groups in vec(vec((any_request(), any::<bool>()), 1..8), 1..12)
    ) {
        let (mut batched, mut sequential) = (Fixture::new(), Fixture::new());
        let mut number = 0;
        for group in groups {
            let mut inputs = (Vec::new(), Vec::new());
            for (request, is_awaited) in &group {
                number += 1;
                let build = if matches!(request, Request::Send { is_persistent: true, .. }) { message } else { non_persistent };
                let sent = Arc::new(build(&queue("orders"), number));
                let request_id = if *is_awaited { RequestId(1_000 + number) } else { RequestId::ONE_WAY };
                let connection = batched.consumers[0].connection;
                let input = |command| Input::Command { connection, request_id, command };
                inputs.0.push(input(batched.command(request, &sent)));
                inputs.1.push(input(batched.command(request, &sent)));
            }
            prop_assert_eq!(batched.apply(inputs.0, true), sequential.apply(inputs.1, false));
        }
    }
}

//! A broker with one queue, one consumer and one target for all outputs. It counts attempts with
//! the real rule.

use std::collections::BTreeMap;
use std::time::Duration;

use corriere_core::attempts::{Attempts, FailureOutcome};
use corriere_core::internal::JmsErrorInternals;
use corriere_core::provider::{AckKind, CauseKind, ProviderError};
use corriere_core::{JmsError, RedeliveryPolicy};

use super::scenario::{MAX_ATTEMPTS, Scenario};
use super::trace::{Event, Fate, Output, Trace};

pub(super) struct Provider<'a> {
    scenario: &'a Scenario,
    policy: RedeliveryPolicy,
    messages: Vec<Message>,
    transactions: BTreeMap<u64, Transaction>,
    last_transaction: u64,
    /// The number of further outputs that the target takes, if it is limited.
    pub(super) room: Option<u64>,
    pub(super) is_connected: bool,
    pub(super) is_consumer_open: bool,
    pub(super) now: Duration,
    pub(super) trace: Trace,
}

struct Message {
    place: Place,
    attempts: Attempts,
    is_postponed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// In the queue, and available from this time on.
    Queued(Duration),
    /// With the consumer. If its attempt `is_recorded`, a crash counts it.
    Delivered {
        is_recorded: bool,
    },
    Removed,
}

#[derive(Default)]
struct Transaction {
    outputs: Vec<Output>,
    /// The first rejection, which makes the commit fail.
    failure: Option<JmsError>,
}

pub(super) struct Delivery {
    pub(super) message: usize,
    pub(super) is_redelivered: bool,
    pub(super) is_last_attempt: bool,
}

impl<'a> Provider<'a> {
    pub(super) fn new(scenario: &'a Scenario) -> Self {
        let delay = Duration::from_millis(50);
        let policy = RedeliveryPolicy::default()
            .with_initial_delay(delay)
            .with_delay(delay);
        let message = |_| Message {
            place: Place::Queued(Duration::ZERO),
            attempts: Attempts::new(0),
            is_postponed: false,
        };
        Self {
            scenario,
            policy: policy.with_maximum_redeliveries(Some(MAX_ATTEMPTS - 1)),
            messages: scenario.scripts.iter().map(message).collect(),
            transactions: BTreeMap::new(),
            last_transaction: 0,
            room: None,
            is_connected: true,
            is_consumer_open: true,
            now: Duration::ZERO,
            trace: Vec::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages
            .iter()
            .all(|message| message.place == Place::Removed)
    }

    /// Delivers the next message, unless it is a redelivery and `takes_redelivery` is not set.
    pub(super) fn receive(&mut self, takes_redelivery: bool) -> Option<Delivery> {
        let number = self.next_message()?;
        let attempts = &self.messages[number].attempts;
        let is_redelivered = attempts.delivery_count() > 1;
        let is_last_attempt = self.policy.is_exhausted(attempts.failures() + 1);
        if is_redelivered && !takes_redelivery {
            return None;
        }
        self.messages[number].place = Place::Delivered {
            is_recorded: is_redelivered,
        };
        Some(Delivery {
            message: number,
            is_redelivered,
            is_last_attempt,
        })
    }

    /// Returns the first message that is due, and need not follow one that waits for its retry.
    fn next_message(&self) -> Option<usize> {
        let mut waiting_groups = Vec::new();
        for (number, message) in self.messages.iter().enumerate() {
            let Place::Queued(due) = message.place else {
                continue;
            };
            let group = self.scenario.scripts[number].group;
            if waiting_groups.contains(&group) {
                continue;
            }
            if due <= self.now {
                return Some(number);
            }
            if group.is_some() || (self.scenario.setup.orders_ungrouped && !message.is_postponed) {
                waiting_groups.push(group);
            }
        }
        None
    }

    pub(super) fn begin(&mut self) -> u64 {
        self.last_transaction += 1;
        self.transactions
            .insert(self.last_transaction, Transaction::default());
        self.last_transaction
    }

    pub(super) fn send(
        &mut self,
        output: Output,
        transaction: Option<u64>,
    ) -> Result<(), JmsError> {
        self.check_connection()?;
        let result = self.admit(output);
        let Some(transaction) = transaction else {
            return result.map(|()| self.trace.push(Event::Accepted(output)));
        };
        let transaction = self
            .transactions
            .get_mut(&transaction)
            .expect("the transaction is open");
        match &result {
            Ok(()) => transaction.outputs.push(output),
            Err(error) => _ = transaction.failure.get_or_insert_with(|| error.clone()),
        }
        if self.scenario.defers_rejections {
            Ok(())
        } else {
            result
        }
    }

    fn admit(&mut self, output: Output) -> Result<(), JmsError> {
        if output.is_invalid {
            return Err(ProviderError::Security {
                reason: "invalid".to_owned(),
            }
            .into());
        }
        match &mut self.room {
            Some(0) => {
                return Err(ProviderError::QuotaExceeded {
                    reason: "full".to_owned(),
                }
                .into());
            }
            Some(room) => *room -= 1,
            None => {}
        }
        Ok(())
    }

    pub(super) fn commit(&mut self, transaction: u64, acks: &[usize]) -> Result<(), JmsError> {
        self.check_connection()?;
        let Transaction { outputs, failure } = self
            .transactions
            .remove(&transaction)
            .expect("the transaction is open");
        if failure.is_none() || !self.scenario.setup.has_atomic_commits {
            self.trace.extend(outputs.into_iter().map(Event::Accepted));
        }

        let Some(error) = failure else {
            for message in acks {
                self.settle(*message, &AckKind::Standard)?;
            }
            return Ok(());
        };

        if !self.is_consumer_open {
            for message in acks {
                self.fail(*message, CauseKind::Overtaken, Some(Duration::ZERO));
            }
        }

        Err(JmsError::transaction_rolled_back(
            error.to_string(),
            error.is_full(),
        ))
    }

    /// Applies an ack, which has no effect on a message that the consumer does not have.
    pub(super) fn settle(&mut self, message: usize, kind: &AckKind) -> Result<(), JmsError> {
        self.check_connection()?;
        if !matches!(self.messages[message].place, Place::Delivered { .. }) {
            return Ok(());
        }
        match kind {
            AckKind::Standard => self.remove(message, Fate::Acknowledged),
            AckKind::Poison { .. } => self.remove(message, Fate::DeadLettered),
            AckKind::Redelivered { delay, cause } => self.fail(message, cause.kind, *delay),
            other => panic!("a worker has no use for {other:?}"),
        }
        Ok(())
    }

    pub(super) fn delivered(&self) -> Vec<usize> {
        let is_delivered =
            |number: &usize| matches!(self.messages[*number].place, Place::Delivered { .. });
        (0..self.messages.len()).filter(is_delivered).collect()
    }

    /// Returns the unsettled messages with a flag. If the process `has_crashed`, the recorded
    /// attempts count.
    pub(super) fn disconnect(&mut self, has_crashed: bool) {
        for message in self.delivered() {
            let counts = has_crashed
                && self.messages[message].place == Place::Delivered { is_recorded: true };
            self.fail(
                message,
                if counts {
                    CauseKind::Failure
                } else {
                    CauseKind::Overtaken
                },
                Some(Duration::ZERO),
            );
        }
        self.is_connected = false;
    }

    /// Closes the session, which costs each unsettled message an attempt, and opens another.
    pub(super) fn replace_session(&mut self) {
        for message in self.delivered() {
            self.fail(message, CauseKind::Failure, Some(Duration::ZERO));
        }
        self.transactions.clear();
        (self.is_connected, self.is_consumer_open) = (true, true);
        self.trace.push(Event::SessionEnded);
    }

    pub(super) fn check_connection(&self) -> Result<(), JmsError> {
        if self.is_connected {
            Ok(())
        } else {
            Err(ProviderError::ConnectionLost.into())
        }
    }

    fn fail(&mut self, message: usize, kind: CauseKind, delay: Option<Duration>) {
        let outcome = self.messages[message]
            .attempts
            .record_failure(kind, delay, &self.policy, 0);
        let is_counted = !matches!(outcome, FailureOutcome::NotCounted(_));
        self.trace.push(Event::Returned {
            message,
            is_counted,
            kind,
        });
        self.messages[message].is_postponed = kind == CauseKind::Postponed;
        match outcome.delay() {
            Some(delay) => self.messages[message].place = Place::Queued(self.now + delay),
            None => self.remove(message, Fate::DeadLettered),
        }
    }

    fn remove(&mut self, message: usize, fate: Fate) {
        self.messages[message].place = Place::Removed;
        self.trace.push(Event::Removed { message, fate });
    }
}

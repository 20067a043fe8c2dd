//! The consumer workload. Consumers receive messages in every ack mode and forward messages within
//! transactions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use corriere::core::AcknowledgeMode::{Auto, Client, DupsOk, Individual, Transacted};
use corriere::core::{self, Connection, ConsumerOptions, Delivery, JmsError, Session};

use crate::chaos::clients::Workload;
use crate::chaos::oracle::{
    AckState, DeliveryHandle, Link, MessageKey, Oracle, SendSpec, TransactionNumber,
    TransactionStatus,
};
use crate::chaos::plan::ConsumerPlan;
use crate::chaos::producers::{Sender, commit, ignore_resource_exhausted};
use crate::chaos::runner::ChaosRun;
use corriere_tests::random::Random;

/// How long a consumer waits for another message before it settles the messages received so far.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(crate) struct Consumer {
    pub(crate) chaos: Arc<ChaosRun>,
    /// The producer index that identifies this consumer as the sender of the messages it forwards.
    pub(crate) producer: usize,
    pub(crate) plan: ConsumerPlan,
    pub(crate) random: Random,
}

/// An open consumer, together with the state used to verify its redeliveries.
#[derive(Debug)]
struct ActiveConsumer {
    queue: usize,
    consumer: core::Consumer,
    redeliveries: RedeliveryCheck,
}

/// A transaction that the consumer has not yet committed or rolled back.
struct OpenTransaction<'a> {
    session: &'a Session,
    link: &'a Arc<Link>,
    transaction: TransactionNumber,
}

/// A delivery that the consumer has received but not yet settled.
struct Received {
    consumer_index: usize,
    delivery: Delivery,
    handle: DeliveryHandle,
}

impl Workload for Consumer {
    async fn run(&mut self, connection: &Connection, link: &Arc<Link>) -> Result<(), JmsError> {
        let session = connection.create_session(self.plan.mode).await?;
        let mut consumers = self.open_consumers(&session).await?;
        let mut auto_acked = Vec::new();
        // Use short sessions when unsubscribing, so that it happens several times per run.
        let max = if self.plan.unsubscribes { 10 } else { 200 };
        for _ in 0..self.random.between(max / 10, max) {
            if self.is_finished() {
                break;
            }
            let transaction = (self.plan.mode == Transacted).then(|| self.chaos.oracle.begin());
            let received = self.receive(&mut consumers, link, transaction).await?;
            if received.is_empty() {
                continue;
            }
            match (self.plan.mode, transaction) {
                (Transacted, Some(transaction)) => {
                    let open = OpenTransaction {
                        session: &session,
                        link,
                        transaction,
                    };
                    self.end_transaction(&open, &mut consumers, received)
                        .await?;
                }
                (Client, _) => self.acknowledge(&session, &mut consumers, received).await?,
                (Individual, _) => {
                    self.acknowledge_each(&session, &mut consumers, received)
                        .await?;
                }
                (Auto | DupsOk | Transacted, _) => {
                    auto_acked.extend(received.into_iter().map(|item| item.handle));
                    if self.random.one_in(8) {
                        self.flush_acks(connection, &session, &mut auto_acked)
                            .await?;
                    }
                }
            }
        }

        if self.plan.unsubscribes && !self.is_finished() {
            self.unsubscribe(&session, consumers).await?;
        }
        Ok(())
    }

    fn is_finished(&self) -> bool {
        !self.chaos.is_consuming()
    }
}

impl Consumer {
    /// Opens a consumer for each queue in the plan.
    async fn open_consumers(&self, session: &Session) -> Result<Vec<ActiveConsumer>, JmsError> {
        let mut consumers = Vec::new();
        let options = ConsumerOptions::default().with_prefetch(self.plan.prefetch);
        for queue in self.plan.queues.iter().copied() {
            let consumer = match self.chaos.source(queue) {
                (topic, Some(name)) => {
                    let consumer = session
                        .create_durable_consumer_with(topic, name, &options)
                        .await?;
                    self.chaos.oracle.subscribed(queue);
                    consumer
                }
                (destination, None) => session.create_consumer_with(destination, &options).await?,
            };
            consumers.push(ActiveConsumer {
                queue,
                consumer,
                redeliveries: RedeliveryCheck::default(),
            });
        }
        Ok(consumers)
    }

    /// Closes each consumer, waits for a backlog to build up, and then removes the consumer's
    /// durable subscription. This tests that the deleted backlog does not reappear after a restart.
    async fn unsubscribe(
        &mut self,
        session: &Session,
        consumers: Vec<ActiveConsumer>,
    ) -> Result<(), JmsError> {
        for ActiveConsumer {
            queue, consumer, ..
        } in consumers
        {
            consumer.close().await?;
            self.sleep_random(500).await;
            let (oracle, source) = (&self.chaos.oracle, self.chaos.source(queue));
            if let (_, Some(name)) = source {
                oracle.unsubscribing(queue);
                session.unsubscribe(name).await?;
                oracle.unsubscribed(queue);
            }
            self.sleep_random(2_000).await;
        }
        Ok(())
    }

    /// Sleeps for a random time of up to `max` milliseconds.
    async fn sleep_random(&mut self, max: u64) {
        tokio::time::sleep(Duration::from_millis(self.random.between(0, max))).await;
    }

    /// Flushes batched acks and makes a round trip to ensure that the broker has received them.
    async fn flush_acks(
        &self,
        connection: &Connection,
        session: &Session,
        auto_acked: &mut Vec<DeliveryHandle>,
    ) -> Result<(), JmsError> {
        session.acknowledge().await?;
        drop(connection.create_session(Auto).await?);
        self.chaos.oracle.update(auto_acked, AckState::AckFlushed);
        auto_acked.clear();
        Ok(())
    }

    /// Receives up to eight messages, stopping at the first timeout.
    async fn receive(
        &mut self,
        consumers: &mut [ActiveConsumer],
        link: &Arc<Link>,
        transaction: Option<TransactionNumber>,
    ) -> Result<Vec<Received>, JmsError> {
        let oracle = &self.chaos.oracle;
        let outcome = if matches!(self.plan.mode, Auto | DupsOk) {
            AckState::AutoAcked
        } else {
            AckState::Unsettled
        };
        let mut received = Vec::new();
        for turn in 0..self.random.between(1, 8) as usize {
            let consumer_index = turn % consumers.len();
            let item = &mut consumers[consumer_index];
            let Some(delivery) = item.consumer.receive_timeout(RECEIVE_TIMEOUT).await? else {
                break;
            };
            // Do not await before recording the delivery: the future may be cancelled.
            let handle = oracle.record_delivery(link, item.queue, &delivery, outcome, transaction);
            item.redeliveries
                .check(oracle, link, handle, delivery.delivery_count());
            received.push(Received {
                consumer_index,
                delivery,
                handle,
            });
        }
        Ok(received)
    }

    async fn acknowledge(
        &mut self,
        session: &Session,
        consumers: &mut [ActiveConsumer],
        received: Vec<Received>,
    ) -> Result<(), JmsError> {
        let oracle = Arc::clone(&self.chaos.oracle);
        if self.random.one_in(8) {
            return recover(&oracle, session, consumers, &received).await;
        }
        let handle = handles(&received);
        oracle.update(&handle, AckState::Settling);
        match received.last() {
            Some(last) if self.random.one_in(2) => last.delivery.acknowledge().await?,
            _ => session.acknowledge().await?,
        }
        oracle.update(&handle, AckState::Settled);
        Ok(())
    }

    /// Acknowledges messages individually in random order. Occasionally recovers the session
    /// instead, so that the remaining messages are redelivered.
    async fn acknowledge_each(
        &mut self,
        session: &Session,
        consumers: &mut [ActiveConsumer],
        mut received: Vec<Received>,
    ) -> Result<(), JmsError> {
        let oracle = Arc::clone(&self.chaos.oracle);
        self.random.shuffle(&mut received);
        while let Some(item) = received.pop() {
            if self.random.one_in(20) {
                received.push(item);
                return recover(&oracle, session, consumers, &received).await;
            }
            oracle.update(&[item.handle], AckState::Settling);
            item.delivery.acknowledge().await?;
            oracle.update(&[item.handle], AckState::Settled);
        }
        Ok(())
    }

    async fn end_transaction(
        &mut self,
        OpenTransaction {
            session,
            link,
            transaction,
        }: &OpenTransaction<'_>,
        consumers: &mut [ActiveConsumer],
        received: Vec<Received>,
    ) -> Result<(), JmsError> {
        let transaction = *transaction;
        let oracle = Arc::clone(&self.chaos.oracle);
        if let Some(to) = self.plan.forward_to {
            for _ in 0..self.random.between(0, received.len() as u64) {
                let spec = SendSpec {
                    to,
                    is_persistent: true,
                    transaction: Some(transaction),
                    is_ordered: true,
                };
                let sender = Sender {
                    chaos: &self.chaos,
                    session,
                    link,
                    producer: self.producer,
                };
                let sent = sender.send(spec, &mut self.random).await;
                ignore_resource_exhausted(sent)?;
            }
        }

        if self.random.one_in(6) {
            record_release(&oracle, consumers, &received);
            session.rollback().await?;
            oracle.update_transaction(transaction, TransactionStatus::RolledBack);
            oracle.record_released(&handles(&received));
            return Ok(());
        }

        if !commit(&self.chaos, session, transaction).await? {
            record_release(&oracle, consumers, &received);
        }
        Ok(())
    }
}

fn handles(received: &[Received]) -> Vec<DeliveryHandle> {
    received.iter().map(|item| item.handle).collect()
}

/// Calls `Session::recover` so that the broker redelivers the `received` messages, and records
/// their release in the oracle.
async fn recover(
    oracle: &Oracle,
    session: &Session,
    consumers: &mut [ActiveConsumer],
    received: &[Received],
) -> Result<(), JmsError> {
    record_release(oracle, consumers, received);
    session.recover().await?;
    oracle.record_released(&handles(received));
    Ok(())
}

/// Tells the oracle that the `received` messages are being returned to the broker. Each message
/// that has delivery attempts left is added to its consumer's expected redeliveries.
fn record_release(oracle: &Oracle, consumers: &mut [ActiveConsumer], received: &[Received]) {
    oracle.update(&handles(received), AckState::Released);
    for (consumer_index, item) in consumers.iter_mut().enumerate() {
        let released = received.iter().filter(|received| {
            received.consumer_index == consumer_index && !received.handle.is_last_attempt
        });
        item.redeliveries.expect(
            released.map(|received| (received.handle.name, received.delivery.delivery_count())),
        );
    }
}

/// Verifies redelivery after a rollback or recover. The released messages must arrive in order and
/// before any other message, and their delivery counts must have increased.
#[derive(Debug, Default)]
struct RedeliveryCheck {
    /// Maps each message that is awaiting redelivery to its previous delivery count.
    expected: BTreeMap<MessageKey, u32>,
}

impl RedeliveryCheck {
    /// Adds `released` to the expected redeliveries. Messages that were released earlier are still
    /// expected, because the broker keeps them reserved for this consumer.
    fn expect(&mut self, released: impl Iterator<Item = (MessageKey, u32)>) {
        self.expected.extend(released);
    }

    fn check(&mut self, oracle: &Oracle, link: &Link, handle: DeliveryHandle, count: u32) {
        let name = handle.name;
        if self.expected.is_empty() || handle.is_stale {
            return;
        }
        let mut waiting: Vec<MessageKey> = self.expected.keys().copied().collect();
        let Some(before) = self.expected.remove(&name) else {
            if handle.is_last_attempt {
                // A last attempt is repeated if its commit hit a resource limit, which does not
                // count as a failure.
                return;
            }
            self.expected.clear();
            return oracle.violation_for(
                name,
                &format!("was delivered to {link} before its pending redeliveries"),
                &waiting,
            );
        };

        // A message that was marked as possibly delivered has delivery count 2 in both its first
        // and its second attempt.
        if count <= before && (before, count) != (2, 2) {
            oracle.violation_for(
                name,
                &format!("was released by {link} with delivery count {before} and redelivered with {count}"),
                &[],
            );
        }

        waiting.retain(|other| {
            other.producer == name.producer && *other < name && oracle.has_known_order(*other)
        });
        if !waiting.is_empty() && oracle.has_known_order(name) {
            oracle.violation_for(
                name,
                &format!("was redelivered to {link} before an older message"),
                &waiting,
            );
        }
    }
}

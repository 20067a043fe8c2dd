//! Cancels sends, receives, acks, commits and handlers at random. Checks that no message is lost,
//! no message is consumed twice, and transactions stay atomic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use corriere_broker::Broker;
use corriere_broker::internal::DestinationStatsInternals;
use corriere_core::AcknowledgeMode::{self, Auto, Client, Transacted};
use corriere_core::client::run_handler;
use corriere_core::internal::ConsumerInternals;
use corriere_core::provider::{Cause, ProviderError};
use corriere_core::{
    Consumer, Delivery, Destination, JmsError, Message, Release, SendOptions, Session,
};
use tokio::task::{JoinError, JoinSet};

use crate::endurance::support::{Polled, Random, broker, connect, for_seeds, maybe_cancel};

const PRODUCERS: u64 = 3;
const MESSAGES: u64 = 40;
/// The broker's memory limit. Only about 30 messages fit, so producer flow control blocks some
/// sends.
const MEMORY_LIMIT_BYTES: u64 = 16_000;

/// The producer and sequence number, as encoded in the message body.
type MessageKey = (u64, u64);

#[test]
#[ignore = "depends on thread timing; run `cargo xtask soak`"]
fn cancelling_calls_at_random_times_neither_loses_nor_duplicates_messages() {
    for_seeds(60, Duration::from_secs(12), |seed| run(seed, 4));
}

#[test]
#[ignore = "depends on thread timing; run `cargo xtask soak`"]
fn cancelling_calls_at_random_times_does_not_reorder_messages_from_one_producer() {
    for_seeds(30, Duration::from_secs(8), |seed| run(seed, 1));
}

/// Tracks the send and acknowledgement outcome of each message, so that the test can detect losses
/// and duplicates.
#[derive(Debug, Default)]
struct Oracle {
    /// Messages that were sent successfully.
    sent: BTreeSet<MessageKey>,
    /// Messages whose send was cancelled. The broker may or may not have enqueued them.
    in_doubt_sends: BTreeSet<MessageKey>,
    /// The sends of in-doubt transactions, grouped by transaction. Each group must be enqueued
    /// completely or not at all.
    in_doubt_batches: Vec<Vec<MessageKey>>,
    /// Messages acknowledged outside a transaction.
    settled: BTreeSet<MessageKey>,
    /// Messages that were consumed and forwarded in a committed transaction.
    committed: BTreeSet<MessageKey>,
    /// Messages received in a transaction whose commit was cancelled.
    in_doubt_acks: BTreeSet<MessageKey>,
    /// Messages received from the output queue.
    forwarded: BTreeSet<MessageKey>,
    /// The last sequence number received from each producer, used to check the order of first
    /// deliveries. `None` if the test has several consumers, because order is not checked in that
    /// case.
    last_sequences: Option<BTreeMap<u64, u64>>,
}

impl Oracle {
    fn record_delivery(&mut self, delivery: &Delivery) -> MessageKey {
        let key = key_of(delivery);
        let is_settled = self.settled.contains(&key) || self.committed.contains(&key);
        assert!(!is_settled, "{key:?} was redelivered after being settled");
        if let Some(last) = self
            .last_sequences
            .as_mut()
            .filter(|_| delivery.delivery_count() == 1)
        {
            let before = last.insert(key.0, key.1);
            assert!(
                before.is_none_or(|before| before < key.1),
                "{key:?} came after {before:?}"
            );
        }
        key
    }

    fn settle(&mut self, keys: impl IntoIterator<Item = MessageKey>) {
        for key in keys {
            assert!(self.settled.insert(key), "{key:?} was settled twice");
        }
    }
}

fn key_of(message: &Message) -> MessageKey {
    let (producer, number) = message.as_text().unwrap().unwrap().split_once(' ').unwrap();
    (producer.parse().unwrap(), number.parse().unwrap())
}

fn message(key: MessageKey) -> Message {
    Message::from_text(format!("{} {}", key.0, key.1))
}

/// The context of one producer or consumer task.
#[derive(Clone)]
struct Actor {
    broker: Broker,
    oracle: Arc<Mutex<Oracle>>,
    random: Random,
    queue: Destination,
    out: Destination,
    /// The number of running producers.
    producing: Arc<AtomicU64>,
}

async fn run(seed: u64, consumers: u64) {
    let mut random = Random::new(seed);
    let broker = broker(MEMORY_LIMIT_BYTES);
    let oracle: Arc<Mutex<Oracle>> = Arc::default();
    oracle.lock().unwrap().last_sequences = (consumers == 1).then(BTreeMap::new);
    let actor = Actor {
        broker: broker.clone(),
        oracle: Arc::clone(&oracle),
        random: random.fork(),
        queue: Destination::queue("in").unwrap(),
        out: Destination::queue("out").unwrap(),
        producing: Arc::new(AtomicU64::new(PRODUCERS)),
    };
    let new = |random: &mut Random| Actor {
        random: random.fork(),
        ..actor.clone()
    };
    let mut tasks = JoinSet::new();
    for producer in 0..PRODUCERS {
        tasks.spawn(new(&mut random).produce(producer));
    }

    for _ in 0..consumers {
        tasks.spawn(new(&mut random).consume());
    }
    tasks.spawn(new(&mut random).collect());
    while let Some(result) = tasks.join_next().await {
        result.unwrap();
    }
    check(&broker, &actor.queue, &actor.out, &oracle.lock().unwrap());
}

fn check(broker: &Broker, queue: &Destination, out: &Destination, oracle: &Oracle) {
    let all: BTreeSet<MessageKey> = oracle.settled.union(&oracle.forwarded).copied().collect();
    assert_eq!(
        all.len(),
        oracle.settled.len() + oracle.forwarded.len(),
        "a message was both settled and forwarded"
    );
    assert!(
        oracle.sent.is_subset(&all),
        "lost: {:?}",
        oracle.sent.difference(&all)
    );
    assert!(
        oracle.committed.is_subset(&oracle.forwarded),
        "a committed message was not forwarded"
    );

    for key in oracle.forwarded.difference(&oracle.committed) {
        assert!(
            oracle.in_doubt_acks.contains(key),
            "{key:?} was forwarded without a commit"
        );
    }

    let mut possible: BTreeSet<MessageKey> =
        oracle.sent.union(&oracle.in_doubt_sends).copied().collect();
    for batch in &oracle.in_doubt_batches {
        let present = batch.iter().filter(|key| all.contains(key)).count();
        assert!(
            present == 0 || present == batch.len(),
            "partially applied transaction: {batch:?}"
        );
        possible.extend(batch);
    }

    assert!(
        all.is_subset(&possible),
        "received but never sent: {:?}",
        all.difference(&possible)
    );

    for destination in [queue, out] {
        let stats = broker.counts(destination).unwrap_or_default();
        assert!(stats.are_conserved(), "{destination}: {stats:?}");
        assert_eq!(
            (stats.pending, stats.in_flight, stats.dead_lettered),
            (0, 0, 0),
            "{destination}"
        );
        let expected = if destination == queue {
            all.len()
        } else {
            oracle.forwarded.len()
        };
        assert_eq!(
            (stats.enqueued, stats.acknowledged),
            (expected as u64, expected as u64),
            "{destination}"
        );
    }
    assert_eq!(broker.memory_used(), 0);
}

impl Actor {
    fn oracle(&self) -> MutexGuard<'_, Oracle> {
        // Ignore poisoning: the task that panicked reports its own failure.
        self.oracle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn options(&mut self) -> SendOptions {
        SendOptions::default().with_timeout(Duration::from_millis(self.random.below(30)))
    }

    /// Returns whether all messages have been sent and settled.
    fn is_finished(&self) -> bool {
        let is_empty =
            |destination| self.broker.counts(destination).unwrap_or_default().pending == 0;
        // A cancelled send may still be blocked on memory and not yet be in a queue.
        self.producing.load(Ordering::Acquire) == 0
            && is_empty(&self.queue)
            && is_empty(&self.out)
            && self.broker.memory_used() == 0
    }

    /// Opens a session on a new connection. Session creation is cancelled at random and retried
    /// until it completes.
    async fn session(&mut self, mode: AcknowledgeMode) -> Session {
        let connection = connect(&self.broker).await;
        loop {
            if let Polled::Done(session) =
                maybe_cancel(&mut self.random, connection.create_session(mode)).await
            {
                return session.unwrap();
            }
        }
    }

    async fn produce(mut self, producer: u64) {
        let session = self
            .session(if producer.is_multiple_of(2) {
                Auto
            } else {
                Transacted
            })
            .await;
        let mut next = 1;
        while next <= MESSAGES {
            let batch = (1 + self.random.below(4)).min(MESSAGES + 1 - next);
            let keys: Vec<MessageKey> = (next..next + batch)
                .map(|number| (producer, number))
                .collect();
            next += batch;
            if session.is_transacted() {
                while !self.send_batch(&session, &keys).await {}
            } else {
                for key in keys {
                    self.send_one(&session, key).await;
                }
            }
        }
        drop(session);
        self.producing.fetch_sub(1, Ordering::AcqRel);
    }

    async fn send_one(&mut self, session: &Session, key: MessageKey) {
        loop {
            let (message, options) = (message(key), self.options());
            match maybe_cancel(
                &mut self.random,
                session.send(&self.queue, &message, &options),
            )
            .await
            {
                Polled::Done(Ok(_)) => {
                    self.oracle().sent.insert(key);
                    return;
                }
                Polled::Dropped => {
                    self.oracle().in_doubt_sends.insert(key);
                    return;
                }
                Polled::Done(Err(error)) => assert_memory_full(&error),
                Polled::NotStarted => {}
            }
        }
    }

    /// Sends a message in the session's transaction. Returns `false` if the send failed or was
    /// cancelled, in which case the transaction can no longer commit.
    async fn send_transacted(
        &mut self,
        session: &Session,
        to: &Destination,
        key: MessageKey,
    ) -> bool {
        loop {
            let (message, options) = (message(key), self.options());
            match maybe_cancel(&mut self.random, session.send(to, &message, &options)).await {
                Polled::Done(Ok(_)) => return true,
                // An earlier send of the transaction has failed.
                Polled::Done(Err(JmsError::TransactionRolledBack { reason, .. })) => {
                    assert!(reason.contains("memory limit reached"), "{reason}");
                    return false;
                }
                Polled::Done(Err(error)) => {
                    assert_memory_full(&error);
                    return false;
                }
                Polled::Dropped => return false,
                Polled::NotStarted => {}
            }
        }
    }

    /// Tries to commit the transaction and returns whether it committed. Returns `None` if the call
    /// was cancelled and the outcome is in doubt. `can_commit` is `false` if a send in the
    /// transaction failed, in which case the transaction must roll back.
    async fn commit(&mut self, session: &Session, can_commit: bool) -> Option<bool> {
        loop {
            match maybe_cancel(&mut self.random, session.commit()).await {
                Polled::Done(Ok(())) => {
                    assert!(can_commit, "a transaction with a failed send was committed");
                    return Some(true);
                }
                Polled::Done(Err(JmsError::TransactionRolledBack { reason, .. })) => {
                    assert!(!can_commit, "{reason}");
                    return Some(false);
                }
                Polled::Done(Err(error)) => panic!("{error}"),
                Polled::Dropped if can_commit => return None,
                Polled::Dropped => return Some(false),
                Polled::NotStarted => {}
            }
        }
    }

    async fn send_batch(&mut self, session: &Session, keys: &[MessageKey]) -> bool {
        let queue = self.queue.clone();
        let mut can_commit = true;
        for key in keys {
            can_commit &= self.send_transacted(session, &queue, *key).await;
        }
        if self.random.one_in(5)
            && maybe_cancel(&mut self.random, session.rollback())
                .await
                .was_polled()
        {
            return false;
        }
        let outcome = self.commit(session, can_commit).await;
        let mut oracle = self.oracle();
        match outcome {
            Some(true) => oracle.sent.extend(keys),
            None => oracle.in_doubt_batches.push(keys.to_vec()),
            Some(false) => return false,
        }
        true
    }

    async fn consume(mut self) {
        while !self.is_finished() {
            let kind = self.random.below(4);
            let mode = [Auto, Client, Transacted, Auto][kind as usize];
            let session = self.session(mode).await;
            let prefetch = *self.random.pick(&[0, 1, 3, 20]);
            let creation = session.create_consumer_with_prefetch(&self.queue, prefetch);
            let Polled::Done(consumer) = maybe_cancel(&mut self.random, creation).await else {
                continue;
            };
            let consumer = consumer.unwrap();
            let rounds = 1 + self.random.below(30);
            match kind {
                0 => self.receive(&consumer, rounds).await,
                1 => self.acknowledge(&session, &consumer, rounds).await,
                2 => self.forward(&session, &consumer, rounds).await,
                _ => self.handle(&session, &consumer, rounds).await,
            }
            match self.random.below(4) {
                0 => drop(maybe_cancel(&mut self.random, consumer.close()).await),
                1 => drop(maybe_cancel(&mut self.random, session.close()).await),
                2 => drop(maybe_cancel(&mut self.random, session.connection().close()).await),
                _ => {}
            }
        }
    }

    async fn next(&mut self, consumer: &Consumer) -> Option<(Delivery, MessageKey)> {
        let timeout = Duration::from_millis(self.random.below(4));
        let received = match self.random.below(3) {
            0 => maybe_cancel(&mut self.random, consumer.receive_no_wait()).await,
            _ => maybe_cancel(&mut self.random, consumer.receive_timeout(timeout)).await,
        };
        self.record(received)
    }

    fn record(
        &self,
        received: Polled<Result<Option<Delivery>, JmsError>>,
    ) -> Option<(Delivery, MessageKey)> {
        let Polled::Done(delivery) = received else {
            return None;
        };
        let delivery = delivery.unwrap()?;
        let key = self.oracle().record_delivery(&delivery);
        Some((delivery, key))
    }

    async fn receive(&mut self, consumer: &Consumer, rounds: u64) {
        for _ in 0..rounds {
            if let Some((_, key)) = self.next(consumer).await {
                self.oracle().settle([key]);
            }
        }
    }

    async fn acknowledge(&mut self, session: &Session, consumer: &Consumer, rounds: u64) {
        let mut unacked: Vec<(Delivery, MessageKey)> = Vec::new();
        for _ in 0..rounds {
            // In CLIENT mode, dispatch stops while too many messages are unacknowledged.
            unacked.extend(self.next(consumer).await);
            match self.random.below(8) {
                0..=2
                    if maybe_cancel(&mut self.random, session.acknowledge())
                        .await
                        .was_polled() =>
                {
                    self.oracle().settle(unacked.drain(..).map(|(_, key)| key));
                }
                3 if maybe_cancel(&mut self.random, session.recover())
                    .await
                    .was_polled() =>
                {
                    unacked.clear();
                }
                4 if !unacked.is_empty() => {
                    let index = self.random.below(unacked.len() as u64) as usize;
                    let discards = self.random.one_in(2);
                    let release = if discards {
                        Release::Discard
                    } else {
                        redeliver()
                    };
                    let released =
                        maybe_cancel(&mut self.random, unacked[index].0.release(release)).await;
                    if released.was_polled() {
                        let (_, key) = unacked.remove(index);
                        if discards {
                            self.oracle().settle([key]);
                        }
                    }
                }
                _ => {}
            }
        }
    }

    async fn forward(&mut self, session: &Session, consumer: &Consumer, rounds: u64) {
        let out = self.out.clone();
        let mut unacked: Vec<MessageKey> = Vec::new();
        let mut can_commit = true;
        for _ in 0..rounds {
            if let Some((_, key)) = self.next(consumer).await {
                unacked.push(key);
                can_commit &= self.send_transacted(session, &out, key).await;
            }
            match self.random.below(6) {
                0 if maybe_cancel(&mut self.random, session.rollback())
                    .await
                    .was_polled() =>
                {
                    unacked.clear();
                    can_commit = true;
                }
                1..=2 => {
                    // Do not await between the commit and recording its outcome.
                    let outcome = self.commit(session, can_commit).await;
                    let mut oracle = self.oracle();
                    match outcome {
                        Some(true) => oracle.committed.extend(unacked.drain(..)),
                        None => oracle.in_doubt_acks.extend(unacked.drain(..)),
                        Some(false) => unacked.clear(),
                    }
                    can_commit = true;
                }
                _ => {}
            }
        }
    }

    /// Receives messages and spawns a handler task for each message. Some of the tasks are aborted
    /// at random.
    async fn handle(&mut self, session: &Session, consumer: &Consumer, rounds: u64) {
        for _ in 0..rounds {
            let timeout = Duration::from_millis(self.random.below(4));
            let received =
                maybe_cancel(&mut self.random, consumer.receive_unacked_timeout(timeout)).await;
            let Some((delivery, key)) = self.record(received) else {
                continue;
            };
            let (steps, fails) = (self.random.below(3), self.random.one_in(4));
            let settles = Arc::new(AtomicBool::new(false));
            let handler = tokio::spawn({
                let (session, settles) = (session.clone(), Arc::clone(&settles));
                async move {
                    run_handler(&session, async {
                        for _ in 0..steps {
                            tokio::task::yield_now().await;
                        }
                        // There is no cancellation point between here and submitting the ack.
                        settles.store(true, Ordering::SeqCst);
                        if fails {
                            delivery.release(redeliver()).await.unwrap();
                        } else {
                            delivery.acknowledge().await.unwrap();
                        }
                    })
                    .await;
                }
            });
            if self.random.one_in(3) {
                for _ in 0..self.random.below(4) {
                    tokio::task::yield_now().await;
                }
                handler.abort();
            }
            let result = handler.await;
            assert!(
                result.as_ref().err().is_none_or(JoinError::is_cancelled),
                "{result:?}"
            );
            match (settles.load(Ordering::SeqCst), fails) {
                (true, false) => self.oracle().settle([key]),
                (true, true) => {}
                // Drop the session while the message is still unsettled.
                (false, _) => return,
            }
        }
    }

    /// Drains the output queue and asserts that no message was forwarded to it twice.
    async fn collect(mut self) {
        let session = self.session(Auto).await;
        let consumer = session.create_consumer(&self.out).await.unwrap();
        while !self.is_finished() {
            if let Some(delivery) = consumer
                .receive_timeout(Duration::from_millis(2))
                .await
                .unwrap()
            {
                let key = key_of(&delivery);
                assert!(
                    self.oracle().forwarded.insert(key),
                    "{key:?} was forwarded twice"
                );
            }
        }
    }
}

fn redeliver() -> Release {
    Release::Redeliver {
        delay: None,
        cause: Cause::failure("again"),
    }
}

fn assert_memory_full(error: &JmsError) {
    assert!(
        matches!(error, JmsError::Provider(ProviderError::MemoryFull { .. })),
        "{error}"
    );
}

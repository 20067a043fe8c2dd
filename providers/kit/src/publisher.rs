//! Publishes the batches of each destination in order, and waits for the broker to confirm them.
//!
//! A *batch* is one message, or the messages of one transaction. It goes through three stages:
//!
//! 1. It is *queued* behind the earlier batches that it must not overtake.
//! 2. It is *starting* while `Link::publish` runs.
//! 3. It is *in flight* until the broker confirms it, or until it fails.
//!
//! Any number of batches can be in flight at once. A blocked destination does not delay other
//! destinations.

use std::collections::{HashMap, HashSet, VecDeque};
use std::future::ready;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::provider::ProviderError;
use corriere_core::{Destination, ProducerId};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::context::Context;
use crate::driver::{Batch, Confirm, Link};

/// The default for `jms.sendTimeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The minimum time to wait for a publisher confirm. Without this minimum, a short send timeout
/// would also fail sends that the broker is not blocking.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum timeout for a confirm, which keeps the deadline from overflowing.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3_600);
/// How long the kit keeps waiting after a deadline, so that the link can report a more specific
/// error than a timeout.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

type Callback = Box<dyn FnOnce(Result<(), ProviderError>) + Send + Sync>;

/// An encoded message.
pub(crate) struct Outgoing<R> {
    pub(crate) record: R,
    pub(crate) destination: Destination,
    /// The producer, if its earlier batches must be confirmed before this message is published.
    pub(crate) serial_producer: Option<ProducerId>,
}

/// An acknowledgement that commits together with a batch.
///
/// The source task that holds the acknowledged messages encodes the records, and sends them through
/// the channel.
pub(crate) struct PendingAcks<R> {
    pub(crate) source: Destination,
    pub(crate) records: oneshot::Receiver<Vec<R>>,
}

/// A batch whose timeout has not started yet.
struct Job<R> {
    records: Vec<R>,
    acks: Vec<PendingAcks<R>>,
    timeout: Duration,
    is_transaction: bool,
    waiter: Waiter,
}

/// A batch whose timeout has started, and that waits to be passed to the link.
struct Ready<R> {
    batch: Batch<R>,
    acks: Vec<PendingAcks<R>>,
    waiter: Waiter,
}

/// The sender of a batch, who waits for its result.
struct Waiter {
    /// The destinations of the sent messages and of the acknowledged messages. The list is never
    /// empty.
    destinations: Vec<Destination>,
    serial_producer: Option<ProducerId>,
    on_result: Callback,
}

impl Waiter {
    /// Returns the destination to mention in an error.
    fn destination(&self) -> &Destination {
        &self.destinations[0]
    }

    /// Returns the names of the destinations.
    ///
    /// Batches are compared by these names, because a queue and a topic with the same name can be
    /// the same log at the broker.
    fn names(&self) -> impl Iterator<Item = &str> {
        self.destinations.iter().map(Destination::name)
    }
}

/// A handle to the publishing task. The task ends when the handle is dropped and no confirm is
/// outstanding.
pub(crate) struct Publisher<R>(mpsc::UnboundedSender<Job<R>>);

impl<R: Send + 'static> Publisher<R> {
    pub(crate) fn start<L: Link<Record = R>>(context: &Arc<Context>, link: &Arc<L>) -> Self {
        let (sender, jobs) = mpsc::unbounded_channel();
        context.spawn_tracked(run(Arc::clone(context), Arc::clone(link), jobs));
        Self(sender)
    }

    /// Queues a batch. If the connection ends first, `on_result` is dropped without being called.
    pub(crate) fn publish(
        &self,
        messages: Vec<Outgoing<R>>,
        acks: Vec<PendingAcks<R>>,
        timeout: Option<Duration>,
        is_transaction: bool,
        on_result: impl FnOnce(Result<(), ProviderError>) + Send + Sync + 'static,
    ) {
        let targets = messages.iter().map(|message| &message.destination);
        let mut destinations =
            Vec::from_iter(targets.chain(acks.iter().map(|ack| &ack.source)).cloned());
        destinations.dedup();
        if destinations.is_empty() {
            return on_result(Ok(()));
        }

        let serial_producer = messages.first().and_then(|first| first.serial_producer);
        let timeout = timeout
            .unwrap_or(DEFAULT_TIMEOUT)
            .clamp(MIN_TIMEOUT, MAX_TIMEOUT);
        let waiter = Waiter {
            destinations,
            serial_producer,
            on_result: Box::new(on_result),
        };
        let records = messages.into_iter().map(|message| message.record).collect();
        let _ = self.0.send(Job {
            records,
            acks,
            timeout,
            is_transaction,
            waiter,
        });
    }
}

/// The batches that the link has not seen yet.
struct Queue<R> {
    ready: VecDeque<Ready<R>>,
    /// The batches that wait until their producer's previous batch is confirmed. A serial producer
    /// has an entry for as long as it has an unconfirmed batch.
    held: HashMap<ProducerId, VecDeque<Job<R>>>,
    /// The names of the destinations for which the link is still starting a batch, for example to
    /// create a topic.
    starting: HashSet<String>,
    /// The batches that wait because they would overtake a starting batch, or another deferred
    /// batch.
    deferred: Vec<Ready<R>>,
    /// The names of the destinations of the `deferred` batches.
    deferred_names: HashSet<String>,
}

impl<R> Queue<R> {
    fn new() -> Self {
        Self {
            ready: VecDeque::new(),
            held: HashMap::new(),
            starting: HashSet::new(),
            deferred: Vec::new(),
            deferred_names: HashSet::new(),
        }
    }

    /// Returns the next batch that can be passed to the link.
    ///
    /// A batch is deferred instead if it shares a destination with an earlier batch that has not
    /// finished starting.
    fn pop(&mut self) -> Option<Ready<R>> {
        while let Some(next) = self.ready.pop_front() {
            if !next
                .waiter
                .names()
                .any(|name| self.starting.contains(name) || self.deferred_names.contains(name))
            {
                return Some(next);
            }

            self.deferred_names
                .extend(next.waiter.names().map(str::to_owned));
            self.deferred.push(next);
        }
        None
    }

    /// Resumes the batches that have waited for the batch of `waiter` to start.
    fn on_started(&mut self, waiter: &Waiter) {
        for name in waiter.names() {
            self.starting.remove(name);
        }
        self.deferred_names.clear();
        while let Some(next) = self.deferred.pop() {
            self.ready.push_front(next);
        }
    }

    fn push(&mut self, job: Job<R>) {
        if let Some(producer) = job.waiter.serial_producer {
            if let Some(held) = self.held.get_mut(&producer) {
                return held.push_back(job);
            }
            self.held.insert(producer, VecDeque::new());
        }
        self.make_ready(job);
    }

    fn make_ready(
        &mut self,
        Job {
            records,
            acks,
            timeout,
            is_transaction,
            waiter,
        }: Job<R>,
    ) {
        let batch = Batch {
            records,
            deadline: Instant::now() + timeout,
            is_transaction,
        };
        self.ready.push_back(Ready {
            batch,
            acks,
            waiter,
        });
    }

    /// Reports the result of a batch, and lets its producer continue.
    fn complete(&mut self, waiter: Waiter, result: Result<(), ProviderError>) {
        let is_blocked = result.as_ref().is_err_and(ProviderError::is_full);
        let destination = waiter.destination().clone();
        (waiter.on_result)(result);

        let Some(producer) = waiter.serial_producer else {
            return;
        };
        let mut held = self.held.remove(&producer).unwrap_or_default();
        if is_blocked {
            // Fail the producer's other batches for the blocked destination. They would otherwise
            // overtake the sender's retry, or time out one after the other.
            for job in take(&mut held) {
                if *job.waiter.destination() == destination {
                    let reason = "the producer's previous message was not accepted".to_owned();
                    (job.waiter.on_result)(Err(exhausted(&destination, reason)));
                } else {
                    held.push_back(job);
                }
            }
        }

        if let Some(next) = held.pop_front() {
            self.held.insert(producer, held);
            self.make_ready(next);
        }
    }
}

/// Runs the publishing task, until its handle is dropped and every batch has completed.
async fn run<L: Link>(
    context: Arc<Context>,
    link: Arc<L>,
    mut jobs: mpsc::UnboundedReceiver<Job<L::Record>>,
) {
    let mut queue = Queue::new();
    let mut starting = FuturesUnordered::new();
    let mut in_flight = FuturesUnordered::new();

    loop {
        while let Some(next) = queue.pop() {
            let destinations = next.waiter.destinations.clone();
            let mut attempt = Box::pin(start(context.broker, &*link, next));
            if let Some(started) = attempt.as_mut().now_or_never() {
                in_flight.push(wait::<L>(&context, started));
            } else {
                queue
                    .starting
                    .extend(destinations.iter().map(|it| it.name().to_owned()));
                starting.push(attempt);
            }
        }

        tokio::select! {
            biased;
            Some(started) = starting.next() => {
                queue.on_started(&started.waiter);
                in_flight.push(wait::<L>(&context, started));
            }
            // Starting the waiting batches back to back lets the link put them into one request.
            Some(job) = jobs.recv() => queue.push(job),
            Some((waiter, result)) = in_flight.next() => queue.complete(waiter, result),
            else => return,
        }
    }
}

/// A batch that later batches can no longer overtake.
struct Started {
    confirm: Confirm,
    deadline: Instant,
    waiter: Waiter,
}

/// Passes a batch to the link. An error or a timeout becomes a confirm that fails at once.
async fn start<L: Link>(
    broker: &'static str,
    link: &L,
    Ready {
        batch,
        acks,
        waiter,
    }: Ready<L::Record>,
) -> Started {
    let deadline = batch.deadline + GRACE_PERIOD;
    let confirm: Confirm = match timeout_at(deadline, publish(link, batch, acks)).await {
        Ok(Ok(confirm)) => confirm,
        Ok(Err(error)) => Box::pin(ready(Err(error))),
        Err(_) => Box::pin(ready(Err(timed_out(broker, waiter.destination())))),
    };
    Started {
        confirm,
        deadline,
        waiter,
    }
}

async fn publish<L: Link>(
    link: &L,
    mut batch: Batch<L::Record>,
    acks: Vec<PendingAcks<L::Record>>,
) -> Result<Confirm, ProviderError> {
    for ack in acks {
        batch.records.extend(
            ack.records
                .await
                .map_err(|_| ProviderError::ConnectionLost)?,
        );
    }

    if batch.records.is_empty() {
        return Ok(Box::pin(ready(Ok(()))));
    }
    link.publish(batch).await
}

/// Waits for the confirm of a started batch, and returns the result with the batch's sender.
async fn wait<L: Link>(context: &Context, started: Started) -> (Waiter, Result<(), ProviderError>) {
    let Started {
        mut confirm,
        deadline,
        waiter,
    } = started;
    let result = match timeout_at(deadline, &mut confirm).await {
        Ok(result) => result,
        // Keep waiting, because a timeout error would tell the sender that the transaction was
        // rolled back, although it may still commit.
        Err(_) if L::HAS_ATOMIC_COMMITS => confirm.await,
        Err(_) => Err(timed_out(context.broker, waiter.destination())),
    };

    if let Err(error) = &result {
        context.observe(error);
    }
    (waiter, result)
}

fn timed_out(broker: &str, destination: &Destination) -> ProviderError {
    let reason = format!(
        "{broker} did not confirm the message within the send timeout, but may still deliver it"
    );
    exhausted(destination, reason)
}

fn exhausted(destination: &Destination, reason: String) -> ProviderError {
    ProviderError::ResourceExhausted {
        message_id: "a message".to_owned(),
        destination: destination.to_string(),
        reason,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serial_producer_waits_for_its_batch_and_sends_nothing_more_to_a_blocked_destination() {
        let mut queue = Queue::new();
        for (producer, text) in [(1, "a1"), (1, "a2"), (1, "b1"), (2, "a3")] {
            let waiter = Waiter {
                destinations: vec![Destination::queue(&text[..1]).unwrap()],
                serial_producer: Some(ProducerId(producer)),
                on_result: Box::new(|result| assert!(result.unwrap_err().is_full())),
            };
            let records = vec![text];
            let acks = Vec::new();
            queue.push(Job {
                records,
                acks,
                timeout: MIN_TIMEOUT,
                is_transaction: false,
                waiter,
            });
        }

        let first = queue.ready.pop_front().unwrap().waiter;
        let error = timed_out("Test", first.destination());
        queue.complete(first, Err(error));
        assert_eq!(
            Vec::from_iter(queue.ready.iter().map(|next| next.batch.records[0])),
            ["a3", "b1"]
        );
    }

    #[test]
    fn batch_waits_only_for_earlier_ones_that_share_a_destination() {
        let waiter = |names: &str| Waiter {
            destinations: names
                .split(' ')
                .map(|name| Destination::queue(name).unwrap())
                .collect(),
            serial_producer: None,
            on_result: Box::new(drop),
        };
        let mut queue = Queue::new();
        queue.starting.insert("a".to_owned());
        for names in ["a b", "b", "c", "a"] {
            let waiter = waiter(names);
            queue.push(Job {
                records: vec![names],
                acks: Vec::new(),
                timeout: MIN_TIMEOUT,
                is_transaction: false,
                waiter,
            });
        }

        let pop_all = |queue: &mut Queue<_>| {
            Vec::from_iter(std::iter::from_fn(|| Some(queue.pop()?.batch.records[0])))
        };
        assert_eq!(pop_all(&mut queue), ["c"]);
        queue.on_started(&waiter("a"));
        assert_eq!(pop_all(&mut queue), ["a b", "b", "a"]);
    }
}

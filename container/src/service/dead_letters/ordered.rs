//! Dead letters in queues that can be consumed but not browsed. These are the queues of Kafka, NATS
//! and RabbitMQ.
//!
//! Such a queue can also contain other listeners' letters. On Kafka, each listener reads the queue
//! with a consumer group of its own, and skips the other listeners' letters. On NATS and RabbitMQ,
//! a listener must keep those letters unacknowledged, and give them back when it is done.
//!
//! RabbitMQ can drop a message that is given back too often. A queue with such a delivery limit
//! must therefore belong to one listener.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use corriere_core::internal::{
    ConnectionFactoryInternals, ConnectionInternals, ConsumerInternals, DestinationRoutingInternals,
};
use corriere_core::provider::{Cursor, ProviderError, StartPosition};
use corriere_core::{
    AcknowledgeMode, Connection, Consumer, Destination, JmsError, Message, Timestamp, dead_letter,
};
use parking_lot::Mutex;

use super::error::{Problem, Result};
use super::model::{Access, Filter, LetterCounts};
use super::owner::Owner;
use super::source::{
    HeldLetter, LetterSource, ReadOutcome, Reader, Visitor, consumer_options, send_back,
};
use crate::service::source::MAX_PAGE_BYTES;

pub(super) const ADVICE: &str = "the broker cannot be browsed, so the letters can only be counted, and retried or deleted \
    from the oldest on; to list, group and edit them, set `collect_dead_letters = true` in `[data_sources.NAME]`";

/// The maximum number of letters that a reader keeps unacknowledged in order to reach the letters
/// behind them.
const MAX_PASSED_LETTERS: usize = 1_000;
const MAX_PASSED_BYTES: usize = 64 << 20;

/// The queues that a listener has found unsafe to read. The listener does not try again, because
/// each try can count against the delivery limit of another listener's letter.
pub(super) type SharedQueues = Arc<Mutex<HashSet<(&'static str, Destination)>>>;

pub(super) struct Ordered {
    pub(super) owner: Arc<Owner>,
    pub(super) connection: Connection,
    pub(super) shared_queues: SharedQueues,
}

impl Ordered {
    /// Returns the consumer group that reads the letters. Its name begins with the name of the
    /// listener's own group, so one prefixed ACL can cover both groups.
    fn group(&self) -> Option<Arc<str>> {
        let group = self.owner.log_group.as_ref()?;
        Some(format!("{group}.dlq.{}", self.owner.id).into())
    }

    async fn count(&self, queue: &Destination, group: Option<Arc<str>>) -> Result<u64> {
        Ok(self.connection.count(queue, group).await?)
    }

    /// Counts the letters in the queue of a former topic, on which the user may have lost the
    /// permission.
    async fn count_former(&self, queue: &Destination) -> Result<u64> {
        match self.connection.count(queue, None).await {
            Err(JmsError::Provider(ProviderError::Security { .. })) => Ok(0),
            counted => Ok(counted?),
        }
    }

    /// Returns a reader for the listener's current queue.
    fn reader(&self, action: &str) -> Result<OrderedReader> {
        // Kafka, NATS and RabbitMQ have no composite destinations, so a listener has one
        // dead-letter queue.
        let [queue] = self.owner.queues.as_slice() else {
            return Err(Problem::Refused(
                "the letters are not in one queue; set `dead_letter_queue`".to_owned(),
            ));
        };
        if self
            .shared_queues
            .lock()
            .contains(&(self.owner.id, queue.clone()))
        {
            return Err(Problem::Shared(queue.clone()));
        }
        Ok(self.reader_of(queue, action))
    }

    fn reader_of(&self, queue: &Destination, action: &str) -> OrderedReader {
        let mut cursor = Cursor::default();
        if let Some(group) = self.group() {
            cursor = cursor.with_group(group).with_start(StartPosition::Earliest);
            cursor.is_permanent = true;
        }

        OrderedReader {
            owner: Arc::clone(&self.owner),
            action: action.to_owned(),
            queue: queue.clone(),
            is_former: self.owner.former.queues.contains(queue),
            cursor,
            consumer: None,
            unread: 0,
            started_at: None,
            passed: 0,
            passed_bytes: 0,
            has_foreign: false,
            has_limited_returns: false,
            shared_queues: Arc::clone(&self.shared_queues),
        }
    }
}

#[async_trait]
impl LetterSource for Ordered {
    fn access(&self) -> Access {
        Access::Ordered
    }

    async fn count_letters(&self) -> Result<LetterCounts> {
        let mut count = 0;
        for queue in &self.owner.former.queues {
            count += self.count_former(queue).await?;
        }
        for queue in &self.owner.queues {
            count += self.count(queue, self.group()).await?;
        }
        Ok(LetterCounts {
            count,
            is_complete: true,
            groups: Vec::new(),
        })
    }

    async fn visit(&self, _filter: &Filter, _after: u64, _visit: &mut Visitor<'_>) -> Result<bool> {
        Err(Problem::Refused(ADVICE.to_owned()))
    }

    async fn open(&self, filter: Filter, action: &str) -> Result<Box<dyn Reader>> {
        let Filter::All = filter else {
            return Err(Problem::Refused(ADVICE.to_owned()));
        };
        let mut reader = self.reader(action)?;
        reader.unread = self.count(&reader.queue, self.group()).await?;
        reader.started_at = reader.has_own_group().then(|| self.owner.clock.now());

        let mut readers = Vec::new();
        for queue in &self.owner.former.queues {
            let mut former = self.reader_of(queue, action);
            former.unread = self.count_former(queue).await?;
            readers.push(former);
        }
        readers.push(reader);
        Ok(Box::new(ReaderChain { readers, next: 0 }))
    }

    async fn keep_position(&self) -> Result<()> {
        let mut reader = self.reader("")?;
        // Join the group only if the topic has records. Counting without a group includes the
        // records that were already consumed. If the topic does not exist, there is no offset to
        // preserve, and subscribing must not create the topic.
        if self.count(&reader.queue, None).await? > 0 {
            let consumer = reader.subscribe().await?;
            // A receive waits until the consumer has joined its group.
            consumer.receive_unacked_timeout(Duration::ZERO).await?;
            consumer.session().connection().close().await?;
        }
        Ok(())
    }
}

/// Reads the queues of the listener's former topics, and then its current queue.
struct ReaderChain {
    readers: Vec<OrderedReader>,
    /// The index of the first reader that can have further letters.
    next: usize,
}

#[async_trait]
impl Reader for ReaderChain {
    async fn take(&mut self, limit: usize) -> Result<Vec<Box<dyn HeldLetter>>> {
        while let Some(reader) = self.readers.get_mut(self.next) {
            let taken = reader.take(limit).await;
            match taken {
                Ok(page) if page.is_empty() => {}
                // A former queue that is unsafe to read must not block the current queue. Its
                // letters are reported as unseen.
                Err(Problem::Shared(_)) if reader.is_former => {}
                result => return result,
            }
            self.next += 1;
        }
        Ok(Vec::new())
    }

    fn has_limited_returns(&self) -> bool {
        self.readers.iter().any(Reader::has_limited_returns)
    }

    async fn close(self: Box<Self>) -> ReadOutcome {
        let mut total = ReadOutcome::default();
        for reader in self.readers {
            let outcome = Box::new(reader).close().await;
            total.has_unseen |= outcome.has_unseen;
            total.has_returned_foreign |= outcome.has_returned_foreign;
            total.is_obstructed |= outcome.is_obstructed;
        }
        total
    }
}

struct OrderedReader {
    owner: Arc<Owner>,
    action: String,
    queue: Destination,
    /// Whether `queue` belongs to a former topic. `owns_dead_letter_queue` does not apply to it.
    is_former: bool,
    cursor: Cursor,
    /// The consumer, which is opened only if there are letters, because opening it can create the
    /// queue.
    consumer: Option<Consumer>,
    /// The number of letters that were in the queue when the reader was opened, and have not been
    /// received yet.
    unread: u64,
    /// The time at which the reader was opened, if the queue has partitions.
    ///
    /// This time is used to recognize letters that were added later. The order of arrival is not
    /// enough, because new letters from one partition can arrive before old letters from another.
    started_at: Option<Timestamp>,
    /// The number of letters that the reader has skipped and keeps unacknowledged.
    passed: usize,
    passed_bytes: usize,
    has_foreign: bool,
    has_limited_returns: bool,
    shared_queues: SharedQueues,
}

impl OrderedReader {
    fn can_pass_more(&self) -> bool {
        self.passed < MAX_PASSED_LETTERS && self.passed_bytes < MAX_PASSED_BYTES
    }

    fn has_own_group(&self) -> bool {
        self.cursor.group.is_some()
    }

    async fn subscribe(&mut self) -> Result<Consumer> {
        let connection = self.owner.factory.create_connection().await?;
        connection.start()?;
        let session = connection
            .create_session(AcknowledgeMode::Individual)
            .await?;
        let options = consumer_options().with_cursor(self.cursor.clone());

        if self.owner.factory.profile().limits_returns {
            let mut harmless = options.clone();
            harmless.subscription.needs_free_returns = true;
            match session.create_consumer_with(&self.queue, &harmless).await {
                Err(JmsError::Provider(ProviderError::InvalidDestination { .. })) => {}
                opened => return Ok(opened?),
            }
            if !self.owner.owns_queues || self.is_former {
                return Err(self.refuse_queue());
            }
            self.has_limited_returns = true;
        }

        Ok(session.create_consumer_with(&self.queue, &options).await?)
    }

    fn refuse_queue(&self) -> Problem {
        self.shared_queues
            .lock()
            .insert((self.owner.id, self.queue.clone()));
        Problem::Shared(self.queue.clone())
    }

    fn owns(&self, letter: &Message) -> bool {
        if self.owner.claims_queues && !self.has_own_group() && !self.is_former {
            return true;
        }
        // Some letters do not record their original destination: either the message was too large
        // to add that information, or the broker dead-lettered the message itself. The name of the
        // dead-letter queue then has to identify the owner.
        let is_from_own_queue = !self.has_own_group()
            && !self.owner.destination.is_topic()
            && letter.original_destination().is_none()
            && self
                .owner
                .destination
                .default_dead_letter_queue()
                .is_ok_and(|queue| queue == self.queue);
        is_from_own_queue || self.owner.owns(letter)
    }
}

#[async_trait]
impl Reader for OrderedReader {
    async fn take(&mut self, limit: usize) -> Result<Vec<Box<dyn HeldLetter>>> {
        if self.consumer.is_none() && self.unread > 0 {
            self.consumer = Some(self.subscribe().await?);
        }

        let mut page = Vec::<Box<dyn HeldLetter>>::new();
        let mut bytes = 0;
        while let Some(consumer) = &self.consumer
            && self.unread > 0
            && page.len() < limit
            && bytes < MAX_PAGE_BYTES
            && self.can_pass_more()
        {
            let Some(delivery) = consumer.receive_unacked_timeout(Duration::ZERO).await? else {
                break;
            };

            let is_new = dead_letter::is_from(&delivery, &self.action)
                || self
                    .started_at
                    .is_some_and(|start| dead_letter::failed_at(&delivery) > Some(start));
            if !is_new {
                self.unread -= 1;
                if self.owns(&delivery) {
                    bytes += delivery.size();
                    page.push(Box::new(delivery));
                    continue;
                }
                if self.has_own_group() {
                    // Another service's listener with the same id shares this group. Resend its
                    // letter, which the offset is about to pass.
                    if self.owner.belongs_to_other_service(&delivery) {
                        send_back(delivery.session(), delivery.message().clone()).await?;
                        self.has_foreign = true;
                    }
                    delivery.acknowledge().await?;
                    continue;
                }
                if self.has_limited_returns {
                    return Err(self.refuse_queue());
                }
                self.has_foreign = true;
            }

            self.passed += 1;
            self.passed_bytes += delivery.size();
        }

        Ok(page)
    }

    fn has_limited_returns(&self) -> bool {
        self.has_limited_returns
    }

    async fn close(self: Box<Self>) -> ReadOutcome {
        if let Some(consumer) = &self.consumer
            && let Err(error) = consumer.session().connection().close().await
        {
            tracing::warn!(%error, "cannot close the consumer of a dead-letter queue; its letters may return");
        }
        ReadOutcome {
            skipped: 0,
            has_unseen: self.unread > 0,
            has_returned_foreign: self.has_foreign,
            is_obstructed: self.unread > 0 && !self.can_pass_more(),
        }
    }
}

//! Dead letters in queues that can be browsed: on Corriere's broker, ActiveMQ and PostgreSQL.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use corriere_core::internal::{ConnectionInternals, ConsumerInternals};
use corriere_core::provider::{Capability, ProviderError};
use corriere_core::{
    AcknowledgeMode, Connection, Consumer, Destination, JmsError, Message, QueueBrowser, Selector,
    Session, dead_letter,
};
use tokio::time::{Instant, sleep};

use super::error::{Problem, Result};
use super::model::{Access, CauseGroup, Filter, LetterCounts};
use super::owner::Owner;
use super::source::{
    HeldLetter, LetterSource, ReadOutcome, Reader, Visitor, consumer_options, remove_each,
    send_back,
};
use crate::internal::CauseGroupInternals;
use crate::service::source::{
    ACTIVEMQ_BROWSE_LIMIT, MAX_PAGE_BYTES, select_by_ids, selector_literal,
};

const MAX_COUNTED_LETTERS: u64 = 50_000;
/// The number of dead letters that are counted even after the time limit has passed.
///
/// A minimum is needed because the most recent failures are at the end of the queue, which a slow
/// broker might not reach in time. The minimum is also met once the letters add up to
/// `MAX_PAGE_BYTES`.
const MIN_COUNTED_LETTERS: u64 = 20_000;
const MAX_COUNTING_TIME: Duration = Duration::from_millis(500);
/// How long to wait for the broker to deliver a dead letter that was found by browsing.
const DELIVERY_WAIT: Duration = Duration::from_secs(3);
const DELIVERY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A page ends when its message ids reach this total length. The limit keeps the selector for the
/// page short.
const MAX_SELECTOR_BYTES: usize = 16 * 1024;

pub(super) struct BrowsedLetters {
    pub(super) owner: Arc<Owner>,
    pub(super) connection: Connection,
}

#[async_trait]
impl LetterSource for BrowsedLetters {
    fn access(&self) -> Access {
        Access::Full
    }

    async fn count_letters(&self) -> Result<LetterCounts> {
        let mut scan = Scan::begin(&self.connection, &self.owner).await?;
        let mut groups = HashMap::<String, CauseGroup>::new();
        let deadline = Instant::now() + MAX_COUNTING_TIME;
        let mut bytes = 0;
        let mut is_complete = true;

        while let Some(letter) = scan.next().await? {
            let has_minimum = scan.position > MIN_COUNTED_LETTERS || bytes >= MAX_PAGE_BYTES;
            if scan.position > MAX_COUNTED_LETTERS || (has_minimum && Instant::now() >= deadline) {
                is_complete = false;
                break;
            }

            bytes += letter.size();
            if self.owner.owns(&letter) {
                let entry = groups.entry(dead_letter::cause_group(&letter));
                let group =
                    entry.or_insert_with_key(|cause| CauseGroup::new(cause.clone(), 0, None));
                group.messages += 1;
                group.last_failed_at = group.last_failed_at.max(dead_letter::failed_at(&letter));
            }
        }

        let mut groups = Vec::from_iter(groups.into_values());
        groups.sort_by_cached_key(|group| (Reverse(group.messages), group.cause.clone()));
        let count = groups.iter().map(|group| group.messages).sum();
        groups.truncate(CauseGroup::LIMIT);
        Ok(LetterCounts {
            count,
            is_complete: is_complete && !scan.is_truncated,
            groups,
        })
    }

    async fn visit(&self, filter: &Filter, after: u64, visit: &mut Visitor<'_>) -> Result<bool> {
        let mut scan = Scan::begin(&self.connection, &self.owner).await?;
        while let Some(letter) = scan.next().await? {
            if scan.position > after
                && is_selected(&self.owner, filter, &letter)
                && !visit(scan.position, id_of(&self.owner, &letter), &letter)
            {
                break;
            }
        }
        Ok(scan.is_truncated)
    }

    async fn open(&self, filter: Filter, action: &str) -> Result<Box<dyn Reader>> {
        let mut factory = self.owner.factory.clone();
        // PostgreSQL cannot deliver specific messages on request, so the letters are removed by
        // their position instead. A client id serves as a lock against other actions, because only
        // one connection at a time can use that id.
        let is_by_position = self
            .connection
            .capabilities()
            .has(Capability::RemoveBrowsed);
        if is_by_position {
            let name = format!("dead-letters {}", self.owner.key());
            factory = factory.with_client_id(&name[..name.floor_char_boundary(1_000)]);
        }

        let connection = match factory.create_connection().await {
            Err(JmsError::Provider(ProviderError::ClientIdInUse { .. })) => {
                return Err(Problem::Busy);
            }
            connection => connection?,
        };
        connection.start()?;

        Ok(Box::new(BrowsedReader {
            scan: Scan::begin(&connection, &self.owner).await?,
            owner: Arc::clone(&self.owner),
            filter,
            action: action.to_owned(),
            is_by_position,
            consumer: None,
            ahead: None,
            has_taken: false,
            seen: HashSet::new(),
            seen_before: HashSet::new(),
            skipped: 0,
        }))
    }
}

/// Returns an id for `letter`. If the same message is dead-lettered twice, the two letters get
/// different ids.
fn id_of(owner: &Owner, letter: &Message) -> String {
    let id = letter
        .headers()
        .message_id
        .as_ref()
        .map_or_default(ToString::to_string);
    let time = dead_letter::failed_at(letter).unwrap_or_default().0;
    match letter.original_destination() {
        // One send can reach several of the listener's destinations, and fail in them at once.
        Some(origin) if !owner.destination.is_physical() => format!("{id}@{time}@{origin}"),
        _ => format!("{id}@{time}"),
    }
}

fn is_selected(owner: &Owner, filter: &Filter, letter: &Message) -> bool {
    owner.owns(letter)
        && match filter {
            Filter::All => true,
            Filter::Cause(cause) => dead_letter::cause_group(letter) == *cause,
            Filter::Ids(ids) => ids.contains(&id_of(owner, letter)),
        }
}

/// Reads a listener's dead-letter queues one after the other.
struct Scan {
    session: Session,
    /// The queues that are still to be read, in reverse order.
    queues: Vec<Destination>,
    /// The open browser, and the number of messages that it has returned.
    browser: Option<(QueueBrowser, u64)>,
    /// The number of messages that have been returned.
    position: u64,
    /// Whether the broker has let the user browse any of the queues.
    has_access: bool,
    /// Whether the broker may have stopped listing a queue before its end.
    is_truncated: bool,
}

impl Scan {
    async fn begin(connection: &Connection, owner: &Owner) -> Result<Self> {
        Ok(Self {
            session: connection
                .create_session(AcknowledgeMode::Individual)
                .await?,
            queues: owner.queues_on(connection).into_iter().rev().collect(),
            browser: None,
            position: 0,
            has_access: false,
            is_truncated: false,
        })
    }

    fn is_on_activemq(&self) -> bool {
        let capabilities = self.session.connection().capabilities();
        !capabilities.has(Capability::RemoveBrowsed)
            && !capabilities.has(Capability::BrokerRedelivery)
    }

    async fn next(&mut self) -> Result<Option<Message>> {
        loop {
            if let Some((browser, count)) = &mut self.browser {
                if let Some(message) = browser.next().await? {
                    *count += 1;
                    self.position += 1;
                    // Buffered messages arrive without yielding to the runtime, so a long scan
                    // would starve other tasks.
                    tokio::task::coop::consume_budget().await;
                    return Ok(Some(message));
                }

                let has_reached_limit = *count >= ACTIVEMQ_BROWSE_LIMIT;
                self.is_truncated |= has_reached_limit && self.is_on_activemq();
                self.browser = None;
            }

            let Some(queue) = self.queues.pop() else {
                return Ok(None);
            };
            match self.session.create_browser(&queue).await {
                Ok(browser) => {
                    self.browser = Some((browser, 0));
                    self.has_access = true;
                }
                // Tolerate a permission error. The broker may use only some of the possible
                // dead-letter queues, and the broker user needs no permission for the others.
                Err(JmsError::Provider(ProviderError::Security { .. }))
                    if self.has_access || !self.queues.is_empty() => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

struct BrowsedReader {
    owner: Arc<Owner>,
    filter: Filter,
    action: String,
    scan: Scan,
    is_by_position: bool,
    /// The consumer that holds the current page.
    consumer: Option<(Session, Consumer)>,
    /// A selected letter that is saved for the next page, because it comes from a different queue
    /// than the letters of the previous page.
    ahead: Option<Message>,
    /// Whether any letter has been taken since the current scan began.
    has_taken: bool,
    /// The ids of the selected letters in the current scan, if a further scan may follow.
    seen: HashSet<String>,
    /// The ids of the selected letters in the previous scan. A letter that the action has left in
    /// place is not taken again.
    seen_before: HashSet<String>,
    skipped: u64,
}

#[async_trait]
impl Reader for BrowsedReader {
    async fn take(&mut self, limit: usize) -> Result<Vec<Box<dyn HeldLetter>>> {
        loop {
            if let Some((session, _consumer)) = self.consumer.take() {
                session.close().await?;
            }

            let page = self.browse(limit).await?;
            if page.is_empty() {
                if !(self.scan.is_truncated && self.has_taken) {
                    return Ok(Vec::new());
                }
                // The broker has shown only the beginning of the queue. Some of those letters have
                // since been taken, so a new scan can reach the letters behind them.
                let connection = self.scan.session.connection();
                self.scan = Scan::begin(&connection, &self.owner).await?;
                self.has_taken = false;
                self.seen_before = std::mem::take(&mut self.seen);
                continue;
            }

            let held = if self.is_by_position {
                self.rows(page)
            } else {
                self.receive(&page).await?
            };
            if !held.is_empty() {
                self.has_taken = true;
                return Ok(held);
            }
        }
    }

    async fn remove_page(&mut self, page: &[Box<dyn HeldLetter>]) -> Result<()> {
        if !self.is_by_position {
            return remove_each(page).await;
        }
        let letters = Vec::from_iter(page.iter().map(|held| held.letter()));
        let connection = self.scan.session.connection();
        Ok(connection.remove_browsed(&letters).await?)
    }

    async fn close(self: Box<Self>) -> ReadOutcome {
        let connection = self.scan.session.connection();
        if let Err(error) = connection.close().await {
            tracing::debug!(%error, "cannot close the connection of a dead-letter action");
        }
        ReadOutcome {
            skipped: self.skipped,
            has_unseen: self.scan.is_truncated,
            ..ReadOutcome::default()
        }
    }
}

impl BrowsedReader {
    /// Returns further selected letters, all from one queue.
    async fn browse(&mut self, limit: usize) -> Result<Vec<Message>> {
        let mut page = Vec::from_iter(self.ahead.take());
        let mut bytes = 0;
        let mut id_bytes = 0;

        while page.len() < limit && bytes < MAX_PAGE_BYTES && id_bytes < MAX_SELECTOR_BYTES {
            let Some(letter) = self.scan.next().await? else {
                break;
            };
            if !is_selected(&self.owner, &self.filter, &letter)
                || dead_letter::is_from(&letter, &self.action)
            {
                continue;
            }
            if self.scan.is_on_activemq() {
                let id = id_of(&self.owner, &letter);
                let is_left_over = self.seen_before.contains(&id);
                self.seen.insert(id);
                if is_left_over {
                    continue;
                }
            }
            if page
                .first()
                .is_some_and(|first| first.headers().destination != letter.headers().destination)
            {
                self.ahead = Some(letter);
                break;
            }

            bytes += letter.size();
            id_bytes += letter.headers().jms_message_id().map_or(0, |id| id.len());
            page.push(letter);
        }

        Ok(page)
    }

    fn rows(&self, page: Vec<Message>) -> Vec<Box<dyn HeldLetter>> {
        let row = |letter| {
            Box::new(Row {
                session: self.scan.session.clone(),
                letter,
            }) as Box<dyn HeldLetter>
        };
        page.into_iter().map(row).collect()
    }

    /// Consumes the browsed letters of `page`, without acknowledging them.
    async fn receive(&mut self, page: &[Message]) -> Result<Vec<Box<dyn HeldLetter>>> {
        let Some(queue) = &page[0].headers().destination else {
            return Ok(Vec::new());
        };
        let session = self
            .scan
            .session
            .connection()
            .create_session(AcknowledgeMode::Individual)
            .await?;
        let mut options = consumer_options().with_selector(self.selector(page)?);
        // ActiveMQ can count an attempt for a namesake that was only prefetched.
        if !self.scan.is_on_activemq() {
            options = options.with_prefetch(page.len() as u32);
        }
        let consumer = session.create_consumer_with(queue, &options).await?;

        let mut wanted = Vec::from_iter(page.iter().map(|letter| id_of(&self.owner, letter)));
        let mut held = Vec::<Box<dyn HeldLetter>>::new();
        let mut deadline = Instant::now() + DELIVERY_WAIT;
        // The waits use real time, because a test's manual clock stands still.
        while !wanted.is_empty() && Instant::now() < deadline {
            let Some(delivery) = consumer.receive_unacked_timeout(Duration::ZERO).await? else {
                sleep(DELIVERY_POLL_INTERVAL).await;
                continue;
            };

            deadline = Instant::now() + DELIVERY_WAIT;
            let id = id_of(&self.owner, &delivery);
            if let Some(position) = wanted.iter().position(|wanted| *wanted == id)
                && self.owner.owns(&delivery)
            {
                wanted.remove(position);
                held.push(Box::new(delivery));
            }
        }

        self.skipped += wanted.len() as u64;
        self.consumer = Some((session, consumer));
        Ok(held)
    }

    /// Returns a selector for the dead letters in `page`.
    ///
    /// Other subscribers can have dead letters with the same message ids, so the selector excludes
    /// their letters.
    fn selector(&self, page: &[Message]) -> Result<Selector> {
        let ids = Vec::from_iter(
            page.iter()
                .filter_map(|letter| letter.headers().jms_message_id()),
        );
        let mut selector = select_by_ids(&ids);
        let mut names = Vec::from_iter(self.owner.subscriber.properties());
        names.extend(self.owner.service.map(|it| (dead_letter::SERVICE, it)));
        if !self.owner.takes_former_letters() {
            names.push((dead_letter::LISTENER, self.owner.id));
        }
        for (name, value) in names {
            selector += &format!(
                " AND ({name} IS NULL OR {name} = {})",
                selector_literal(value)
            );
        }
        Ok(Selector::parse(&selector).map_err(JmsError::from)?)
    }
}

/// A browsed letter that the broker can remove by its position.
struct Row {
    session: Session,
    letter: Message,
}

#[async_trait]
impl HeldLetter for Row {
    fn letter(&self) -> &Message {
        &self.letter
    }

    async fn remove(&self) -> Result<()> {
        Ok(self
            .session
            .connection()
            .remove_browsed(&[&self.letter])
            .await?)
    }

    async fn replace(&self, letter: Message) -> Result<()> {
        send_back(&self.session, letter).await?;
        self.remove().await
    }
}

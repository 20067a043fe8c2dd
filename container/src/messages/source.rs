//! The interfaces of the places in which messages wait.

use std::fmt::Debug;
use std::sync::Arc;

use anyhow::{Result, bail};
use async_trait::async_trait;
use corriere_core::{ConnectionFactory, Destination};

use super::model::{Count, MessagePage, Operation, QueuedMessage, State};
use crate::dead_letters::{MAX_PAGE_BYTES, is_found_by};

/// The most messages that one page examines in this process.
pub(super) const MAX_EXAMINED_MESSAGES: u64 = 10_000;

/// The messages of one queue in one state. Only the operations that it lists are called.
#[async_trait]
pub trait Source: Debug + Send + Sync {
    /// Returns what it can do.
    fn operations(&self) -> &'static [Operation];

    /// Examines a bounded number of messages.
    async fn list(&self, query: Query<'_>) -> Result<MessagePage>;

    /// Returns one message.
    async fn get(&self, id: &str) -> Result<Option<QueuedMessage>>;

    /// Returns `false` if the message is gone, or a consumer has it.
    async fn delete(&self, id: &str) -> Result<bool>;

    /// Returns `false` if the message is gone, or a consumer has it.
    async fn run_now(&self, _id: &str) -> Result<bool> {
        bail!("the broker cannot end a delay")
    }

    /// Returns the number of deleted messages.
    async fn purge(&self) -> Result<u64> {
        bail!("the broker cannot purge")
    }
}

/// A request for a page.
#[derive(Clone, Copy, Debug)]
pub struct Query<'a> {
    /// An id, a group, or a part of the payload. Never empty.
    pub search: Option<&'a str>,
    /// The position of the last message that the previous page has examined, or 0.
    pub after: u64,
    /// The most messages to return.
    pub limit: usize,
}

impl Query<'_> {
    /// Examines the message at `position` for `page`. Returns `false` if that completes the page.
    pub(super) fn examine(&self, page: &mut MessagePage, position: u64, message: QueuedMessage) -> bool {
        if position <= self.after {
            return true;
        }
        page.examined += 1;
        if self.search.is_none_or(|text| is_found_by(&message.message, text)) {
            page.messages.push(message);
        }
        let bytes: usize = page.messages.iter().map(|it| it.message.size()).sum();
        if page.messages.len() >= self.limit
            || bytes >= MAX_PAGE_BYTES
            || page.examined >= MAX_EXAMINED_MESSAGES
        {
            page.next = Some(position.to_string());
        }
        page.next.is_none()
    }
}

/// A queue or a subscription at a glance.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct QueueSummary {
    /// The name with which to select it, such as `queue://orders`.
    pub name: String,
    /// The queue or the topic. `None` stands for the scheduled messages of all topics, or stored retries without a listener.
    pub destination: Option<Destination>,
    /// The name of the subscription.
    pub subscription: Option<String>,
    /// The ids of this application's listeners that consume it, even if they are paused or stopped.
    pub listeners: Vec<&'static str>,
    /// Whether it has neither such a listener nor another consumer, and is no dead-letter queue.
    pub is_unconsumed: bool,
    /// Whether it is a dead-letter queue.
    pub has_dead_letters: bool,
    /// What the broker cannot show.
    pub advice: Option<String>,
    counts: [Option<Count>; State::ALL.len()],
    sources: [Option<Arc<dyn Source>>; State::ALL.len()],
}

impl QueueSummary {
    /// Returns the number of messages in `state`, or `None` if that is unknown.
    #[must_use]
    pub fn count(&self, state: State) -> Option<Count> {
        self.counts[state as usize]
    }

    /// Returns whether the broker can apply `operation` to the messages in `state`.
    #[must_use]
    pub fn allows(&self, state: State, operation: Operation) -> bool {
        self.source(state, operation).is_some()
    }

    /// Creates a summary in which nothing is known.
    #[doc(hidden)]
    #[must_use]
    pub fn new(name: String, destination: Option<Destination>) -> Self {
        Self { name, destination, ..Self::default() }
    }

    /// Describes the messages in `state`.
    #[doc(hidden)]
    pub fn set(&mut self, state: State, count: Option<Count>, source: Option<Arc<dyn Source>>) {
        self.counts[state as usize] = count;
        self.sources[state as usize] = source;
    }

    pub(super) fn source(&self, state: State, operation: Operation) -> Option<Arc<dyn Source>> {
        self.sources[state as usize].clone().filter(|source| source.operations().contains(&operation))
    }
}

/// A broker that can list all of its queues.
#[async_trait]
pub trait Catalog: Debug + Send + Sync {
    /// Returns a name that is the same for all factories with these queues.
    fn key(&self) -> String;

    /// Returns the queues that are in use, and the `expected` ones. Unless somebody `is_watching`, older counts will do.
    async fn queues(&self, expected: &[String], is_watching: bool) -> Result<Vec<QueueSummary>>;

    /// Returns whether a queue has ever had a consumer, or a topic has a subscription.
    async fn has_receiver(&self, destination: &Destination) -> Result<bool>;
}

/// Returns the catalog of a factory that it knows, without connecting. Register it with `inventory::submit!`.
#[derive(Debug)]
pub struct CatalogProvider(pub fn(&ConnectionFactory) -> Option<Arc<dyn Catalog>>);

inventory::collect!(CatalogProvider);

impl CatalogProvider {
    pub(crate) fn catalog_of(factory: &ConnectionFactory) -> Option<Arc<dyn Catalog>> {
        inventory::iter::<Self>().find_map(|provider| (provider.0)(factory))
    }
}

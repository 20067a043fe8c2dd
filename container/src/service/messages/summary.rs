//! Defines the summary of a queue, and the `Catalog` trait for brokers that can list their queues.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use corriere_core::{ConnectionFactory, Destination};
use easy_ext::ext;

use crate::service::model::{Count, Operation, State};
use crate::service::source::Source;

/// A summary of a queue or a subscription, with its listeners and its message counts.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct QueueSummary {
    /// The name with which to select the queue, such as `queue://orders`.
    pub name: String,
    /// The queue or the topic.
    ///
    /// This is `None` in the summary of the scheduled messages of all topics, in a summary of
    /// stored retries that have no listener, and in the summary of the embedded broker's unlisted
    /// queues.
    pub destination: Option<Destination>,
    /// The name of the subscription.
    pub subscription: Option<String>,
    /// The ids of this application's listeners that consume the queue, even if they are paused or
    /// stopped.
    pub listeners: Vec<&'static str>,
    /// Whether nothing consumes the queue: neither a listener of this application nor any other
    /// consumer. Always `false` for a dead-letter queue.
    pub is_unconsumed: bool,
    /// Whether the queue is a dead-letter queue.
    pub is_dead_letter_queue: bool,
    /// An explanation of which information about this queue the broker cannot provide. For a queue
    /// without a listener, it says what to do with the messages.
    pub advice: Option<String>,
    counts: [Option<Count>; State::ALL.len()],
    /// The sources of the messages in each state. Each source has a key, by which a page cursor
    /// refers to it.
    sources: [BTreeMap<String, Arc<dyn Source>>; State::ALL.len()],
}

impl QueueSummary {
    /// Returns the number of messages in `state`, or `None` if the number is unknown.
    ///
    /// Dead letters are not counted here, because counting them can put load on the broker. Use
    /// [`Selection::causes`](crate::service::Selection::causes) to count them.
    #[must_use]
    pub fn count(&self, state: State) -> Option<Count> {
        self.counts[state as usize]
    }

    /// Adds a further source of the messages in `state`, and adds its number of `messages` to the
    /// count.
    pub(super) fn add(
        &mut self,
        state: State,
        key: String,
        messages: u64,
        source: Arc<dyn Source>,
    ) {
        self.counts[state as usize].get_or_insert_default().messages += messages;
        self.sources[state as usize].insert(key, source);
    }

    pub(in crate::service) fn sources(
        &self,
        state: State,
        operation: Operation,
    ) -> BTreeMap<String, Arc<dyn Source>> {
        let mut sources = self.sources[state as usize].clone();
        sources.retain(|_, source| source.operations().contains(&operation));
        sources
    }
}

/// The methods of [`QueueSummary`] that only Corriere's own crates call.
#[ext(QueueSummaryInternals)]
pub impl QueueSummary {
    /// Returns whether the broker can apply `operation` to the messages in `state`.
    fn allows(&self, state: State, operation: Operation) -> bool {
        !self.sources(state, operation).is_empty()
    }

    /// Creates a summary in which nothing is known.
    fn new(name: String, destination: Option<Destination>) -> Self {
        Self {
            name,
            destination,
            ..Self::default()
        }
    }

    /// Describes the messages in `state`.
    fn set(&mut self, state: State, count: Option<Count>, source: Option<Arc<dyn Source>>) {
        self.counts[state as usize] = count;
        self.sources[state as usize] =
            BTreeMap::from_iter(source.map(|source| (String::new(), source)));
    }
}

/// A broker that can list all of its queues.
#[async_trait]
pub trait Catalog: Debug + Send + Sync {
    /// Returns a key that identifies the catalog. All factories that reach the same queues have the
    /// same key.
    fn key(&self) -> String;

    /// Returns the queues that are in use, and the `expected` ones. Their counts can be `max_age`
    /// old.
    async fn queues(&self, expected: &[String], max_age: Duration) -> Result<Vec<QueueSummary>>;

    /// Returns whether a queue has ever had a consumer, or a topic has a subscription.
    async fn has_receiver(&self, destination: &Destination) -> Result<bool>;
}

/// A function that returns the catalog of a factory without connecting, or `None` if it does not
/// know the factory's broker. Register it with `inventory::submit!`.
#[derive(Debug)]
pub struct CatalogProvider(pub fn(&ConnectionFactory) -> Option<Arc<dyn Catalog>>);

inventory::collect!(CatalogProvider);

impl CatalogProvider {
    pub(crate) fn catalog_of(factory: &ConnectionFactory) -> Option<Arc<dyn Catalog>> {
        inventory::iter::<Self>().find_map(|provider| (provider.0)(factory))
    }
}

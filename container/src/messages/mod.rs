//! Counts, lists, searches and changes the messages that have not been consumed yet.
//!
//! A `Source` has the messages of one queue in one state. On PostgreSQL, a `Catalog` supplies all of them. Elsewhere,
//! `browsed` has what any client can see, and `stored` the retries that wait in a data source.

mod blockers;
mod browsed;
#[cfg(feature = "metrics")]
mod gauges;
mod model;
mod service;
mod source;
mod stored;

use std::sync::{Arc, Weak};
use std::time::Duration;

use corriere_core::ConnectionFactory;
use tokio::task::JoinSet;

pub use self::model::{Count, MessagePage, MessagesError, Operation, QueuedMessage, State};
use self::service::Service;
pub use self::source::QueueSummary;
#[doc(hidden)]
pub use self::source::{Catalog, CatalogProvider, Query, Source};
use crate::listener_container::WeakContainerSet;

const MAX_LISTED_MESSAGES: usize = 1_000;
const MAX_SEARCH_BYTES: usize = 1_000;
const TIMEOUT: Duration = Duration::from_secs(30);

/// A cloneable handle to the messages in a service's queues. It does not keep the application running.
///
/// Everything works on PostgreSQL. Elsewhere, [`QueueSummary::allows`] says what does, and the rest is
/// [`MessagesError::Refused`]. A change whose future is dropped may still take effect.
///
/// ```
/// use corriere::messages::{Messages, MessagesError, State};
///
/// async fn retry_order_now(messages: &Messages) -> Result<(), MessagesError> {
///     let page = messages.list("queue://orders", State::Retrying, Some("4711"), None, 10).await?;
///     for found in page.messages {
///         messages.run_now("queue://orders", State::Retrying, &found.id).await?;
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct Messages(Weak<Service>);

impl Messages {
    /// Returns the queues and subscriptions of the listeners, and on PostgreSQL all others. It is cheap enough for polling:
    /// the counts can be a second old, or about a minute with more than 10,000 messages. It does not wait for so many to be
    /// counted, and returns [incomplete](Count::is_complete) counts meanwhile.
    ///
    /// # Errors
    /// Fails if the database does not answer within 30 s, or the application has stopped.
    pub async fn queues(&self) -> Result<Vec<QueueSummary>, MessagesError> {
        let service = self.0.upgrade().ok_or_else(|| unavailable("the application has stopped"))?;
        in_time(service.queues(true)).await
    }

    /// Returns up to `limit` messages, at least 1 and at most 1,000. `queue` is a [`QueueSummary::name`], and `cursor` the
    /// [`MessagePage::next`] of the previous page.
    ///
    /// `search` is a message id, a group, or a part of the payload, in the same case. One page examines up to 50,000
    /// messages on PostgreSQL, and 10,000 elsewhere.
    ///
    /// # Errors
    /// Fails if the queue is unknown, the cursor is invalid, or the search has more than 1,000 bytes. See also [`Self::queues`].
    pub async fn list(
        &self,
        queue: &str,
        state: State,
        search: Option<&str>,
        cursor: Option<&str>,
        limit: usize,
    ) -> Result<MessagePage, MessagesError> {
        let Ok(after) = cursor.map_or(Ok(0), str::parse) else {
            return Err(MessagesError::Invalid {
                reason: "the cursor is not that of a previous page".to_owned(),
            });
        };
        if search.is_some_and(|text| text.len() > MAX_SEARCH_BYTES || text.contains('\0')) {
            let reason = format!("a search can have {MAX_SEARCH_BYTES} bytes, and no NUL");
            return Err(MessagesError::Invalid { reason });
        }
        let (search, limit) = (search.filter(|text| !text.is_empty()), limit.clamp(1, MAX_LISTED_MESSAGES));
        let source = self.source(queue, state, Operation::List).await?;
        in_time(source.list(Query { search, after, limit })).await
    }

    /// Returns one message.
    ///
    /// # Errors
    /// Returns [`MessagesError::UnknownMessage`] if it is gone or in another state. See also [`Self::list`].
    pub async fn get(&self, queue: &str, state: State, id: &str) -> Result<QueuedMessage, MessagesError> {
        let source = self.source(queue, state, Operation::List).await?;
        let unknown = || MessagesError::UnknownMessage { queue: queue.to_owned(), state, id: id.to_owned() };
        in_time(source.get(id)).await?.ok_or_else(unknown)
    }

    /// Ends the delay of a scheduled or retrying message. It keeps its attempts.
    ///
    /// # Errors
    /// Returns [`MessagesError::Refused`] if a worker is about to run it. See also [`Self::get`].
    pub async fn run_now(&self, queue: &str, state: State, id: &str) -> Result<(), MessagesError> {
        let source = self.source(queue, state, Operation::RunNow).await?;
        if in_time(source.run_now(id)).await? { Ok(()) } else { self.explain(queue, state, id).await }
    }

    /// Deletes a message for good. Its group continues.
    ///
    /// # Errors
    /// See [`Self::run_now`].
    pub async fn delete(&self, queue: &str, state: State, id: &str) -> Result<(), MessagesError> {
        let source = self.source(queue, state, Operation::Delete).await?;
        if in_time(source.delete(id)).await? { Ok(()) } else { self.explain(queue, state, id).await }
    }

    /// Deletes the messages in `state` that have been sent so far and that no worker is about to run, and returns their number.
    ///
    /// # Errors
    /// See [`Self::list`]. It works in batches, so some may have been deleted.
    pub async fn purge(&self, queue: &str, state: State) -> Result<u64, MessagesError> {
        self.source(queue, state, Operation::Purge).await?.purge().await.map_err(unavailable)
    }

    /// Returns the error for a message that could not be changed.
    async fn explain(&self, queue: &str, state: State, id: &str) -> Result<(), MessagesError> {
        self.get(queue, state, id).await?;
        let reason = "a worker has the message, and is about to run it; pause the listener first";
        Err(MessagesError::Refused { queue: queue.to_owned(), reason: reason.to_owned() })
    }

    async fn source(
        &self,
        name: &str,
        state: State,
        operation: Operation,
    ) -> Result<Arc<dyn Source>, MessagesError> {
        let queue = self.queues().await?.into_iter().find(|queue| queue.name == name);
        let queue = queue.ok_or_else(|| MessagesError::UnknownQueue { queue: name.to_owned() })?;
        queue.source(state, operation).ok_or_else(|| {
            let advice = queue.advice.as_ref().map(|advice| format!("; {advice}")).unwrap_or_default();
            let reason = format!("`{operation:?}` is not possible for {} messages{advice}", state.name());
            MessagesError::Refused { queue: name.to_owned(), reason }
        })
    }
}

async fn in_time<T>(request: impl Future<Output = anyhow::Result<T>>) -> Result<T, MessagesError> {
    match tokio::time::timeout(TIMEOUT, request).await {
        Ok(result) => result.map_err(unavailable),
        Err(_) => Err(unavailable(format!("the broker or the database did not respond within {TIMEOUT:?}"))),
    }
}

fn unavailable(reason: impl std::fmt::Display) -> MessagesError {
    MessagesError::Unavailable { reason: reason.to_string() }
}

/// An application's ownership of its messages API. Dropping it ends the background work.
#[derive(Debug)]
pub(crate) struct RunningMessages {
    service: Arc<Service>,
    tasks: JoinSet<()>,
}

impl RunningMessages {
    pub(crate) fn new(listeners: WeakContainerSet, factories: &[(String, ConnectionFactory)]) -> Self {
        Self { service: Arc::new(Service::new(listeners, factories)), tasks: JoinSet::new() }
    }

    /// Begins to look for deleted retries, and to publish the gauges of the queues.
    pub(crate) fn start(&mut self) {
        self.tasks.spawn(blockers::forget_deleted(Arc::clone(&self.service)));
        #[cfg(feature = "metrics")]
        self.tasks.spawn(gauges::publish_queues(Arc::clone(&self.service)));
    }

    #[cfg(feature = "metrics")]
    pub(crate) fn publish_dead_letters(
        &mut self,
        letters: crate::dead_letters::DeadLetters,
        are_collected: bool,
        store: Option<Arc<dyn crate::controls::ServiceStore>>,
    ) {
        self.tasks.spawn(gauges::publish_dead_letters(
            Arc::clone(&self.service),
            letters,
            are_collected,
            store,
        ));
    }

    pub(crate) fn handle(&self) -> Messages {
        Messages(Arc::downgrade(&self.service))
    }
}

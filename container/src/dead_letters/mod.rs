//! Counts, lists, retries and discards the messages on which listeners have given up, on every broker.
//!
//! Two questions are independent. The first is where the letters are, which a `Source` hides:
//!
//! | Source | Broker | Takes a letter by |
//! | --- | --- | --- |
//! | `browsed` | Corriere, ActiveMQ, PostgreSQL | a selector, or on PostgreSQL its position |
//! | `ordered` | Kafka, NATS, RabbitMQ | consuming the queue from its start |
//! | `table` | any, if the `collector` moves the letters from one of the above | its row |
//!
//! The second is how a letter reaches its listener, and has one answer: a worker of this process takes it
//! (`listener_container::retry`). Nothing is resent, so nobody else can see it. The letter is removed only afterwards.

mod browsed;
mod collector;
mod error;
mod model;
mod ordered;
mod owner;
mod remote;
mod run;
mod service;
mod source;
mod table;

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_core::future::BoxFuture;
use futures_util::future::join_all;
use tokio_util::sync::DropGuard;

pub use self::error::DeadLetterError;
use self::error::{Problem, in_time};
use self::model::Filter;
pub use self::model::{Access, CauseGroup, Census, DeadLetter, Edit, Page, Progress, Selection, Summary};
use self::run::{Order, Verb};
use self::service::Service;
#[doc(hidden)]
pub use self::source::{MAX_PAGE_BYTES, is_found_by};
#[doc(hidden)]
pub use self::table::{LetterQuery, LetterTable};
use crate::beans::{Bean, Beans};
use crate::listener_container::WeakContainerSet;
use crate::service::Membership;

const MAX_LISTED_LETTERS: usize = 1_000;

/// A cloneable handle to the dead letters of an application's listeners. It does not keep the application running.
///
/// Each method takes the id of a listener, and sees only the letters of that listener, even in a shared queue. All futures
/// are cancel safe.
///
/// ```
/// use corriere::dead_letters::{DeadLetterError, DeadLetters, Selection};
///
/// async fn retry_timeouts(letters: &DeadLetters) -> Result<(), DeadLetterError> {
///     for group in letters.summary("on_order").await?.groups {
///         if group.cause.contains("timed out") {
///             let progress = letters.retry("on_order", Selection::cause(group.cause)).await?;
///             println!("{} handled, {} failed again", progress.handled, progress.failed);
///         }
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct DeadLetters(Weak<Service>);

impl DeadLetters {
    /// Counts the letters of `listener`, groups them by cause, and says what can be done with them.
    ///
    /// In a broker's queue, it examines 20,000 letters, and up to 50,000 within half a second. In a data source, it examines
    /// up to 200,000.
    ///
    /// # Errors
    /// Fails if the listener is unknown, or the broker or the database is unavailable.
    pub async fn summary(&self, listener: &str) -> Result<Summary, DeadLetterError> {
        let service = self.service(listener)?;
        let owner = service.owner(listener)?;
        in_time(service.summarize(&owner)).await.map_err(|problem| problem.of(listener))
    }

    /// Like [`Self::summary`], but cheap enough for polling. The result can be 2 s old, or up to a minute if there are many
    /// letters. An action of this process renews it.
    ///
    /// # Errors
    /// See [`Self::summary`].
    pub async fn recent_summary(&self, listener: &str) -> Result<Summary, DeadLetterError> {
        let recent = self.service(listener)?.recent_summary(listener);
        match recent {
            Some(summary) => Ok(summary),
            None => self.summary(listener).await,
        }
    }

    /// Returns up to `limit` letters, oldest first. The limit is at least 1 and at most 1,000. `cause` selects a
    /// [`CauseGroup`], and `cursor` is the [`Page::next`] of the previous page.
    ///
    /// # Errors
    /// Returns [`DeadLetterError::Refused`] without [`Access::Full`]. See also [`Self::summary`].
    pub async fn list(
        &self,
        listener: &str,
        cause: Option<&str>,
        cursor: Option<&str>,
        limit: usize,
    ) -> Result<Page, DeadLetterError> {
        let Ok(cursor) = cursor.map_or(Ok(0), str::parse) else {
            return Err(Problem::Invalid("the cursor is not that of a previous page".to_owned()).of(listener));
        };
        let filter = cause.map_or(Filter::All, |cause| Filter::Cause(cause.to_owned()));
        self.page(listener, filter, cursor, limit.clamp(1, MAX_LISTED_LETTERS)).await
    }

    /// Examines the next 1,000 letters, and returns those that have `text` as their id or group, or in their body. Continue
    /// with [`Page::next`], also after an empty page.
    ///
    /// # Errors
    /// See [`Self::list`].
    pub async fn search(
        &self,
        listener: &str,
        text: &str,
        cursor: Option<&str>,
    ) -> Result<Page, DeadLetterError> {
        let mut page = self.list(listener, None, cursor, MAX_LISTED_LETTERS).await?;
        page.letters.retain(|letter| is_found_by(&letter.message, text));
        Ok(page)
    }

    /// Returns one letter.
    ///
    /// # Errors
    /// Returns [`DeadLetterError::UnknownLetter`] if it is gone. See also [`Self::list`].
    pub async fn get(&self, listener: &str, id: &str) -> Result<DeadLetter, DeadLetterError> {
        let mut page = self.page(listener, Selection::ids([id]).filter, 0, 1).await?;
        page.letters.pop().ok_or_else(|| Problem::UnknownLetter(id.to_owned()).of(listener))
    }

    /// Gives the selected letters to the workers of `listener`, oldest first, with fresh attempts. If the listener is stopped
    /// in this process, another [instance](crate::service::Service) does it.
    ///
    /// A letter is removed when its handler has succeeded, so a crash loses nothing, but can repeat a few letters. One
    /// that runs out of attempts, or would wait more than a minute in all for them, stays dead with its new cause.
    /// Letters that arrive meanwhile are left for the next retry.
    ///
    /// The action is refused if the listener is paused or runs nowhere, and ends with that error if it becomes so.
    pub fn retry(&self, listener: &str, selection: Selection) -> Action {
        self.action(listener, Verb::Retry(Edit::default()), selection)
    }

    /// Like [`Self::retry`] for one letter, which the listener gets with the changes of `edit`. If it fails again, the
    /// edited letter replaces the original.
    pub fn retry_edited(&self, listener: &str, id: &str, edit: Edit) -> Action {
        self.action(listener, Verb::Retry(edit), Selection::ids([id]))
    }

    /// Deletes the selected letters for good.
    pub fn discard(&self, listener: &str, selection: Selection) -> Action {
        self.action(listener, Verb::Discard, selection)
    }

    fn action(&self, listener: &str, verb: Verb, selection: Selection) -> Action {
        let order = Order { listener: listener.to_owned(), verb, selection, report: None };
        Action { letters: self.clone(), order, stop_signal: Box::pin(std::future::pending()) }
    }

    async fn page(
        &self,
        listener: &str,
        filter: Filter,
        cursor: u64,
        limit: usize,
    ) -> Result<Page, DeadLetterError> {
        let service = self.service(listener)?;
        let owner = service.owner(listener)?;
        let listed = in_time(async { service.source(&owner).await?.list(&filter, cursor, limit).await });
        let (letters, next) = listed.await.map_err(|problem| problem.of(listener))?;
        Ok(Page {
            examined: letters.len() as u64,
            letters: letters.into_iter().map(|(id, letter)| owner.describe(id, &letter)).collect(),
            next: next.map(|cursor| cursor.to_string()),
        })
    }

    fn service(&self, listener: &str) -> Result<Arc<Service>, DeadLetterError> {
        match self.0.upgrade() {
            Some(service) if !service.stopping.is_cancelled() => Ok(service),
            _ => Err(Problem::Unavailable("the application has stopped".to_owned()).of(listener)),
        }
    }
}

/// A retry or a discard, which starts when it is awaited. Dropping its future ends it once the running handlers have
/// returned. A listener has one action at a time in each process, and with a table or on PostgreSQL in all.
///
/// The output is the final [`Progress`]. It is [`DeadLetterError::UnknownLetter`] if the selection is one id that does not
/// exist, and [`DeadLetterError::Refused`] if the selection needs [`Access::Full`] or another action is running. After any
/// error, the letters that were not dealt with are still there.
#[must_use = "an action does nothing until it is awaited"]
pub struct Action {
    letters: DeadLetters,
    order: Order,
    stop_signal: BoxFuture<'static, ()>,
}

impl Action {
    /// Calls `report` after each letter. It must not block.
    pub fn on_progress(mut self, report: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        self.order.report = Some(Box::new(report));
        self
    }

    /// Ends the action early when `signal` completes. Unlike dropping its future, this waits for the running handlers, so
    /// the output counts them.
    pub fn stop_on(self, signal: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { stop_signal: Box::pin(signal), ..self }
    }
}

impl IntoFuture for Action {
    type Output = Result<Progress, DeadLetterError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let listener = self.order.listener.clone();
            let service = self.letters.service(&listener)?;
            let stop = service.stopping.child_token();
            let _stop_when_dropped = stop.clone().drop_guard();
            // In a task, so that a letter whose handler is running is still removed if the caller goes away.
            let mut task =
                service.tasks.spawn(remote::run_anywhere(Arc::clone(&service), self.order, stop.clone()));
            drop(service);
            let ended = tokio::select! {
                ended = &mut task => ended,
                () = self.stop_signal => {
                    stop.cancel();
                    task.await
                }
            };
            ended.unwrap_or_else(|error| Err(Problem::Unavailable(error.to_string()).of(&listener)))
        })
    }
}

impl fmt::Debug for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Order { listener, verb, selection, .. } = &self.order;
        f.debug_struct("Action")
            .field("listener", listener)
            .field("verb", verb)
            .field("selection", selection)
            .finish_non_exhaustive()
    }
}

/// An application's ownership of its dead-letter service. Dropping it ends the collector and the actions.
#[derive(Debug)]
pub(crate) struct RunningService {
    service: Arc<Service>,
    _stop_when_dropped: DropGuard,
}

impl RunningService {
    /// Starts the collector if a data source asks for it. Otherwise nothing happens until a handle is used.
    pub(crate) fn start(listeners: WeakContainerSet, beans: &Beans) -> Self {
        let table = beans.all::<dyn LetterTable>().next().map(Bean::into_arc);
        let service = Arc::new(Service::new(listeners, table.clone()));
        if let Some(table) = table {
            let shared = Arc::clone(&service);
            service.tasks.spawn(async move {
                shared.stopping.run_until_cancelled(collector::collect(&shared, &*table)).await;
            });
        }
        Self { _stop_when_dropped: service.stopping.clone().drop_guard(), service }
    }

    /// Lets this instance retry letters for the others, and them for it.
    pub(crate) fn join(&self, membership: &Membership) {
        self.service.instances.get_or_init(|| membership.handle());
        membership.start(self.handle());
    }

    pub(crate) fn handle(&self) -> DeadLetters {
        DeadLetters(Arc::downgrade(&self.service))
    }

    /// Waits up to `limit` for the actions to remove what has been handled, and disconnects.
    pub(crate) async fn stop(&self, limit: Duration) {
        self.service.stopping.cancel();
        self.service.tasks.close();
        let stopped = async {
            self.service.tasks.wait().await;
            let connections = self.service.take_connections();
            join_all(connections.iter().map(corriere_core::Connection::close)).await;
        };
        if tokio::time::timeout(limit, stopped).await.is_err() {
            tracing::warn!("an action on dead letters did not end before the deadline (`shutdown_timeout`)");
        }
    }
}

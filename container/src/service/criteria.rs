//! Finds the messages that a selection describes.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::identity;
use futures_util::future::try_join_all;
use tokio::time::Instant;

use super::components::ServiceComponents;
use super::condition::Condition;
use super::error::{Result, ServiceError, unavailable};
use super::messages::QueueSummary;
use super::model::{Operation, Page, State};
use super::source::{Listing, Query, Source};

const DEFAULT_PAGE_MESSAGES: usize = 100;
const MAX_PAGE_MESSAGES: usize = 1_000;
/// How long a listing keeps trying further sources while it has found no messages.
const MAX_LISTING_TIME: Duration = Duration::from_secs(3);
/// The time limit of a count. The console's requests end after 30 s.
const MAX_COUNTING_TIME: Duration = Duration::from_secs(20);
/// Counting stops when the ids of the counted messages reach this total size. The console sends the
/// ids back in one request, and a request is limited to 16 MiB.
const MAX_COUNTED_ID_BYTES: usize = 12 << 20;
const COUNTED_PAGE_MESSAGES: usize = 50_000;
/// The maximum age of the cached message counts. A selection reads the queue summaries only to find
/// where the messages are stored, so stale counts do no harm.
const MAX_COUNT_AGE: Duration = Duration::from_secs(10);

pub(super) type Sources = BTreeMap<String, Arc<dyn Source>>;

/// The listener or the queue whose messages are selected.
#[derive(Clone, Debug)]
pub(super) enum Scope {
    Listener(String),
    Queue(String),
}

impl Scope {
    pub(super) fn name(&self) -> &str {
        let (Self::Listener(name) | Self::Queue(name)) = self;
        name
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if matches!(self, Self::Listener(_)) {
            "listener "
        } else {
            ""
        };
        write!(f, "{kind}`{}`", self.name().escape_debug())
    }
}

/// The messages that [`Selection::count`](super::Selection::count) has found.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Matches {
    /// The number of messages.
    pub messages: u64,
    /// Whether the count has found all selected messages. If this is `false`, there may be more. A
    /// count stops after 20 s, or at about a million messages.
    pub is_complete: bool,
    /// The ids of the messages, or `None` for dead letters that
    /// [cannot be listed](super::Causes::can_list).
    pub ids: Option<Vec<String>>,
    /// The conditions that the messages are known to meet.
    pub(super) conditions: Vec<Condition>,
}

/// The conditions of a selection.
#[derive(Clone, Debug)]
pub(super) struct Criteria {
    pub(super) scope: Scope,
    pub(super) state: State,
    pub(super) conditions: Vec<Condition>,
    pub(super) cause: Option<String>,
    pub(super) ids: Option<Vec<String>>,
    pub(super) limit: Option<u64>,
    /// Whether the ids come from a count. If so, a message that has disappeared since the count is
    /// skipped without an error, even if it was the only selected message.
    pub(super) is_counted: bool,
}

impl Criteria {
    pub(super) async fn list(
        &self,
        components: &ServiceComponents,
        cursor: Option<&str>,
    ) -> Result<Page> {
        let (after, first_key) = parse_cursor(cursor)?;
        let limit = match self.limit {
            None => DEFAULT_PAGE_MESSAGES,
            Some(0) => return Ok(Page::default()),
            Some(limit) => limit.min(MAX_PAGE_MESSAGES as u64) as usize,
        };
        let mut query = Query {
            limit,
            ..self.query()?
        };
        let sources = self.sources(components, Operation::List).await?;

        let started_at = Instant::now();
        let mut page = Page::default();
        for (key, source) in sources.iter().filter(|(key, _)| key.as_str() >= first_key) {
            if !page.messages.is_empty()
                || (key != first_key && started_at.elapsed() >= MAX_LISTING_TIME)
            {
                page.next = Some(format!("0:{key}"));
                break;
            }

            query.after = if key == first_key { after } else { 0 };
            let listing = read(components, source, &query).await?;
            page.examined += listing.examined;
            page.messages = listing.messages;
            page.is_truncated |= listing.is_truncated && listing.next.is_none();
            if let Some(position) = listing.next {
                page.next = Some(format!("{position}:{key}"));
                break;
            }
        }

        let mark = match self.state {
            State::Scheduled => identity::mark_listed_as_scheduled,
            State::Dead => identity::mark_listed_as_dead,
            State::Waiting | State::Retrying | State::Running => identity::mark_listed,
        };
        for queued in &mut page.messages {
            mark(&mut queued.message);
        }
        Ok(page)
    }

    /// Returns the ids of the selected messages in `sources`, and whether all of them were found.
    pub(super) async fn count(
        &self,
        components: &ServiceComponents,
        sources: &Sources,
    ) -> Result<(Vec<String>, bool)> {
        let limit = self
            .limit
            .map_or(usize::MAX, |limit| limit.try_into().unwrap_or(usize::MAX));
        let query = Query {
            is_count: true,
            ..self.query()?
        };

        // Each instance takes seconds to answer, so query all sources concurrently.
        let found = try_join_all(
            sources
                .values()
                .map(|source| find_ids(components, source, query.clone(), limit)),
        )
        .await?;

        let is_complete = found.iter().all(|(_, is_complete)| *is_complete);
        let mut ids = Vec::from_iter(found.into_iter().flat_map(|(ids, _)| ids));
        ids.truncate(limit);
        Ok((ids, is_complete))
    }

    /// Returns whether the messages must be read to find out which of them are selected.
    pub(super) fn needs_reading(&self) -> bool {
        !self.conditions.is_empty() || (self.cause.is_some() && self.ids.is_some())
    }

    fn query(&self) -> Result<Query> {
        self.conditions.iter().try_for_each(Condition::check)?;
        Ok(Query {
            conditions: self.conditions.clone(),
            cause: self.cause.clone(),
            ids: self
                .ids
                .as_ref()
                .map(|ids| HashSet::from_iter(ids.iter().cloned())),
            ..Query::default()
        })
    }

    /// Returns the sources that have messages in the selected state and support `operation`. Fails
    /// if there is no such source.
    pub(super) async fn sources(
        &self,
        components: &ServiceComponents,
        operation: Operation,
    ) -> Result<Sources> {
        if self.state == State::Dead && operation == Operation::List {
            let letters = components
                .letters
                .listed(&self.listener(components).await?)
                .await??;
            return Ok(Sources::from([(String::new(), letters)]));
        }

        let queue = self.queue(components).await?;
        let sources = queue.sources(self.state, operation);
        if sources.is_empty() {
            let Self { scope, state, .. } = self;
            let advice = queue.advice.map_or_default(|advice| format!("; {advice}"));
            return Err(ServiceError::Refused(format!(
                "`{operation}` is not possible for the {state} messages of {scope}{advice}"
            )));
        }
        Ok(sources)
    }

    /// Returns the listener whose dead letters are selected.
    pub(super) async fn listener(&self, components: &ServiceComponents) -> Result<String> {
        if let Scope::Listener(id) = &self.scope {
            return Ok(id.clone());
        }
        match self.queue(components).await?.listeners.as_slice() {
            [only] => Ok((*only).to_owned()),
            listeners => Err(ServiceError::Refused(format!(
                "dead letters belong to a listener, and {} has {}; select a listener, or the waiting messages of the \
                 dead-letter queue",
                self.scope,
                listeners.len()
            ))),
        }
    }

    async fn queue(&self, components: &ServiceComponents) -> Result<QueueSummary> {
        let is_selected = |queue: &QueueSummary| match &self.scope {
            Scope::Listener(id) => queue.listeners.contains(&id.as_str()),
            Scope::Queue(name) => queue.name == *name,
        };
        let queues = components
            .queues
            .all_including(Some(self.scope.name().to_owned()), MAX_COUNT_AGE)
            .await
            .map_err(unavailable)?;
        queues.into_iter().find(is_selected).ok_or_else(|| {
            ServiceError::NotFound(match &self.scope {
                Scope::Listener(_) => format!(
                    "{} has no queue, because it has never subscribed",
                    self.scope
                ),
                Scope::Queue(_) => {
                    format!(
                        "the service has no queue {}; names have the form `queue://orders`, and a \
                         queue without a listener is listed only while it has messages",
                        self.scope
                    )
                }
            })
        })
    }

    pub(super) fn not_found(&self, id: &str) -> ServiceError {
        ServiceError::NotFound(format!(
            "{} has no {} message `{}`",
            self.scope,
            self.state,
            id.escape_debug()
        ))
    }
}

/// Returns the position and the key of the source at which a page begins.
fn parse_cursor(cursor: Option<&str>) -> Result<(u64, &str)> {
    let Some(cursor) = cursor else {
        return Ok((0, ""));
    };
    let parsed = cursor
        .split_once(':')
        .and_then(|(position, key)| Some((position.parse().ok()?, key)));
    parsed.ok_or_else(|| {
        ServiceError::Invalid("the cursor is not that of a previous page".to_owned())
    })
}

async fn read(
    components: &ServiceComponents,
    source: &Arc<dyn Source>,
    query: &Query,
) -> Result<Listing> {
    let listing = components.locks.list(source, query.clone()).await;
    listing.map_err(|error| error.downcast().unwrap_or_else(unavailable))
}

/// Returns the first `limit` ids that `query` selects. The flag is `false` if the search has ended
/// early, so that some of these ids may be missing.
async fn find_ids(
    components: &ServiceComponents,
    source: &Arc<dyn Source>,
    mut query: Query,
    limit: usize,
) -> Result<(Vec<String>, bool)> {
    let started_at = Instant::now();
    let mut ids = Vec::new();
    let mut bytes = 0;

    while ids.len() < limit {
        if started_at.elapsed() >= MAX_COUNTING_TIME || bytes >= MAX_COUNTED_ID_BYTES {
            return Ok((ids, false));
        }

        query.limit = COUNTED_PAGE_MESSAGES.min(limit - ids.len());
        let listing = read(components, source, &query).await?;
        // In JSON, an id has two quotes and a comma.
        bytes += listing.ids.iter().map(|id| id.len() + 3).sum::<usize>();
        ids.extend(listing.ids);
        match listing.next {
            Some(position) => query.after = position,
            None => return Ok((ids, !listing.is_truncated)),
        }
    }

    Ok((ids, true))
}

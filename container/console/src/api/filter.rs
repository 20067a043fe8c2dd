//! Turns the parameters of a request into a selection of messages.
//!
//! A queue's name and a message's id can be any text, so neither is a part of the path.

use std::fmt::{self, Write};
use std::time::{Duration, Instant};

use corriere_container::service::condition::Condition;
use corriere_container::service::{Counted, QueuedMessage, Selection, State};
use corriere_core::Message;
use serde::Deserialize;

use crate::error::{ApiError, ApiResult};
use crate::service::Service;
use crate::view::{SEARCHED_VIEWS, Viewer};

/// The time limit of a count whose search must decode or redact each message.
const MAX_VIEWING_TIME: Duration = Duration::from_secs(12);

#[derive(Deserialize)]
pub(super) struct StatePath {
    state: String,
}

/// The parameters that select messages, in a query string or in a body. Each request uses some of them.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Filter {
    pub(super) listener: Option<String>,
    pub(super) queue: Option<String>,
    /// Whether every message is selected. An action without another condition requires it, so that a script's mistake cannot
    /// delete everything.
    #[serde(default)]
    pub(super) all: bool,
    pub(super) search: Option<String>,
    pub(super) cause: Option<String>,
    pub(super) ids: Option<Vec<String>>,
    pub(super) limit: Option<u64>,
    /// The cursor at which a listing continues. An action rejects it.
    pub(super) cursor: Option<String>,
}

/// The messages that a request has selected.
pub(super) struct Selected<'a> {
    service: &'a Service,
    pub(super) filter: Filter,
    pub(super) state: State,
    /// The listener whose converter shows the payloads.
    pub(super) listener: Option<String>,
    /// The selection with all conditions of the filter except `search_in_views`.
    pub(super) selection: Selection,
    /// The search text, if it must be matched against the messages as the operator sees them. A search of the stored bytes
    /// would miss decoded values, and confirm a guess at a redacted value.
    search_in_views: Option<String>,
}

/// A page as the operator sees it.
pub(super) struct ViewedPage {
    pub(super) messages: Vec<QueuedMessage>,
    /// The view of each of `messages`.
    pub(super) views: Vec<Message>,
    pub(super) examined: u64,
    pub(super) next: Option<String>,
}

impl<'a> Selected<'a> {
    pub(super) async fn new(service: &'a Service, path: &StatePath, filter: Filter) -> ApiResult<Self> {
        let state = State::ALL.into_iter().find(|state| state.name() == path.state).ok_or_else(|| {
            let known = State::ALL.map(State::name).join("`, `");
            ApiError::not_found(format!("unknown state `{}`; expected one of `{known}`", path.state))
        })?;
        let (mut selection, listener) = match (&filter.listener, &filter.queue) {
            (Some(listener), None) => {
                (service.api.listener(listener)?.messages(state), Some(listener.clone()))
            }
            (None, Some(name)) => {
                let queue = service.api.queues().await?.into_iter().find(|queue| queue.name == *name);
                let listener = queue.and_then(|queue| queue.listeners.first().map(|id| (*id).to_owned()));
                (service.api.queue(name).messages(state), listener)
            }
            _ => return Err(ApiError::bad_request("expected either `listener` or `queue`")),
        };
        let mut search_in_views = None;
        match &filter.search {
            Some(text) if text.is_empty() || service.viewer(listener.as_deref()).is_verbatim() => {
                selection = selection.search(text);
            }
            text => search_in_views.clone_from(text),
        }
        if let Some(cause) = &filter.cause {
            selection = selection.cause(cause);
        }
        if let Some(ids) = &filter.ids {
            selection = selection.ids(ids);
        }
        if let Some(limit) = filter.limit {
            selection = selection.limit(limit);
        }
        Ok(Self { service, filter, state, listener, selection, search_in_views })
    }

    pub(super) fn viewer(&self) -> Viewer<'a> {
        self.service.viewer(self.listener.as_deref())
    }

    pub(super) async fn page(&self, cursor: Option<&str>) -> ApiResult<ViewedPage> {
        let mut selection = self.selection.clone();
        if self.search_in_views.is_some() {
            selection = selection.limit(SEARCHED_VIEWS);
        }
        let page = match cursor {
            Some(cursor) => selection.list_after(cursor).await?,
            None => selection.list().await?,
        };
        let viewer = self.viewer();
        let mut viewed =
            ViewedPage { messages: Vec::new(), views: Vec::new(), examined: page.examined, next: page.next };
        for queued in page.messages {
            let view = viewer.view(&queued.message).await;
            if self.search_in_views.as_ref().is_none_or(|text| Condition::Search(text.clone()).matches(&view)) {
                viewed.messages.push(queued);
                viewed.views.push(view);
            }
        }
        Ok(viewed)
    }

    pub(super) async fn count(&self) -> ApiResult<Counted> {
        let (selection, is_complete) = self.resolve().await?;
        let mut counted = selection.count().await?;
        counted.is_complete &= is_complete;
        Ok(counted)
    }

    /// Returns the selection with all conditions, and whether the search has reached every message.
    pub(super) async fn resolve(&self) -> ApiResult<(Selection, bool)> {
        if self.search_in_views.is_none() {
            return Ok((self.selection.clone(), true));
        }
        let started_at = Instant::now();
        let mut ids = Vec::new();
        let mut cursor = None;
        loop {
            let page = self.page(cursor.as_deref()).await?;
            ids.extend(page.messages.into_iter().map(|message| message.id));
            cursor = page.next;
            if cursor.is_none() || started_at.elapsed() >= MAX_VIEWING_TIME {
                let limit = self.filter.limit.unwrap_or(u64::MAX);
                return Ok((self.selection.clone().ids(ids).limit(limit), cursor.is_none()));
            }
        }
    }
}

impl fmt::Display for Selected<'_> {
    /// Describes the messages for the audit trail.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Filter { listener, queue, search, cause, ids, .. } = &self.filter;
        write!(f, "the {} messages of ", self.state)?;
        if listener.is_some() {
            f.write_str("listener ")?;
        }
        write!(f, "`{}`", listener.as_ref().or(queue.as_ref()).map_or("", String::as_str))?;
        if let Some(search) = search {
            write!(f, " that contain `{search:.200}`")?;
        }
        if let Some(cause) = cause {
            write!(f, " with the cause `{cause:.500}`")?;
        }
        if let Some(ids) = ids {
            let first = ids[..ids.len().min(5)].join(", ");
            write!(f, ", {} by id: {first:.500}", ids.len())?;
            if ids.len() > 5 {
                f.write_char('…')?;
            }
        }
        Ok(())
    }
}

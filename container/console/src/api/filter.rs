//! Turns the parameters of a request into a selection of messages.
//!
//! A queue's name and a message's id can contain any character, so they are passed as parameters
//! instead of in the URL's path.

use std::fmt::{self, Write};
use std::time::{Duration, Instant};

use corriere_container::internal::SelectionInternals;
use corriere_container::service::condition::Condition;
use corriere_container::service::{Matches, QueuedMessage, Selection, State};
use corriere_core::Message;
use serde::de::{self, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::error::{ApiError, ApiResult};
use crate::service::Service;
use crate::view::Viewer;

/// The time limit for counting messages, if the search has to decode or redact each message.
const MAX_VIEWING_TIME: Duration = Duration::from_secs(12);
/// The number of messages that are examined for one page, if each message must first be decoded or
/// redacted.
pub(super) const SEARCHED_VIEWS: u64 = 1_000;
/// The maximum number of conditions in a request. The number is limited because each condition may
/// read every payload again.
const MAX_CONDITIONS: usize = 16;

#[derive(Deserialize)]
pub(super) struct StatePath {
    state: String,
}

/// The parameters that select messages, in a query string or in a body. Each request uses some of
/// them.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Filter {
    pub(super) listener: Option<String>,
    pub(super) queue: Option<String>,
    /// Whether every message is selected. An action that has no other condition must set this
    /// field, so that a script's mistake cannot delete everything.
    #[serde(default)]
    pub(super) all: bool,
    pub(super) search: Option<String>,
    #[serde(default, deserialize_with = "array_or_json_text")]
    pub(super) conditions: Vec<Condition>,
    pub(super) cause: Option<String>,
    pub(super) ids: Option<Vec<String>>,
    /// The conditions by which the client has counted `ids`. Only the audit trail uses them.
    pub(super) counted_by: Option<Box<Self>>,
    pub(super) limit: Option<u64>,
    /// The cursor at which a listing continues. An action rejects it.
    pub(super) cursor: Option<String>,
}

impl Filter {
    pub(super) fn has_condition(&self) -> bool {
        !self.content_conditions().is_empty() || self.cause.is_some() || self.ids.is_some()
    }

    /// Returns `search` and `conditions` as one list. People paste `search`, so the spaces around
    /// it are dropped.
    pub(super) fn content_conditions(&self) -> Vec<Condition> {
        self.search
            .iter()
            .map(|text| Condition::Search(text.trim().to_owned()))
            .chain(self.conditions.clone())
            .collect()
    }

    pub(super) fn check_length(&self) -> ApiResult<()> {
        if self.conditions.len() > MAX_CONDITIONS {
            return Err(ApiError::bad_request(format!(
                "a selection can have up to {MAX_CONDITIONS} conditions"
            )));
        }
        self.counted_by
            .as_deref()
            .map_or(Ok(()), Self::check_length)
    }

    /// Writes the conditions and the cause as clauses that can follow the words "the messages".
    fn write_conditions(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, condition) in self.content_conditions().iter().enumerate() {
            write!(f, "{} {condition}", if index > 0 { " and" } else { "" })?;
        }
        if let Some(cause) = &self.cause {
            write!(f, " with the cause `{cause:.500}`")?;
        }
        Ok(())
    }
}

/// Deserializes the conditions from an array, or from a string that contains the array as JSON. The
/// string form is needed because a query string cannot hold an array.
fn array_or_json_text<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Condition>, D::Error> {
    deserializer.deserialize_any(ConditionsVisitor)
}

/// A visitor that keeps only as many conditions as [`Filter::check_length`] needs to refuse them.
struct ConditionsVisitor;

impl<'de> Visitor<'de> for ConditionsVisitor {
    type Value = Vec<Condition>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of conditions")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
        let mut json = serde_json::Deserializer::from_str(text);
        let conditions = json.deserialize_seq(self).map_err(E::custom)?;
        json.end().map_err(E::custom)?;
        Ok(conditions)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let mut conditions = Vec::new();
        while conditions.len() <= MAX_CONDITIONS {
            let Some(condition) = items.next_element()? else {
                return Ok(conditions);
            };
            conditions.push(condition);
        }
        while items.next_element::<IgnoredAny>()?.is_some() {}
        Ok(conditions)
    }
}

/// The messages that a request has selected.
pub(super) struct Selected<'a> {
    service: &'a Service,
    pub(super) filter: Filter,
    pub(super) state: State,
    /// The listener whose converter shows the payloads.
    pub(super) listener: Option<String>,
    /// The selection without `view_conditions`. If there are such conditions, the selection also
    /// lacks the limit, because the limit must be applied after them.
    pub(super) selection: Selection,
    /// The conditions that must be matched against the messages as the operator sees them.
    ///
    /// Matching the stored bytes would miss decoded values. It would also let an operator discover
    /// a redacted value, by searching for guesses until one matches.
    view_conditions: Vec<Condition>,
}

/// A page as the operator sees it.
pub(super) struct ViewedPage {
    pub(super) messages: Vec<QueuedMessage>,
    /// The view of each of `messages`.
    pub(super) views: Vec<Message>,
    pub(super) examined: u64,
    pub(super) next: Option<String>,
    /// Whether the page is complete. This is `false` if the broker hides messages, or if a
    /// condition needed a schema that was unavailable.
    pub(super) is_complete: bool,
    /// The position of each of `messages` in the unfiltered listing, starting at 1.
    positions: Vec<u64>,
}

impl<'a> Selected<'a> {
    pub(super) async fn new(
        service: &'a Service,
        path: &StatePath,
        filter: Filter,
    ) -> ApiResult<Self> {
        let state = State::ALL
            .into_iter()
            .find(|state| state.name() == path.state)
            .ok_or_else(|| {
                let known = State::ALL.map(State::name).join("`, `");
                ApiError::not_found(format!(
                    "unknown state `{}`; expected one of `{known}`",
                    path.state
                ))
            })?;

        let (mut selection, listener) = match (&filter.listener, &filter.queue) {
            (Some(listener), None) => (
                service.api.listener(listener)?.messages(state),
                Some(listener.clone()),
            ),
            (None, Some(name)) => {
                let queue = service
                    .api
                    .queues()
                    .await?
                    .into_iter()
                    .find(|queue| queue.name == *name);
                let listener =
                    queue.and_then(|queue| queue.listeners.first().map(|id| (*id).to_owned()));
                (service.api.queue(name).messages(state), listener)
            }
            _ => {
                return Err(ApiError::bad_request(
                    "expected either `listener` or `queue`",
                ));
            }
        };

        filter.check_length()?;
        let is_verbatim = service.viewer(listener.as_deref()).is_verbatim();
        let mut view_conditions = Vec::new();
        for condition in filter.content_conditions() {
            condition.check()?;
            if is_verbatim {
                selection = selection.matching(condition);
            } else {
                view_conditions.push(condition);
            }
        }

        if let Some(cause) = &filter.cause {
            selection = selection.cause(cause);
        }
        if let Some(ids) = &filter.ids {
            selection = selection.ids(ids);
        }
        if let Some(limit) = filter.limit
            && view_conditions.is_empty()
        {
            selection = selection.limit(limit);
        }
        Ok(Self {
            service,
            filter,
            state,
            listener,
            selection,
            view_conditions,
        })
    }

    pub(super) fn viewer(&self) -> Viewer<'a> {
        self.service.viewer(self.listener.as_deref())
    }

    pub(super) async fn page(&self, cursor: Option<&str>) -> ApiResult<ViewedPage> {
        let limit = self
            .filter
            .limit
            .unwrap_or(u64::MAX)
            .clamp(1, SEARCHED_VIEWS) as usize;
        let page = self.read(cursor, SEARCHED_VIEWS).await?;
        match page.positions.get(limit) {
            // There are more matches than fit on the page. Read again and stop just before the
            // first extra match, so that the returned cursor continues with that match.
            Some(surplus) => self.read(cursor, surplus - 1).await,
            None => Ok(page),
        }
    }

    /// Lists up to `length` messages, and keeps those that meet `view_conditions`.
    async fn read(&self, cursor: Option<&str>, length: u64) -> ApiResult<ViewedPage> {
        let selection = self.selection.clone().limit(length);
        let page = match cursor {
            Some(cursor) => selection.list_after(cursor).await?,
            None => selection.list().await?,
        };

        let viewer = self.viewer();
        let mut viewed = ViewedPage {
            messages: Vec::new(),
            views: Vec::new(),
            examined: page.examined,
            next: page.next,
            is_complete: !page.is_truncated,
            positions: Vec::new(),
        };
        for (position, queued) in (1..).zip(page.messages) {
            let view = viewer.examine(&queued.message).await;
            if self
                .view_conditions
                .iter()
                .all(|condition| view.meets(condition))
            {
                viewed.messages.push(queued);
                viewed.views.push(view.shown);
                viewed.positions.push(position);
            } else if view.could_meet_with_schema(&self.view_conditions) {
                viewed.is_complete = false;
            }
        }
        Ok(viewed)
    }

    pub(super) async fn count(&self) -> ApiResult<Matches> {
        let (selection, is_complete) = self.resolve().await?;
        let mut counted = selection.count().await?;
        counted.is_complete &= is_complete;
        Ok(counted)
    }

    /// Returns the selection with all conditions, and whether the search has reached every message.
    pub(super) async fn resolve(&self) -> ApiResult<(Selection, bool)> {
        if self.view_conditions.is_empty() {
            return Ok((self.selection.clone(), true));
        }

        let started_at = Instant::now();
        let mut ids = Vec::new();
        let mut cursor = None;
        let mut is_complete = true;

        loop {
            let page = self.read(cursor.as_deref(), SEARCHED_VIEWS).await?;
            is_complete &= page.is_complete;
            ids.extend(page.messages.into_iter().map(|message| message.id));
            cursor = page.next;
            if cursor.is_none() || started_at.elapsed() >= MAX_VIEWING_TIME {
                // Always set a limit, because an action with a limit counts its messages first.
                // Browsing a queue can also list retries and reminders, and the count leaves them
                // out.
                let limit = self.filter.limit.unwrap_or(u64::MAX);
                return Ok((
                    self.selection.clone().ids(ids).limit(limit),
                    is_complete && cursor.is_none(),
                ));
            }
        }
    }
}

impl fmt::Display for Selected<'_> {
    /// Describes the messages for the audit trail.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Filter {
            listener,
            queue,
            counted_by,
            ids,
            ..
        } = &self.filter;
        write!(f, "the {} messages of ", self.state)?;
        if listener.is_some() {
            f.write_str("listener ")?;
        }

        write!(
            f,
            "`{}`",
            listener
                .as_ref()
                .or(queue.as_ref())
                .map_or("", String::as_str)
        )?;
        self.filter.write_conditions(f)?;

        if let Some(ids) = ids {
            let first = ids[..ids.len().min(5)].join(", ");
            write!(f, ", {} by id: {first:.500}", ids.len())?;
            if ids.len() > 5 {
                f.write_char('…')?;
            }
            if let Some(counted) = counted_by.as_ref().filter(|it| it.has_condition()) {
                f.write_str(" (the client says that it counted the messages")?;
                counted.write_conditions(f)?;
                f.write_char(')')?;
            }
        }
        Ok(())
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct OneMessage {
    listener: Option<String>,
    queue: Option<String>,
    pub(super) id: String,
}

impl OneMessage {
    pub(super) fn filter(&self) -> Filter {
        Filter {
            listener: self.listener.clone(),
            queue: self.queue.clone(),
            ids: Some(vec![self.id.clone()]),
            ..Filter::default()
        }
    }
}

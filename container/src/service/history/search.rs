//! Lists and searches the recorded attempts of one listener.

use std::sync::{Arc, Weak};

use easy_ext::ext;
use serde::Serialize;

use super::model::{Attempt, HistoryPage};
use super::reader::Reader;
use crate::history::{Ring, Scan};
use crate::internal::ListenerContainerInternals;
use crate::service::components::ServiceComponents;
use crate::service::condition::{Condition, Prefilter};
use crate::service::error::{Result, ServiceError};
use crate::service::source::MAX_EXAMINED_MESSAGES;

const DEFAULT_PAGE_ATTEMPTS: u64 = 100;
/// The maximum size of a page, and the number of records that a search reads at a time.
const MAX_PAGE_ATTEMPTS: u64 = 1_000;

/// A selection of the attempts that a listener with the setting `history` has recorded.
///
/// The conditions are those of a [`Selection`](crate::service::Selection), and apply to the message
/// of each attempt. With a data source, the history has the attempts of all instances. An attempt
/// then appears about 250 ms after it has ended.
///
/// ```
/// use corriere::service::{Service, ServiceError};
///
/// async fn print_order(service: &Service) -> Result<(), ServiceError> {
///     let history = service.listener("on_order")?.history();
///     for attempt in history.field("/id", 4711).list().await?.attempts {
///         println!("attempt {}: {}", attempt.number, attempt.outcome);
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct History {
    components: Weak<ServiceComponents>,
    listener: &'static str,
    conditions: Vec<Condition>,
    limit: u64,
}

impl History {
    pub(in crate::service) fn new(
        components: Weak<ServiceComponents>,
        listener: &'static str,
    ) -> Self {
        Self {
            components,
            listener,
            conditions: Vec::new(),
            limit: DEFAULT_PAGE_ATTEMPTS,
        }
    }

    /// Keeps the attempts whose message has `text` in its payload, or as an id or its group. See
    /// [`Selection::search`](crate::service::Selection::search).
    pub fn search(self, text: impl Into<String>) -> Self {
        self.matching(Condition::Search(text.into()))
    }

    /// Keeps the attempts whose message has exactly the group `group`.
    pub fn group(self, group: impl Into<String>) -> Self {
        self.matching(Condition::Group(group.into()))
    }

    /// Keeps the attempts whose message has exactly `text` as its property `name`. See
    /// [`Selection::property`](crate::service::Selection::property).
    pub fn property(self, name: impl Into<String>, text: impl Into<String>) -> Self {
        self.matching(Condition::Property {
            name: name.into(),
            text: text.into(),
        })
    }

    /// Keeps the attempts whose JSON payload has exactly `value` at `pointer`, such as `/id`. See
    /// [`Selection::field`](crate::service::Selection::field).
    pub fn field(self, pointer: impl Into<String>, value: impl Serialize) -> Self {
        self.matching(Condition::field(pointer.into(), value))
    }

    /// Sets the size of a page, from 1 to 1,000 attempts. The default is 100.
    pub fn limit(mut self, limit: u64) -> Self {
        self.limit = limit.clamp(1, MAX_PAGE_ATTEMPTS);
        self
    }

    /// Returns the newest of the selected attempts. Up to 10,000 records are examined for a page.
    ///
    /// # Errors
    /// Returns [`ServiceError::Refused`] if the listener keeps no history. Also fails if a
    /// condition is invalid, or if the data source is unavailable.
    pub async fn list(&self) -> Result<HistoryPage> {
        self.list_below_id(u64::MAX).await
    }

    /// Returns the next page. Pass the [`HistoryPage::next`] of the previous page as `cursor`. You
    /// can also pass an [`Attempt::id`], to get the attempts that are older.
    ///
    /// # Errors
    /// Returns [`ServiceError::Invalid`] if `cursor` is not the cursor of a page. For the other
    /// errors, see [`Self::list`].
    pub async fn list_after(&self, cursor: &str) -> Result<HistoryPage> {
        let before = cursor.parse().map_err(|_| {
            ServiceError::Invalid("the cursor is not that of a previous page".to_owned())
        })?;
        self.list_below_id(before).await
    }

    /// Returns the attempt with this [`Attempt::id`], whatever the conditions are.
    ///
    /// # Errors
    /// Returns [`ServiceError::NotFound`] if the record has expired. For the other errors, see
    /// [`Self::list`].
    pub async fn get(&self, id: &str) -> Result<Attempt> {
        let components = ServiceComponents::of(&self.components)?;
        let (ring, reader) = self.open(&components)?;
        let scan = Scan {
            before: id.parse().map_or(0, |id: u64| id.saturating_add(1)),
            max_examined: 1,
            limit: 1,
            required_text: None,
            may_be_escaped: false,
        };
        let found = reader.scan(&ring, scan).await?.records.pop();
        let attempt = found.and_then(|(id, record)| reader.decode(id, &record));
        attempt.filter(|it| it.id == id).ok_or_else(|| {
            ServiceError::NotFound(format!(
                "the history of listener `{}` has no record `{}`; it may have expired",
                self.listener,
                id.escape_debug()
            ))
        })
    }

    async fn list_below_id(&self, before: u64) -> Result<HistoryPage> {
        self.conditions.iter().try_for_each(Condition::check)?;
        let components = ServiceComponents::of(&self.components)?;
        let (ring, reader) = self.open(&components)?;

        let mut attempts = Vec::new();
        let mut examined = 0;
        let mut dropped_payloads = 0;
        let mut next = Some(before);
        while attempts.len() < self.limit as usize
            && examined < MAX_EXAMINED_MESSAGES
            && let Some(before) = next
        {
            let scan = self.scan(before, MAX_EXAMINED_MESSAGES - examined);
            let candidates = reader.scan(&ring, scan).await?;
            examined += candidates.excluded;
            next = candidates.next;

            for (id, record) in candidates.records {
                if attempts.len() == self.limit as usize {
                    next = Some(id + 1);
                    break;
                }
                examined += 1;
                let Some(attempt) = reader.decode(id, &record) else {
                    continue;
                };
                dropped_payloads += u64::from(attempt.dropped_payload_bytes.is_some());
                if self
                    .conditions
                    .iter()
                    .all(|it| it.matches(&attempt.message))
                {
                    attempts.push(attempt);
                }
            }
            // Decoding is work for the CPU, which the workers on this thread must not wait for.
            tokio::task::yield_now().await;
        }

        Ok(HistoryPage {
            attempts,
            examined,
            next: next.map(|id| id.to_string()),
            coverage: reader.coverage(dropped_payloads).await?,
        })
    }

    fn scan(&self, before: u64, max_examined: u64) -> Scan {
        let prefilter = Prefilter::of(&self.conditions);
        // The extra record tells whether there is a next page.
        let limit = if self.conditions.is_empty() {
            self.limit + 1
        } else {
            MAX_PAGE_ATTEMPTS
        };
        Scan {
            before,
            max_examined: max_examined as usize,
            limit: limit as usize,
            required_text: prefilter.map(|it| it.text.to_owned()),
            may_be_escaped: prefilter.is_some_and(|it| it.may_be_escaped),
        }
    }

    fn open<'a>(&self, components: &'a ServiceComponents) -> Result<(Arc<Ring>, Reader<'a>)> {
        let container = components.member.listeners.get(self.listener)?;
        let ring = container.settings().history.clone().ok_or_else(|| {
            ServiceError::Refused(format!(
                "listener `{}` keeps no history; set `history`, for example to `\"24h\"`",
                self.listener
            ))
        })?;
        let reader = Reader::new(&components.locks, vec![Arc::clone(&ring)]);
        Ok((ring, reader))
    }
}

/// The methods of [`History`] that only Corriere's own crates call.
#[ext(HistoryInternals)]
pub impl History {
    /// Keeps the attempts whose message meets `condition`.
    fn matching(mut self, condition: Condition) -> Self {
        self.conditions.push(condition);
        self
    }
}

//! Selects messages, both for reading and for every action.

use std::collections::HashSet;
use std::sync::Weak;

use easy_ext::ext;
use serde::Serialize;

use super::action::Action;
use super::components::ServiceComponents;
use super::condition::Condition;
use super::criteria::{Criteria, Matches, Scope};
use super::dead_letters::{Causes, Edit};
use super::error::{Result, ServiceError};
use super::model::{Operation, Page, QueuedMessage, State};

/// A selection of the messages that a listener or a queue has in one [`State`].
///
/// A message is selected if it meets every condition, so the order of the conditions does not
/// matter. The [limit](Self::limit) is applied after all conditions. If you set several limits, the
/// smallest is used. A selection without conditions has all messages in its state.
///
/// PostgreSQL supports every operation. If another broker does not support an operation, the
/// operation fails with [`ServiceError::Refused`], which explains why.
///
/// Operators' queries must not hold up the service. Each process therefore runs only one such query
/// at a time on its databases, and one at a time on its brokers.
///
/// ```
/// use corriere::service::{Service, ServiceError, State};
///
/// async fn remove_flood(service: &Service) -> Result<(), ServiceError> {
///     let waiting = service.listener("on_email")?.messages(State::Waiting);
///     let flood = waiting.field("/customer", "shop-42");
///
///     let counted = flood.count().await?;
///     println!("deleting {} messages", counted.messages);
///
///     flood.only(counted).delete().await?;
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Selection {
    components: Weak<ServiceComponents>,
    criteria: Criteria,
}

impl Selection {
    pub(super) fn new(components: Weak<ServiceComponents>, scope: Scope, state: State) -> Self {
        Self {
            components,
            criteria: Criteria {
                scope,
                state,
                conditions: Vec::new(),
                cause: None,
                ids: None,
                limit: None,
                is_counted: false,
            },
        }
    }

    /// Keeps the messages whose group is exactly `group`.
    pub fn group(self, group: impl Into<String>) -> Self {
        self.matching(Condition::Group(group.into()))
    }

    /// Keeps the messages whose property `name` is exactly `text`. A property of another type is
    /// compared as text, such as `"42"` or `"true"`.
    pub fn property(self, name: impl Into<String>, text: impl Into<String>) -> Self {
        self.matching(Condition::Property {
            name: name.into(),
            text: text.into(),
        })
    }

    /// Keeps the messages whose JSON payload has exactly `value` at `pointer`.
    ///
    /// `pointer` is a JSON Pointer (RFC 6901), such as `/customer/id` or `/items/0/sku`. `value`
    /// must serialise to a string, a number, a boolean or null. Otherwise each use of the selection
    /// fails with [`ServiceError::Invalid`].
    ///
    /// Numbers are compared digit by digit, so `42` equals neither `42.0` nor `"42"`. A missing
    /// field does not equal null. A payload that is not JSON never matches.
    pub fn field(self, pointer: impl Into<String>, value: impl Serialize) -> Self {
        self.matching(Condition::field(pointer.into(), value))
    }

    /// Keeps the messages that have `text` anywhere in their payload, or as their message id,
    /// correlation id, message key or group. The search ignores letter case, and decodes JSON's
    /// escapes. The text must have 1 to 1,000 bytes.
    ///
    /// The search also finds a message by the id that an outbox or a delayed send has returned.
    ///
    /// A search for `shop-42` also finds `shop-420`. To delete one customer's messages, use
    /// [`Self::field`], [`Self::property`] or [`Self::group`].
    pub fn search(self, text: impl Into<String>) -> Self {
        self.matching(Condition::Search(text.into()))
    }

    /// Keeps the messages whose last error has this [`cause`](super::CauseGroup::cause).
    ///
    /// A cause is the first line of the error, with each number or id replaced by `#`.
    pub fn cause(mut self, cause: impl Into<String>) -> Self {
        let cause = cause.into();
        if self
            .criteria
            .cause
            .as_ref()
            .is_some_and(|earlier| *earlier != cause)
        {
            // A message has only one cause, so two different causes select nothing.
            self.criteria.ids = Some(Vec::new());
        }
        self.criteria.cause = Some(cause);
        self
    }

    /// Keeps the messages with these [`QueuedMessage::id`]s.
    ///
    /// The embedded broker also accepts the JMS id of a waiting or retrying message, which a send
    /// returns. It must read through the queue to find such a message. If several messages have
    /// that id, an action fails with [`ServiceError::Refused`], which lists them.
    pub fn ids(mut self, ids: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let mut ids = Vec::from_iter(ids.into_iter().map(Into::into));
        if let Some(earlier) = &self.criteria.ids {
            let earlier: HashSet<&String> = earlier.iter().collect();
            ids.retain(|id| earlier.contains(id));
        }
        self.criteria.ids = Some(ids);
        self
    }

    /// Keeps at most `limit` messages: the oldest that meet all conditions. If you set several
    /// limits, the smallest applies.
    ///
    /// For [`Self::list`], the limit is the page size. By default, a page has 100 messages, and it
    /// never has more than 1,000.
    ///
    /// Retries can wait in the broker, in the data source and in each instance. They are ordered
    /// within each of these places, but not across them.
    pub fn limit(mut self, limit: u64) -> Self {
        self.criteria.limit = Some(
            self.criteria
                .limit
                .map_or(limit, |earlier| earlier.min(limit)),
        );
        self
    }

    /// Keeps only the messages that [`Self::count`] has found.
    ///
    /// An action then leaves alone any message that has arrived since the count, even if that
    /// message has taken the place of a counted message.
    ///
    /// Dead letters that cannot be listed have no ids to select. In that case, the selection keeps
    /// the oldest letters, up to the number that was counted.
    pub fn only(mut self, matches: Matches) -> Self {
        let Some(ids) = matches.ids else {
            return self.limit(matches.messages);
        };

        // The count has already checked these conditions. Dropping them saves the action from
        // reading a large backlog a second time.
        self.criteria
            .conditions
            .retain(|condition| !matches.conditions.contains(condition));
        self.criteria.is_counted = true;
        self.ids(ids)
    }

    /// Returns the first page of the selected messages.
    ///
    /// Up to 10,000 messages are examined for a page, or up to 50,000 in a [search](Self::search)
    /// on PostgreSQL.
    ///
    /// # Errors
    /// Fails if the listener or the queue is unknown, a condition is invalid, the broker cannot
    /// list these messages, or the broker or the database does not answer within a minute.
    pub async fn list(&self) -> Result<Page> {
        self.criteria
            .list(&*ServiceComponents::of(&self.components)?, None)
            .await
    }

    /// Returns the next page of the selected messages. Pass the [`Page::next`] of the previous page
    /// as `cursor`.
    ///
    /// # Errors
    /// Returns [`ServiceError::Invalid`] if `cursor` is not the cursor of a page. For the other
    /// errors, see [`Self::list`].
    pub async fn list_after(&self, cursor: &str) -> Result<Page> {
        self.criteria
            .list(&*ServiceComponents::of(&self.components)?, Some(cursor))
            .await
    }

    /// Returns the message with this [`QueuedMessage::id`].
    ///
    /// # Errors
    /// Returns [`ServiceError::NotFound`] if the message is gone or is in another state. For the
    /// other errors, see [`Self::list`].
    pub async fn get(&self, id: &str) -> Result<QueuedMessage> {
        let one = self.clone().ids([id]);
        let mut page = one.list().await?;
        while page.messages.is_empty()
            && let Some(cursor) = &page.next
        {
            page = one.list_after(cursor).await?;
        }
        page.messages
            .pop()
            .ok_or_else(|| self.criteria.not_found(id))
    }

    /// Counts the messages that an action would affect now.
    ///
    /// Use this method to confirm an action: show the number to the operator, and then pass the
    /// result to [`Self::only`].
    ///
    /// # Errors
    /// See [`Self::list`].
    pub async fn count(&self) -> Result<Matches> {
        let components = ServiceComponents::of(&self.components)?;
        let Criteria {
            state,
            conditions,
            cause,
            ids,
            limit,
            ..
        } = &self.criteria;

        if *state == State::Dead && conditions.is_empty() && cause.is_none() && ids.is_none() {
            let listener = self.criteria.listener(&components).await?;
            if components.letters.listed(&listener).await?.is_err() {
                let messages = components
                    .letters
                    .causes(&listener)
                    .await?
                    .messages
                    .min(limit.unwrap_or(u64::MAX));
                return Ok(Matches {
                    messages,
                    is_complete: true,
                    ids: None,
                    conditions: Vec::new(),
                });
            }
        }

        let sources = self.criteria.sources(&components, Operation::List).await?;
        let (ids, is_complete) = self.criteria.count(&components, &sources).await?;
        Ok(Matches {
            messages: ids.len() as u64,
            is_complete,
            ids: Some(ids),
            conditions: conditions.clone(),
        })
    }

    /// Counts all dead letters of the listener, groups them by cause, and says what can be done
    /// with them.
    ///
    /// In a broker's queue, the count examines up to 50,000 letters. If counting takes longer than
    /// half a second, it stops early, but not before it has examined either 20,000 letters or
    /// 32 MiB of letters. By default, ActiveMQ shows only 400 letters of a queue. In a data source,
    /// the count examines up to 200,000 letters.
    ///
    /// If the count stops early, [`Causes::is_complete`] is `false`.
    ///
    /// # Errors
    /// Returns [`ServiceError::Refused`] if the selection has a condition or a limit, or if its
    /// state is not [`State::Dead`]. See also [`Self::list`].
    pub async fn causes(&self) -> Result<Causes> {
        let components = ServiceComponents::of(&self.components)?;
        components
            .letters
            .causes(&self.listener_of_letters(&components).await?)
            .await
    }

    /// Like [`Self::causes`], but cached, and therefore cheap enough for polling.
    ///
    /// The result can be 2 s old, or up to a minute old if there are many dead letters. An action
    /// in this process invalidates the cached result.
    ///
    /// # Errors
    /// See [`Self::causes`].
    pub async fn recent_causes(&self) -> Result<Causes> {
        let components = ServiceComponents::of(&self.components)?;
        components
            .letters
            .recent_causes(&self.listener_of_letters(&components).await?)
            .await
    }

    /// Ends the delays of scheduled or retrying messages, so that they are due at once.
    ///
    /// The number of attempts that each message has used does not change. A repeating schedule
    /// makes its next delivery now, and continues from that time.
    pub fn run_now(self) -> Action {
        self.action(Operation::RunNow, Edit::default())
    }

    /// Retries the selected dead letters, oldest first.
    ///
    /// The letters go to the workers of their listener, and each letter gets a fresh set of
    /// attempts. If the listener is stopped in this process, another instance carries out the
    /// retry.
    ///
    /// A letter is removed only after the listener has acknowledged it, which normally happens when
    /// the handler has succeeded. A crash therefore loses nothing, but a few letters can be handled
    /// twice.
    ///
    /// If a letter runs out of attempts, it remains a dead letter, and records the new error as its
    /// cause. The same happens if its retry delays would add up to more than a minute. Letters that
    /// arrive during the action are left for the next retry.
    ///
    /// The action fails with [`ServiceError::Refused`] if the listener is paused, or is not running
    /// in any instance. It ends with the same error if the listener is paused or stopped during the
    /// retry.
    pub fn retry(self) -> Action {
        self.action(Operation::Retry, Edit::default())
    }

    /// Like [`Self::retry`], but applies `edit` to each letter before the listener gets it.
    ///
    /// If an edited letter fails, the edit is discarded. The original remains a dead letter, with
    /// its previous cause.
    pub fn retry_edited(self, edit: Edit) -> Action {
        self.action(Operation::Retry, edit)
    }

    /// Deletes the selected messages permanently.
    ///
    /// A message that a worker is about to run is not deleted. If a deleted message belongs to a
    /// message group, the group continues with its next message.
    pub fn delete(self) -> Action {
        self.action(Operation::Delete, Edit::default())
    }

    /// Moves retries that [wait in the memory of a process](QueuedMessage::instance) to their
    /// dead-letter queue.
    ///
    /// The messages get no further attempt, and their message groups continue. On Kafka, the offset
    /// can then advance past these messages.
    pub fn dead_letter(self) -> Action {
        self.action(Operation::DeadLetter, Edit::default())
    }

    fn action(self, operation: Operation, edit: Edit) -> Action {
        Action::new(self.components, self.criteria, operation, edit)
    }

    async fn listener_of_letters(&self, components: &ServiceComponents) -> Result<String> {
        let Criteria {
            scope,
            state,
            conditions,
            cause,
            ids,
            limit,
            ..
        } = &self.criteria;
        if *state != State::Dead {
            return Err(ServiceError::Refused(format!(
                "only dead letters are grouped by cause, and not the {state} messages of {scope}"
            )));
        }
        if !conditions.is_empty() || cause.is_some() || ids.is_some() || limit.is_some() {
            return Err(ServiceError::Refused(format!(
                "`causes` groups all dead letters of {scope}, and takes no condition; use `count`"
            )));
        }

        self.criteria.listener(components).await
    }
}

/// The methods of [`Selection`] that only Corriere's own crates call.
#[ext(SelectionInternals)]
pub impl Selection {
    /// Keeps the messages that meet `condition`.
    fn matching(mut self, condition: Condition) -> Self {
        self.criteria.conditions.push(condition);
        self
    }
}

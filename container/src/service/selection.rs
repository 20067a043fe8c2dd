//! The one way to choose messages, for reading and for every action.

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

/// Some messages of a listener or a queue in one [`State`].
///
/// A message is selected if it meets every condition, so the order of the conditions does not
/// matter. The smallest [limit](Self::limit) applies last. A selection without conditions has all
/// messages in its state.
///
/// Everything works on PostgreSQL. Where another broker cannot do something, the error is [`ServiceError::Refused`] and says
/// why. So that operators never hold up the service, each process runs one of their queries at a time on its databases,
/// and one on its brokers.
///
/// ```
/// use corriere::service::{Service, ServiceError, State};
///
/// async fn remove_flood(service: &Service) -> Result<(), ServiceError> {
///     let waiting = service.listener("on_email")?.messages(State::Waiting);
///     let flood = waiting.field("/customer", "shop-42");
///     let counted = flood.count().await?;
///     println!("deleting {} messages", counted.messages);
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
        self.matching(Condition::Property { name: name.into(), text: text.into() })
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
        // An empty text is not JSON, so a value that cannot be serialised is rejected later.
        let json = serde_json::to_string(&value).unwrap_or_default();
        self.matching(Condition::Field { pointer: pointer.into(), json })
    }

    /// Keeps the messages that have `text` anywhere in their payload, or as their message id or
    /// their group. The search is case-sensitive. The text must have 1 to 1,000 bytes.
    ///
    /// A search for `shop-42` also finds `shop-420`. To delete one customer's messages, use
    /// [`Self::field`], [`Self::property`] or [`Self::group`].
    pub fn search(self, text: impl Into<String>) -> Self {
        self.matching(Condition::Search(text.into()))
    }

    /// Keeps the messages whose last error has this [`cause`](super::CauseGroup::cause): its first line, with `#` in the
    /// place of each number or id.
    pub fn cause(mut self, cause: impl Into<String>) -> Self {
        let cause = cause.into();
        if self.criteria.cause.as_ref().is_some_and(|earlier| *earlier != cause) {
            // No message has two causes.
            self.criteria.ids = Some(Vec::new());
        }
        self.criteria.cause = Some(cause);
        self
    }

    /// Keeps the messages with these [`QueuedMessage::id`]s.
    pub fn ids(mut self, ids: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let mut ids = Vec::from_iter(ids.into_iter().map(Into::into));
        if let Some(earlier) = &self.criteria.ids {
            let earlier: HashSet<&String> = earlier.iter().collect();
            ids.retain(|id| earlier.contains(id));
        }
        self.criteria.ids = Some(ids);
        self
    }

    /// Keeps only the oldest `limit` of the messages that meet all conditions. Of several limits,
    /// the smallest applies.
    ///
    /// For [`Self::list`], the limit is the length of a page. By default, a page has 100 messages,
    /// and it never has more than 1,000. Retries that wait in several places are ordered within the
    /// broker, the data source and each instance.
    pub fn limit(mut self, limit: u64) -> Self {
        self.criteria.limit = Some(self.criteria.limit.map_or(limit, |earlier| earlier.min(limit)));
        self
    }

    /// Keeps only the messages that [`Self::count`] has found.
    ///
    /// An action then spares whatever has arrived since the count. That includes a message that has
    /// replaced a counted one. If dead letters cannot be listed, this keeps the counted number of
    /// the oldest letters.
    pub fn only(mut self, counted: Matches) -> Self {
        let Some(ids) = counted.ids else {
            return self.limit(counted.messages);
        };

        // The count has checked these conditions, so an action need not read a flood a second time.
        self.criteria.conditions.retain(|condition| !counted.conditions.contains(condition));
        self.criteria.is_counted = true;
        self.ids(ids)
    }

    /// Returns the first page. Up to 10,000 messages are examined for a page, or 50,000 in a
    /// [search](Self::search) on PostgreSQL.
    ///
    /// # Errors
    /// Fails if the listener or the queue is unknown, a condition is invalid, the broker cannot list these messages, or the
    /// broker or the database does not answer within a minute.
    pub async fn list(&self) -> Result<Page> {
        self.criteria.list(&*ServiceComponents::of(&self.components)?, None).await
    }

    /// Returns the page whose `cursor` is the [`Page::next`] of the previous one.
    ///
    /// # Errors
    /// Returns [`ServiceError::Invalid`] for another cursor. See also [`Self::list`].
    pub async fn list_after(&self, cursor: &str) -> Result<Page> {
        self.criteria.list(&*ServiceComponents::of(&self.components)?, Some(cursor)).await
    }

    /// Returns the message with this [`QueuedMessage::id`].
    ///
    /// # Errors
    /// Returns [`ServiceError::NotFound`] if it is gone or in another state. See also [`Self::list`].
    pub async fn get(&self, id: &str) -> Result<QueuedMessage> {
        let one = self.clone().ids([id]);
        let mut page = one.list().await?;
        while page.messages.is_empty()
            && let Some(cursor) = &page.next
        {
            page = one.list_after(cursor).await?;
        }
        page.messages.pop().ok_or_else(|| self.criteria.not_found(id))
    }

    /// Finds the messages that an action would touch now. Show their number, and pass the result to [`Self::only`].
    ///
    /// # Errors
    /// See [`Self::list`].
    pub async fn count(&self) -> Result<Matches> {
        let components = ServiceComponents::of(&self.components)?;
        let Criteria { state, conditions, cause, ids, limit, .. } = &self.criteria;
        if *state == State::Dead && conditions.is_empty() && cause.is_none() && ids.is_none() {
            let listener = self.criteria.listener(&components).await?;
            if components.letters.listed(&listener).await?.is_err() {
                let messages =
                    components.letters.causes(&listener).await?.messages.min(limit.unwrap_or(u64::MAX));
                return Ok(Matches { messages, is_complete: true, ids: None, conditions: Vec::new() });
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

    /// Counts all dead letters of the listener, groups them by cause, and says what can be done with them.
    ///
    /// In a broker's queue, the count examines 20,000 letters, and up to 50,000 within half a second. In a data source, it
    /// examines up to 200,000.
    ///
    /// # Errors
    /// Returns [`ServiceError::Refused`] if the selection has a condition or a limit, or if its
    /// state is not [`State::Dead`]. See also [`Self::list`].
    pub async fn causes(&self) -> Result<Causes> {
        let components = ServiceComponents::of(&self.components)?;
        components.letters.causes(&self.listener_of_letters(&components).await?).await
    }

    /// Like [`Self::causes`], but cheap enough for polling. The result can be 2 s old, or up to a minute if there are many
    /// letters. An action of this process renews it.
    ///
    /// # Errors
    /// See [`Self::causes`].
    pub async fn recent_causes(&self) -> Result<Causes> {
        let components = ServiceComponents::of(&self.components)?;
        components.letters.recent_causes(&self.listener_of_letters(&components).await?).await
    }

    /// Ends the delays of scheduled or retrying messages. They keep their attempts.
    pub fn run_now(self) -> Action {
        self.action(Operation::RunNow, Edit::default())
    }

    /// Gives dead letters to the workers of their listener, oldest first, with fresh attempts. If the listener is stopped in
    /// this process, another instance does it.
    ///
    /// A letter is removed when its handler has succeeded, so a crash loses nothing, but can repeat a few letters. A letter
    /// that runs out of attempts, or would wait more than a minute in all for them, stays dead with its new cause. Letters that
    /// arrive meanwhile are left for the next retry.
    ///
    /// The action is refused if the listener is paused or runs nowhere, and ends with that error if the listener is paused or
    /// stopped meanwhile.
    pub fn retry(self) -> Action {
        self.action(Operation::Retry, Edit::default())
    }

    /// Like [`Self::retry`], but the listener gets each letter with the changes of `edit`. If a letter fails again, the edited
    /// letter replaces the original.
    pub fn retry_edited(self, edit: Edit) -> Action {
        self.action(Operation::Retry, edit)
    }

    /// Deletes the messages for good, except those that a worker is about to run. Their groups continue.
    pub fn delete(self) -> Action {
        self.action(Operation::Delete, Edit::default())
    }

    /// Gives up on retries that [wait in a process](QueuedMessage::instance), and moves them to their dead-letter queue. Their
    /// groups continue, and Kafka's offset can pass them.
    pub fn dead_letter(self) -> Action {
        self.action(Operation::DeadLetter, Edit::default())
    }

    fn action(self, operation: Operation, edit: Edit) -> Action {
        Action::new(self.components, self.criteria, operation, edit)
    }

    async fn listener_of_letters(&self, components: &ServiceComponents) -> Result<String> {
        let Criteria { scope, state, conditions, cause, ids, limit, .. } = &self.criteria;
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

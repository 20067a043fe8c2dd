//! The interface of the places that can hold dead letters.

use async_trait::async_trait;
use corriere_core::internal::SessionInternals;
use corriere_core::{
    ConsumerOptions, Delivery, Message, RedeliveryOverrides, SendOptions, Session, dead_letter,
    identity,
};
use futures_util::future::try_join_all;

use super::error::{Problem, Result};
use super::model::{Access, Filter, LetterCounts};

/// The dead letters of one listener.
#[async_trait]
pub(super) trait LetterSource: Send + Sync {
    fn access(&self) -> Access;

    /// Counts the letters, or as many as can be examined quickly.
    async fn count_letters(&self) -> Result<LetterCounts>;

    /// Calls `visit` for each letter that `filter` selects after the position `after`, until
    /// `visit` returns `false`.
    ///
    /// Returns whether the broker may have ended the list early.
    async fn visit(&self, filter: &Filter, after: u64, visit: &mut Visitor<'_>) -> Result<bool>;

    /// Opens a reader for the letters that exist now. The reader leaves out the letters that fail
    /// again during `action`.
    async fn open(&self, filter: Filter, action: &str) -> Result<Box<dyn Reader>>;

    /// Keeps the broker from forgetting which letters have been removed.
    async fn keep_position(&self) -> Result<()> {
        Ok(())
    }
}

/// The callback of `LetterSource::visit`. It gets a letter's position, its id and the letter, and
/// returns whether to continue.
pub(super) type Visitor<'a> = dyn FnMut(u64, String, &Message) -> bool + Send + 'a;

/// Takes letters for an action, so that no other action gets them. Dropping the reader leaves the
/// letters where they are.
#[async_trait]
pub(super) trait Reader: Send {
    /// Returns up to `limit` further letters, oldest first. The result is empty if no letters are
    /// left.
    ///
    /// The caller must be done with the letters from the previous call.
    async fn take(&mut self, limit: usize) -> Result<Vec<Box<dyn HeldLetter>>>;

    /// Removes all of `page`, which `take` has just returned.
    async fn remove_page(&mut self, page: &[Box<dyn HeldLetter>]) -> Result<()> {
        remove_each(page).await
    }

    /// Returns whether the broker may drop a letter that is given back too often.
    fn has_limited_returns(&self) -> bool {
        false
    }

    /// Gives back the letters that have been taken but not removed.
    async fn close(self: Box<Self>) -> ReadOutcome;
}

/// What a [`Reader`] could not take.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReadOutcome {
    /// The number of selected letters that were skipped because another consumer had received them.
    pub(super) skipped: u64,
    /// Whether there can be selected letters that the reader has not seen.
    pub(super) has_unseen: bool,
    /// Whether the reader had to receive and return the letters of other listeners.
    pub(super) has_returned_foreign: bool,
    /// Whether the reader has given up, because it had to keep too many other letters
    /// unacknowledged in order to reach the selected letters.
    pub(super) is_obstructed: bool,
}

/// A letter that a [`Reader`] has taken.
#[async_trait]
pub(super) trait HeldLetter: Send + Sync {
    fn letter(&self) -> &Message;

    async fn remove(&self) -> Result<()>;

    /// Stores `letter`, and then removes the held letter. A crash between the two steps leaves both
    /// letters.
    async fn replace(&self, letter: Message) -> Result<()>;
}

#[async_trait]
impl HeldLetter for Delivery {
    fn letter(&self) -> &Message {
        self.message()
    }

    async fn remove(&self) -> Result<()> {
        Ok(self.acknowledge().await?)
    }

    async fn replace(&self, letter: Message) -> Result<()> {
        send_back(self.session(), letter).await?;
        self.remove().await
    }
}

/// Removes the letters of `page` concurrently.
pub(super) async fn remove_each(page: &[Box<dyn HeldLetter>]) -> Result<()> {
    let removals = Vec::from_iter(page.iter().map(|held| held.remove()));
    try_join_all(removals).await.map(drop)
}

/// Appends `letter` to the dead-letter queue that it was read from.
pub(super) async fn send_back(session: &Session, mut letter: Message) -> Result<()> {
    let Some(queue) = letter.headers().destination.clone() else {
        return Err(Problem::Unavailable(
            "the broker has delivered a letter without its queue".to_owned(),
        ));
    };
    identity::keep(&mut letter);
    dead_letter::prepare_return(&mut letter);
    let options = SendOptions::default().with_priority(letter.headers().priority);
    session.send_owned(&queue, letter, &options).await?;
    Ok(())
}

/// Returns the options for a consumer that pulls dead letters, and never dead-letters a message
/// that it gives back.
pub(super) fn consumer_options() -> ConsumerOptions {
    let unlimited = RedeliveryOverrides::default().with_maximum_redeliveries(None);
    ConsumerOptions::default()
        .with_prefetch(0)
        .with_redelivery(unlimited)
}

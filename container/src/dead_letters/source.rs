//! The interface of the places that can hold dead letters.

use async_trait::async_trait;
use corriere_core::{
    Body, ConsumerOptions, Delivery, Message, RedeliveryOverrides, SendOptions, Session, dead_letter,
    identity,
};

use super::error::{Problem, Result};
use super::model::{Access, Census, Filter};

/// The size of the letters at which a page ends early.
pub const MAX_PAGE_BYTES: usize = 32 << 20;

/// The dead letters of one listener.
#[async_trait]
pub(super) trait Source: Send + Sync {
    fn access(&self) -> Access;

    /// Counts the letters, or as many as can be examined quickly.
    async fn census(&self) -> Result<Census>;

    /// Returns up to `limit` letters with their ids, from `cursor` on, and the cursor of the next page. The first is 0.
    async fn list(&self, filter: &Filter, cursor: u64, limit: usize) -> Result<Listing>;

    /// Begins to take the letters that exist now, except those that fail again in `action`.
    async fn open(&self, filter: Filter, action: &str) -> Result<Box<dyn Reader>>;

    /// Keeps the broker from forgetting which letters have been removed.
    async fn keep_position(&self) -> Result<()> {
        Ok(())
    }
}

pub(super) type Listing = (Vec<(String, Message)>, Option<u64>);

/// Takes letters for an action, so that no other action gets them. Dropping it leaves them where they are.
#[async_trait]
pub(super) trait Reader: Send {
    /// Returns up to `limit` further letters, oldest first, or none at the end. The caller is done with the previous ones.
    async fn take(&mut self, limit: usize) -> Result<Vec<Box<dyn Held>>>;

    /// Returns whether the broker may drop a letter that is given back too often.
    fn has_limited_returns(&self) -> bool {
        false
    }

    /// Gives back what has not been removed.
    async fn close(self: Box<Self>) -> Leftovers;
}

/// What a [`Reader`] could not take.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Leftovers {
    /// The number of selected letters that another consumer had.
    pub(super) skipped: u64,
    /// Whether there can be selected letters that it has not seen.
    pub(super) has_unseen: bool,
    /// Whether it had to receive and return the letters of other listeners.
    pub(super) has_returned_foreign: bool,
    /// Whether it has given up, because there were too many of those to hold.
    pub(super) is_obstructed: bool,
}

/// A letter that a [`Reader`] has taken.
#[async_trait]
pub(super) trait Held: Send + Sync {
    fn letter(&self) -> &Message;

    async fn remove(&self) -> Result<()>;

    /// Stores `letter` and removes this one. A crash in between leaves both.
    async fn replace(&self, letter: Message) -> Result<()>;
}

#[async_trait]
impl Held for Delivery {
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

/// Appends `letter` to the dead-letter queue that it was read from.
pub(super) async fn send_back(session: &Session, mut letter: Message) -> Result<()> {
    let Some(queue) = letter.headers().destination.clone() else {
        return Err(Problem::Unavailable("the broker has delivered a letter without its queue".to_owned()));
    };
    identity::keep(&mut letter);
    dead_letter::prepare_return(&mut letter);
    let options = SendOptions::default().with_priority(letter.headers().priority);
    session.send_owned(&queue, letter, &options).await?;
    Ok(())
}

/// Returns the options of a consumer that gets only what it asks for, and never dead-letters what it gives back.
pub(super) fn consumer_options() -> ConsumerOptions {
    let unlimited = RedeliveryOverrides::default().with_maximum_redeliveries(None);
    ConsumerOptions::default().with_prefetch(0).with_redelivery(unlimited)
}

/// Returns whether `text` is the id or the group of `message`, or a part of its payload.
#[must_use]
pub fn is_found_by(message: &Message, text: &str) -> bool {
    let is_in_payload = match message.body() {
        Body::Text(Some(payload)) => payload.contains(text),
        Body::Bytes(payload) => String::from_utf8_lossy(payload.as_bytes()).contains(text),
        _ => false,
    };
    is_in_payload
        || message.group_id() == Some(text)
        || message.headers().jms_message_id().as_deref() == Some(text)
}

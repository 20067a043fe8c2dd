//! The outboxes that run in this process.
//!
//! A scheduled message that was sent through an outbox is not known to the broker until the relay
//! has published it. [`JmsTemplate::cancel_scheduled`](crate::JmsTemplate::cancel_scheduled)
//! therefore asks the outboxes first.

use std::error::Error as StdError;
use std::pin::Pin;
use std::sync::{Arc, Weak};

use corriere_core::{ConnectionFactory, Destination, Message, Timestamp};
use parking_lot::Mutex;

static OUTBOXES: Mutex<Vec<Weak<dyn RunningOutbox>>> = Mutex::new(Vec::new());

/// The result of [`RunningOutbox::withdraw`].
pub type Withdrawal<'a> =
    Pin<Box<dyn Future<Output = Result<bool, Box<dyn StdError + Send + Sync>>> + Send + 'a>>;

/// The result of [`RunningOutbox::list`]: each message with its due time.
pub type Listing<'a> = Pin<
    Box<
        dyn Future<Output = Result<Vec<(Timestamp, Message)>, Box<dyn StdError + Send + Sync>>>
            + Send
            + 'a,
    >,
>;

/// An outbox from which scheduled messages can be withdrawn.
pub trait RunningOutbox: Send + Sync {
    /// Returns whether the outbox is running and publishes to the broker of `factory`.
    fn publishes_to(&self, factory: &ConnectionFactory) -> bool;

    /// Deletes the scheduled message `id` from the outbox, and returns whether it was there. After
    /// the future has completed, the outbox will not publish the message. However, it may have
    /// published the message before.
    fn withdraw<'a>(&'a self, destination: &'a Destination, id: &'a str) -> Withdrawal<'a>;

    /// Returns up to `limit` messages that are scheduled for `destination`, starting with the
    /// earliest. The outbox keeps scheduled messages itself when the broker has no scheduler.
    fn list<'a>(&'a self, destination: &'a Destination, limit: u32) -> Listing<'a>;
}

/// Makes an outbox known to all templates. The registration ends when the outbox is dropped.
pub fn register(outbox: Weak<dyn RunningOutbox>) {
    let mut outboxes = OUTBOXES.lock();
    outboxes.retain(|outbox| outbox.strong_count() > 0);
    outboxes.push(outbox);
}

/// Returns the running outboxes that publish to the broker of `factory`.
pub fn publishing_to(factory: &ConnectionFactory) -> Vec<Arc<dyn RunningOutbox>> {
    let outboxes: Vec<_> = OUTBOXES.lock().iter().filter_map(Weak::upgrade).collect();
    outboxes
        .into_iter()
        .filter(|outbox| outbox.publishes_to(factory))
        .collect()
}

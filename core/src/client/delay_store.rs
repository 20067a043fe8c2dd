//! Lets the application store delayed messages itself if its broker cannot delay them.

use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;

use crate::message::Message;
use crate::provider::ProviderError;

/// Durable storage that publishes each of its messages when the message's schedule is due.
#[async_trait]
pub trait DelayStore: Debug + Send + Sync {
    /// Returns `false` once the store has stopped.
    fn is_open(&self) -> bool;

    /// Stores all of `messages` atomically. Each message already has its send headers, and a
    /// schedule with a single delivery.
    ///
    /// # Errors
    /// Fails if a message is invalid or the storage is unavailable.
    async fn hold(&self, messages: Vec<Arc<Message>>) -> Result<(), ProviderError>;

    /// Removes `messages` after their transaction has been rolled back. If the removal fails, the
    /// messages are still published.
    async fn discard(&self, messages: &[Arc<Message>]);
}

//! Lets the application stand in for a broker that cannot delay messages.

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

    /// Stores all of `messages` or none. Each has its send headers, and a schedule with a single delivery.
    ///
    /// # Errors
    /// Fails if a message is invalid or the storage is unavailable.
    async fn hold(&self, messages: Vec<Arc<Message>>) -> Result<(), ProviderError>;

    /// Removes `messages`, whose transaction has been rolled back. If that fails, they are still published.
    async fn discard(&self, messages: &[Arc<Message>]);
}

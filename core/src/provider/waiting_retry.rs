//! Lets an operator see and change the failed messages that wait for their next attempt in this
//! process.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use super::Cause;
use crate::message::Message;

/// A request for
/// [`ProviderConnection::waiting_retries`](super::ProviderConnection::waiting_retries).
#[derive(Clone, Debug)]
pub struct RetryRequest {
    /// The id of the listener whose consumers have the messages.
    pub listener: Arc<str>,
    /// The `JMSMessageID`s to select, or `None` for all.
    pub ids: Option<Arc<HashSet<String>>>,
    /// What to do with the selected messages, or `None` to only list them.
    pub change: Option<RetryChange>,
}

impl RetryRequest {
    /// Returns whether the request applies to `message`.
    #[must_use]
    pub fn selects(&self, message: &Message) -> bool {
        let Some(ids) = &self.ids else { return true };
        message
            .headers()
            .jms_message_id()
            .is_some_and(|id| ids.contains(&id))
    }
}

/// A way to end the wait of a failed message.
#[derive(Clone, Debug)]
pub enum RetryChange {
    /// Ends the message's delay. The message's count of attempts does not change.
    RunNow,
    /// Acknowledges the message.
    Delete,
    /// Moves the message to its dead-letter queue, with this cause.
    DeadLetter(Cause),
}

/// A failed or postponed message that a connection keeps until its next attempt.
#[derive(Clone, Debug)]
pub struct WaitingRetry {
    /// The message.
    pub message: Arc<Message>,
    /// The number of attempts that have failed.
    pub failures: u32,
    /// The error of the latest attempt, if the attempt ran in this process.
    pub last_error: Option<Arc<str>>,
    /// The time until the next attempt.
    pub delay: Duration,
}

//! Middleware that cancels a handler that runs for too long.

use std::time::Duration;

use async_trait::async_trait;

use super::layer::{Middleware, Next};
use crate::listener::{Invocation, Outcome};

/// The error of a handler that exceeded its listener's `timeout`.
#[derive(Debug, thiserror::Error)]
#[error("the handler exceeded its `timeout` of {0:?}")]
pub struct HandlerTimeout(Duration);

/// Middleware that cancels a handler after a time limit. The limit is always measured in real time, because a
/// manual test clock does not affect how long a handler runs.
pub(crate) struct Timeout(pub(crate) Duration);

#[async_trait]
impl Middleware for Timeout {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        let result = tokio::time::timeout(self.0, next.run(invocation)).await;
        result.unwrap_or_else(|_| Outcome::Failed(HandlerTimeout(self.0).into()))
    }
}

//! Lets a consumer record a dead letter that its provider makes without a delivery.

use std::fmt::{self, Debug};
use std::sync::Arc;

use tokio::sync::oneshot::Receiver;

use crate::message::Message;

type Hook = dyn Fn(&Message, &str) -> Option<Receiver<()>> + Send + Sync;

/// Runs before a provider dead-letters a message that has arrived without attempts left, such as
/// one that crashes its consumers. It may also run for any other cause that is not
/// [logged](crate::provider::Cause::is_logged).
#[derive(Clone)]
pub struct DeadLetterHook(Arc<Hook>);

impl DeadLetterHook {
    /// Creates a hook that calls `hook`, which must not block.
    pub fn new(
        hook: impl Fn(&Message, &str) -> Option<Receiver<()>> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(hook))
    }

    /// Starts the hook. If it returns a receiver, `message` stays unacknowledged until that has
    /// completed, so that a crash repeats the call. The hook handles its own errors, and retries
    /// until the receiver is dropped.
    #[must_use]
    pub fn start(&self, message: &Message, cause: &str) -> Option<Receiver<()>> {
        (self.0)(message, cause)
    }
}

impl Debug for DeadLetterHook {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("DeadLetterHook")
    }
}

impl PartialEq for DeadLetterHook {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

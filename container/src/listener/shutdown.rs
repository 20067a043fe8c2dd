//! Lets a handler see that its listener is stopping or its message is lost, and stop early.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;

use corriere_core::client::LossWatch;
use tokio_util::sync::CancellationToken;

/// A handler argument that tells whether the listener has begun to stop, as it does during a deployment. It is also
/// requested when the broker has taken the handler's message back, for example because the connection was lost.
///
/// A handler that is still running after `shutdown_timeout` (default: 20 s) is aborted. A long one can instead save its
/// progress and return [`ShuttingDown`]. Either way, the message is redelivered and the stop costs it no attempt, unless
/// the broker counts one, as ActiveMQ does for the first return of a message.
///
/// ```
/// use corriere::prelude::*;
///
/// #[jms_listener(queue = "exports")]
/// async fn export(pages: u32, shutdown: Shutdown) -> anyhow::Result<()> {
///     for page in 0..pages {
///         shutdown.check()?;
///         println!("exporting page {page}");
///     }
///     Ok(())
/// }
/// ```
///
/// A listener with a lower `phase` sees the request only when its turn has come. `Shutdown::default()` is never
/// requested, which suits a test that calls the handler directly.
#[derive(Clone, Debug, Default)]
pub struct Shutdown {
    // Every handler call clones this value, and cloning the token itself would take a lock.
    stop: Arc<CancellationToken>,
    message: Option<LossWatch>,
}

impl Shutdown {
    /// Returns whether the listener has begun to stop, or has lost the message.
    #[must_use]
    pub fn is_requested(&self) -> bool {
        self.stop.is_cancelled() || self.message.as_ref().is_some_and(LossWatch::is_lost)
    }

    /// Waits until the listener begins to stop, or loses the message. Cancel safe.
    pub async fn requested(&self) {
        match &self.message {
            Some(message) => _ = self.stop.run_until_cancelled(message.wait_until(LossWatch::is_lost)).await,
            None => self.stop.cancelled().await,
        }
    }

    /// Returns a `Shutdown` that is also requested when `message` is lost.
    #[inline]
    pub(crate) fn watching(&self, message: Option<LossWatch>) -> Self {
        Self { stop: Arc::clone(&self.stop), message }
    }

    /// Lets a handler stop early with `?`.
    ///
    /// # Errors
    /// Returns [`ShuttingDown`] if the handler should stop.
    pub fn check(&self) -> Result<(), ShuttingDown> {
        if self.is_requested() { Err(ShuttingDown) } else { Ok(()) }
    }

    pub(crate) fn request(&self) {
        self.stop.cancel();
    }
}

/// The error with which a handler stops early after a [`Shutdown`] has been requested.
///
/// The handler's transaction is rolled back, and its message or batch is redelivered without using up an attempt. This
/// also holds if another error wraps this one, whatever its disposition. The error handler is not called.
///
/// Without such a request, this is an ordinary failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShuttingDown;

/// The cause of every [`ShuttingDown`]. A transparent error variant hides the error that it wraps, but not its cause.
#[derive(Debug, thiserror::Error)]
#[error("the listener is stopping or has lost the message")]
struct Marker;

impl ShuttingDown {
    /// Returns whether `error` is or wraps this error.
    pub(super) fn is_cause_of(error: &(dyn StdError + 'static)) -> bool {
        std::iter::successors(Some(error), |error| (*error).source()).any(<dyn StdError>::is::<Marker>)
    }
}

impl fmt::Display for ShuttingDown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the handler stopped early")
    }
}

impl StdError for ShuttingDown {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(&Marker)
    }
}

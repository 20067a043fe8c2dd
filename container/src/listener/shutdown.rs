//! Lets a handler stop early when its listener is stopping or the broker has taken its message
//! back.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;

use corriere_core::client::LossWatch;
use tokio_util::sync::CancellationToken;

/// A handler argument that tells the handler when it should stop early.
///
/// A shutdown is requested when the listener begins to stop, for example during a deployment. It is
/// also requested when the broker has taken the handler's message back, for example because the
/// connection was lost.
///
/// When a listener stops, any handler that is still running after `shutdown_timeout` (default:
/// 20 s) is aborted. To avoid being aborted, a long-running handler can save its progress and
/// return [`ShuttingDown`].
///
/// The message is redelivered whether the handler is aborted or stops early. The interruption does
/// not use up a delivery attempt, unless the broker itself counts it. For example, ActiveMQ counts
/// an attempt the first time that a message is returned.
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
/// Listeners stop in order of their `phase`, highest first. A handler sees the request only when
/// its own listener's phase begins to stop.
///
/// In a test that calls the handler directly, pass `Shutdown::default()`, which never requests a
/// shutdown.
#[derive(Clone, Debug, Default)]
pub struct Shutdown {
    // The token is in an `Arc` because every handler call clones this value, and cloning the token
    // itself would take a lock.
    stop: Arc<CancellationToken>,
    message: Option<LossWatch>,
}

impl Shutdown {
    /// Returns whether the listener has begun to stop or the broker has taken the message back.
    #[must_use]
    pub fn is_requested(&self) -> bool {
        self.stop.is_cancelled() || self.is_message_lost()
    }

    pub(super) fn is_message_lost(&self) -> bool {
        self.message.as_ref().is_some_and(LossWatch::is_lost)
    }

    /// Waits until the listener begins to stop or the broker takes the message back.
    ///
    /// This method is cancel safe.
    pub async fn requested(&self) {
        match &self.message {
            Some(message) => {
                _ = self
                    .stop
                    .run_until_cancelled(message.wait_until(LossWatch::is_lost))
                    .await;
            }
            None => self.stop.cancelled().await,
        }
    }

    /// Returns a `Shutdown` that is also requested when the broker takes `message` back.
    #[inline]
    pub(crate) fn watching(&self, message: Option<LossWatch>) -> Self {
        Self {
            stop: Arc::clone(&self.stop),
            message,
        }
    }

    /// Lets a handler stop early with `?`.
    ///
    /// # Errors
    /// Returns [`ShuttingDown`] if the handler should stop.
    pub fn check(&self) -> Result<(), ShuttingDown> {
        if self.is_requested() {
            Err(ShuttingDown)
        } else {
            Ok(())
        }
    }

    pub(crate) fn request(&self) {
        self.stop.cancel();
    }
}

/// The error that a handler returns to stop early after a [`Shutdown`] has been requested.
///
/// The handler's transaction is rolled back, and its message or batch is redelivered without using
/// up an attempt. The error handler is not called. The same applies if another error wraps
/// `ShuttingDown`, regardless of the outer error's disposition.
///
/// If no shutdown has been requested, this error is treated as an ordinary failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShuttingDown;

/// A marker that every [`ShuttingDown`] error has as its source. The container looks for this
/// marker to recognize the error.
///
/// An `#[error(transparent)]` variant hides the error that it wraps, but still exposes that error's
/// source.
#[derive(Debug, thiserror::Error)]
#[error("the listener is stopping or has lost the message")]
struct Marker;

impl ShuttingDown {
    /// Returns whether `error` is or wraps this error.
    pub(super) fn is_cause_of(error: &(dyn StdError + 'static)) -> bool {
        std::iter::successors(Some(error), |error| (*error).source())
            .any(<dyn StdError>::is::<Marker>)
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

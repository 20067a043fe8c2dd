//! Reports failures that cannot be returned to a caller.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::JmsError;
use crate::panic::catch_panic_sync;

type Callback = Arc<dyn Fn(&JmsError) + Send + Sync>;

/// The application's callback for asynchronous failures, shared by a factory and its connections.
#[derive(Clone, Default)]
pub(super) struct ExceptionListener(Arc<Mutex<Option<Callback>>>);

impl ExceptionListener {
    pub(super) fn set(&self, callback: Callback) {
        *self.0.lock() = Some(callback);
    }

    /// Logs `error` and passes it to the callback, if one is set.
    pub(super) fn report(&self, error: &JmsError) {
        tracing::warn!(%error, "asynchronous send or acknowledgement failed");
        let Some(callback) = self.0.lock().clone() else {
            return;
        };
        if let Err(panic) = catch_panic_sync(|| callback(error)) {
            tracing::error!(panic, "exception listener panicked");
        }
    }
}

impl fmt::Debug for ExceptionListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExceptionListener").finish_non_exhaustive()
    }
}

//! The error handler trait.

use std::sync::Arc;

use async_trait::async_trait;

use crate::beans::Upcast;
use crate::listener::{Disposition, Invocation, ListenerError};

/// The bean name of the default error handler, which applies to listeners that have no
/// `error_handler` setting.
pub(crate) const DEFAULT_ERROR_HANDLER: &str = "error_handler";

/// Decides what happens to a message after its listener has failed to process it.
///
/// This trait is similar to Spring's `ErrorHandler` and the JMS `ExceptionListener`.
///
/// Every `Fn(&ListenerError, &Invocation) -> Disposition` is an error handler. If an error handler
/// panics, the container logs the panic and applies the error's own disposition.
///
/// ```
/// use corriere::prelude::*;
///
/// fn on_error(error: &ListenerError, _invocation: &Invocation) -> Disposition {
///     // A retry cannot repair a malformed number, whichever listener has found it.
///     if error.source().is::<std::num::ParseIntError>() {
///         return Disposition::DeadLetter;
///     }
///     error.disposition()
/// }
///
/// async fn start() -> Result<Application, Error> {
///     Application::builder().error_handler(on_error).start().await
/// }
/// ```
#[async_trait]
pub trait ErrorHandler: Send + Sync + 'static {
    /// Decides what happens to a message whose processing failed.
    ///
    /// The error can come from payload conversion, middleware, the handler or sending the reply.
    /// Return `error.disposition()` to keep the default behaviour.
    ///
    /// In this method, a template behaves like a
    /// [`detached`](corriere_templates::JmsTemplate::detached) one, so its sends take effect. Sends
    /// through the `Session` of a transacted listener are rolled back with the failed call.
    async fn on_error(&self, error: &ListenerError, invocation: &Invocation) -> Disposition;

    /// Called when an error occurs outside a message handler.
    ///
    /// Examples are a lost connection, a failed reconnect attempt and a failed commit. `listener`
    /// is the id of the affected listener, or `None` if the error is not specific to one listener.
    ///
    /// The container logs the error and recovers automatically. This method must not block.
    fn on_container_error(&self, listener: Option<&str>, error: &corriere_core::JmsError) {
        let _ = (listener, error);
    }
}

#[async_trait]
impl<F: Fn(&ListenerError, &Invocation) -> Disposition + Send + Sync + 'static> ErrorHandler for F {
    async fn on_error(&self, error: &ListenerError, invocation: &Invocation) -> Disposition {
        self(error, invocation)
    }
}

impl<T: ErrorHandler> Upcast<dyn ErrorHandler> for T {
    fn upcast(this: Arc<Self>) -> Arc<dyn ErrorHandler> {
        this
    }
}

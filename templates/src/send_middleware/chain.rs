//! Runs an application's send middleware.

use std::any::type_name;
use std::fmt;
use std::sync::{Arc, OnceLock};

use corriere_core::panic::catch_panic_sync;
use corriere_core::{Delivery, Destination, Message, identity};
use tracing::Span;

use super::{Outgoing, SendMiddleware, SendMiddlewareError, SendRejection};
use crate::handler_call::Inputs;
use crate::telemetry::{record_error, trace_send};

/// A middleware and the name under which errors report it.
#[derive(Clone)]
pub struct SendLayer {
    name: &'static str,
    middleware: Arc<dyn SendMiddleware>,
}

impl SendLayer {
    /// Wraps `middleware`, and uses the name of its type in errors.
    #[must_use]
    pub fn new<M: SendMiddleware>(middleware: M) -> Self {
        Self {
            name: type_name::<M>(),
            middleware: Arc::new(middleware),
        }
    }
}

impl fmt::Debug for SendLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// An observer that is told the destination of each message that an application sends.
///
/// Unlike middleware, an observer does not see any messages. A handler's incoming message therefore
/// does not have to be copied for it.
pub trait SendObserver: fmt::Debug + Send + Sync {
    /// Called in the sender's task for each message that is about to be sent. It must not block or
    /// panic.
    fn on_send(&self, destination: &Destination);
}

/// The send middleware of an application.
///
/// A chain is cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct SendChain {
    layers: Arc<[SendLayer]>,
    observer: Arc<OnceLock<Arc<dyn SendObserver>>>,
}

impl SendChain {
    /// Creates a chain that runs `layers` in order.
    #[must_use]
    pub fn new(layers: Vec<SendLayer>) -> Self {
        Self {
            layers: layers.into(),
            observer: Arc::default(),
        }
    }

    /// Reports all future sends of this chain and its clones to `observer`. Does nothing if the
    /// chain already has an observer.
    pub fn observe(&self, observer: Arc<dyn SendObserver>) {
        self.observer.get_or_init(|| observer);
    }

    /// Returns the messages of `deliveries` as the inputs of a handler call. The messages are
    /// copied only if there is middleware to read them.
    #[must_use]
    #[inline]
    pub fn inputs(&self, deliveries: &[Delivery]) -> Inputs {
        if self.layers.is_empty() {
            Inputs::default()
        } else {
            Inputs::of(deliveries)
        }
    }

    /// Passes `message` through the middleware, and returns the span of its send. Call this once
    /// per message. A received message first [becomes a new one](identity::make_new_if_forwarded).
    ///
    /// # Errors
    /// Fails if a middleware rejects the message or panics. After an error, the caller must not
    /// send the message.
    pub fn run(
        &self,
        destination: &Destination,
        message: &mut Message,
    ) -> Result<Span, SendMiddlewareError> {
        if let Some(observer) = self.observer.get() {
            observer.on_send(destination);
        }
        identity::make_new_if_forwarded(message, destination);

        let span = trace_send(destination, message);
        if self.layers.is_empty() {
            return Ok(span);
        }

        let inputs = Inputs::current();
        let mut outgoing = Outgoing {
            destination,
            message,
            inputs: inputs.messages(),
            span,
        };
        make_body_writable(outgoing.message);

        for layer in &*self.layers {
            let reason = match catch_panic_sync(|| layer.middleware.on_send(&mut outgoing)) {
                Ok(Ok(())) => continue,
                Ok(Err(reason)) => reason,
                Err(panic) => format!("it panicked: {panic}").into(),
            };
            return Err(reject(&outgoing, layer.name, reason));
        }

        Ok(outgoing.span)
    }
}

fn reject(
    outgoing: &Outgoing<'_>,
    middleware: &'static str,
    source: SendRejection,
) -> SendMiddlewareError {
    record_error(
        &outgoing.span,
        "rejected",
        &format!("rejected by `{middleware}`"),
    );
    SendMiddlewareError {
        middleware,
        destination: outgoing.destination.clone(),
        source,
    }
}

/// Lets middleware change a forwarded message. In JMS, a received message is read-only until it is
/// cleared.
fn make_body_writable(message: &mut Message) {
    if message.body_mut().is_err() {
        let body = message.body().clone();
        message.clear_body();
        *message.body_mut().expect("a cleared body is writable") = body;
    }
}

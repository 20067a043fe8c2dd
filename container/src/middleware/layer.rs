//! The middleware trait.

use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::client::CallToken;
use corriere_core::internal::SessionCallInternals;
use corriere_core::panic::catch_panic;
use corriere_core::{DiscardReason, Message, Timestamp};
use corriere_templates::send_middleware::{Inputs, SendsGuard};

use crate::beans::Upcast;
use crate::hold::HoldReason;
use crate::listener::{BoxFuture, Bypass, Invocation, ListenerDef, ListenerError, Outcome};

/// A layer around a listener's handler. All workers of a listener share one instance.
///
/// Middleware runs inside the listener's transaction. It runs before the container sends the reply
/// and settles the message, for example by acknowledging it. Use [`Invocation::on_success`] for
/// work that must wait for the reply or the commit.
///
/// ```
/// use corriere::listener::{Invocation, ListenerError, Outcome};
/// use corriere::middleware::{Middleware, Next, async_trait};
///
/// struct RequireTenant;
///
/// #[async_trait]
/// impl Middleware for RequireTenant {
///     async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
///         // In a batch, `invocation.message()` is only the first of the deliveries.
///         if invocation.deliveries().iter().any(|message| message.properties().get("tenant").is_none()) {
///             return Outcome::Failed(ListenerError::dead_letter("the message has no tenant"));
///         }
///         next.run(invocation).await
///     }
/// }
/// ```
#[async_trait]
pub trait Middleware: Send + Sync + 'static {
    /// Processes one message or batch. Call `next.run(invocation)` to run the remaining middleware
    /// and the handler.
    ///
    /// The container drops the returned future if the shutdown timeout expires. It may also drop
    /// the future to stop work on a message that the broker has taken back.
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome;

    /// Returns a [`Pause`] to stop the workers from receiving messages temporarily, or `None` to
    /// let them continue. A pause does not count towards the redelivery limit of any waiting
    /// message.
    ///
    /// Workers call this method before every receive, so it must be fast and free of side effects.
    /// The container ignores a pause whose end time has passed.
    fn pause(&self) -> Option<Pause> {
        None
    }

    /// Returns whether a handler call holds a resource, such as a database transaction, that would
    /// block another consumer that receives the same message.
    ///
    /// If this method returns `true`, the container cancels the call when the broker takes the
    /// message back.
    #[doc(hidden)]
    fn excludes_others(&self) -> bool {
        false
    }
}

impl<T: Middleware> Upcast<dyn Middleware> for T {
    fn upcast(this: Arc<Self>) -> Arc<dyn Middleware> {
        this
    }
}

/// Wrapper bean for middleware that applies to every listener in the application.
pub(crate) struct ApplicationMiddleware(pub(crate) Arc<dyn Middleware>);

/// A period during which a listener receives no messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pause {
    /// The end of the pause, in the [steady time](corriere_core::Clock::steady) of the
    /// application's clock.
    pub until: Timestamp,
    /// A description of the fault that caused the pause, or `None` for normal throttling.
    ///
    /// A fault degrades the listener's health. A listener on a queue or a shared durable
    /// subscription then also releases its prefetched messages, so that other consumers can receive
    /// them. However, it keeps the messages if releasing them could break the guaranteed order of a
    /// message group or of the queue, as on ActiveMQ.
    ///
    /// During a pause without a fault, such a listener releases its prefetched messages only if
    /// more than five seconds of the pause remain. Even then, the listener keeps the messages if
    /// releasing them would have a side effect: changing their order, using up a delivery attempt,
    /// or costing the listener its role as the exclusive consumer.
    pub fault: Option<&'static str>,
    pub(crate) reason: HoldReason,
}

impl Pause {
    /// Creates a pause for normal throttling, which ends at `until`.
    #[must_use]
    pub fn until(until: Timestamp) -> Self {
        Self {
            until,
            fault: None,
            reason: HoldReason::Other,
        }
    }

    /// Marks the pause as caused by a fault. See [`fault`](Self::fault) for the effects.
    #[must_use]
    pub fn with_fault(self, fault: &'static str) -> Self {
        Self {
            fault: Some(fault),
            ..self
        }
    }

    pub(crate) fn because_of(self, reason: HoldReason) -> Self {
        Self { reason, ..self }
    }
}

/// The remaining middleware of a listener, followed by its handler.
#[derive(Clone, Copy)]
pub struct Next<'a> {
    layers: &'a [Arc<dyn Middleware>],
    listener: &'a ListenerDef,
}

impl<'a> Next<'a> {
    pub(crate) fn new(layers: &'a [Arc<dyn Middleware>], listener: &'a ListenerDef) -> Self {
        Self { layers, listener }
    }

    /// Runs the remaining middleware and the handler.
    ///
    /// A panic is returned as a failure whose source is [`HandlerPanic`]. Dropping the future
    /// cancels an async handler.
    ///
    /// If the outcome is a failure or the future is dropped, the transacted sends, the `Inbox` and
    /// the `on_success` actions of this call are discarded, even if the middleware then succeeds.
    ///
    /// If the broker has taken the message back, the handler may be skipped. The outcome is then
    /// a failure, and the broker delivers the message again.
    pub async fn run(self, invocation: &mut Invocation) -> Outcome {
        // Middleware may call the handler again, and each call gets a new database transaction.
        invocation.roll_back_participants();
        invocation.bypass = None;

        let mut call = CallGuard::begin(invocation, !self.layers.is_empty());
        let invocation = &mut *call.invocation;

        // The message may have waited for a limit, for middleware or for another handler. If the
        // broker has taken it back meanwhile, later messages may already have run elsewhere.
        if self.layers.is_empty() && invocation.must_skip_handler() {
            return Outcome::Failed(ListenerError::message_lost());
        }

        let result = if call.token.enclosing.is_none() {
            catch_panic(|| self.invoke(invocation)).await
        } else {
            let session = invocation.session().clone();
            let mut code = pin!(catch_panic(|| self.invoke(invocation)));
            poll_fn(|context| session.poll_call(&call.token, || code.as_mut().poll(context))).await
        };
        let outcome = result.unwrap_or_else(|panic| Outcome::Failed(HandlerPanic(panic).into()));
        let Outcome::Failed(error) = &outcome else {
            invocation.has_handler_succeeded |= self.layers.is_empty();
            call.has_succeeded = true;
            return outcome;
        };

        if error.is_duplicate() && invocation.deliveries().len() == 1 {
            record_duplicate(invocation.listener(), invocation.message());
            invocation.bypass = Some(Bypass::Duplicate);
            return Outcome::DONE;
        }

        outcome
    }

    /// Calls the next layer, or the handler if no layer is left.
    #[inline]
    fn invoke<'call>(self, invocation: &'call mut Invocation) -> BoxFuture<'call, Outcome>
    where
        'a: 'call,
    {
        match self.layers.split_first() {
            Some((layer, layers)) => layer.handle(invocation, Self { layers, ..self }),
            None => self.listener.invoke(invocation),
        }
    }
}

/// A running call of a layer or of the handler. Dropping the guard ends the call, and rolls back
/// its work unless it has succeeded.
struct CallGuard<'a> {
    invocation: &'a mut Invocation,
    token: CallToken,
    /// The number of `on_success` actions that the enclosing calls have registered.
    earlier_actions: usize,
    held_key_locks: bool,
    /// Watches the sends of an inner call, whose failure the enclosing middleware can hide.
    sends: Option<SendsGuard>,
    has_succeeded: bool,
}

impl<'a> CallGuard<'a> {
    #[inline]
    fn begin(invocation: &'a mut Invocation, is_middleware: bool) -> Self {
        let token = invocation.session().begin_call(is_middleware);
        invocation.bind_to(token.id);
        Self {
            sends: token.enclosing.and_then(|_| Inputs::guard_sends()),
            token,
            earlier_actions: invocation.success_actions().len(),
            held_key_locks: invocation.holds_key_locks,
            has_succeeded: false,
            invocation,
        }
    }
}

impl Drop for CallGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        let invocation = &mut *self.invocation;
        let has_failed = !self.has_succeeded;
        invocation.session().end_call(&self.token, has_failed);
        if let Some(enclosing) = self.token.enclosing {
            invocation.bind_to(enclosing);
        }

        if has_failed {
            invocation.roll_back_participants();
            invocation.success_actions().truncate(self.earlier_actions);
            // The locks belong to the action that would have stored the keys.
            invocation.holds_key_locks = self.held_key_locks;
        } else if let Some(sends) = self.sends.take() {
            sends.confirm();
        }
    }
}

/// Counts and logs a message that `listener` skips because it has already processed it.
pub(super) fn record_duplicate(listener: &str, message: &Message) {
    let headers = message.headers();
    let destination = headers
        .destination
        .as_ref()
        .map_or_default(ToString::to_string);
    DiscardReason::Duplicate.record(destination, 1);
    tracing::debug!(
        listener,
        message_id = headers.jms_message_id(),
        "skipping a duplicate message"
    );
}

impl fmt::Debug for Next<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Next")
            .field("listener", &self.listener.id)
            .finish_non_exhaustive()
    }
}

/// The error that represents a panic in a handler or in middleware.
#[derive(Debug, thiserror::Error)]
#[error("the listener panicked: {0}")]
pub struct HandlerPanic(pub(crate) String);

//! Carries the task-local state of a handler's call to another task or thread.

use std::future::poll_fn;
use std::pin::pin;

use corriere_core::Delivery;
use corriere_core::client::SessionScope;
use corriere_templates::send_middleware::Inputs;
use tracing::Span;

use super::HANDLED_MESSAGE;
use super::current::ContainerId;

/// Lets a spawned task or a thread act for the handler that has started it.
///
/// Code that runs in the context behaves as if it were in the handler:
///
/// - Its sends join the handler's transaction or `Inbox`.
/// - Its sends get the propagated headers, and the history links them to the incoming message.
/// - Its log lines have the message's id and the handler's span.
///
/// The handler must await the task. A transaction or an `Inbox` ends with the handler, and the
/// task's later sends then fail unless they use a `detached()` template.
///
/// The context does not include the transaction of a template's `execute`. Unlike the handler's own
/// sends, a task's send counts towards the `timeout` while a full broker blocks it.
///
/// ```
/// // Needs the crate `tokio`.
/// use corriere::listener::CallContext;
/// use corriere::prelude::*;
///
/// async fn on_order(id: u64, template: Bean<JmsTemplate>) -> Result<(), ListenerError> {
///     let audit = async move { template.convert_and_send_to("audit", &id).await };
///     tokio::spawn(CallContext::current().scope(audit)).await??;
///     Ok(())
/// }
///
/// fn main() {
///     let listener = ListenerDef::new("on_order", on_order).queue("orders");
/// }
/// ```
#[derive(Clone, Debug)]
pub struct CallContext {
    session: Option<SessionScope>,
    delivery: Option<Delivery>,
    inputs: Inputs,
    container: Option<ContainerId>,
    span: Span,
}

impl CallContext {
    /// Captures the context of the calling handler. Call it before you spawn the task.
    ///
    /// Outside a handler, the context has only the current span and the current session, if any.
    #[must_use]
    pub fn current() -> Self {
        Self {
            session: SessionScope::current(),
            delivery: HANDLED_MESSAGE.try_with(Delivery::clone).ok(),
            inputs: Inputs::current(),
            container: ContainerId::current(),
            span: Span::current(),
        }
    }

    /// Runs `future` in this context.
    pub async fn scope<F: Future>(self, future: F) -> F::Output {
        let mut future = pin!(future);
        poll_fn(|task| self.clone().sync_scope(|| future.as_mut().poll(task))).await
    }

    /// Calls `run` in this context, for example on a thread of `spawn_blocking`.
    pub fn sync_scope<R>(self, run: impl FnOnce() -> R) -> R {
        // A listener's stop does not wait if its handler asks for it. No worker waits for a task
        // that has outlived the call, so that task gets an ordinary stop.
        let has_ended = self.session.as_ref().is_some_and(SessionScope::has_ended);
        let container = if has_ended { None } else { self.container };

        let run = || self.span.in_scope(|| self.inputs.sync_scope(run));
        let run = || match self.session {
            Some(session) => session.enter(run),
            None => run(),
        };
        let run = || match self.delivery {
            Some(delivery) => HANDLED_MESSAGE.sync_scope(delivery, run),
            None => run(),
        };
        match container {
            Some(container) => container.sync_scope(run),
            None => run(),
        }
    }
}

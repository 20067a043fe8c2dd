//! Carries the task-local state of a handler's call to another task or thread.

use std::future::poll_fn;
use std::pin::pin;

use corriere_core::client::{BlockedTime, run_blocking_handler};
use corriere_core::{Delivery, Session};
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
/// - A send that a full broker blocks does not count towards the handler's timeout.
///
/// The handler must await the task. A transaction or an `Inbox` ends with the handler, and the
/// task's later sends then fail unless they use a `detached()` template.
///
/// The context does not include the transaction of a template's `execute`.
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
    session: Option<Session>,
    delivery: Option<Delivery>,
    inputs: Inputs,
    container: Option<ContainerId>,
    blocked_time: Option<BlockedTime>,
    span: Span,
}

impl CallContext {
    /// Captures the context of the calling handler. Call it before you spawn the task.
    ///
    /// Outside a handler, the context has only the current span and the current session, if any.
    #[must_use]
    pub fn current() -> Self {
        Self {
            session: Session::current(),
            delivery: HANDLED_MESSAGE.try_with(Delivery::clone).ok(),
            inputs: Inputs::current(),
            container: ContainerId::current(),
            blocked_time: BlockedTime::current(),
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
        let run = || self.span.in_scope(|| self.inputs.sync_scope(run));
        let run = || match self.session {
            Some(session) => run_blocking_handler(&session, run),
            None => run(),
        };
        let run = || match self.delivery {
            Some(delivery) => HANDLED_MESSAGE.sync_scope(delivery, run),
            None => run(),
        };
        let run = || match self.blocked_time {
            Some(blocked_time) => blocked_time.measure_blocking(run),
            None => run(),
        };
        match self.container {
            Some(container) => container.sync_scope(run),
            None => run(),
        }
    }
}

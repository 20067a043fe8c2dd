//! Tells send middleware which messages the current task is handling.

use std::sync::Arc;

use corriere_core::{Delivery, Message};

tokio::task_local! {
    static CURRENT: Inputs;
}

/// Copies of the incoming messages that one handler call is processing. Unlike deliveries, the
/// copies do not keep the session alive.
#[derive(Clone, Debug, Default)]
pub struct Inputs(Option<Arc<[Message]>>);

impl Inputs {
    pub(super) fn of(deliveries: &[Delivery]) -> Self {
        Self(Some(
            deliveries
                .iter()
                .map(|delivery| delivery.message().clone())
                .collect(),
        ))
    }

    /// Returns the inputs of the enclosing scope. Outside a scope, the result is empty.
    #[must_use]
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    /// Returns `true` if there are no messages.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.messages().is_empty()
    }

    /// Wraps `future`, so that send middleware sees these inputs whenever the future sends a
    /// message.
    pub fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    /// Calls `run`, and lets send middleware see these inputs whenever `run` sends a message.
    pub fn sync_scope<R>(self, run: impl FnOnce() -> R) -> R {
        CURRENT.sync_scope(self, run)
    }

    pub(super) fn messages(&self) -> &[Message] {
        self.0.as_deref().unwrap_or_default()
    }
}

/// Makes the message that the calling handler is processing available inside `future`.
///
/// Use this function when a handler spawns a task that sends messages. `propagate_headers` and send
/// middleware can then read the handler's incoming message from that task. Outside a handler, the
/// function has no effect.
///
/// ```
/// // Needs the crate `tokio`.
/// use corriere::middleware::with_current_input;
/// use corriere::prelude::*;
///
/// async fn on_order(id: u64, template: Bean<JmsTemplate>) -> Result<(), ListenerError> {
///     let audit = async move { template.convert_and_send_to("audit", &id).await };
///     tokio::spawn(with_current_input(audit)).await??;
///     Ok(())
/// }
///
/// fn main() {
///     let listener = ListenerDef::new("on_order", on_order).queue("orders");
/// }
/// ```
pub fn with_current_input<F: Future>(future: F) -> impl Future<Output = F::Output> {
    Inputs::current().scope(future)
}

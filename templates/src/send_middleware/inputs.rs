//! Tells send middleware which messages the current task is handling.

use std::sync::Arc;

use corriere_core::{Delivery, Message};

tokio::task_local! {
    static CURRENT: Inputs;
}

/// Copies of the messages of one handler call. Unlike deliveries, they do not keep the session alive.
#[derive(Clone, Debug, Default)]
pub struct Inputs(Option<Arc<[Message]>>);

impl Inputs {
    pub(super) fn of(deliveries: &[Delivery]) -> Self {
        Self(Some(deliveries.iter().map(|delivery| delivery.message().clone()).collect()))
    }

    /// Returns the inputs of the enclosing scope, or none.
    #[must_use]
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    /// Returns `true` if there are no messages.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.messages().is_empty()
    }

    /// Makes these the inputs of what `future` sends.
    pub fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    /// Makes these the inputs of what `run` sends.
    pub fn sync_scope<R>(self, run: impl FnOnce() -> R) -> R {
        CURRENT.sync_scope(self, run)
    }

    pub(super) fn messages(&self) -> &[Message] {
        self.0.as_deref().unwrap_or_default()
    }
}

/// Carries the message that the calling handler is processing into `future`, so that `propagate_headers` and send
/// middleware can read it from a spawned task. Has no effect outside a handler.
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

//! Tells send middleware which messages the current task is handling.

use std::sync::Arc;

use corriere_core::{Delivery, Destination, Message};

use super::outputs::{Outputs, PendingOutput, SendsGuard};

tokio::task_local! {
    static CURRENT: Inputs;
}

/// Copies of the incoming messages that one handler call is processing. Unlike deliveries, the
/// copies do not keep the session alive.
#[derive(Clone, Debug, Default)]
pub struct Inputs {
    messages: Option<Arc<[Message]>>,
    /// The list to which the call's sends are added, if its listener keeps a history.
    outputs: Option<Outputs>,
}

impl Inputs {
    pub(crate) fn of(deliveries: &[Delivery]) -> Self {
        let messages = deliveries.iter().map(|delivery| delivery.message().clone());
        Self {
            messages: Some(messages.collect()),
            outputs: None,
        }
    }

    /// Makes each send in the scope of these inputs add its message to `outputs`.
    #[must_use]
    #[inline]
    pub fn collecting(mut self, outputs: Option<Outputs>) -> Self {
        self.outputs = outputs;
        self
    }

    /// Begins to add a send to the outputs of the enclosing scope, if that scope collects them.
    #[inline]
    pub(crate) fn begin_output(
        destination: &Destination,
        message: &Message,
    ) -> Option<Box<PendingOutput>> {
        let outputs = Self::current_outputs()?;
        Some(Box::new(PendingOutput::new(outputs, destination, message)))
    }

    /// Begins to watch the further sends of the enclosing scope, if that scope collects them.
    #[must_use]
    #[inline]
    pub fn guard_sends() -> Option<SendsGuard> {
        Self::current_outputs().map(SendsGuard::begin)
    }

    #[inline]
    fn current_outputs() -> Option<Outputs> {
        CURRENT.try_with(|inputs| inputs.outputs.clone()).ok()?
    }

    /// Returns the inputs of the enclosing scope. Outside a scope, the result is empty.
    #[must_use]
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    /// Returns `true` if a scope with these inputs would have no effect.
    #[must_use]
    #[inline]
    pub fn has_no_effect(&self) -> bool {
        self.messages.is_none() && self.outputs.is_none()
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

    pub(crate) fn messages(&self) -> &[Message] {
        self.messages.as_deref().unwrap_or_default()
    }
}

/// Makes the message that the calling handler is processing available inside `future`.
///
/// `propagate_headers` and send middleware can then read that message. If the handler awaits the
/// future, the listener's history also links the sends. The sends stay outside the handler's
/// transaction. To carry everything to a spawned task, use `corriere::listener::CallContext`.
pub fn with_current_input<F: Future>(future: F) -> impl Future<Output = F::Output> {
    Inputs::current().scope(future)
}

//! What an invocation of a saga's listener knows in addition to that of another listener.

use std::sync::Arc;

use corriere_core::{Destination, Message};
use corriere_sql::Inbox;
use corriere_templates::DestinationResolver;
use corriere_templates::send_middleware::SendChain;
use parking_lot::Mutex;

use super::SagaInput;

#[derive(Debug)]
pub(crate) struct SagaContext {
    input: Option<SagaInput>,
    /// The listener's destination.
    destination: Destination,
    pub(crate) resolver: Arc<dyn DestinationResolver>,
    pub(crate) send_chain: SendChain,
    /// The step's transaction, until the method takes it as an `Inbox` argument. The mutex is never locked. It
    /// exists only so that `Invocation` implements `Sync`.
    pub(crate) inbox: Mutex<Option<Inbox>>,
    /// The instance that a failure of this invocation concerns, once it has been locked.
    pub(crate) target: Option<SagaTarget>,
}

#[derive(Clone, Debug)]
pub(crate) struct SagaTarget {
    pub(crate) key: String,
    /// The name under which the inbox records the message.
    pub(crate) route: String,
    /// The name under which the history shows the message.
    pub(crate) method: String,
    /// Whether a method can take the message before the instance has started.
    pub(crate) can_be_first: bool,
    /// Whether no method could take the message, which is not a failure of the instance.
    pub(crate) is_rejected: bool,
}

impl SagaContext {
    pub(crate) fn new(
        input: Option<SagaInput>,
        destination: Destination,
        resolver: Arc<dyn DestinationResolver>,
        send_chain: SendChain,
    ) -> Self {
        Self { input, destination, resolver, send_chain, inbox: Mutex::default(), target: None }
    }

    /// Returns the queue through which a stored copy of `message` reaches its method and nobody else.
    pub(crate) fn return_queue(&self, message: &Message) -> Option<Destination> {
        if let Some(SagaInput::Topic { return_queue }) = self.input {
            return Destination::queue(return_queue).ok();
        }
        let queue = if self.destination.is_physical() {
            &self.destination
        } else {
            // A broker that forwards a message can keep the sender's destination, which has other consumers.
            let sent_to = message.headers().destination.as_ref();
            sent_to.filter(|queue| queue.is_physical() && self.destination.includes(queue))?
        };
        Destination::queue(queue.name()).ok()
    }

    /// Returns the queue through which the timeout `method` of `saga` travels.
    pub(crate) fn timeout_queue(&self, saga: &str, method: &str) -> Option<Destination> {
        if self.input == Some(SagaInput::Only) {
            return Destination::queue(self.destination.name()).ok();
        }
        Destination::queue(&format!("saga.{saga}.{method}")).ok()
    }
}

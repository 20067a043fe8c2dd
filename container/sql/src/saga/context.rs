//! The additional state that a handler call has if its listener belongs to a saga.

use std::sync::Arc;

use corriere_container::beans::{Bean, BeanArgument, Beans};
use corriere_container::internal::{BeansInternals, InvocationParticipantInternals};
use corriere_container::listener::Invocation;
use corriere_core::{Clock, Destination, Message, RedeliveryPolicy};
use corriere_templates::DestinationResolver;
use corriere_templates::send_middleware::SendChain;

use super::input::SagaInput;
use super::store::SagaStore;

/// The saga's state for one handler call. It joins every call of a saga's listener as a
/// `Participant`.
#[derive(Debug)]
pub(super) struct SagaContext {
    pub(super) listener: Arc<SagaListener>,
    /// The saga instance in which a failure of this call is recorded. It is set once the instance
    /// has been locked.
    pub(super) target: Option<SagaTarget>,
}

/// The settings of one of a saga's listeners.
#[derive(Debug)]
pub(super) struct SagaListener {
    pub(super) saga: &'static str,
    pub(super) input: SagaInput,
    /// The argument that selects the data source.
    pub(super) step: BeanArgument,
    pub(super) destination: Destination,
    pub(super) resolver: Arc<dyn DestinationResolver>,
    pub(super) send_chain: SendChain,
    pub(super) policy: RedeliveryPolicy,
    pub(super) clock: Clock,
}

#[derive(Clone, Debug)]
pub(super) struct SagaTarget {
    pub(super) key: String,
    /// The name under which the inbox records the message.
    pub(super) route: String,
    /// The name under which the history shows the message.
    pub(super) method: String,
    /// Whether a method can take the message before the instance has started.
    pub(super) can_be_first: bool,
    /// Whether no method could take the message, which is not a failure of the instance.
    pub(super) is_rejected: bool,
}

impl SagaListener {
    pub(super) fn store(&self, beans: &Beans) -> Option<Bean<SagaStore>> {
        match self.step.bean {
            Some(name) => beans.named(name).ok(),
            None => beans.for_argument(self.step.name).ok(),
        }
    }

    /// Returns the queue to which a stored copy of `message` is sent. The queue must lead to the
    /// same saga method, and to no other consumer.
    pub(super) fn return_queue(&self, message: &Message) -> Option<Destination> {
        if let SagaInput::Topic { return_queue } = self.input {
            return Destination::queue(return_queue).ok();
        }
        let queue = if self.destination.is_physical() {
            &self.destination
        } else {
            // If the broker has forwarded the message, its header may still name the original
            // destination, which has other consumers. Use the header only if it names one of this
            // listener's queues.
            let sent_to = message.headers().destination.as_ref();
            sent_to.filter(|queue| queue.is_physical() && self.destination.includes(queue))?
        };
        Destination::queue(queue.name()).ok()
    }

    /// Returns the queue through which the timeout `method` travels.
    pub(super) fn timeout_queue(&self, method: &str) -> Option<Destination> {
        if self.input == SagaInput::Only {
            return Destination::queue(self.destination.name()).ok();
        }
        Destination::queue(&format!("saga.{}.{method}", self.saga)).ok()
    }
}

/// Makes a call forget the instance that its step has locked, as if the step had not reached the
/// database.
pub(crate) fn forget_instance(invocation: &mut Invocation) {
    if let Some(context) = invocation.participant::<SagaContext>() {
        context.target = None;
    }
}

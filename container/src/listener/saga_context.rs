//! What an invocation knows about the saga method that it calls.

use std::sync::Arc;

use corriere_core::{Destination, Message};
use corriere_sql::saga::SagaStore;
use corriere_sql::{Inbox, Outbox};
use corriere_templates::DestinationResolver;
use parking_lot::Mutex;

use crate::beans::{Bean, BeanRequest};

/// A method of a saga.
#[derive(Debug)]
pub struct SagaMethod {
    /// The name of the method.
    pub name: &'static str,
    /// The messages that the method receives.
    pub role: SagaRole,
    /// The queue that only this method consumes, if it has one. Timeouts arrive there. So do the held messages of a
    /// topic, because publishing them again would reach the other subscribers too.
    pub own_queue: Option<&'static str>,
}

impl SagaMethod {
    /// The beans that each method needs. Like an `Inbox` argument, it lists the outbox second.
    pub const BEANS: &'static [BeanRequest] = &[BeanRequest::of::<SagaStore>(), BeanRequest::of::<Outbox>()];

    pub(crate) fn own_queue(&self) -> Option<Destination> {
        Destination::queue(self.own_queue?).ok()
    }
}

/// The messages that a method receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SagaRole {
    /// `#[start]`
    Start,
    /// `#[on]`
    Event,
    /// `#[on(after_completion)]`
    EventOrLate,
    /// `#[timeout]`
    Timeout,
}

/// What an invocation of a saga's listener knows in addition to that of another listener.
#[derive(Debug)]
pub(crate) struct SagaContext {
    /// The listener's destination.
    pub(crate) destination: Destination,
    pub(crate) resolver: Arc<dyn DestinationResolver>,
    /// The step's transaction, until the method takes it as an `Inbox` argument. The mutex is never locked. It
    /// exists only so that `Invocation` implements `Sync`.
    pub(crate) inbox: Mutex<Option<Inbox>>,
    /// The instance that a failure of this invocation concerns.
    pub(crate) target: Option<Target>,
}

#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) store: Bean<SagaStore>,
    pub(crate) saga: &'static str,
    pub(crate) method: &'static SagaMethod,
    pub(crate) key: String,
}

impl SagaContext {
    pub(crate) fn new(destination: Destination, resolver: Arc<dyn DestinationResolver>) -> Self {
        Self { destination, resolver, inbox: Mutex::default(), target: None }
    }

    /// Returns the queue through which a held copy of `message` reaches `method` and nobody else.
    pub(crate) fn return_queue(&self, method: &SagaMethod, message: &Message) -> Option<Destination> {
        if self.destination.is_topic() {
            return method.own_queue();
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
}

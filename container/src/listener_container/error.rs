//! Listener container errors.

use corriere_core::Destination;
use thiserror::Error;

use crate::beans::BeanError;

/// An error from starting or controlling a listener container.
// thiserror does not return an `r#source` field from `source()`. The message already includes it.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ContainerError {
    /// A topic listener is configured with more than one worker, which would duplicate every
    /// message.
    #[error(
        "listener `{listener}` has a maximum concurrency of {upper} on {destination}; a topic listener must \
         have concurrency 1 or be `shared`, because each worker would receive every message"
    )]
    #[non_exhaustive]
    ConcurrentTopic {
        /// The listener's id.
        listener: String,
        /// The topic that the listener consumes from.
        destination: Destination,
        /// The configured maximum number of workers.
        upper: usize,
    },
    /// A durable subscription is configured on a queue.
    #[error(
        "listener `{listener}`: durable subscription `{subscription}` requires a topic, but the \
         destination is {destination}"
    )]
    #[non_exhaustive]
    SubscriptionWithoutTopic {
        /// The listener's id.
        listener: String,
        /// The subscription's name.
        subscription: String,
        /// The listener's destination.
        destination: Destination,
    },
    /// A durable subscription has no client id.
    #[error(
        "listener `{listener}`: durable subscription `{subscription}` requires a client id; set \
         `client_id` on the listener or its connection factory"
    )]
    #[non_exhaustive]
    NoClientId {
        /// The listener's id.
        listener: String,
        /// The subscription's name.
        subscription: String,
    },
    /// The listener's settings or handler signature are incompatible, as in a batch listener that
    /// returns a reply.
    #[error("listener `{listener}` is misconfigured: found {found}; expected {expected}")]
    #[non_exhaustive]
    Conflict {
        /// The listener's id.
        listener: String,
        /// A description of the features that conflict.
        found: &'static str,
        /// A description of a valid configuration to use instead.
        expected: &'static str,
    },
    /// No message could reach one of the listener's `#[jms_handler]` methods.
    #[error(
        "listener `{listener}`: no message can reach method `{method}`, because {reason}; write \
         `#[jms_handler(type_id = \"…\")]`, or give it a struct with a name of its own"
    )]
    #[non_exhaustive]
    UnreachableHandler {
        /// The listener's id.
        listener: String,
        /// The method's name.
        method: &'static str,
        /// Why the method has no type id of its own.
        reason: String,
    },
    /// A listener was told to start in a process that only sends.
    #[error(
        "cannot start listener `{listener}`: this process only sends; remove `application.send_only`"
    )]
    #[non_exhaustive]
    SendOnly {
        /// The listener's id.
        listener: String,
    },
    /// Another listener is already registered with the same id.
    #[error(
        "the application already has a listener with id `{listener}`; unregister it or choose another id"
    )]
    #[non_exhaustive]
    DuplicateId {
        /// The listener's id.
        listener: String,
    },
    /// A listener was registered or unregistered after the application began to stop.
    #[error("cannot register or unregister listener `{listener}`: the application has stopped")]
    #[non_exhaustive]
    ApplicationStopped {
        /// The listener's id.
        listener: String,
    },
    /// The application has no listener with the requested id.
    #[error("the application has no listener with id `{listener}`")]
    #[non_exhaustive]
    Unknown {
        /// The requested id.
        listener: String,
    },
    /// A bean that the listener requires cannot be resolved.
    #[error("listener `{listener}` cannot start: {source}")]
    #[non_exhaustive]
    Bean {
        /// The listener's id.
        listener: String,
        /// The lookup error.
        r#source: BeanError,
    },
    /// The embedded broker rejected the listener's connection or consumer.
    #[error("listener `{listener}` cannot receive from the embedded broker: {reason}")]
    #[non_exhaustive]
    Rejected {
        /// The listener's id.
        listener: String,
        /// The broker's error message.
        reason: String,
    },
    /// A saga listens to a topic on a broker without shared subscriptions, such as ActiveMQ
    /// Classic.
    #[error(
        "listener `{listener}` of a saga needs a shared subscription to {destination}, which this broker does not \
         support; use a virtual topic: publish to `VirtualTopic.NAME`, and listen to the queue \
         `Consumer.SAGA.VirtualTopic.NAME`"
    )]
    #[non_exhaustive]
    SagaNeedsVirtualTopic {
        /// The listener's id.
        listener: String,
        /// The topic that the listener consumes from.
        destination: Destination,
    },
    /// The listener's redelivery policy has a longer total delay than the default policy, but its
    /// retries cannot be stored in the data source.
    #[error("listener `{listener}`: {reason}")]
    #[non_exhaustive]
    RetriesCannotBeStored {
        /// The listener's id.
        listener: String,
        /// Why the retries cannot be stored, and which settings to change.
        reason: &'static str,
    },
    /// The container was started outside a tokio runtime.
    #[error("listener `{listener}` cannot start outside a tokio runtime")]
    #[non_exhaustive]
    NoRuntime {
        /// The listener's id.
        listener: String,
    },
    /// The operation is not allowed because the container has been stopped.
    #[error("cannot {operation} listener `{listener}`: its container is stopped")]
    #[non_exhaustive]
    Stopped {
        /// The listener's id.
        listener: String,
        /// The attempted operation.
        operation: &'static str,
    },
}

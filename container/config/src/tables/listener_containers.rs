//! The `[listener_containers.NAME]` tables.
//!
//! `[listeners.ID]` accepts all of these keys too. `#[jms_listener]` accepts all of them except
//! `reply.topic`.

use std::time::Duration;

use corriere_core::{DeliveryMode, Priority, SendOptions};

use super::ListenerOptions;
use crate::table::Table;
use crate::{AckMode, Concurrency, Setting};

/// Settings shared by a group of listeners. A listener uses the `default` container unless it sets
/// `container`.
#[derive(Clone, Debug, Table)]
#[table(name = "listener_containers", shape = Named, default)]
#[non_exhaustive]
pub struct ListenerContainerConfig {
    /// Whether the listener is part of the application. The destinations and beans of a disabled
    /// listener need not exist.
    #[key(default = true, equivalent = "`spring.jms.listener.auto-startup`")]
    pub enabled: Setting<bool>,
    /// The connection factory to use. Optional if the application defines only one connection
    /// factory.
    #[key(
        refers_to = "a connection factory",
        equivalent = "`DefaultJmsListenerContainerFactory`"
    )]
    pub connection_factory: Option<Setting<String>>,
    /// Minimum and maximum number of workers per listener, such as `"2-8"`. A single number sets
    /// the maximum. A topic listener that is not `shared` always has one worker.
    #[key(
        default = "1",
        equivalent = "`spring.jms.listener.min-concurrency`, `max-concurrency`"
    )]
    pub concurrency: Concurrency,
    /// Number of messages that each worker fetches in advance. With `0`, a worker requests a
    /// message only when it is ready to handle the message. By default, each worker adapts its
    /// prefetch to the speed of the handler. The destination's `consumer.prefetchSize` option
    /// overrides a `prefetch` that is set on a container. It does not override a `prefetch` that is
    /// set on the listener itself.
    #[key(
        expects = "a message count, or 0 to request each message",
        equivalent = "`consumer.prefetchSize`"
    )]
    pub prefetch: Option<u32>,
    /// The converter for payloads and replies: a key of `[message_converters]` or a converter type
    /// name.
    #[key(
        default = "json",
        refers_to = "a message converter",
        equivalent = "`MessageConverter`"
    )]
    pub message_converter: Option<Setting<String>>,
    /// The acknowledge mode, which determines when the broker is told that a message has been
    /// processed. `"auto"` acknowledges the message when the handler returns `Ok`. `"client"` and
    /// `"individual"` do the same, unless the handler has already acknowledged the message.
    /// `"dups_ok"` is like `"auto"`, but acknowledges messages from topics in batches.
    /// `"transacted"` commits a transaction when the handler returns `Ok`. `"manual"` leaves
    /// acknowledgement to the application.
    #[key(name = "ack", default = "auto")]
    #[key(equivalent = "`spring.jms.listener.session.acknowledge-mode`, `transacted`")]
    pub acknowledge: AckMode,
    /// Settings for the listener's replies.
    pub reply: ReplyConfig,
    /// How long a graceful shutdown waits for running handlers before it aborts them. An aborted
    /// call does not count as a delivery attempt. The longest `shutdown_timeout` of any listener
    /// also limits the shutdown as a whole. This limit is counted from the shutdown signal, and
    /// covers the service passed to `run_with` and all phases together. Corriere then allows 5 s
    /// more to report the outcome of messages to the broker and to flush. The default deadline is
    /// therefore 25 s.
    #[key(
        default = "20s",
        equivalent = "`spring.lifecycle.timeout-per-shutdown-phase`"
    )]
    pub shutdown_timeout: Duration,
    /// How long a worker may stay idle before it stops. This timeout applies only to the workers
    /// above the minimum of `concurrency`.
    #[key(default = "10s", positive, equivalent = "`idleReceivesPerTaskLimit`")]
    pub idle_timeout: Duration,
    /// Delay before the first attempt to reconnect to the broker. The backoff is exponential: the
    /// delay doubles after each failure, up to `maximum_recovery_interval`.
    #[key(
        default = "500ms",
        positive,
        equivalent = "`recoveryInterval`, `backOff`"
    )]
    pub recovery_interval: Duration,
    /// Maximum delay between reconnect attempts.
    #[key(default = "2s", positive, equivalent = "`backOff`")]
    pub maximum_recovery_interval: Duration,
    /// The settings that are passed to the running listener container unchanged.
    #[key(flatten)]
    pub options: ListenerOptions,
}

/// The `reply` table of a listener.
#[derive(Clone, Debug, Table)]
#[non_exhaustive]
pub struct ReplyConfig {
    /// Whether `send_to` names a topic even without a `topic://` prefix.
    #[key(equivalent = "`replyPubSubDomain`")]
    pub topic: Option<bool>,
    /// The delivery mode of replies. Replies are persistent by default.
    #[key(equivalent = "`replyQosSettings`")]
    pub delivery_mode: Option<DeliveryMode>,
    /// The priority of replies, which is 4 by default.
    #[key(equivalent = "`replyQosSettings`")]
    pub priority: Option<Priority>,
    /// Time after which replies expire. By default, they never expire.
    #[key(equivalent = "`replyQosSettings`")]
    pub time_to_live: Option<Duration>,
}

impl ReplyConfig {
    /// Returns the options with which replies are sent.
    #[must_use]
    pub fn send_options(&self) -> SendOptions {
        let Self {
            delivery_mode,
            priority,
            time_to_live,
            ..
        } = *self;
        SendOptions::default()
            .with_delivery_mode(delivery_mode)
            .with_priority(priority)
            .with_time_to_live(time_to_live)
    }
}

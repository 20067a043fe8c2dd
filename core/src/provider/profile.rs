//! The constant facts about a kind of broker.

use std::time::Duration;

use super::{Capabilities, Capability};

/// The facts about a kind of broker that are known without connecting. A feature that a connection
/// negotiates is a [`Capability`] instead.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub struct Profile {
    /// The broker's name, such as `Kafka`.
    pub name: &'static str,
    /// The capabilities that a connection would report. `None` if no capability can be ruled out.
    pub capabilities: Option<Capabilities>,
    /// The size of the largest message that a server with default settings accepts.
    ///
    /// This is `None` if [`Provider::check_send`](super::Provider::check_send) already enforces the
    /// limit.
    pub default_max_bytes: Option<usize>,
    /// Whether a template insists on property names that are JMS identifiers, as the broker's other
    /// clients do.
    pub restricts_property_names: bool,
    /// Whether commits are atomic.
    ///
    /// A provider without atomic commits must apply a transaction's sends before its
    /// acknowledgements, so that a failure during the commit cannot lose a message.
    pub has_atomic_transactions: bool,
    /// Whether a listener may submit an output (a handler's send or reply) before the previous
    /// output is confirmed.
    ///
    /// This must be `false` if the provider repeats unconfirmed sends and the broker could store
    /// the later output first.
    pub can_pipeline_outputs: bool,
    /// Whether the broker can hold a send back until its destination has room.
    ///
    /// A transacted send with a timeout of zero is refused instead. For any other broker, the
    /// timeout limits the wait for the confirmation.
    pub has_flow_control: bool,
    /// The property that identifies a send, if the broker drops a send whose id it has recently
    /// seen. Consumers do not see the property.
    pub send_id_property: Option<&'static str>,
    /// Where a failed message waits on a connection without [`Capability::BrokerRedelivery`].
    pub retry_delays: RetryDelays,
    /// The prefetch size that replaces adaptive prefetch, if the broker cannot change the prefetch
    /// size of an open consumer.
    pub fixed_prefetch: Option<u32>,
    /// Whether the broker counts how often a message is returned to it, and may drop the message
    /// because of that count.
    ///
    /// Even the return of a message that was only prefetched counts. On such a broker, adaptive
    /// prefetch starts at 1, grows only when messages succeed, and stops growing at
    /// [`Self::fixed_prefetch`].
    pub limits_returns: bool,
    /// Whether the last acknowledgements of a closing connection can take seconds. A stopping
    /// listener waits for these acknowledgements.
    pub closes_slowly: bool,
    /// Whether a queue can drop messages until its first consumer has subscribed, as a topic does.
    /// Startup then waits for the queue's listener.
    pub queues_may_need_consumers: bool,
    /// Whether a queue can have a dead-letter exchange, to which a consumer can reject a message.
    pub has_dead_letter_exchanges: bool,
    /// Whether the broker's configuration chooses the dead-letter queue if a consumer does not name
    /// its own.
    ///
    /// A client cannot read that configuration.
    pub chooses_dead_letter_queues: bool,
    /// The lease, if the broker can take a process's messages back without closing its connection.
    pub lease: Option<Lease>,
}

/// The time for which a process keeps its messages after it was cut off from the broker.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    /// The length of the lease.
    pub duration: Duration,
    /// The name of the URL option that sets the length.
    pub option: &'static str,
}

/// Where a failed message waits for its next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryDelays {
    /// The message waits in its consumer. Closing the consumer ends the delay, and can reorder the
    /// prefetched messages.
    HeldByConsumer,
    /// The message waits unacknowledged in the connection, and keeps waiting if its consumer
    /// closes.
    HeldByConnection,
    /// The message waits in the broker, which stores the number of attempts.
    ///
    /// Closing a consumer has no adverse effect on the consumer's messages.
    StoredByBroker,
}

impl Profile {
    /// The profile of Corriere's own broker.
    pub const CORRIERE: Self = Self {
        name: "Corriere",
        capabilities: None,
        default_max_bytes: None,
        restricts_property_names: true,
        has_atomic_transactions: true,
        can_pipeline_outputs: true,
        has_flow_control: true,
        send_id_property: None,
        retry_delays: RetryDelays::HeldByConsumer,
        fixed_prefetch: None,
        limits_returns: false,
        closes_slowly: false,
        queues_may_need_consumers: false,
        has_dead_letter_exchanges: false,
        chooses_dead_letter_queues: true,
        lease: None,
    };

    /// Returns `false` if [`Self::capabilities`] rules `capability` out.
    #[must_use]
    pub fn may_have(&self, capability: Capability) -> bool {
        self.capabilities
            .is_none_or(|capabilities| capabilities.has(capability))
    }
}

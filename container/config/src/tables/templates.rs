//! The `[templates.NAME]` tables.

use std::time::Duration;

use corriere_core::{DeliveryMode, Priority};
use corriere_templates::ReceiveTimeout;

use crate::reader::TableReader;
use crate::table::Table;
use crate::{Location, Setting};

/// A `JmsTemplate`, registered as a bean under this name.
#[derive(Clone, Debug, Table)]
#[table(name = "templates", shape = Named)]
#[non_exhaustive]
pub struct TemplateConfig {
    /// Where the table is defined.
    #[key(computed = TableReader::table_location)]
    pub location: Location,
    /// The connection factory to use. Optional if the application defines only one connection
    /// factory.
    #[key(refers_to = "a connection factory")]
    pub connection_factory: Option<Setting<String>>,
    /// The destination to use when a send or receive call does not name a destination.
    #[key(
        refers_to = "a destination",
        equivalent = "`spring.jms.template.default-destination`"
    )]
    pub default_destination: Option<Setting<String>>,
    /// How long a receive waits for a message. `0` waits forever and `-1` does not wait.
    #[key(default = 0, equivalent = "`spring.jms.template.receive-timeout`")]
    #[key(
        expects = "a duration such as \"60s\", a number of milliseconds such as 60000, 0 to wait forever, \
                     or -1 not to wait"
    )]
    pub receive_timeout: ReceiveTimeout,
    /// How long a request/reply call may take, including connecting and sending.
    #[key(default = "30s", positive)]
    pub reply_timeout: Duration,
    /// A fixed queue for replies, which application instances can share. If it is not set, the
    /// template uses a temporary queue.
    #[key(refers_to = "a queue")]
    pub reply_destination: Option<Setting<String>>,
    /// Whether a receive from a topic skips messages published on this template's connection.
    #[key(default = false, equivalent = "`JmsTemplate.pubSubNoLocal`")]
    pub no_local: bool,
    /// The converter between values and messages: a key of `[message_converters]` or a converter
    /// type name.
    #[key(
        default = "json",
        refers_to = "a message converter",
        equivalent = "`MessageConverter`"
    )]
    pub message_converter: Option<Setting<String>>,
    /// The delivery mode of sent messages. Persistent messages survive a broker restart.
    #[key(
        default = "persistent",
        equivalent = "`spring.jms.template.delivery-mode`"
    )]
    pub delivery_mode: Option<DeliveryMode>,
    /// The priority of sent messages. 9 is the highest.
    #[key(default = 4, equivalent = "`spring.jms.template.priority`")]
    pub priority: Option<Priority>,
    /// Time after which sent messages expire. With `"0s"` they never expire.
    #[key(default = "0s", equivalent = "`spring.jms.template.time-to-live`")]
    pub time_to_live: Option<Duration>,
    /// Minimum time between the send and the delivery of a message.
    #[key(default = "0s", equivalent = "`spring.jms.template.delivery-delay`")]
    pub delivery_delay: Option<Duration>,
    /// Whether each call of the template runs in its own transaction, which commits if the call
    /// succeeds. This key applies only to calls outside a transacted listener.
    #[key(
        default = false,
        equivalent = "`spring.jms.template.session.transacted`"
    )]
    pub transacted: bool,
    /// Maximum number of pooled sessions, which also limits the number of concurrent sends outside
    /// handlers.
    #[key(default = 128, min = 1, max = 65_536)]
    #[key(
        equivalent = "`spring.jms.cache.session-cache-size`, `spring.activemq.pool.max-sessions-per-connection`"
    )]
    pub session_pool_size: usize,
}

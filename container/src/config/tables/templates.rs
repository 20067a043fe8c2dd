//! Schema and parser of the `[templates.NAME]` tables.

use std::time::Duration;

use config::{Value, ValueKind};
use corriere_core::{DeliveryMode, Priority};
use corriere_templates::ReceiveTimeout;
use linkme::distributed_slice;

use super::Named;
use crate::config::reader::ConfigReader;
use crate::config::schema::{KeySchema, Kind, Shape, TABLES, TableSchema};
use crate::config::{Location, Setting, value};

#[expect(unsafe_code, reason = "linkme uses `link_section`")]
#[distributed_slice(TABLES)]
static SCHEMA: TableSchema = TableSchema {
    name: "templates",
    shape: Shape::Named,
    description: "A `JmsTemplate`, registered as a bean under this name.",
    keys: &[
        KeySchema::new(
            "connection_factory",
            Kind::Name("a connection factory"),
            "The connection factory to use. Optional if only one is defined.",
        ),
        KeySchema::new(
            "default_destination",
            Kind::Name("a destination"),
            "The destination for sends and receives that do not specify one.",
        )
        .equivalent("`spring.jms.template.default-destination`"),
        KeySchema::new(
            "receive_timeout",
            Kind::DurationOrMilliseconds { min: -1 },
            "How long a receive waits for a message. `0` waits forever and `-1` does not wait.",
        )
        .expecting(
            "a duration such as \"60s\", a number of milliseconds such as 60000, 0 to wait forever, \
             or -1 not to wait",
        )
        .default("0")
        .equivalent("`spring.jms.template.receive-timeout`"),
        KeySchema::new(
            "reply_timeout",
            Kind::Duration { may_be_zero: false },
            "How long a request/reply call may take, including connecting and sending.",
        )
        .default("\"30s\""),
        KeySchema::new(
            "reply_destination",
            Kind::Name("a queue"),
            "A fixed queue for replies, which application instances can share. If it is not set, the \
             template uses a temporary queue.",
        ),
        KeySchema::new(
            "no_local",
            Kind::Boolean,
            "Whether a receive from a topic skips messages published on this template's connection.",
        )
        .default("false")
        .equivalent("`JmsTemplate.pubSubNoLocal`"),
        KeySchema::new(
            "message_converter",
            Kind::Name("a message converter"),
            "The converter between values and messages: a key of `[message_converters]` or a \
             converter type name.",
        )
        .default("\"json\"")
        .equivalent("`MessageConverter`"),
        KeySchema::new(
            "delivery_mode",
            Kind::OneOf(&["persistent", "non_persistent"]),
            "The delivery mode of sent messages. Persistent messages survive a broker restart.",
        )
        .default("\"persistent\"")
        .equivalent("`spring.jms.template.delivery-mode`"),
        KeySchema::new(
            "priority",
            Kind::Integer { min: 0, max: 9 },
            "The priority of sent messages. 9 is the highest.",
        )
        .default("4")
        .equivalent("`spring.jms.template.priority`"),
        KeySchema::new(
            "time_to_live",
            Kind::Duration { may_be_zero: true },
            "Time after which sent messages expire. With `\"0s\"` they never expire.",
        )
        .default("\"0s\"")
        .equivalent("`spring.jms.template.time-to-live`"),
        KeySchema::new(
            "delivery_delay",
            Kind::Duration { may_be_zero: true },
            "Minimum time between the send and the delivery of a message.",
        )
        .default("\"0s\"")
        .equivalent("`spring.jms.template.delivery-delay`"),
        KeySchema::new(
            "transacted",
            Kind::Boolean,
            "Whether each call outside a transacted listener runs in its own transaction, which \
             commits if the call succeeds.",
        )
        .default("false")
        .equivalent("`spring.jms.template.session.transacted`"),
        KeySchema::new(
            "session_pool_size",
            Kind::Integer { min: 1, max: MAXIMUM_SESSIONS },
            "Maximum number of pooled sessions, which also limits the number of concurrent sends \
             outside handlers.",
        )
        .default("128")
        .equivalent(
            "`spring.jms.cache.session-cache-size`, `spring.activemq.pool.max-sessions-per-connection`",
        ),
    ],
};

const MAXIMUM_SESSIONS: i64 = 65_536;

/// The settings of a `JmsTemplate`, from `[templates.NAME]`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TemplateConfig {
    /// Where this template's table is defined in the configuration.
    pub location: Location,
    /// The connection factory name.
    pub connection_factory: Option<Setting<String>>,
    /// The destination to use when a send or receive call does not specify a destination.
    pub default_destination: Option<Setting<String>>,
    /// How long a receive waits for a message.
    pub receive_timeout: Option<ReceiveTimeout>,
    /// The timeout of a request/reply call.
    pub reply_timeout: Option<Duration>,
    /// The queue on which request/reply calls receive their replies, instead of a temporary queue.
    pub reply_destination: Option<Setting<String>>,
    /// Whether the template skips messages published on its own connection when it receives from a topic.
    pub no_local: Option<bool>,
    /// The message converter name.
    pub message_converter: Option<Setting<String>>,
    /// The delivery mode of sent messages.
    pub delivery_mode: Option<DeliveryMode>,
    /// The priority of sent messages.
    pub priority: Option<Priority>,
    /// Time after which sent messages expire.
    pub time_to_live: Option<Duration>,
    /// Minimum time between the send and the delivery of a message.
    pub delivery_delay: Option<Duration>,
    /// Whether each template operation runs in its own transaction. Inside a transacted listener, operations
    /// join the listener's transaction instead.
    pub transacted: Option<bool>,
    /// Maximum number of pooled sessions, which also limits the number of concurrent sends.
    pub session_pool_size: Option<usize>,
}

impl TemplateConfig {
    pub(super) fn read(reader: &ConfigReader<'_>) -> Named<Self> {
        reader
            .named("templates")
            .into_iter()
            .map(|(name, table)| {
                let parsed = Self {
                    location: table.table_location(),
                    connection_factory: table.setting("connection_factory", value::string),
                    default_destination: table.setting("default_destination", value::string),
                    receive_timeout: table.value("receive_timeout", receive_timeout),
                    reply_timeout: table.value("reply_timeout", |value| {
                        value::duration(value).filter(|timeout| !timeout.is_zero())
                    }),
                    reply_destination: table.setting("reply_destination", value::string),
                    no_local: table.value("no_local", value::boolean),
                    message_converter: table.setting("message_converter", value::string),
                    delivery_mode: table.value("delivery_mode", delivery_mode),
                    priority: table.value("priority", priority),
                    time_to_live: table.value("time_to_live", value::duration),
                    delivery_delay: table.value("delivery_delay", value::duration),
                    transacted: table.value("transacted", value::boolean),
                    session_pool_size: table.value("session_pool_size", session_pool_size),
                };
                (name.to_owned(), parsed)
            })
            .collect()
    }
}

/// Parses a receive timeout. As in Spring, 0 (or `"0s"`) waits forever and -1 does not wait.
fn receive_timeout(value: &Value) -> Option<ReceiveTimeout> {
    let timeout = match value::integer(value) {
        Some(-1) => return Some(ReceiveTimeout::NoWait),
        Some(milliseconds) => Duration::from_millis(u64::try_from(milliseconds).ok()?),
        None => value::duration(value)?,
    };
    Some(if timeout.is_zero() { ReceiveTimeout::Indefinite } else { ReceiveTimeout::After(timeout) })
}

pub(super) fn delivery_mode(value: &Value) -> Option<DeliveryMode> {
    match &value.kind {
        ValueKind::String(text) if text == "persistent" => Some(DeliveryMode::Persistent),
        ValueKind::String(text) if text == "non_persistent" => Some(DeliveryMode::NonPersistent),
        _ => None,
    }
}

pub(super) fn priority(value: &Value) -> Option<Priority> {
    Priority::new(u8::try_from(value::integer(value)?).ok()?).ok()
}

fn session_pool_size(value: &Value) -> Option<usize> {
    let number = value::integer(value).filter(|number| (1..=MAXIMUM_SESSIONS).contains(number))?;
    usize::try_from(number).ok()
}

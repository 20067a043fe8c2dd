//! Schema and parser of the `[listeners.ID]` tables.

use corriere_core::SendOptions;
use linkme::distributed_slice;

use super::Named;
use super::listener_containers::{
    ACKNOWLEDGE, PREFETCH, PREFETCH_EXPECTED, acknowledge, prefetch, reject_transacted_conflict,
};
use super::listener_options::{self, OptionsConfig};
use super::templates::{delivery_mode, priority};
use crate::config::reader::{ConfigReader, TableReader};
use crate::config::schema::{KeySchema, Kind, Shape, TABLES, TableSchema};
use crate::config::{AckMode, Concurrency, ConfigError, Location, Setting, value};

#[expect(unsafe_code, reason = "linkme uses `link_section`")]
#[distributed_slice(TABLES)]
static SCHEMA: TableSchema = TableSchema {
    name: "listeners",
    shape: Shape::Named,
    description: "Overrides the `#[jms_listener]` attribute of the listener with this id.",
    keys: &[
        KeySchema::new(
            "enabled",
            Kind::Boolean,
            "Whether the listener is started. Overrides the container's setting. The destinations \
             and beans of a disabled listener need not exist.",
        )
        .equivalent("`spring.jms.listener.auto-startup`"),
        KeySchema::new(
            "container",
            Kind::Name("a listener container"),
            "The listener container whose settings apply.",
        )
        .equivalent("`@JmsListener(containerFactory)`"),
        KeySchema::new(
            "connection_factory",
            Kind::Name("a connection factory"),
            "The connection factory to use. Overrides the container's setting.",
        ),
        KeySchema::new(
            "queue",
            Kind::Name("a destination"),
            "The queue to consume from. Overrides the attribute's destination.",
        )
        .equivalent("`@JmsListener(destination)`"),
        KeySchema::new(
            "topic",
            Kind::Name("a destination"),
            "The topic to consume from. Overrides the attribute's destination.",
        )
        .equivalent("`@JmsListener(destination)`, `spring.jms.pub-sub-domain`"),
        KeySchema::new(
            "selector",
            Kind::Text("a message selector"),
            "The condition that messages must meet, such as `region = 'eu'`. An empty string removes \
             the attribute's selector.",
        )
        .equivalent("`@JmsListener(selector)`"),
        KeySchema::new(
            "durable",
            Kind::Boolean,
            "Whether the topic subscription is durable. It is durable by default if `subscription` is set. \
             Without `subscription`, it is named after the listener id.",
        )
        .equivalent("`spring.jms.subscription-durable`"),
        KeySchema::new(
            "shared",
            Kind::Boolean,
            "Whether all workers and application instances that use the same `subscription` divide the \
             topic's messages among them. A shared subscription needs no client id.",
        )
        .equivalent("`DefaultJmsListenerContainerFactory.setSubscriptionShared`"),
        KeySchema::new(
            "subscription",
            Kind::Text("a name"),
            "The name of the durable or shared subscription. A durable subscription retains messages while \
             the application is offline.",
        )
        .equivalent("`@JmsListener(subscription)`"),
        KeySchema::new(
            "client_id",
            Kind::Text("a name"),
            "The client id that owns the durable subscription. Overrides the connection factory's \
             client id. Listeners with the same client id share a connection.",
        )
        .equivalent("`DefaultJmsListenerContainerFactory.setClientId`"),
        KeySchema::new(
            "ack",
            ACKNOWLEDGE,
            "The acknowledge mode. See `ack` in `[listener_containers.NAME]`.",
        )
        .equivalent("`spring.jms.listener.session.acknowledge-mode`"),
        KeySchema::new(
            "transacted",
            Kind::Boolean,
            "If `true`, equivalent to `ack = \"transacted\"`. Any other `ack` setting is ignored \
             with a warning.",
        )
        .equivalent("`spring.jms.listener.session.transacted`"),
        KeySchema::new(
            "concurrency",
            Kind::Concurrency,
            "Minimum and maximum number of workers, such as `\"2-8\"`. Must be `\"1\"` for a topic \
             listener that is not `shared`.",
        )
        .equivalent("`@JmsListener(concurrency)`"),
        KeySchema::new(
            "prefetch",
            PREFETCH,
            "Number of messages prefetched by each worker. Overrides the destination's \
             `consumer.prefetchSize` option.",
        )
        .expecting(PREFETCH_EXPECTED)
        .equivalent("`consumer.prefetchSize`"),
        KeySchema::new(
            "send_to",
            Kind::Name("a destination"),
            "The reply destination for requests without `JMSReplyTo`.",
        )
        .equivalent("`@SendTo`"),
        KeySchema::new("reply", Kind::Table(REPLY_KEYS), "Settings for the listener's replies."),
        KeySchema::new(
            "message_converter",
            Kind::Name("a message converter"),
            "The converter for payloads and replies.",
        )
        .equivalent("`MessageConverter`"),
        listener_options::AUTO_START,
        listener_options::PHASE,
        listener_options::NO_LOCAL,
        listener_options::POLL,
        listener_options::MAXIMUM_RECOVERY_ATTEMPTS,
        listener_options::TIMEOUT,
        listener_options::STALL_THRESHOLD,
        listener_options::ERROR_HANDLER,
        listener_options::MIDDLEWARE,
        listener_options::REDELIVERY,
        listener_options::RATE_LIMIT,
        listener_options::CIRCUIT_BREAKER,
        listener_options::IDEMPOTENT,
        listener_options::BATCH,
    ],
};

const REPLY_KEYS: &[KeySchema] = &[
    KeySchema::new(
        "topic",
        Kind::Boolean,
        "Whether `send_to` names a topic even without a `topic://` prefix.",
    )
    .equivalent("`replyPubSubDomain`"),
    KeySchema::new(
        "delivery_mode",
        Kind::OneOf(&["persistent", "non_persistent"]),
        "The delivery mode of replies. Replies are persistent by default.",
    )
    .equivalent("`replyQosSettings`"),
    KeySchema::new(
        "priority",
        Kind::Integer { min: 0, max: 9 },
        "The priority of replies, which is 4 by default.",
    )
    .equivalent("`replyQosSettings`"),
    KeySchema::new(
        "time_to_live",
        Kind::Duration { may_be_zero: true },
        "Time after which replies expire. By default, they never expire.",
    )
    .equivalent("`replyQosSettings`"),
];

/// `[listeners.ID]`: settings that override a listener's `#[jms_listener]` attribute.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ListenerConfig {
    /// Where this listener's table is defined in the configuration.
    pub location: Location,
    /// Whether the listener is started.
    pub enabled: Option<Setting<bool>>,
    /// The name of the listener container whose settings this listener uses.
    pub container: Option<Setting<String>>,
    /// The name of the connection factory.
    pub connection_factory: Option<Setting<String>>,
    /// The queue to listen to.
    pub queue: Option<Setting<String>>,
    /// The topic to listen to.
    pub topic: Option<Setting<String>>,
    /// The message selector.
    pub selector: Option<Setting<String>>,
    /// Whether the topic subscription is durable.
    pub durable: Option<Setting<bool>>,
    /// Whether the topic subscription can have several consumers.
    pub shared: Option<Setting<bool>>,
    /// The name of the durable or shared subscription.
    pub subscription: Option<Setting<String>>,
    /// The client id of the listener's connection.
    pub client_id: Option<Setting<String>>,
    /// The acknowledge mode.
    pub acknowledge: Option<Setting<AckMode>>,
    /// Whether sessions are transacted. If `true`, the `acknowledge` mode is ignored.
    pub transacted: Option<Setting<bool>>,
    /// Minimum and maximum number of workers.
    pub concurrency: Option<Setting<Concurrency>>,
    /// Prefetch size per worker, in messages.
    pub prefetch: Option<u32>,
    /// The reply destination for requests without `JMSReplyTo`.
    pub send_to: Option<Setting<String>>,
    /// Whether a `send_to` destination without a prefix is treated as a topic rather than a queue.
    pub replies_to_topic: bool,
    /// The delivery mode, priority and time to live of replies.
    pub reply_options: SendOptions,
    /// The name of the message converter that decodes payloads and encodes replies.
    pub message_converter: Option<Setting<String>>,
    pub(crate) options: OptionsConfig,
}

impl ListenerConfig {
    pub(super) fn read(reader: &ConfigReader<'_>) -> Named<Self> {
        reader
            .named("listeners")
            .into_iter()
            .map(|(id, table)| {
                let reply = table.table("reply");
                let parsed = Self {
                    location: table.table_location(),
                    enabled: table.setting("enabled", value::boolean),
                    container: table.setting("container", value::string),
                    connection_factory: table.setting("connection_factory", value::string),
                    queue: table.setting("queue", value::string),
                    topic: table.setting("topic", value::string),
                    selector: table.setting("selector", value::string),
                    durable: table.setting("durable", value::boolean),
                    shared: table.setting("shared", value::boolean),
                    subscription: table.setting("subscription", value::string),
                    client_id: table.setting("client_id", value::string),
                    acknowledge: acknowledge(&table),
                    transacted: table.setting("transacted", value::boolean),
                    concurrency: table
                        .parsed("concurrency")
                        .map(|value| Setting { value, location: table.location("concurrency") }),
                    prefetch: table.value("prefetch", prefetch),
                    send_to: table.setting("send_to", value::string),
                    replies_to_topic: reply
                        .as_ref()
                        .and_then(|reply| reply.value("topic", value::boolean))
                        .unwrap_or(false),
                    reply_options: reply.as_ref().map(reply_options).unwrap_or_default(),
                    message_converter: table.setting("message_converter", value::string),
                    options: OptionsConfig::read(&table),
                };
                if let (Some(_), Some(_)) = (&parsed.queue, &parsed.topic) {
                    table.report(ConfigError::Value {
                        location: table.table_location(),
                        found: "configured with both a queue and a topic".to_owned(),
                        expected: "either `queue` or `topic`".to_owned(),
                    });
                }
                reject_transacted_conflict(&table, parsed.transacted.as_ref(), parsed.acknowledge.as_ref());
                (id.to_owned(), parsed)
            })
            .collect()
    }
}

fn reply_options(table: &TableReader<'_>) -> SendOptions {
    SendOptions {
        delivery_mode: table.value("delivery_mode", delivery_mode),
        priority: table.value("priority", priority),
        time_to_live: table.value("time_to_live", value::duration),
        ..SendOptions::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_jms_listener_argument_can_be_overridden_in_the_configuration() {
        // A proc-macro crate cannot export constants, so read the list of attribute keys from its source
        // file.
        let macros = include_str!("../../../../macros/src/listener/arguments.rs");
        let keys = macros.split("const KEYS: &[&str] =").nth(1).and_then(|rest| rest.split(']').next());
        let keys: Vec<_> = keys.expect("macro source defines KEYS").split('"').skip(1).step_by(2).collect();
        assert!(keys.contains(&"queue") && keys.len() >= 7, "{keys:?}");
        for key in keys.into_iter().filter(|key| *key != "id") {
            let mut known = SCHEMA.keys;
            for segment in key.split('.') {
                let found = known.iter().find(|known| known.name == segment);
                let found = found.unwrap_or_else(|| panic!("`[listeners.ID]` has no `{key}`"));
                known = if let Kind::Table(inner) = found.kind { inner } else { &[] };
            }
        }
    }
}

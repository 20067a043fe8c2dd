//! Advisory messages, with which a broker reports its own activity on the `ActiveMQ.Advisory.>`
//! topics.
//!
//! An advisory is a non-persistent message without a body. The event is described in the message's
//! properties, so that selectors and the clients of every protocol can read it.
//! [`Advisory::from_message`] decodes these properties.

use std::sync::Arc;

use easy_ext::ext;

use crate::destination::{Destination, DestinationError, DestinationKind};
use crate::internal::PropertiesInternals;
use crate::message::{Message, Properties, Value};

/// The prefix of the name of every advisory topic.
pub const TOPIC_PREFIX: &str = "ActiveMQ.Advisory.";
/// The name of the topic that reports opened and closed connections.
pub const CONNECTION_TOPIC: &str = "ActiveMQ.Advisory.Connection";
/// The wildcard topic that reports all opened and closed consumers, and all deleted durable
/// subscriptions.
pub const CONSUMER_TOPICS: &str = "ActiveMQ.Advisory.Consumer.>";
/// The `JMSType` of an advisory message.
pub const MESSAGE_TYPE: &str = "Advisory";

/// The property that holds the id of the message that an advisory is about.
///
/// ActiveMQ misspells the name, and existing applications depend on that spelling.
const MESSAGE_ID: &str = "orignalMessageId";
const DESTINATION: &str = "advisoryDestination";
const EVENT: &str = "advisoryEvent";

/// Returns whether `destination` is a topic whose name starts with [`TOPIC_PREFIX`].
#[must_use]
pub fn is_advisory_topic(destination: &Destination) -> bool {
    destination.kind() == DestinationKind::Topic && destination.name().starts_with(TOPIC_PREFIX)
}

/// A category of advisory topics that report events on destinations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AdvisoryTopic {
    /// A destination was created or deleted. All destinations of the same kind share one advisory
    /// topic.
    Destination,
    /// A consumer was opened or closed, or a durable subscription was deleted.
    Consumer,
    /// A producer was opened or closed.
    Producer,
    /// A message expired.
    Expired,
    /// A message was dead-lettered after failed deliveries.
    DeadLettered,
    /// A consumer is not keeping up with its messages.
    SlowConsumer,
    /// A resource limit was reached, so the broker blocks or rejects sends.
    Full,
}

/// The advisory categories that have one topic per destination, each with the name segment that
/// follows `TOPIC_PREFIX`.
const FAMILIES: [(AdvisoryTopic, &str); 6] = [
    (AdvisoryTopic::Consumer, "Consumer"),
    (AdvisoryTopic::Producer, "Producer"),
    (AdvisoryTopic::Expired, "Expired"),
    (AdvisoryTopic::DeadLettered, "MessageDLQd"),
    (AdvisoryTopic::SlowConsumer, "SlowConsumer"),
    (AdvisoryTopic::Full, "FULL"),
];

impl AdvisoryTopic {
    /// Returns this category's advisory topic for `destination`, such as
    /// `ActiveMQ.Advisory.Consumer.Queue.orders`.
    ///
    /// # Errors
    /// Fails if the resulting name exceeds [`Destination::MAXIMUM_NAME_BYTES`].
    pub fn of(self, destination: &Destination) -> Result<Destination, DestinationError> {
        // For these categories, ActiveMQ omits `Temp` from the topic name even if the destination
        // is temporary.
        let omits_temp = matches!(self, Self::Consumer | Self::Producer | Self::Expired);
        let temp = if destination.is_temporary() && !omits_temp {
            "Temp"
        } else {
            ""
        };
        let kind = if destination.is_topic() {
            "Topic"
        } else {
            "Queue"
        };
        Destination::topic(&match FAMILIES.iter().find(|(family, _)| *family == self) {
            Some((_, family)) => {
                format!("{TOPIC_PREFIX}{family}.{temp}{kind}.{}", destination.name())
            }
            None => format!("{TOPIC_PREFIX}{temp}{kind}"),
        })
    }

    /// Splits the name of an advisory topic into its category and the destination that it reports
    /// on.
    ///
    /// Returns `None` if the topic does not belong to a particular destination.
    #[must_use]
    pub fn parse(name: &str) -> Option<(Self, Destination)> {
        let (segment, rest) = name.strip_prefix(TOPIC_PREFIX)?.split_once('.')?;
        let (family, _) = FAMILIES.into_iter().find(|(_, known)| *known == segment)?;
        let (kind, name) = match rest.split_once('.')? {
            ("Queue", name) => (DestinationKind::Queue, name),
            ("Topic", name) => (DestinationKind::Topic, name),
            ("TempQueue", name) => (DestinationKind::TemporaryQueue, name),
            ("TempTopic", name) => (DestinationKind::TemporaryTopic, name),
            _ => return None,
        };
        Some((family, Destination::parse(name, kind).ok()?))
    }
}

/// The event that an advisory message reports.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Advisory {
    /// A client connected.
    ConnectionOpened(ConnectionDetails),
    /// A connection was closed or lost.
    ConnectionClosed {
        /// The connection id.
        id: Arc<str>,
    },
    /// A destination was created.
    DestinationCreated(Destination),
    /// A destination was deleted.
    DestinationDeleted(Destination),
    /// A consumer was opened. The `consumerCount` property holds the destination's new consumer
    /// count.
    ConsumerOpened(ConsumerDetails),
    /// A consumer was closed. The `consumerCount` property holds the destination's new consumer
    /// count.
    ConsumerClosed {
        /// The [id](ConsumerDetails::id) of the consumer.
        id: Arc<str>,
    },
    /// A durable subscription was deleted.
    SubscriptionDeleted {
        /// The client id of the subscription's owner.
        client_id: Arc<str>,
        /// The subscription name.
        name: Arc<str>,
    },
    /// A producer was opened. The `producerCount` property holds the destination's new producer
    /// count.
    ProducerOpened {
        /// The producer id, in the form `<connection id>:<session>:<producer>`.
        id: Arc<str>,
        /// The producer's destination.
        destination: Destination,
    },
    /// A producer was closed. The `producerCount` property holds the destination's new producer
    /// count.
    ProducerClosed {
        /// The producer id.
        id: Arc<str>,
    },
    /// A message expired.
    Expired {
        /// The destination that held the message.
        destination: Destination,
        /// The message id, or `None` if the broker discarded the message without loading it from
        /// disk.
        message_id: Option<String>,
    },
    /// A message was moved to a dead-letter queue after failed deliveries.
    DeadLettered {
        /// The destination that held the message.
        destination: Destination,
        /// The message id.
        message_id: Option<String>,
    },
    /// Messages are waiting for a consumer whose prefetch window is full.
    SlowConsumer(ConsumerDetails),
    /// A resource limit was reached, so the broker blocks or rejects sends.
    Full {
        /// The destination whose sends are blocked or rejected.
        destination: Destination,
        /// The broker's description of the limit.
        limit: Arc<str>,
    },
}

/// A connection, as described by an [`Advisory`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionDetails {
    /// The connection id.
    pub id: Arc<str>,
    /// The JMS client id.
    pub client_id: Option<Arc<str>>,
    /// The name of the user.
    pub user: Option<Arc<str>>,
    /// The address of a remote client, in the form `tcp://HOST:PORT`.
    pub address: Option<Arc<str>>,
}

/// The methods of [`ConnectionDetails`] that only Corriere's own crates call.
#[ext(ConnectionDetailsInternals)]
#[doc(hidden)]
pub impl ConnectionDetails {
    fn new(id: Arc<str>) -> Self {
        Self {
            id,
            client_id: None,
            user: None,
            address: None,
        }
    }
}

/// A consumer, as described by an [`Advisory`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerDetails {
    /// The broker's id for the consumer, in the form `<connection id>:<session>:<consumer>`.
    pub id: Arc<str>,
    /// The id of the consumer's connection.
    pub connection_id: Arc<str>,
    /// The destination that the consumer receives from.
    pub destination: Destination,
    /// The message selector.
    pub selector: Option<Arc<str>>,
    /// The JMS client id of the consumer's connection.
    pub client_id: Option<Arc<str>>,
    /// The name of the consumer's durable subscription.
    pub subscription_name: Option<Arc<str>>,
    /// The consumer priority.
    pub priority: i8,
    /// Whether the consumer is a queue browser. Only ActiveMQ reports browsers.
    pub is_browser: bool,
    /// Whether the consumer belongs to an ActiveMQ network connector.
    pub is_network: bool,
}

/// The methods of [`ConsumerDetails`] that only Corriere's own crates call.
#[ext(ConsumerDetailsInternals)]
#[doc(hidden)]
pub impl ConsumerDetails {
    fn new(id: Arc<str>, connection_id: Arc<str>, destination: Destination) -> Self {
        Self {
            id,
            connection_id,
            destination,
            selector: None,
            client_id: None,
            subscription_name: None,
            priority: 0,
            is_browser: false,
            is_network: false,
        }
    }
}

impl Advisory {
    /// Decodes an advisory from Corriere or ActiveMQ.
    ///
    /// Returns `None` for any other message, and for ActiveMQ advisories that have no corresponding
    /// variant.
    #[must_use]
    pub fn from_message(message: &Message) -> Option<Self> {
        message
            .headers()
            .message_type
            .as_deref()
            .filter(|name| *name == MESSAGE_TYPE)?;

        let text = |name: &str| message.property::<Arc<str>>(name).ok().flatten();
        let flag = |name: &str| {
            message
                .property::<bool>(name)
                .ok()
                .flatten()
                .unwrap_or(false)
        };
        let destination = || text(DESTINATION)?.parse::<Destination>().ok();
        let message_id = || text(MESSAGE_ID).map(|id| id.to_string());
        let consumer = || {
            Some(ConsumerDetails {
                id: text("consumerId")?,
                connection_id: text("connectionId")?,
                destination: destination()?,
                selector: text("consumerSelector"),
                client_id: text("clientId"),
                subscription_name: text("subscriptionName"),
                priority: message
                    .property("consumerPriority")
                    .ok()
                    .flatten()
                    .unwrap_or(0),
                is_browser: flag("consumerIsBrowser"),
                is_network: flag("consumerIsNetwork"),
            })
        };

        Some(match &*text(EVENT)? {
            "ConnectionOpened" => Self::ConnectionOpened(ConnectionDetails {
                id: text("connectionId")?,
                client_id: text("clientId"),
                user: text("userName"),
                address: text("clientIp"),
            }),
            "ConnectionClosed" => Self::ConnectionClosed {
                id: text("connectionId")?,
            },
            "DestinationCreated" => Self::DestinationCreated(destination()?),
            "DestinationDeleted" => Self::DestinationDeleted(destination()?),
            "ConsumerOpened" => Self::ConsumerOpened(consumer()?),
            "ConsumerClosed" => Self::ConsumerClosed {
                id: text("consumerId")?,
            },
            "SubscriptionDeleted" => Self::SubscriptionDeleted {
                client_id: text("clientId")?,
                name: text("subscriptionName")?,
            },
            "ProducerOpened" => Self::ProducerOpened {
                id: text("producerId")?,
                destination: destination()?,
            },
            "ProducerClosed" => Self::ProducerClosed {
                id: text("producerId")?,
            },
            "Expired" => Self::Expired {
                destination: destination()?,
                message_id: message_id(),
            },
            "DeadLettered" => Self::DeadLettered {
                destination: destination()?,
                message_id: message_id(),
            },
            "SlowConsumer" => Self::SlowConsumer(consumer()?),
            "Full" => Self::Full {
                destination: destination()?,
                limit: text("usageName")?,
            },
            _ => return None,
        })
    }

    fn event_name(&self) -> &'static str {
        match self {
            Self::ConnectionOpened(_) => "ConnectionOpened",
            Self::ConnectionClosed { .. } => "ConnectionClosed",
            Self::DestinationCreated(_) => "DestinationCreated",
            Self::DestinationDeleted(_) => "DestinationDeleted",
            Self::ConsumerOpened(_) => "ConsumerOpened",
            Self::ConsumerClosed { .. } => "ConsumerClosed",
            Self::SubscriptionDeleted { .. } => "SubscriptionDeleted",
            Self::ProducerOpened { .. } => "ProducerOpened",
            Self::ProducerClosed { .. } => "ProducerClosed",
            Self::Expired { .. } => "Expired",
            Self::DeadLettered { .. } => "DeadLettered",
            Self::SlowConsumer(_) => "SlowConsumer",
            Self::Full { .. } => "Full",
        }
    }
}

/// The methods of [`Advisory`] that only Corriere's own crates call.
#[ext(AdvisoryInternals)]
#[doc(hidden)]
pub impl Advisory {
    /// Encodes this advisory as the properties that [`Advisory::from_message`] reads. Intended for
    /// providers.
    fn write_properties(&self, properties: &mut Properties) {
        let mut set = |name: &str, value: Value| {
            if !value.is_null() {
                properties.set_unchecked(name, value);
            }
        };

        set(EVENT, self.event_name().into());
        match self.clone() {
            Self::ConnectionOpened(connection) => {
                set("connectionId", connection.id.into());
                set("clientId", connection.client_id.into());
                set("userName", connection.user.into());
                set("clientIp", connection.address.into());
            }
            Self::ConnectionClosed { id } => set("connectionId", id.into()),
            Self::DestinationCreated(destination) | Self::DestinationDeleted(destination) => {
                set(DESTINATION, destination.to_string().into());
            }
            Self::ConsumerOpened(consumer) | Self::SlowConsumer(consumer) => {
                set("consumerId", consumer.id.into());
                set("connectionId", consumer.connection_id.into());
                set(DESTINATION, consumer.destination.to_string().into());
                set("consumerSelector", consumer.selector.into());
                set("clientId", consumer.client_id.into());
                set("subscriptionName", consumer.subscription_name.into());
                set("consumerPriority", consumer.priority.into());
                set(
                    "consumerIsBrowser",
                    consumer.is_browser.then_some(true).into(),
                );
                set(
                    "consumerIsNetwork",
                    consumer.is_network.then_some(true).into(),
                );
            }
            Self::ConsumerClosed { id } => set("consumerId", id.into()),
            Self::SubscriptionDeleted { client_id, name } => {
                set("clientId", client_id.into());
                set("subscriptionName", name.into());
            }
            Self::ProducerOpened { id, destination } => {
                set("producerId", id.into());
                set(DESTINATION, destination.to_string().into());
            }
            Self::ProducerClosed { id } => set("producerId", id.into()),
            Self::Expired {
                destination,
                message_id,
            }
            | Self::DeadLettered {
                destination,
                message_id,
            } => {
                set(DESTINATION, destination.to_string().into());
                set(MESSAGE_ID, message_id.clone().into());
            }
            Self::Full { destination, limit } => {
                set(DESTINATION, destination.to_string().into());
                set("usageName", limit.into());
            }
        }
    }
}

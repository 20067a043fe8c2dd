//! Notices about configuration settings that deserve attention but do not prevent startup.

use std::fmt;

use easy_ext::ext;

use crate::config::Location;

/// A notice about a configuration that is valid but may not behave as expected.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConfigNotice {
    /// A listener is disabled.
    #[non_exhaustive]
    ListenerDisabled {
        /// The listener id.
        listener: &'static str,
        /// The location of the configuration key that disables the listener.
        location: Location,
    },
    /// The process only sends, because `application.send_only` is set.
    #[non_exhaustive]
    SendOnly {
        /// The names of the `[beans.NAME]` beans that are not created, because only listeners use
        /// them.
        omitted_beans: Vec<String>,
    },
    /// The application was built with `Application::without_config` and names no store, so its
    /// messages are lost on exit. Set `broker.persistent = false` if this is intended.
    InMemoryBroker,
    /// The application uses an embedded broker, although `DATABASE_URL` is set. This is not an
    /// error, because the variable may be meant for another part of the program.
    #[non_exhaustive]
    DatabaseUrlIgnored {
        /// The reason why the queues are not in the database at `DATABASE_URL`.
        reason: String,
    },
    /// A listener with an `Inbox` has a non-durable subscription on a persistent or remote broker.
    #[non_exhaustive]
    InboxWithoutDurableSubscription {
        /// The listener id.
        listener: &'static str,
    },
    /// Listeners of several destinations have the same Kafka consumer group, so they rebalance
    /// together.
    #[non_exhaustive]
    SharedConsumerGroup {
        /// The name of the group.
        group: String,
        /// The names of the destinations.
        destinations: Vec<String>,
    },
    /// Several listeners in the same consumer group read one Kafka topic as a queue. Each listener
    /// therefore receives only some of the topic's records.
    #[non_exhaustive]
    DividedTopic {
        /// The name of the topic.
        topic: String,
        /// The listener ids.
        listeners: Vec<&'static str>,
    },
    /// The application has sagas but no data source, so it stores them in a SQLite file.
    #[non_exhaustive]
    DefaultSagaDatabase {
        /// The URL of the database.
        url: String,
    },
}

impl ConfigNotice {
    pub(in super::super) fn log(&self) {
        match self {
            Self::ListenerDisabled { .. }
            | Self::SendOnly { .. }
            | Self::DefaultSagaDatabase { .. } => {
                tracing::info!("{self}");
            }
            Self::InMemoryBroker
            | Self::DatabaseUrlIgnored { .. }
            | Self::SharedConsumerGroup { .. }
            | Self::DividedTopic { .. }
            | Self::InboxWithoutDurableSubscription { .. } => tracing::warn!("{self}"),
        }
    }
}

/// The methods of [`ConfigNotice`] that only Corriere's own crates call.
#[ext(ConfigNoticeInternals)]
pub impl ConfigNotice {
    /// Creates the notice that a listener with an `Inbox` misses the messages that are sent to its
    /// topic while the listener is down.
    fn inbox_without_durable_subscription(listener: &'static str) -> Self {
        Self::InboxWithoutDurableSubscription { listener }
    }

    /// Creates the notice that sagas use the default database at `url`.
    fn default_saga_database(url: String) -> Self {
        Self::DefaultSagaDatabase { url }
    }
}

impl fmt::Display for ConfigNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ListenerDisabled { listener, location } => {
                write!(f, "listener `{listener}` is disabled by {location}")
            }
            Self::SendOnly { omitted_beans } => {
                f.write_str("this process only sends (`application.send_only`), so it runs no listener or job")?;
                if !omitted_beans.is_empty() {
                    write!(f, ", and does not create their beans `{}`", omitted_beans.join("`, `"))?;
                }
                Ok(())
            }
            Self::DefaultSagaDatabase { url } => {
                write!(f, "sagas are stored in `{url}`; set `data_sources.sagas.url` to use another database")
            }
            Self::InboxWithoutDurableSubscription { listener } => write!(
                f,
                "listener `{listener}` has an `Inbox` but no durable subscription, so it misses what is published while \
                 it is down; set `shared` and `subscription = \"NAME\"`"
            ),
            Self::SharedConsumerGroup { group, destinations } => write!(
                f,
                "`{}` share the consumer group `{group}`, so one slow handler stops all their listeners during a \
                 rebalance; set `kafka.group.id` or `consumer_group` to `{group}.{{destination}}`, but note that a group \
                 with a new name replays its topic, unless you copy the offsets or set `start_position`",
                destinations.join("`, `")
            ),
            Self::DividedTopic { topic, listeners } => write!(
                f,
                "the listeners `{}` divide the records of `{topic}` between them, because they have the same consumer \
                 group; if each needs every record, give each its own `consumer_group`",
                listeners.join("`, `")
            ),
            Self::DatabaseUrlIgnored { reason } => write!(f, "the queues are not at `DATABASE_URL`, because {reason}"),
            Self::InMemoryBroker => f.write_str(
                "messages are kept in memory and are lost on exit; set `broker.data_directory` to store them, \
                 `connection_factories.default.url` to use a remote broker, or `broker.persistent = false` if that is intended",
            ),
        }
    }
}

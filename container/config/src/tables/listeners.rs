//! The `[listeners.ID]` tables.

use std::time::Duration;

use super::ListenerContainerConfig;
use crate::reader::TableReader;
use crate::table::Table;
use crate::{ConfigError, DEFAULT_CONTAINER, ExplicitKeys, Location, Named, Setting, value};

/// Overrides the `#[jms_listener]` attribute and the container of the listener with this id.
#[derive(Clone, Debug, Table)]
#[table(name = "listeners", shape = Named, default, finish)]
#[non_exhaustive]
pub struct ListenerConfig {
    /// Where the table is defined.
    #[key(computed = TableReader::table_location)]
    pub location: Location,
    /// The keys that the table or the attribute sets.
    #[key(computed = ExplicitKeys::of)]
    pub explicit: ExplicitKeys,
    /// The listener container whose settings apply.
    #[key(
        refers_to = "a listener container",
        equivalent = "`@JmsListener(containerFactory)`"
    )]
    pub container: Option<Setting<String>>,
    /// The queue to consume from. Overrides the attribute's destination.
    #[key(
        refers_to = "a destination",
        equivalent = "`@JmsListener(destination)`"
    )]
    pub queue: Option<Setting<String>>,
    /// The topic to consume from. Overrides the attribute's destination.
    #[key(refers_to = "a destination")]
    #[key(equivalent = "`@JmsListener(destination)`, `spring.jms.pub-sub-domain`")]
    pub topic: Option<Setting<String>>,
    /// A filter such as `region = 'eu'`. The listener receives only the messages that meet this
    /// condition. An empty string removes the selector that the attribute sets.
    #[key(
        expects = "a message selector",
        equivalent = "`@JmsListener(selector)`"
    )]
    pub selector: Option<Setting<String>>,
    /// Whether the topic subscription is durable, which means that it retains messages while the
    /// application is offline. Defaults to `true` if `subscription` is set. If `subscription` is
    /// not set, a durable subscription is named after the listener's id.
    #[key(equivalent = "`spring.jms.subscription-durable`")]
    pub durable: Option<Setting<bool>>,
    /// Whether all workers and application instances that use the same `subscription` divide the
    /// topic's messages among them. A shared subscription needs no client id.
    #[key(equivalent = "`DefaultJmsListenerContainerFactory.setSubscriptionShared`")]
    pub shared: Option<Setting<bool>>,
    /// The name of the durable or shared subscription. A durable subscription retains messages
    /// while the application is offline.
    #[key(expects = "a name", equivalent = "`@JmsListener(subscription)`")]
    pub subscription: Option<Setting<String>>,
    /// The client id that owns the durable subscription. Overrides the connection factory's client
    /// id. Listeners with the same client id share a connection.
    #[key(
        expects = "a name",
        equivalent = "`DefaultJmsListenerContainerFactory.setClientId`"
    )]
    pub client_id: Option<Setting<String>>,
    /// The destination for the listener's replies. It is used if the incoming message has no
    /// `JMSReplyTo` header.
    #[key(refers_to = "a destination", equivalent = "`@SendTo`")]
    pub send_to: Option<Setting<String>>,
    /// The schedule of a recurring job, as a cron expression. The expression has five fields, or
    /// six fields if it starts with a field for the seconds. Replaces the attribute's `every`.
    #[key(expects = "a cron expression", equivalent = "`@Scheduled(cron)`")]
    pub cron: Option<Setting<String>>,
    /// The time zone of `cron`: `UTC`, `system` or a name such as `Europe/Rome`. It is UTC by
    /// default.
    #[key(expects = "a time zone", equivalent = "`@Scheduled(zone)`")]
    pub zone: Option<Setting<String>>,
    /// The schedule of a recurring job, as a fixed interval. Intervals are counted from the start
    /// of 1970 in UTC. Replaces the attribute's `cron` and `zone`.
    #[key(positive, equivalent = "`@Scheduled(fixedRate)`")]
    pub every: Option<Duration>,
    /// Whether the runs of a recurring job may overlap. By default, runs do not overlap, and all
    /// occurrences that become due during a run are merged into one occurrence.
    pub allow_overlap: Option<bool>,
    /// The data source through which the instances of the service coordinate a recurring job.
    /// Optional if the application has only one data source.
    #[key(refers_to = "a data source")]
    pub data_source: Option<Setting<String>>,
    /// The settings of the listener's container, with the listener's own values applied.
    #[key(flatten, inherited)]
    pub settings: ListenerContainerConfig,
}

impl ListenerConfig {
    /// Returns whether the listener is a recurring job.
    #[must_use]
    pub fn is_job(&self) -> bool {
        self.cron.is_some() || self.every.is_some()
    }

    fn finish(self, table: &TableReader<'_>) -> Option<Self> {
        if self.queue.is_some() && self.topic.is_some() {
            table.report(ConfigError::Value {
                location: self.location.clone(),
                found: "configured with both a queue and a topic".to_owned(),
                expected: "either `queue` or `topic`".to_owned(),
            });
        }
        Some(self)
    }
}

/// Reads each listener's table. A key that the listener does not set is inherited from the table of
/// its container.
pub(super) fn read(root: &TableReader<'_>) -> Named<ListenerConfig> {
    let containers = root.tables("listener_containers");
    let listeners = root.tables("listeners").into_iter().filter_map(|table| {
        let name = table.get("container").and_then(value::string);
        let name = name.as_deref().unwrap_or(DEFAULT_CONTAINER);
        let container = containers
            .iter()
            .find(|container| container.name() == name)
            .cloned();
        Some((
            table.name(),
            ListenerConfig::read(&table.inheriting(container))?,
        ))
    });
    listeners.collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::Document;
    use crate::internal::DocumentInternals;

    #[test]
    fn listener_inherits_each_unset_key_from_its_container() {
        let text = "[listener_containers.default]\nidle_timeout = '1s'\nshutdown_timeout = '2s'\n\
                    batch = { size = 3, linger = '4s' }\nreply.priority = 5\nrate_limit.messages = 6\n\
                    circuit_breaker = { failures = 7, enabled = false }\n\
                    [listeners.plain]\n\
                    [listeners.own]\nshutdown_timeout = '8s'\nbatch.size = 9\nrate_limit.enabled = false\n\
                    circuit_breaker.open_for = '1s'\n";

        let listeners = Document::from_text("config.toml", text)
            .unwrap()
            .read(&[])
            .unwrap()
            .listeners;
        let [plain, own] = ["plain", "own"].map(|id| &listeners.get(id).unwrap().settings);

        assert_eq!(
            (own.idle_timeout.as_secs(), own.shutdown_timeout.as_secs()),
            (1, 8)
        );
        assert_eq!(
            (own.options.batch.size, own.options.batch.linger),
            (9, Duration::from_secs(4))
        );
        assert!(own.reply.priority.is_some());
        assert_eq!(plain.options.rate_limit.unwrap().messages, 6);
        assert!(own.options.rate_limit.is_none());
        assert!(plain.options.circuit_breaker.is_none());
        assert_eq!(own.options.circuit_breaker.unwrap().failures, 7);
    }
}

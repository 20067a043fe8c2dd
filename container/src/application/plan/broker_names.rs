//! Resolves the names that a listener has at its broker: its consumer group and its dead-letter
//! queue.

use std::collections::{BTreeMap, HashMap};

use corriere_config::internal::ConfigErrorInternals;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::StartPosition;
use corriere_core::{Destination, Timestamp, dead_letter};

use super::{ConfigNotice, PlannedListener, Planner, in_definition};
use crate::config::{ConfigError, ListenerConfig, Setting};
use crate::listener::ListenerDef;
use crate::listener_container::ContainerSettings;

const EXPECTED_START: &str = "\"earliest\", \"latest\" or a time such as \"2026-01-31T08:00:00Z\"";

impl Planner<'_> {
    /// Sets the cursor (the consumer group and start position) and the dead-letter queue in
    /// `settings`. Reports any of these options that are invalid.
    pub(super) fn resolve_broker_names(
        &mut self,
        listener: &ListenerDef,
        table: &ListenerConfig,
        settings: &mut ContainerSettings,
    ) {
        let options = &table.settings.options;
        if let Some(name) = &options.dead_letter_queue {
            settings.dead_letter_queue = self.dead_letter_queue(listener, name, settings);
            if name.value.contains("{destination}") {
                settings.dead_letter_queue_template =
                    Some(name.value.replace("{listener}", listener.id));
            }
        } else {
            settings.dead_letter_queue = settings.common_dead_letter_queue(&settings.destination);
        }

        if let Some(Setting {
            value: true,
            location,
        }) = &options.use_dead_letter_exchange
            && (settings.destination.is_topic()
                || !settings.factory.profile().has_dead_letter_exchanges)
        {
            let reason = format!(
                "listener `{}`: only a queue on RabbitMQ has a dead-letter exchange; remove `use_dead_letter_exchange`",
                listener.id
            );
            self.problems
                .push(ConfigError::invalid(location.clone(), reason));
        }

        // A connection declares the configured queues before it has any consumer.
        if options
            .use_dead_letter_exchange
            .as_ref()
            .is_some_and(|it| it.value)
        {
            let creation = settings.factory.connect_options().creation;
            creation.require_dead_letter_exchange(settings.destination.name());
        }

        // A topic listener without a subscription name does not inherit `consumer_group` or
        // `start_position` from its container, where they may be meant for other listeners. Such a
        // listener has no consumer group to remember its position. With an inherited start
        // position, it would go back to that position on every new connection.
        let is_private = settings.destination.is_topic() && settings.subscription.name().is_none();
        let applies = |key: &str| !is_private || table.explicit.get(key).is_some();
        let group = if applies("consumer_group") {
            options.consumer_group.as_ref()
        } else {
            None
        };
        let start = if applies("start_position") {
            options.start_position.as_ref()
        } else {
            None
        };

        if let Some(group) = group {
            settings.cursor.group =
                Some(expand(&group.value, listener, &settings.destination).into());
        }
        if let Some(start) = start {
            settings.cursor.start = parse_start(&start.value);
            if settings.cursor.start.is_none() {
                self.reject(start, EXPECTED_START);
            }
        }

        let ContainerSettings {
            factory,
            destination,
            subscription,
            cursor,
            ..
        } = &*settings;
        if let Err(reason) = factory.check_cursor(destination, subscription, cursor) {
            let location = match group.or(start) {
                Some(setting) => setting.location.clone(),
                None => in_definition(listener, "consumer_group"),
            };
            let reason = format!("listener `{}`: {reason}", listener.id);
            self.problems.push(ConfigError::invalid(location, reason));
        }
    }

    /// Checks that listeners with the same consumer group and destination are meant to share their
    /// messages.
    pub(super) fn check_consumer_groups(&mut self, listeners: &[PlannedListener]) {
        let mut first_of_group = HashMap::new();
        for PlannedListener {
            listener, settings, ..
        } in listeners
        {
            let Some(group) = &settings.cursor.group else {
                continue;
            };
            let key = (settings.factory.url(), settings.destination.name(), group);
            let (first, other) = *first_of_group.entry(key).or_insert((listener.id, settings));

            let expected = if settings.subscription != other.subscription {
                "a `consumer_group` for each subscription, because the members of a group divide its messages"
            } else if settings.cursor.start != other.cursor.start {
                "the same `start_position` for both listeners, or another `consumer_group`"
            } else {
                continue;
            };

            self.problems.push(ConfigError::value(
                in_definition(listener, "consumer_group"),
                format!("in conflict with listener `{first}`, which also has the consumer group `{group}`"),
                expected.to_owned(),
            ));
        }
    }

    /// Warns about queue listeners that share a consumer group on a broker whose queues are logs,
    /// such as Kafka.
    pub(super) fn note_shared_groups(&mut self, listeners: &[PlannedListener]) {
        let mut groups: BTreeMap<_, BTreeMap<_, Vec<_>>> = BTreeMap::new();
        for PlannedListener {
            listener, settings, ..
        } in listeners
        {
            let ContainerSettings {
                factory,
                destination,
                subscription,
                cursor,
                ..
            } = settings;
            if !destination.is_topic()
                && let Ok(provider) = factory.provider()
                && let Some(group) =
                    provider.consumer_group(destination, subscription, factory.client_id(), cursor)
            {
                let queues = groups.entry((factory.url(), group)).or_default();
                queues
                    .entry(destination.name().to_owned())
                    .or_default()
                    .push(listener.id);
            }
        }

        for ((_, group), queues) in groups {
            if queues.len() > 1 {
                let destinations = queues.keys().cloned().collect();
                self.notices.push(ConfigNotice::SharedConsumerGroup {
                    group,
                    destinations,
                });
            }
            for (topic, listeners) in queues {
                if listeners.len() > 1 {
                    self.notices
                        .push(ConfigNotice::DividedTopic { topic, listeners });
                }
            }
        }
    }

    fn dead_letter_queue(
        &mut self,
        listener: &ListenerDef,
        name: &Setting<String>,
        settings: &ContainerSettings,
    ) -> Option<Destination> {
        let source = &settings.destination;
        let found = self
            .configuration
            .destinations
            .queue(&expand(&name.value, listener, source));
        let queue = self.check_destination(&name.location, found)?;

        let mut checked = dead_letter::check_queue(&queue);
        if let Ok(provider) = settings.factory.provider() {
            checked = checked.and_then(|()| provider.check_destination(&queue, None));
        }

        // On Kafka and NATS, a topic and a queue with the same name are stored in the same log.
        let as_topic = Destination::topic(queue.name()).ok()?;
        let reason = match checked {
            Err(error) => error.to_string(),
            Ok(()) if source.includes(&queue) || source.includes(&as_topic) => {
                format!("it would receive its own dead letters, because it consumes `{source}`")
            }
            Ok(()) => return Some(queue),
        };

        let reason = format!(
            "listener `{}` cannot use this `dead_letter_queue`: {reason}",
            listener.id
        );
        self.problems
            .push(ConfigError::invalid(name.location.clone(), reason));
        None
    }
}

fn expand(template: &str, listener: &ListenerDef, destination: &Destination) -> String {
    template
        .replace("{listener}", listener.id)
        .replace("{destination}", destination.name())
}

fn parse_start(text: &str) -> Option<StartPosition> {
    Some(match text {
        "earliest" => StartPosition::Earliest,
        "latest" => StartPosition::Latest,
        _ => {
            let millis = text.parse::<jiff::Timestamp>().ok()?.as_millisecond();
            StartPosition::Time(Timestamp(millis.try_into().unwrap_or(0)))
        }
    })
}

//! ActiveMQ's beans for the broker and its destinations. An attribute that Corriere does not measure is absent.

use std::collections::HashMap;

use corriere_broker::{BrokerStatus, DestinationStatus};
use corriere_core::Destination;
use corriere_store::DiskUsage;
use serde_json::{Value, json};

use super::name::{Name, Pattern};
use crate::context::Caller;

pub(super) type Attributes = Vec<(&'static str, Value)>;

/// A snapshot of the beans that one user may see.
pub(super) struct Beans {
    broker: Name,
    broker_attributes: Attributes,
    destinations: Vec<(Name, DestinationStatus)>,
    /// The number of open connections that have sent to each destination.
    producers: HashMap<Destination, u64>,
    memory_limit: u64,
}

impl Beans {
    pub(super) fn visible_to(caller: &Caller) -> Self {
        let status = caller.status();
        let broker = Name::default().with("type", "Broker").with("brokerName", caller.broker().name());
        let broker_attributes = broker_attributes(caller, &status);
        let mut destinations = Vec::new();
        for it in status.destinations {
            let name = broker.clone().with("destinationType", type_of(&it.destination));
            destinations.push((name.with("destinationName", it.destination.name()), it));
        }
        let mut producers = HashMap::new();
        for (sender, _) in caller.broker().senders(None) {
            if sender.connection.is_some() {
                *producers.entry(sender.destination).or_default() += 1;
            }
        }
        Self { broker, broker_attributes, destinations, producers, memory_limit: status.memory_limit }
    }

    /// Returns the matching beans, each with its destination, or with `None` for the broker.
    pub(super) fn find(&self, pattern: &Pattern<'_>) -> Vec<(&Name, Option<&DestinationStatus>)> {
        let destinations = self.destinations.iter().map(|(name, status)| (name, Some(status)));
        std::iter::once((&self.broker, None))
            .chain(destinations)
            .filter(|(name, _)| pattern.matches(name))
            .collect()
    }

    /// Returns the attributes in `wanted` of a result of [`Self::find`], or all of them if `wanted` is empty.
    pub(super) fn read(&self, destination: Option<&DestinationStatus>, wanted: &[String]) -> Attributes {
        let is_wanted = |name: &str| wanted.is_empty() || wanted.iter().any(|it| it == name);
        let mut attributes = match destination {
            Some(status) => {
                let producers = self.producers.get(&status.destination).copied().unwrap_or(0);
                destination_attributes(status, producers, self.memory_limit)
            }
            None => self.broker_attributes.clone(),
        };
        attributes.retain(|(name, _)| is_wanted(name));
        for (list, kind) in [
            ("Queues", "Queue"),
            ("Topics", "Topic"),
            ("TemporaryQueues", "TempQueue"),
            ("TemporaryTopics", "TempTopic"),
        ] {
            if destination.is_none() && is_wanted(list) {
                let members = self.destinations.iter().filter(|(_, it)| type_of(&it.destination) == kind);
                attributes.push((
                    list,
                    members.map(|(name, _)| json!({ "objectName": name.to_string() })).collect(),
                ));
            }
        }
        attributes
    }
}

fn type_of(destination: &Destination) -> &'static str {
    match (destination.is_temporary(), destination.is_topic()) {
        (false, false) => "Queue",
        (false, true) => "Topic",
        (true, false) => "TempQueue",
        (true, true) => "TempTopic",
    }
}

fn broker_attributes(caller: &Caller, status: &BrokerStatus) -> Attributes {
    let total = |count: fn(&DestinationStatus) -> u64| {
        Value::from(status.destinations.iter().map(count).sum::<u64>())
    };
    let producers: usize = caller.broker().connections().iter().map(|it| it.producers).sum();
    let (store_used, store_limit) = used_and_limit(status.store.as_ref());
    let (temp_used, temp_limit) = used_and_limit(status.temp_storage.as_ref());
    vec![
        ("BrokerName", json!(caller.broker().name())),
        ("BrokerVersion", json!(env!("CARGO_PKG_VERSION"))),
        ("UptimeMillis", json!(caller.context.started.elapsed().as_millis() as u64)),
        ("Persistent", json!(status.has_store)),
        // A standby or a follower does not serve this API.
        ("Slave", json!(false)),
        ("CurrentConnectionsCount", json!(status.connections)),
        ("TotalProducerCount", json!(producers)),
        ("TotalConsumerCount", total(|it| it.consumers as u64)),
        ("TotalMessageCount", total(|it| it.stats.pending)),
        ("TotalEnqueueCount", total(enqueued)),
        ("TotalDequeueCount", total(|it| it.stats.total_out())),
        ("MemoryLimit", json!(status.memory_limit)),
        ("MemoryPercentUsage", percent(status.memory_used, status.memory_limit)),
        ("StoreLimit", json!(store_limit)),
        ("StorePercentUsage", percent(store_used, store_limit)),
        ("TempLimit", json!(temp_limit)),
        ("TempPercentUsage", percent(temp_used, temp_limit)),
    ]
}

fn destination_attributes(status: &DestinationStatus, producers: u64, memory_limit: u64) -> Attributes {
    let stats = &status.stats;
    vec![
        ("Name", json!(status.destination.name())),
        ("QueueSize", json!(stats.pending)),
        ("EnqueueCount", json!(enqueued(status))),
        ("DequeueCount", json!(stats.total_out())),
        (
            "DispatchCount",
            json!(stats.acknowledged + stats.dead_lettered + stats.in_flight + stats.redelivered),
        ),
        ("InFlightCount", json!(stats.in_flight)),
        ("ExpiredCount", json!(stats.expired)),
        ("ConsumerCount", json!(status.consumers)),
        ("ProducerCount", json!(producers)),
        ("MemoryUsageByteCount", json!(status.memory_used)),
        ("MemoryLimit", json!(memory_limit)),
        ("MemoryPercentUsage", percent(status.memory_used, memory_limit)),
        ("Paused", json!(status.is_paused)),
        ("DLQ", json!(status.is_dead_letter_queue)),
    ]
}

fn enqueued(status: &DestinationStatus) -> u64 {
    status.stats.enqueued + status.stats.moved_in
}

/// Returns both in bytes. As in ActiveMQ, a limit of 0 means that there is none.
fn used_and_limit(usage: Option<&DiskUsage>) -> (u64, u64) {
    usage.map_or((0, 0), |it| (it.used, it.limit.unwrap_or(0)))
}

fn percent(used: u64, limit: u64) -> Value {
    used.saturating_mul(100).checked_div(limit).unwrap_or(0).into()
}

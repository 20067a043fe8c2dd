//! ActiveMQ's beans for the broker, its health, its destinations and their subscriptions. An
//! attribute that Corriere does not measure is absent.

use std::collections::HashMap;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{BrokerStatus, DestinationStats, DestinationStatus};
use corriere_broker_store::DiskUsage;
use corriere_core::Destination;
use serde_json::{Value, json};

use super::name::{Name, Pattern};
use super::subscriptions::Subscription;
use crate::context::Caller;

const HEALTH_ID: &str = "corriere.problem";

type Attributes = Vec<(&'static str, Value)>;

pub(super) enum Bean<'a> {
    Broker,
    Health,
    Destination(&'a DestinationStatus),
    /// A destination that does not exist now. The broker removes unused ones, whereas ActiveMQ
    /// keeps them, and autoscalers treat a missing bean as an error.
    Unused(Destination),
    Subscription(&'a Subscription),
}

/// A snapshot of the beans that one user may see.
pub(super) struct Beans<'a> {
    caller: &'a Caller,
    broker: Name,
    broker_attributes: Attributes,
    health: Name,
    problems: Vec<String>,
    destinations: Vec<(Name, DestinationStatus)>,
    subscriptions: HashMap<Destination, Vec<(Name, Subscription)>>,
    /// The number of open connections that have sent to each destination.
    producers: HashMap<Destination, u64>,
    memory_limit: u64,
}

impl<'a> Beans<'a> {
    pub(super) fn visible_to(caller: &'a Caller) -> Self {
        let status = caller.status();
        let broker = Name::default()
            .with("type", "Broker")
            .with("brokerName", caller.broker().name());
        let (broker_attributes, problems) = (broker_attributes(caller, &status), caller.problems());
        let destinations = status.destinations.into_iter();
        let destinations = destinations
            .map(|it| (name_of(&broker, &it.destination), it))
            .collect();
        let mut subscriptions: HashMap<_, Vec<_>> = HashMap::new();
        for it in Subscription::visible_to(caller) {
            let name = it.name(name_of(&broker, it.destination()));
            subscriptions
                .entry(it.destination().clone())
                .or_default()
                .push((name, it));
        }

        let mut producers = HashMap::new();
        for (sender, _) in caller.broker().senders(None) {
            if sender.connection.is_some() {
                *producers.entry(sender.destination).or_default() += 1;
            }
        }

        Self {
            caller,
            health: broker.clone().with("service", "Health"),
            broker,
            broker_attributes,
            problems,
            destinations,
            subscriptions,
            producers,
            memory_limit: status.memory_limit,
        }
    }

    pub(super) fn find(&self, pattern: &Pattern<'_>) -> Vec<(&Name, Bean<'_>)> {
        let destinations = self
            .destinations
            .iter()
            .map(|(name, it)| (name, Bean::Destination(it)));
        let subscriptions = self
            .subscriptions
            .values()
            .flatten()
            .map(|(name, it)| (name, Bean::Subscription(it)));
        [(&self.broker, Bean::Broker), (&self.health, Bean::Health)]
            .into_iter()
            .chain(destinations)
            .chain(subscriptions)
            .filter(|(name, _)| pattern.matches(name))
            .collect()
    }

    /// Returns the queue or topic that `pattern` names, given that [`Self::find`] has found
    /// nothing.
    pub(super) fn find_unused(&self, pattern: &Pattern<'_>) -> Option<Bean<'_>> {
        let name = pattern.value("destinationName")?;
        let destination = match pattern.value("destinationType")? {
            "Queue" => Destination::queue(name).ok()?,
            "Topic" => Destination::topic(name).ok()?,
            _ => return None,
        };
        let is_named =
            !pattern.has_wildcard && pattern.matches(&name_of(&self.broker, &destination));
        (is_named && self.caller.may_see(&destination)).then_some(Bean::Unused(destination))
    }

    /// Returns the attributes of `bean` that are in `wanted`, or all of them if `wanted` is empty.
    pub(super) fn read(&self, bean: &Bean<'_>, wanted: &[String]) -> Attributes {
        let is_wanted = |name: &str| wanted.is_empty() || wanted.iter().any(|it| it == name);
        let mut attributes = match bean {
            Bean::Broker => [self.broker_attributes.clone(), self.broker_lists(is_wanted)].concat(),
            Bean::Health => vec![("CurrentStatus", json!(self.health_status()))],
            Bean::Destination(status) => {
                self.destination_attributes(&status.destination, Some(status), is_wanted)
            }
            Bean::Unused(destination) => self.destination_attributes(destination, None, is_wanted),
            Bean::Subscription(subscription) => subscription.attributes(),
        };
        attributes.retain(|(name, _)| is_wanted(name));
        attributes
    }

    /// Returns the result of an operation that only reads, or `None` for any other.
    pub(super) fn execute(&self, pattern: &Pattern<'_>, operation: &str) -> Option<Value> {
        if !pattern.matches(&self.health) {
            return None;
        }
        let resource = self.health.to_string();
        let describe = |message: &String| json!({ "healthId": HEALTH_ID, "level": "WARNING", "message": message, "resource": resource });
        match operation.trim_end_matches("()") {
            "healthStatus" => Some(json!(self.health_status())),
            "healthList" => Some(self.problems.iter().map(describe).collect()),
            _ => None,
        }
    }

    fn health_status(&self) -> String {
        if self.problems.is_empty() {
            return "Good".to_owned();
        }
        format!(
            "Getting Worried {{{HEALTH_ID}: WARNING {} }}",
            self.problems.join(" , ")
        )
    }

    /// Returns the broker's lists of other beans. Only the wanted ones are built, because they can
    /// be long.
    fn broker_lists(&self, is_wanted: impl Fn(&str) -> bool) -> Attributes {
        let mut lists = Vec::new();
        for (list, kind) in [
            ("Queues", "Queue"),
            ("Topics", "Topic"),
            ("TemporaryQueues", "TempQueue"),
            ("TemporaryTopics", "TempTopic"),
        ] {
            if is_wanted(list) {
                let members = self
                    .destinations
                    .iter()
                    .filter(|(_, it)| type_of(&it.destination) == kind);
                lists.push((list, members.map(|(name, _)| reference(name)).collect()));
            }
        }

        for list in Subscription::LISTS
            .into_iter()
            .filter(|list| is_wanted(list))
        {
            let members = self
                .subscriptions
                .values()
                .flatten()
                .filter(|(_, it)| it.list() == list);
            lists.push((list, members.map(|(name, _)| reference(name)).collect()));
        }
        lists
    }

    fn destination_attributes(
        &self,
        destination: &Destination,
        status: Option<&DestinationStatus>,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Attributes {
        let stats = status.map_or_default(|it| it.stats);
        let memory_used = status.map_or(0, |it| it.memory_used);
        let mut attributes = vec![
            ("Name", json!(destination.name())),
            ("QueueSize", json!(stats.pending)),
            ("EnqueueCount", json!(enqueued(&stats))),
            ("DequeueCount", json!(stats.total_out())),
            (
                "DispatchCount",
                json!(
                    stats.acknowledged + stats.dead_lettered + stats.in_flight + stats.redelivered
                ),
            ),
            ("InFlightCount", json!(stats.in_flight)),
            ("ExpiredCount", json!(stats.expired)),
            ("ConsumerCount", json!(status.map_or(0, |it| it.consumers))),
            (
                "ProducerCount",
                json!(self.producers.get(destination).copied().unwrap_or(0)),
            ),
            ("MemoryUsageByteCount", json!(memory_used)),
            ("MemoryLimit", json!(self.memory_limit)),
            (
                "MemoryPercentUsage",
                percent(memory_used, self.memory_limit),
            ),
            ("Paused", json!(status.is_some_and(|it| it.is_paused))),
            (
                "DLQ",
                json!(status.is_some_and(|it| it.is_dead_letter_queue)),
            ),
        ];
        if is_wanted("Subscriptions") {
            let subscriptions = self.subscriptions.get(destination).into_iter().flatten();
            attributes.push((
                "Subscriptions",
                subscriptions.map(|(name, _)| reference(name)).collect(),
            ));
        }
        attributes
    }
}

fn name_of(broker: &Name, destination: &Destination) -> Name {
    broker
        .clone()
        .with("destinationType", type_of(destination))
        .with("destinationName", destination.name())
}

fn reference(name: &Name) -> Value {
    json!({ "objectName": name.to_string() })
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
    let producers: usize = caller
        .broker()
        .connections()
        .iter()
        .map(|it| it.producers)
        .sum();
    let (store_used, store_limit) = used_and_limit(status.store.as_ref());
    let (temp_used, temp_limit) = used_and_limit(status.temp_storage.as_ref());
    vec![
        ("BrokerName", json!(caller.broker().name())),
        ("BrokerVersion", json!(env!("CARGO_PKG_VERSION"))),
        (
            "UptimeMillis",
            json!(caller.context.started.elapsed().as_millis() as u64),
        ),
        ("Persistent", json!(status.has_store)),
        // A standby or a follower does not serve this API.
        ("Slave", json!(false)),
        ("CurrentConnectionsCount", json!(status.connections)),
        ("TotalProducerCount", json!(producers)),
        ("TotalConsumerCount", total(|it| it.consumers as u64)),
        ("TotalMessageCount", total(|it| it.stats.pending)),
        ("TotalEnqueueCount", total(|it| enqueued(&it.stats))),
        ("TotalDequeueCount", total(|it| it.stats.total_out())),
        ("MemoryLimit", json!(status.memory_limit)),
        (
            "MemoryPercentUsage",
            percent(status.memory_used, status.memory_limit),
        ),
        ("StoreLimit", json!(store_limit)),
        ("StorePercentUsage", percent(store_used, store_limit)),
        ("TempLimit", json!(temp_limit)),
        ("TempPercentUsage", percent(temp_used, temp_limit)),
    ]
}

fn enqueued(stats: &DestinationStats) -> u64 {
    stats.enqueued + stats.moved_in
}

/// Returns both in bytes. As in ActiveMQ, a limit of 0 means that there is none.
fn used_and_limit(usage: Option<&DiskUsage>) -> (u64, u64) {
    usage.map_or((0, 0), |it| (it.used, it.limit.unwrap_or(0)))
}

fn percent(used: u64, limit: u64) -> Value {
    used.saturating_mul(100)
        .checked_div(limit)
        .unwrap_or(0)
        .into()
}

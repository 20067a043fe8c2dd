//! Generates the plan for a chaos test run, which defines the clients and destinations. The same
//! seed always gives the same plan, but timing still varies between runs.

use corriere::core::AcknowledgeMode::{self, Auto, Client, DupsOk, Individual, Transacted};
use corriere_container::listener::AckMode;

use corriere_tests::random::Random;

pub(crate) const PRODUCERS: usize = 64;
pub(crate) const CONSUMERS: usize = 64;

/// The number of queues that several consumers share.
const SHARED_QUEUES: usize = 6;
const FORWARD_QUEUES: usize = 2;
const SINGLE_QUEUES: usize = 4;

const TOPICS: usize = 3;
/// The number of durable subscriptions, each with one consumer. The last `SUBSCRIBED_CONTAINERS`
/// subscriptions use a listener container.
const SUBSCRIPTIONS: usize = 12;

/// The number of consumers that are listener containers.
const CONTAINERS: usize = 12;
const SUBSCRIBED_CONTAINERS: usize = 4;

const MODES: [AcknowledgeMode; 5] = [Auto, Client, Transacted, Individual, DupsOk];
const PREFETCHES: [u32; 4] = [0, 1, 10, 100];

/// The ack mode and `optimizeAcknowledge` flag of each durable subscriber that does not use a
/// listener container.
const SUBSCRIBERS: [(AcknowledgeMode, bool); SUBSCRIPTIONS - SUBSCRIBED_CONTAINERS] = [
    (Auto, false),
    (Client, false),
    (Transacted, false),
    (Individual, false),
    (DupsOk, false),
    (Auto, true),
    (DupsOk, true),
    (Transacted, false),
];

/// The indices in `SUBSCRIBERS` of the subscribers that have a redelivery limit. They use the
/// CLIENT, INDIVIDUAL and TRANSACTED modes.
const LIMITED_SUBSCRIBERS: [usize; 3] = [1, 3, 7];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Vm,
    Tcp,
}

/// The destination of a send, identified by its index in the test plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Queue(usize),
    Topic(usize),
}

/// A queue or durable subscription in the plan. A durable subscription is modelled as a queue that
/// is bound to a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Queue {
    /// The queue name. A durable subscription uses it as both its subscription name and its client
    /// id.
    pub(crate) name: String,
    /// The index of the subscribed topic, if this queue represents a durable subscription.
    pub(crate) topic: Option<usize>,
    /// Whether the queue has exactly one consumer. If so, each producer's messages must be
    /// delivered in send order.
    pub(crate) is_single_consumer: bool,
    /// The redelivery limit. `None` means unlimited.
    pub(crate) maximum_redeliveries: Option<u32>,
}

impl Queue {
    /// Returns whether this queue receives the messages sent to `target`. `number` is this queue's
    /// index in the plan.
    pub(crate) fn receives(&self, number: usize, target: Target) -> bool {
        match target {
            Target::Queue(queue) => number == queue,
            Target::Topic(topic) => self.topic == Some(topic),
        }
    }
}

/// The connection settings of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClientConfig {
    pub(crate) transport: Transport,
    /// Whether `jms.optimizeAcknowledge` is enabled.
    pub(crate) optimize_acks: bool,
    pub(crate) maximum_redeliveries: Option<u32>,
    pub(crate) client_id: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProducerPlan {
    pub(crate) client: ClientConfig,
    pub(crate) to: Target,
    /// Whether the producer sends only persistent messages. If `false`, a transacted producer sends
    /// a roughly even mix of persistent and non-persistent messages.
    pub(crate) is_persistent: bool,
    /// The second destination of a transacted producer. `None` if the producer is not transacted.
    pub(crate) second_target: Option<Target>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConsumerPlan {
    pub(crate) client: ClientConfig,
    pub(crate) mode: AcknowledgeMode,
    pub(crate) prefetch: u32,
    /// The indexes of the queues that this client consumes from, using a single session.
    pub(crate) queues: Vec<usize>,
    /// The destination to which a transacted consumer forwards the messages it receives.
    pub(crate) forward_to: Option<Target>,
    /// Whether this is the queue's only consumer. The test never kills such a consumer if it uses
    /// TCP: it could reconnect before the broker notices the disconnect, leaving the queue with two
    /// consumers.
    pub(crate) is_single_consumer: bool,
    /// Whether the consumer periodically removes its durable subscription.
    pub(crate) unsubscribes: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ContainerPlan {
    pub(crate) client: ClientConfig,
    pub(crate) acknowledge: AckMode,
    pub(crate) prefetch: u32,
    pub(crate) queue: usize,
    pub(crate) workers: u32,
    pub(crate) forward_to: Option<Target>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) queues: Vec<Queue>,
    /// The names of the topics.
    pub(crate) topics: Vec<String>,
    pub(crate) producers: Vec<ProducerPlan>,
    pub(crate) consumers: Vec<ConsumerPlan>,
    pub(crate) containers: Vec<ContainerPlan>,
}

impl Plan {
    pub(crate) fn new(seed: u64, transports: &[Transport]) -> Self {
        let mut random = Random::new(seed);
        let mut planner = Planner {
            random: &mut random,
            transports,
        };
        let mut consumers = planner.consumers();
        consumers.append(&mut planner.single_consumers());
        consumers.append(&mut planner.subscribers());
        Self {
            seed,
            queues: queues(),
            topics: (0..TOPICS)
                .map(|number| format!("topic.{number}"))
                .collect(),
            producers: planner.producers(),
            containers: planner.containers(),
            consumers,
        }
    }
}

impl ClientConfig {
    pub(crate) fn plain(transport: Transport) -> Self {
        Self {
            transport,
            optimize_acks: false,
            maximum_redeliveries: None,
            client_id: None,
        }
    }

    /// Returns the settings of the client that owns a durable subscription.
    pub(crate) fn for_subscription(transport: Transport, queue: &Queue) -> Self {
        Self {
            maximum_redeliveries: queue.maximum_redeliveries,
            client_id: Some(queue.name.clone()),
            ..Self::plain(transport)
        }
    }
}

/// Returns the queues and durable subscriptions of a run.
///
/// Where a redelivery limit applies, it is 2, so the last attempt has a delivery count of 3. With a
/// limit of 1, the oracle could not recognise the last attempt, because a first attempt can also
/// have a delivery count of 2 after a connection is lost.
fn queues() -> Vec<Queue> {
    let queue = |name, topic, is_single_consumer, is_limited: bool| Queue {
        name,
        topic,
        is_single_consumer,
        maximum_redeliveries: is_limited.then_some(2),
    };
    let shared =
        (0..SHARED_QUEUES).map(|number| queue(format!("shared.{number}"), None, false, false));
    let forward =
        (0..FORWARD_QUEUES).map(|number| queue(format!("onward.{number}"), None, false, false));
    let single =
        (0..SINGLE_QUEUES).map(|number| queue(format!("lone.{number}"), None, true, number == 0));
    let subscriptions = (0..SUBSCRIPTIONS).map(|number| {
        let is_limited = LIMITED_SUBSCRIBERS.contains(&number);
        queue(
            format!("subscriber.{number}"),
            Some(number % TOPICS),
            true,
            is_limited,
        )
    });
    shared
        .chain(forward)
        .chain(single)
        .chain(subscriptions)
        .collect()
}

fn single_queue(number: usize) -> usize {
    SHARED_QUEUES + FORWARD_QUEUES + number % SINGLE_QUEUES
}

fn subscription(number: usize) -> usize {
    SHARED_QUEUES + FORWARD_QUEUES + SINGLE_QUEUES + number
}

struct Planner<'a> {
    random: &'a mut Random,
    transports: &'a [Transport],
}

impl Planner<'_> {
    fn transport(&self, number: usize) -> Transport {
        self.transports[number % self.transports.len()]
    }

    fn shared(&mut self) -> usize {
        self.random.next() as usize % SHARED_QUEUES
    }

    fn topic(&mut self) -> Target {
        Target::Topic(self.random.next() as usize % TOPICS)
    }

    fn forward_target(&mut self) -> Target {
        Target::Queue(SHARED_QUEUES + self.random.next() as usize % FORWARD_QUEUES)
    }

    /// Generates the producer plans. Each single-consumer queue gets three producers and each topic
    /// gets four. The remaining producers send to shared queues.
    ///
    /// Every fourth producer is transacted, and about half of the transacted producers send to a
    /// topic. A few producers send non-persistent messages.
    fn producers(&mut self) -> Vec<ProducerPlan> {
        let producer = |number: usize| ProducerPlan {
            client: ClientConfig::plain(self.transport(number / 3)),
            to: match number {
                ..12 => Target::Queue(single_queue(number)),
                12..24 => Target::Topic(number % TOPICS),
                _ => Target::Queue(self.shared()),
            },
            is_persistent: number % 8 != 5 && number % 16 != 11,
            second_target: match number % 8 {
                3 => Some(Target::Queue(self.shared())),
                7 if (12..24).contains(&number) => Some(Target::Queue(self.shared())),
                7 => Some(self.topic()),
                _ => None,
            },
        };
        (0..PRODUCERS).map(producer).collect()
    }

    fn single_consumers(&mut self) -> Vec<ConsumerPlan> {
        let mut modes = MODES;
        self.random.shuffle(&mut modes);
        let queues = queues();
        let consumer = |number: usize| ConsumerPlan {
            client: ClientConfig {
                optimize_acks: self.random.one_in(2),
                maximum_redeliveries: queues[single_queue(number)].maximum_redeliveries,
                ..ClientConfig::plain(self.transport(number))
            },
            mode: modes[number],
            prefetch: *self.random.pick(&PREFETCHES),
            queues: vec![single_queue(number)],
            forward_to: None,
            is_single_consumer: true,
            unsubscribes: false,
        };
        (0..SINGLE_QUEUES).map(consumer).collect()
    }

    /// Generates consumer plans that cover every combination of ack mode, prefetch and transport,
    /// with and without `optimizeAcknowledge`. Some consumers receive the messages that other
    /// consumers forward.
    fn consumers(&mut self) -> Vec<ConsumerPlan> {
        let consumer = |number: usize| {
            let (round, transport) = (
                number / MODES.len(),
                number / (MODES.len() * PREFETCHES.len()),
            );
            let mode = MODES[number % MODES.len()];
            let consumes_forwarded = number % 9 == 8;
            let first = if consumes_forwarded {
                SHARED_QUEUES + number / 9 % FORWARD_QUEUES
            } else {
                number % SHARED_QUEUES
            };
            let mut queues = vec![first];
            let is_forwarding = mode == Transacted && !consumes_forwarded;
            if is_forwarding && self.random.one_in(2) {
                queues.push((first + 1) % SHARED_QUEUES);
            }
            let forward_to = is_forwarding.then(|| {
                if self.random.one_in(3) {
                    self.topic()
                } else {
                    self.forward_target()
                }
            });
            ConsumerPlan {
                client: ClientConfig {
                    optimize_acks: (round + transport) % 2 == 1,
                    ..ClientConfig::plain(self.transport(transport))
                },
                mode,
                prefetch: PREFETCHES[round % PREFETCHES.len()],
                queues,
                forward_to,
                is_single_consumer: false,
                unsubscribes: false,
            }
        };
        (0..CONSUMERS - CONTAINERS - SINGLE_QUEUES - SUBSCRIBERS.len())
            .map(consumer)
            .collect()
    }

    /// Generates the plans for the durable subscribers. Two subscribers periodically remove their
    /// subscriptions.
    fn subscribers(&mut self) -> Vec<ConsumerPlan> {
        let queues = queues();
        let consumer = |(number, (mode, optimize_acks)): (usize, (AcknowledgeMode, bool))| {
            let queue = subscription(number);
            let client = ClientConfig::for_subscription(self.transport(number), &queues[queue]);
            let prefetches = if optimize_acks {
                &PREFETCHES[2..]
            } else {
                &PREFETCHES
            };
            ConsumerPlan {
                client: ClientConfig {
                    optimize_acks,
                    ..client
                },
                mode,
                prefetch: *self.random.pick(prefetches),
                queues: vec![queue],
                forward_to: (mode == Transacted).then(|| self.forward_target()),
                is_single_consumer: false,
                unsubscribes: number < 2,
            }
        };
        SUBSCRIBERS.into_iter().enumerate().map(consumer).collect()
    }

    fn containers(&mut self) -> Vec<ContainerPlan> {
        const MODES: [AckMode; 6] = [
            AckMode::Auto,
            AckMode::Client,
            AckMode::Transacted,
            AckMode::Individual,
            AckMode::DupsOk,
            AckMode::Manual,
        ];
        let queues = queues();
        let container = |number: usize| {
            // The containers with durable subscriptions include a transacted one and ones that
            // batch their acks.
            let subscribed = number.checked_sub(CONTAINERS - SUBSCRIBED_CONTAINERS);
            let acknowledge = match subscribed {
                Some(number) => [
                    AckMode::Auto,
                    AckMode::DupsOk,
                    AckMode::Transacted,
                    AckMode::Client,
                ][number],
                None => MODES[number % MODES.len()],
            };
            let transport = self.transport(number / 2);
            let queue = subscribed.map_or_else(
                || self.shared(),
                |number| subscription(SUBSCRIBERS.len() + number),
            );
            let client = match subscribed {
                Some(_) => ClientConfig::for_subscription(transport, &queues[queue]),
                None => ClientConfig::plain(transport),
            };
            ContainerPlan {
                client: ClientConfig {
                    optimize_acks: number.is_multiple_of(4),
                    ..client
                },
                acknowledge,
                prefetch: *self.random.pick(&PREFETCHES),
                queue,
                workers: if subscribed.is_some() {
                    1
                } else {
                    1 + number as u32 % 2
                },
                forward_to: (acknowledge == AckMode::Transacted).then(|| self.forward_target()),
            }
        };
        (0..CONTAINERS).map(container).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRANSPORTS: [Transport; 2] = [Transport::Vm, Transport::Tcp];

    #[test]
    fn same_seed_generates_the_same_plan() {
        assert_eq!(Plan::new(7, &TRANSPORTS), Plan::new(7, &TRANSPORTS));
        assert_ne!(Plan::new(7, &TRANSPORTS), Plan::new(8, &TRANSPORTS));
    }

    #[test]
    fn plan_covers_every_ack_mode_prefetch_size_transport_and_queue() {
        for seed in 0..200 {
            let plan = Plan::new(seed, &TRANSPORTS);
            assert_eq!(plan.producers.len(), PRODUCERS);
            assert_eq!(plan.consumers.len() + plan.containers.len(), CONSUMERS);
            for (mode, prefetch) in MODES
                .iter()
                .flat_map(|mode| PREFETCHES.map(|prefetch| (*mode, prefetch)))
            {
                for transport in TRANSPORTS {
                    let is_match = |item: &ConsumerPlan| {
                        (item.mode, item.prefetch, item.client.transport)
                            == (mode, prefetch, transport)
                    };
                    assert!(
                        plan.consumers.iter().any(is_match),
                        "{mode:?} {prefetch} {transport:?}"
                    );
                }
            }
            for transport in TRANSPORTS {
                assert!(
                    plan.containers
                        .iter()
                        .any(|container| container.client.transport == transport)
                );
                assert!(
                    plan.producers
                        .iter()
                        .any(|producer| producer.client.transport == transport)
                );
            }
            for (number, queue) in plan.queues.iter().enumerate() {
                let plain = plan
                    .consumers
                    .iter()
                    .flat_map(|item| &item.queues)
                    .filter(|item| **item == number);
                let containers = plan
                    .containers
                    .iter()
                    .filter(|container| container.queue == number);
                let total = plain.count() + containers.count();
                assert!(
                    if queue.is_single_consumer {
                        total == 1
                    } else {
                        total > 0
                    },
                    "{} has {total} consumers",
                    queue.name
                );
            }
        }
    }

    #[test]
    fn every_plan_covers_ack_batching_and_multi_destination_transactions() {
        for seed in 0..200 {
            let plan = Plan::new(seed, &TRANSPORTS);
            let is_subscription = |queue: &usize| plan.queues[*queue].topic.is_some();
            for (mode, on_subscription) in
                [(Auto, false), (Auto, true), (DupsOk, false), (DupsOk, true)]
            {
                let batches_acks = |item: &ConsumerPlan| {
                    item.mode == mode
                        && item.client.optimize_acks
                        && item.prefetch >= 10
                        && item.queues.iter().all(is_subscription) == on_subscription
                };
                assert!(
                    plan.consumers.iter().any(batches_acks),
                    "{mode:?} {on_subscription}"
                );
            }
            let spans = |to: Target, other: Option<Target>| {
                matches!((to, other), (Target::Topic(_), Some(Target::Queue(_))))
                    || matches!((to, other), (Target::Queue(_), Some(Target::Topic(_))))
            };
            assert!(
                plan.producers
                    .iter()
                    .any(|item| spans(item.to, item.second_target))
            );
            for topic in 0..plan.topics.len() {
                assert!(
                    plan.queues.iter().any(|queue| queue.topic == Some(topic)),
                    "{topic}"
                );
                assert!(
                    plan.producers
                        .iter()
                        .any(|item| item.to == Target::Topic(topic)),
                    "{topic}"
                );
            }
        }
    }
}

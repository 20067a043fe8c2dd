//! Generates a listener's settings, its messages and the faults that it meets.

use std::fmt;

use corriere::prelude::*;
use corriere_tests::random::Random;

pub(super) const MAX_ATTEMPTS: usize = 3;

#[derive(Debug)]
pub(super) struct Scenario {
    ack: &'static str,
    concurrency: &'static str,
    prefetch: Option<u32>,
    non_blocking: Option<bool>,
    full_policy: &'static str,
    /// The `max_messages` of the queue that receives all outputs.
    capacity: u64,
    /// The messages, indexed by their ids.
    pub(super) scripts: Vec<Script>,
    /// Each fault, and the number of handler calls after which it begins.
    pub(super) faults: Vec<(usize, Fault)>,
}

/// A message, which tells the handler what to do.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Script {
    pub(super) id: usize,
    pub(super) group: Option<u64>,
    pub(super) actions: Vec<Action>,
    /// The number of calls that fail after the actions.
    pub(super) failures: usize,
    pub(super) failure: Failure,
    pub(super) ending: Ending,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Action {
    Yield,
    Forward,
    SendBatch,
    SendDetached,
    Request,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Failure {
    Error,
    Panic,
    Hang,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Ending {
    NoReply,
    Acknowledge,
    Reply,
    /// A reply that the broker always rejects.
    InvalidReply,
}

/// A period in which nobody consumes the outputs, so that their queue fills up and sends time out.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fault {
    /// How long the period lasts after the queue has stopped growing.
    pub(super) ticks: u64,
    /// What happens at the end of the period.
    pub(super) interruption: Option<Interruption>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Interruption {
    Pause,
    Stop,
    LostConnection,
}

impl Scenario {
    pub(super) fn generate(seed: u64) -> Self {
        let random = &mut Random::new(seed);
        let messages = random.between(15, 40);
        let mut scenario = Self {
            ack: pick(
                random,
                &[
                    "auto",
                    "client",
                    "individual",
                    "dups_ok",
                    "transacted",
                    "transacted",
                    "transacted",
                ],
            ),
            concurrency: pick(random, &["1", "1", "1", "1-3", "3-3"]),
            prefetch: pick(
                random,
                &[None, None, Some(1), Some(8), Some(100), Some(100)],
            ),
            non_blocking: None,
            full_policy: pick(random, &["block", "block", "fail"]),
            capacity: pick(random, &[3, 3, 3, 1_000]),
            scripts: Vec::new(),
            faults: Vec::new(),
        };
        let interruptions = subset(
            random,
            &[
                Interruption::Pause,
                Interruption::Stop,
                Interruption::LostConnection,
            ],
        );
        for _ in 0..random.between(1, 3) {
            let interruption = if interruptions.is_empty() {
                None
            } else {
                Some(pick(random, &interruptions))
            };
            let fault = Fault {
                ticks: pick(random, &[0, 5, 50, 50]),
                interruption,
            };
            scenario
                .faults
                .push((random.below(messages / 3) as usize, fault));
        }
        scenario.faults.sort_by_key(|(calls, _)| *calls);

        // Only groups have an order among consumers, and a lost consumer can briefly coexist with
        // its successor.
        let has_groups =
            !scenario.has_one_worker() || scenario.loses_connections() || random.one_in(2);
        let groups = random.between(1, 3);
        // Each scenario omits most behaviours, because one that drains the pipeline would hide the
        // others.
        let actions = [
            Action::Yield,
            Action::Forward,
            Action::SendBatch,
            Action::SendDetached,
            Action::Request,
        ];
        let actions = if random.one_in(4) {
            Vec::new()
        } else {
            subset(random, &actions)
        };
        let failures = subset(random, &[Failure::Error, Failure::Panic, Failure::Hang]);
        let rare_endings = subset(random, &[Ending::Acknowledge, Ending::InvalidReply]);
        for id in 0..messages as usize {
            let mut script = Script {
                id,
                group: if has_groups {
                    Some(random.below(groups))
                } else {
                    None
                },
                actions: subset(random, &actions),
                failures: 0,
                failure: Failure::Error,
                ending: pick(random, &[Ending::Reply, Ending::Reply, Ending::NoReply]),
            };
            random.shuffle(&mut script.actions);
            if !failures.is_empty() && random.one_in(12) {
                script.failure = pick(random, &failures);
                script.failures = pick(random, &[1, MAX_ATTEMPTS - 1, usize::MAX]);
            }
            if !rare_endings.is_empty() && random.one_in(10) {
                script.ending = pick(random, &rare_endings);
            }
            scenario.scripts.push(script);
        }
        if has_groups {
            // A group keeps its order whatever this setting says.
            scenario.non_blocking = pick(random, &[None, Some(false), Some(true)]);
        }
        scenario
    }

    /// Generates healthy messages for one worker, which is paused or stopped while its target is
    /// full. No group protects their order. [`Self::generate`] rarely combines all of this.
    pub(super) fn generate_back_pressure(seed: u64) -> Self {
        let random = &mut Random::new(seed);
        let mut scenario = Self {
            concurrency: "1",
            capacity: 3,
            non_blocking: None,
            ..Self::generate(seed)
        };
        scenario.scripts.truncate(15);
        for script in &mut scenario.scripts {
            (script.group, script.failures, script.failure) = (None, 0, Failure::Error);
            if script.ending == Ending::InvalidReply {
                script.ending = Ending::Reply;
            }
        }

        for (_, fault) in &mut scenario.faults {
            let interruption = pick(random, &[Interruption::Pause, Interruption::Stop]);
            *fault = Fault {
                ticks: random.between(5, 20),
                interruption: Some(interruption),
            };
        }
        scenario
    }

    pub(super) fn is_transacted(&self) -> bool {
        self.ack == "transacted"
    }

    pub(super) fn has_one_worker(&self) -> bool {
        self.concurrency == "1"
    }

    pub(super) fn lost_connections(&self) -> usize {
        self.faults
            .iter()
            .filter(|(_, fault)| fault.interruption == Some(Interruption::LostConnection))
            .count()
    }

    pub(super) fn loses_connections(&self) -> bool {
        self.lost_connections() > 0
    }

    fn redelivery_delay(&self) -> &'static str {
        let is_healthy =
            |script: &Script| script.failures == 0 && script.ending != Ending::InvalidReply;
        if self.scripts.iter().all(is_healthy) {
            // This outlasts a pause or a stop.
            return "15s";
        }
        if self.scripts.iter().all(|script| script.group.is_some()) {
            return "1s";
        }
        // An ungrouped message's own failure holds back later messages only while the consumer
        // stays open.
        let keeps_consumer = self.has_one_worker()
            && self
                .faults
                .iter()
                .all(|(_, fault)| fault.interruption.is_none());
        if keeps_consumer { "1s" } else { "0s" }
    }

    pub(super) fn configuration(&self) -> String {
        let Self {
            ack,
            concurrency,
            full_policy,
            capacity,
            ..
        } = self;
        let delay = self.redelivery_delay();
        let redeliveries = MAX_ATTEMPTS - 1;
        let mut text = format!(
            "[broker]
            send_timeout = '2s'
            idle_destination_timeout = '0s'
            redelivery = {{ maximum_redeliveries = {redeliveries}, initial_delay = '{delay}', delay = '{delay}' }}
            policies.out = {{ queue = 'out', max_messages = {capacity}, full_policy = '{full_policy}' }}
            [listener_containers.default]
            recovery_interval = '1ms'
            shutdown_timeout = '120s'
            [listeners.follow_script]
            ack = '{ack}'
            concurrency = '{concurrency}'\n"
        );
        if let Some(non_blocking) = self.non_blocking {
            text += &format!("redelivery.non_blocking = {non_blocking}\n");
        }

        if let Some(prefetch) = self.prefetch {
            text += &format!("prefetch = {prefetch}\n");
        }
        if self
            .scripts
            .iter()
            .any(|script| script.failure == Failure::Hang)
        {
            text += "timeout = '20ms'\n";
        }
        text
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}{:?}", self.configuration(), self.faults)?;
        self.scripts
            .iter()
            .try_for_each(|script| writeln!(f, "{script:?}"))
    }
}

pub(super) fn pick<T: Copy>(random: &mut Random, from: &[T]) -> T {
    *random.pick(from)
}

/// Returns about a third of `items`.
pub(super) fn subset<T: Copy>(random: &mut Random, items: &[T]) -> Vec<T> {
    items.iter().copied().filter(|_| random.one_in(3)).collect()
}

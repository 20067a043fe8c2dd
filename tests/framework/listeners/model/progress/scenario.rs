//! Generates a listener's settings, its work and the events that it meets.

use std::time::Duration;

use corriere::prelude::*;
use corriere_tests::random::Random;

use super::super::scenario::{pick, subset};

pub(super) const LISTENER: &str = "worker";
pub(super) const BREAKER_FAILURES: u32 = 2;
pub(super) const BREAKER_OPEN_FOR: Duration = Duration::from_secs(12);

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) settings: Settings,
    pub(super) instances: usize,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    min_workers: usize,
    pub(super) max_workers: usize,
    pub(super) is_exclusive: bool,
    pub(super) prefetch: Option<u32>,
    pub(super) ack: &'static str,
    pub(super) batch_size: Option<u32>,
    maximum_redeliveries: u32,
    /// The delay of every retry, or `None` for the default delays.
    pub(super) retry_delay: Option<Duration>,
    pub(super) non_blocking: Option<bool>,
    pub(super) timeout: Option<Duration>,
    pub(super) stall_threshold: Duration,
    pub(super) has_breaker: bool,
    /// The time between two messages under the `rate_limit`.
    pub(super) rate_interval: Option<Duration>,
}

/// An action of the driver. A `usize` selects one of the instances that are running then.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Send(Script),
    Wait(Duration),
    Pause(usize),
    Resume(usize),
    /// Replaces an instance. In a rolling deployment, the old and the new instance overlap.
    Deploy {
        instance: usize,
        is_rolling: bool,
    },
    /// Drops an instance's connections, and refuses new ones for this time.
    Disconnect(usize, Duration),
    /// Makes every call that starts within this time end with [`Outcome::BackPressure`].
    ExhaustPool(Duration),
}

/// What the handler does with one message.
#[derive(Clone, Debug)]
pub(super) struct Script {
    pub(super) group: Option<u64>,
    pub(super) duration: Duration,
    /// The outcomes of the first calls. Later calls succeed.
    pub(super) outcomes: Vec<Outcome>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Outcome {
    Success,
    Error,
    Panic,
    RetryAfter(Duration),
    Postpone(Duration),
    RateLimited(Duration),
    DeadLetter,
    Discard,
    /// The handler has waited in vain for something that every message needs, as an `Inbox` does
    /// for a connection.
    BackPressure,
}

impl Scenario {
    pub(super) fn generate(seed: u64) -> Self {
        let random = &mut Random::new(seed);
        let settings = Settings::generate(random);
        let instances = pick(random, &[1, 1, 2]);
        let work = Work::generate(random);
        let has_events = !random.one_in(4);

        let mut steps = Vec::new();
        for _ in 0..random.between(2, 6) {
            for _ in 0..pick(random, &[1, 1, 2, 3, 7]) {
                steps.push(Step::Send(work.script(random)));
            }
            steps.push(quiet_spell(random));
            if has_events && random.one_in(2) {
                let instance = random.below(instances as u64) as usize;
                steps.extend(event(random, instance, &work));
            }
        }
        Self {
            settings,
            instances,
            steps,
        }
    }
}

fn quiet_spell(random: &mut Random) -> Step {
    Step::Wait(secs(pick(random, &[0, 1, 3, 8, 14, 25])))
}

fn event(random: &mut Random, instance: usize, work: &Work) -> Vec<Step> {
    match random.below(7) {
        0 | 1 => vec![
            Step::Pause(instance),
            Step::Send(work.script(random)),
            quiet_spell(random),
            Step::Resume(instance),
        ],
        2 | 3 => vec![Step::Deploy {
            instance,
            is_rolling: random.one_in(2),
        }],
        4 | 5 => vec![Step::Disconnect(instance, secs(pick(random, &[0, 15])))],
        _ => vec![Step::ExhaustPool(secs(pick(random, &[10, 100])))],
    }
}

/// The kinds of message in one scenario. Each scenario omits most kinds, because a frequent
/// failure would keep the service from coming to rest.
struct Work {
    groups: Vec<Option<u64>>,
    durations_millis: Vec<u64>,
    failures: Vec<Outcome>,
}

impl Work {
    fn generate(random: &mut Random) -> Self {
        let groups: [&[_]; 4] = [
            &[None],
            &[None],
            &[Some(1), Some(2), Some(3)],
            &[None, Some(1)],
        ];
        let durations: [&[_]; 3] = [
            &[0, 10, 300],
            &[0, 10, 10, 2_000, 90_000],
            &[10, 9_000, 90_000],
        ];
        let failures = [
            Outcome::Error,
            Outcome::Panic,
            Outcome::RetryAfter(secs(40)),
            Outcome::Postpone(secs(pick(random, &[2, 40]))),
            Outcome::RateLimited(secs(pick(random, &[2, 2, 20, 20, 20, 20, 20, 330]))),
            Outcome::DeadLetter,
            Outcome::Discard,
        ];
        Self {
            groups: pick(random, &groups).to_vec(),
            durations_millis: pick(random, &durations).to_vec(),
            failures: subset(random, &failures),
        }
    }

    fn script(&self, random: &mut Random) -> Script {
        let failures = if self.failures.is_empty() {
            0
        } else {
            pick(random, &[0, 0, 0, 0, 0, 1, 1, 4])
        };
        Script {
            group: pick(random, &self.groups),
            duration: Duration::from_millis(pick(random, &self.durations_millis)),
            outcomes: (0..failures)
                .map(|_| pick(random, &self.failures))
                .collect(),
        }
    }
}

impl Settings {
    fn generate(random: &mut Random) -> Self {
        let (min_workers, max_workers) =
            pick(random, &[(1, 1), (1, 1), (1, 3), (2, 2), (1, 8), (2, 8)]);
        let ack = pick(
            random,
            &[
                "auto",
                "client",
                "individual",
                "dups_ok",
                "transacted",
                "manual",
            ],
        );
        Self {
            min_workers,
            max_workers,
            is_exclusive: random.one_in(8),
            prefetch: pick(random, &[None, None, None, Some(0), Some(1), Some(10)]),
            ack,
            batch_size: (ack != "manual" && random.one_in(4)).then_some(3),
            maximum_redeliveries: pick(random, &[0, 3, 3]),
            retry_delay: pick(random, &[None, Some(secs(15))]),
            non_blocking: pick(random, &[None, None, None, None, Some(false), Some(true)]),
            timeout: random.one_in(5).then_some(secs(30)),
            stall_threshold: secs(pick(random, &[20, 60])),
            has_breaker: random.one_in(5),
            rate_interval: random.one_in(4).then(|| secs(pick(random, &[1, 12]))),
        }
    }

    /// Returns whether messages without a group must be handled in order.
    pub(super) fn keeps_queue_order(&self) -> bool {
        (self.max_workers == 1 || self.is_exclusive) && self.non_blocking != Some(true)
    }

    pub(super) fn configuration(&self) -> String {
        let mut lines = vec![
            format!("[listeners.{LISTENER}]"),
            format!(
                "queue = 'in{}'",
                if self.is_exclusive {
                    "?consumer.exclusive=true"
                } else {
                    ""
                }
            ),
            format!("concurrency = '{}-{}'", self.min_workers, self.max_workers),
            format!("ack = '{}'", self.ack),
            format!("stall_threshold = '{:?}'", self.stall_threshold),
            format!(
                "redelivery.maximum_redeliveries = {}",
                self.maximum_redeliveries
            ),
        ];
        if let Some(delay) = self.retry_delay {
            lines.push(format!("redelivery.initial_delay = '{delay:?}'"));
            lines.push(format!("redelivery.delay = '{delay:?}'"));
        }

        lines.extend(
            self.non_blocking
                .map(|it| format!("redelivery.non_blocking = {it}")),
        );
        lines.extend(self.prefetch.map(|it| format!("prefetch = {it}")));
        lines.extend(
            self.batch_size
                .map(|it| format!("batch = {{ size = {it}, linger = '200ms' }}")),
        );
        lines.extend(self.timeout.map(|it| format!("timeout = '{it:?}'")));
        lines.extend(
            self.rate_interval
                .map(|it| format!("rate_limit = {{ messages = 1, per = '{it:?}' }}")),
        );
        if self.has_breaker {
            lines.push(format!("circuit_breaker.failures = {BREAKER_FAILURES}"));
            lines.push(format!("circuit_breaker.open_for = '{BREAKER_OPEN_FOR:?}'"));
        }
        lines.join("\n")
    }
}

//! What a run does: its listener, its work and its events.

use std::path::Path;

use corriere::listener_container::HoldReason;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::history::Status;

#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
pub(crate) enum Broker {
    Corriere,
    Postgres,
    ActiveMq,
    Artemis,
    RabbitMq,
    Nats,
    Kafka,
}

impl Broker {
    pub(super) fn has_groups(self) -> bool {
        !matches!(self, Self::RabbitMq | Self::Nats)
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Scenario {
    /// Also the name of its queue and its database.
    pub(super) name: String,
    /// The brokers on which it runs. Empty means all.
    pub(super) brokers: Vec<Broker>,
    /// Whether CI leaves it out.
    pub(super) is_long: bool,
    /// Whether CI runs it on each of its brokers. Otherwise PostgreSQL stands for all of them.
    pub(super) is_essential: bool,
    pub(super) source: Source,
    /// Whether the broker puts the letters of all queues into Artemis's `DLQ`.
    #[serde(skip)]
    pub(super) shares_dead_letter_queue: bool,
    pub(super) handler: Handler,
    /// The batches of [`Handler::Batch`], if they are not the default ones.
    pub(super) batch: Option<Batch>,
    /// Whether the service also has a job that recurs every second.
    pub(super) has_recurring_job: bool,
    pub(super) policy: Policy,
    /// Further lines of the listener's table.
    pub(super) settings: Vec<String>,
    /// The number of groups, which the jobs take in turn. With 0, or on a broker without groups,
    /// they have none.
    pub(super) groups: u64,
    /// Whether all jobs must run in order, as if they were one group.
    pub(super) keeps_queue_order: bool,
    /// Whether an outage of the handler's dependency must not exhaust the attempts of any job.
    pub(super) survives_outage: bool,
    /// The `x-delivery-limit` with which a native client declares the queue on RabbitMQ.
    pub(super) delivery_limit: Option<i32>,
    /// The listener's limit on the calls of all instances together.
    pub(super) shared_concurrency: Option<usize>,
    /// Its limit on the calls that they begin in a second.
    pub(super) shared_rate: Option<u64>,
    /// Its `stall_threshold` in milliseconds, if a call or a retry is meant to exceed it.
    pub(super) stall_threshold: Option<u64>,
    /// Whether its delays are long enough to wait in the data source, which it then has.
    pub(super) stores_retries: bool,
    pub(super) steps: Vec<Step>,
}

impl Scenario {
    pub(super) fn runs_on(&self, broker: Broker) -> bool {
        self.brokers.is_empty() || self.brokers.contains(&broker)
    }

    pub(super) fn fixed() -> Vec<Self> {
        read_tables("scenarios.toml", "scenario")
    }

    /// Returns the destination to which the client sends.
    pub(super) fn destination(&self) -> String {
        match self.source {
            Source::Queue => self.name.clone(),
            Source::Topic => format!("topic://{}", self.name),
            Source::VirtualTopic => format!("topic://VirtualTopic.{}", self.name),
        }
    }

    /// Returns the lines of the listener's table that say what it consumes.
    pub(super) fn source_settings(&self) -> String {
        let name = &self.name;
        match self.source {
            Source::Queue => format!("queue = '{name}'"),
            Source::Topic => format!("topic = '{name}'\nsubscription = '{name}'\nshared = true"),
            Source::VirtualTopic => format!("queue = 'Consumer.workers.VirtualTopic.{name}'"),
        }
    }

    pub(super) fn dead_letter_queue(&self) -> String {
        match self.source {
            Source::Queue => format!("DLQ.{}", self.name),
            Source::Topic => format!("DLQ.topic.{}", self.name),
            Source::VirtualTopic => format!("DLQ.Consumer.workers.VirtualTopic.{}", self.name),
        }
    }

    pub(super) fn output_queue(&self) -> String {
        format!("{}_outputs", self.name)
    }

    pub(super) fn needs_data_source(&self) -> bool {
        self.handler == Handler::Inbox
            || self.has_shared_limit()
            || self.stores_retries
            || self.has_recurring_job
    }

    pub(super) fn has_shared_limit(&self) -> bool {
        self.shared_concurrency.is_some() || self.shared_rate.is_some()
    }

    /// The default is an hour, because a long job that degrades the listener can hide a false `UP`.
    pub(super) fn stall_threshold_millis(&self) -> u64 {
        self.stall_threshold.unwrap_or(3_600_000)
    }

    /// Returns the value of a key in `settings`, without its quotes.
    fn setting(&self, key: &str) -> Option<&str> {
        let mut pairs = self
            .settings
            .iter()
            .filter_map(|line| line.split_once(" = "));
        pairs
            .find(|(it, _)| *it == key)
            .map(|(_, value)| value.trim_matches('\''))
    }

    pub(super) fn has_circuit_breaker(&self) -> bool {
        self.setting("circuit_breaker").is_some()
    }

    /// Returns the most workers that one instance can have.
    pub(super) fn workers(&self) -> usize {
        self.setting("concurrency").map_or(1, |range| {
            range.rsplit('-').next().unwrap().parse().unwrap()
        })
    }

    /// Returns whether the listener waits for the retry of a job that has no group.
    pub(super) fn has_blocking_retries(&self) -> bool {
        self.workers() == 1 && self.policy != Policy::Patient
    }

    pub(super) fn commit(&self) -> Commit {
        if self.handler == Handler::Inbox {
            Commit::Inbox
        } else if self.setting("ack") == Some("transacted") {
            Commit::Transaction
        } else {
            Commit::Plain
        }
    }

    pub(super) fn batch_size(&self) -> usize {
        self.batch.map_or(10, |batch| batch.size)
    }

    pub(super) fn linger_millis(&self) -> u64 {
        self.batch.map_or(50, |batch| batch.linger)
    }

    /// Returns the time after which a silent instance loses its messages. It is short only if the
    /// run waits for it, because a busy machine can silence an instance too.
    pub(super) fn lease_millis(&self) -> u64 {
        let needs_takeover = |step: &Step| match step {
            Step::Kill | Step::Freeze | Step::Silence => true,
            Step::Send(work) => matches!(work.act, Act::Crash(_)),
            _ => false,
        };
        if self.steps.iter().any(needs_takeover) {
            8_000
        } else {
            30_000
        }
    }
}

/// What the listener consumes. A subscription begins with the first instance, so the jobs must be
/// sent after that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Source {
    #[default]
    Queue,
    /// A durable subscription that all instances share.
    Topic,
    /// What ActiveMQ has in place of that.
    VirtualTopic,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Batch {
    pub(super) size: usize,
    /// In milliseconds.
    pub(super) linger: u64,
}

/// What ties a listener's outputs to its input.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
pub(super) enum Commit {
    Plain,
    Transaction,
    Inbox,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Handler {
    #[default]
    Plain,
    Batch,
    /// Returns an output.
    Forward,
    /// Inserts a row through an `Inbox`, and returns an output.
    Inbox,
}

impl Handler {
    pub(super) fn has_output(self) -> bool {
        matches!(self, Self::Forward | Self::Inbox)
    }
}

/// A redelivery policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Policy {
    #[default]
    Default,
    /// The default, with all delays set to these milliseconds.
    Delay(u64),
    /// The default, with only the first delay set to these milliseconds.
    InitialDelay(u64),
    /// `patient`, with delays from half a second to two.
    Patient,
}

impl Policy {
    pub(super) fn attempts(self) -> usize {
        if self == Self::Patient { 33 } else { 7 }
    }

    pub(super) fn initial_delay_millis(self) -> u64 {
        match self {
            Self::Default => 1_000,
            Self::Delay(millis) | Self::InitialDelay(millis) => millis,
            Self::Patient => 500,
        }
    }

    /// Returns the delay after this many failures, without jitter, as the guide gives it.
    pub(super) fn delay_millis(self, failures: usize, blocks_listener: bool) -> u64 {
        let initial = self.initial_delay_millis();
        let grown =
            |factor: u64| initial.saturating_mul(factor.saturating_pow(failures as u32 - 1));
        match self {
            Self::Delay(_) => initial,
            Self::Patient => grown(2).min(2_000),
            _ if failures == 1 => initial,
            _ if blocks_listener => 1_000,
            _ => grown(3).min(300_000),
        }
    }
}

/// A step that needs one instance takes the *victim*: the one that [`Step::AwaitCall`] has found,
/// or else the oldest.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Step {
    /// Sends a backlog if no instance is running. Otherwise the sends continue during the next
    /// steps.
    Send(Work),
    /// Waits for these milliseconds.
    Sleep(u64),
    /// Makes every call fail, as if a service that the handler needs were down.
    BeginOutage,
    EndOutage,
    /// Ends the calls of [`Act::Hold`] and the postponements of [`Act::Throttle`].
    Release,

    /// Adds an instance.
    Start,
    /// Adds this many instances, none of which waits for another to be up.
    StartTogether(usize),
    Stop,
    Kill,
    /// Makes the next instance the victim.
    SpareVictim,
    /// Pauses the listener through the victim. With a data source, that pauses every instance.
    Pause,
    Resume,
    Freeze,
    Thaw,
    /// Closes this many connections, one after another and the oldest first.
    Reset(u64),
    /// Stops all traffic of the victim, and waits until its health says so.
    Silence,
    Reconnect,
    /// Injects the deployment's next fault, while this work is being sent.
    ServerFault(Work),

    /// Waits until a handler is running, unless all jobs are finished.
    AwaitCall,
    /// Waits until a call of [`Act::HangThenFail`] hangs, and makes its instance the victim.
    AwaitHang,
    /// Waits until this many calls have failed or postponed.
    AwaitFailures(usize),
    /// Waits until this many jobs have succeeded.
    AwaitSuccesses(usize),
    /// Waits until the broker has confirmed all sends.
    AwaitSends,
    /// Waits until the recurring job begins another run, and makes its instance the victim.
    AwaitRun,
    /// Waits until no job that must keep an order is running. Its call must be cancelled if its
    /// message has gone elsewhere.
    AwaitCancellation,
    /// Waits until an instance names this hold, and makes that instance the victim.
    AwaitHold(HoldReason),
    /// Waits until each instance has this readiness.
    AwaitReadiness(Status),
    /// Waits until all jobs are running or finished.
    AwaitEmptyQueue,
    /// Waits until all jobs are finished.
    Drain,
    /// Sends healthy jobs until each instance has handled one and is ready.
    Probe,
}

/// A series of jobs.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Work {
    pub(super) count: u64,
    /// The duration of each call.
    pub(super) millis: u64,
    /// One job in `every` performs `act`. The others succeed.
    pub(super) every: u64,
    pub(super) act: Act,
    /// The group of all these jobs, if the scenario has groups. By default they take its groups in
    /// turn.
    pub(super) group: Option<u64>,
}

impl Default for Work {
    fn default() -> Self {
        Self {
            count: 1,
            millis: 0,
            every: 1,
            act: Act::Succeed,
            group: None,
        }
    }
}

/// What a job makes its handler do. A job that fails, postpones or crashes does so that many times,
/// and then succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Act {
    Succeed,
    /// Takes these milliseconds longer.
    Sleep(u64),
    /// The first call runs until [`Step::Release`].
    Hold,
    Fail(u64),
    /// Postpones by [`POSTPONEMENT_MILLIS`].
    Postpone(u64),
    /// Postpones until [`Step::Release`], like a tenant that has used up its quota.
    Throttle,
    /// Holds back the listener for [`POSTPONEMENT_MILLIS`].
    RateLimit(u64),
    /// Holds back the listener once, for these milliseconds.
    RateLimitFor(u64),
    Crash(u64),
    /// This many calls run until they are cancelled. All later ones fail.
    HangThenFail(u64),
}

pub(super) const POSTPONEMENT_MILLIS: u64 = 1_500;

/// A message's payload.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Job {
    /// Its position in the order of sending.
    pub(super) id: u64,
    pub(super) millis: u64,
    pub(super) act: Act,
}

/// Reads the tables `[[key]]` from a file beside this one. A change of the file therefore needs no
/// build.
pub(super) fn read_tables<T: DeserializeOwned>(file: &str, key: &str) -> Vec<T> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("stress/service_suite")
        .join(file);
    let document = config::Config::builder()
        .add_source(config::File::from(path))
        .build()
        .unwrap();
    serde_json::from_value(document.get(key).unwrap())
        .unwrap_or_else(|error| panic!("{file}: {error}"))
}

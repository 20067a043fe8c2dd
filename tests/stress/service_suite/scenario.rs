//! What a run does: its listener, its work and its events.

use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
pub(crate) enum Broker {
    Corriere,
    Postgres,
    ActiveMq,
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
    pub(super) handler: Handler,
    pub(super) policy: Policy,
    /// Further lines of the listener's table.
    pub(super) settings: Vec<String>,
    /// The number of groups, which the jobs take in turn. With 0, or on a broker without groups, they have none.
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
    /// Whether its delays are long enough to wait in the data source, which it then has.
    pub(super) stores_retries: bool,
    pub(super) steps: Vec<Step>,
}

impl Scenario {
    pub(super) fn fixed() -> Vec<Self> {
        read_tables("scenarios.toml", "scenario")
    }

    pub(super) fn output_queue(&self) -> String {
        format!("{}_outputs", self.name)
    }

    pub(super) fn has_shared_limit(&self) -> bool {
        self.shared_concurrency.is_some() || self.shared_rate.is_some()
    }

    pub(super) fn has_circuit_breaker(&self) -> bool {
        self.settings.iter().any(|line| line.starts_with("circuit_breaker"))
    }

    /// Returns the time after which a silent instance loses its messages. It is short only if the run waits for it,
    /// because a busy machine can silence an instance too.
    pub(super) fn lease_millis(&self) -> u64 {
        let needs_takeover = |step: &Step| match step {
            Step::Kill | Step::Freeze | Step::Silence => true,
            Step::Send(work) => matches!(work.act, Act::Crash(_)),
            _ => false,
        };
        if self.steps.iter().any(needs_takeover) { 8_000 } else { 30_000 }
    }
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
            Self::Delay(millis) => millis,
            Self::Patient => 500,
        }
    }
}

/// A step that needs one instance takes the *victim*: the one that [`Step::AwaitCall`] has found, or else the oldest.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Step {
    /// Sends a backlog if no instance is running. Otherwise the sends continue during the next steps.
    Send(Work),
    /// Waits for these milliseconds.
    Sleep(u64),
    /// Makes every call fail, as if a service that the handler needs were down.
    BeginOutage,
    EndOutage,
    /// Ends the calls of [`Act::Hold`].
    Release,

    /// Adds an instance.
    Start,
    Stop,
    Kill,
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
    /// Waits until this many calls have failed or postponed.
    AwaitFailures(usize),
    /// Waits until no job with a group is running. Its call must be cancelled if its message has gone elsewhere.
    AwaitCancellation,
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
}

impl Default for Work {
    fn default() -> Self {
        Self { count: 1, millis: 0, every: 1, act: Act::Succeed }
    }
}

/// What a job makes its handler do. A job that fails, postpones or crashes does so that many times, and then succeeds.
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
    Crash(u64),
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

/// Reads the tables `[[key]]` from a file beside this one. A change of the file therefore needs no build.
pub(super) fn read_tables<T: DeserializeOwned>(file: &str, key: &str) -> Vec<T> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("stress/service_suite").join(file);
    let document = config::Config::builder().add_source(config::File::from(path)).build().unwrap();
    serde_json::from_value(document.get(key).unwrap()).unwrap_or_else(|error| panic!("{file}: {error}"))
}

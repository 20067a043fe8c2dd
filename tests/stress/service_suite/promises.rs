//! The exceptions to the checker's rules, from `promises.toml`.

use serde::Deserialize;

use super::checker::{Exposure, Rule, Touch, Violation};
use super::history::Event;
use super::scenario::{Broker, Commit, Scenario, read_tables};

/// An exception applies if all of its conditions hold. One that is left out always holds.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Exception {
    pub(super) rules: Vec<Rule>,
    brokers: Option<Vec<Broker>>,
    after: Option<Vec<Event>>,
    /// The most distant jobs that those events affect.
    #[serde(default)]
    reaches: Exposure,
    /// Whether it happens to a job once, and not once for each event.
    #[serde(default)]
    pub(super) only_once: bool,
    /// How the listener commits its work.
    commit: Option<Commit>,
    #[serde(default)]
    needs_retry_in_process: bool,
    /// The beginning of a scenario's name.
    scenario: Option<String>,
    reason: String,
}

impl Exception {
    /// Returns what a broker cannot promise after an event.
    pub(super) fn limits() -> Vec<Self> {
        read_tables("promises.toml", "limit")
    }

    /// Returns the faults that are still to be fixed.
    pub(super) fn known_failures() -> Vec<Self> {
        read_tables("promises.toml", "known_failures")
    }

    pub(super) fn covers(&self, broker: Broker, scenario: &Scenario) -> bool {
        self.brokers
            .as_ref()
            .is_none_or(|brokers| brokers.contains(&broker))
            && self
                .scenario
                .as_ref()
                .is_none_or(|name| scenario.name.starts_with(name))
            && self.commit.is_none_or(|commit| commit == scenario.commit())
            && !(self.needs_retry_in_process && scenario.stores_retries)
    }

    /// Returns whether this limit allows the event to break `rule`.
    pub(super) fn excuses(&self, rule: Rule, touch: &Touch) -> bool {
        self.rules.contains(&rule)
            && self.events().contains(&touch.event)
            && touch.exposure <= self.reaches
    }

    /// Returns whether `violation` is this known failure.
    pub(super) fn describes(&self, violation: &Violation) -> bool {
        match self.after {
            Some(_) => violation
                .touches
                .iter()
                .any(|touch| self.excuses(violation.rule, touch)),
            None => self.rules.contains(&violation.rule),
        }
    }

    fn events(&self) -> &[Event] {
        self.after.as_ref().expect("a limit names its events")
    }

    fn table_row(&self) -> String {
        assert_eq!(self.scenario, None, "a limit holds for every scenario");
        let brokers = self
            .brokers
            .as_ref()
            .map_or_else(|| "All".to_owned(), |it| list(it, broker_name));
        let listener = match self.commit {
            None => "",
            Some(Commit::Plain) => ", without a transaction",
            Some(Commit::Transaction) => ", in a transaction",
            Some(Commit::Inbox) => ", with an `Inbox`",
        };
        let events = list(self.events(), event_name);
        let messages = match self.reaches {
            Exposure::Running => "Running",
            Exposure::Waiting => "Running or waiting for a retry",
            Exposure::Unsettled => "Any unfinished",
        };
        let consequences = list(&self.rules, consequence);
        format!(
            "| {brokers}{listener} | {events} | {messages} | {consequences} | {} |",
            self.reason
        )
    }
}

/// A documented wait for which a listener with free workers names no hold, because its broker does
/// not show it the waiting job. A condition that is left out always holds.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct HiddenWait {
    brokers: Option<Vec<Broker>>,
    behind: Vec<Keeper>,
    #[serde(default)]
    needs_groups: bool,
    /// The most jobs in a row that can go to the keeper while the other instances get none.
    max_jobs_in_a_row: Option<usize>,
    reason: String,
}

/// Who has a job that it cannot run now.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
pub(super) enum Keeper {
    BusyWorker,
    /// An instance whose workers are all busy.
    BusyInstance,
    HeldInstance,
}

impl HiddenWait {
    pub(super) fn all() -> Vec<Self> {
        read_tables("promises.toml", "hidden_wait")
    }

    pub(super) fn covers(&self, broker: Broker, scenario: &Scenario) -> bool {
        self.brokers
            .as_ref()
            .is_none_or(|brokers| brokers.contains(&broker))
            && (!self.needs_groups || scenario.groups > 0)
    }

    pub(super) fn explains(&self, keeper: Keeper, jobs_in_a_row: usize) -> bool {
        self.behind.contains(&keeper)
            && self
                .max_jobs_in_a_row
                .is_none_or(|most| jobs_in_a_row <= most)
    }

    fn table_row(&self) -> String {
        let brokers = self
            .brokers
            .as_ref()
            .map_or_else(|| "All".to_owned(), |it| list(it, broker_name));
        let keepers = list(&self.behind, |keeper| match keeper {
            Keeper::BusyWorker => "a busy worker",
            Keeper::BusyInstance => "an instance without a free worker",
            Keeper::HeldInstance => "an instance with a hold",
        });
        format!("| {brokers} | {keepers} | {} |", self.reason)
    }
}

fn list<T: Copy>(items: &[T], name: fn(T) -> &'static str) -> String {
    let text = Vec::from_iter(items.iter().copied().map(name)).join(", ");
    text[..1].to_uppercase() + &text[1..]
}

fn broker_name(broker: Broker) -> &'static str {
    match broker {
        Broker::Corriere => "Corriere",
        Broker::Postgres => "PostgreSQL",
        Broker::ActiveMq => "ActiveMQ",
        Broker::Artemis => "Artemis",
        Broker::RabbitMq => "RabbitMQ",
        Broker::Nats => "NATS",
        Broker::Kafka => "Kafka",
    }
}

fn event_name(event: Event) -> &'static str {
    match event {
        Event::Join => "another instance",
        Event::Stop => "graceful stop",
        Event::Pause => "pause",
        Event::Kill => "crash",
        Event::Freeze => "frozen process",
        Event::Reset => "reset connection",
        Event::Silence => "silent network",
        Event::ServerFault => "server failure",
        Event::Failover => "failover",
    }
}

fn consequence(rule: Rule) -> &'static str {
    match rule {
        Rule::Attempts => "a lost attempt",
        Rule::MaxAttempts => "attempts start again",
        Rule::OneRun => "overlapping runs of a recurring job",
        Rule::OneOutput => "repeated output",
        Rule::OneDeadLetter => "repeated dead letter",
        Rule::NoStaleRepeat => "repetition after later messages of the group",
        Rule::Order => "reordering",
        Rule::NoOverlap => "overlap",
        Rule::NoRepeat => "repetition",
        Rule::Schedule => "early retry",
        Rule::NoLoss
        | Rule::SharedLimit
        | Rule::OneEffect
        | Rule::BatchSize
        | Rule::Progress
        | Rule::Pause
        | Rule::HoldIsNamed
        | Rule::HoldEnds
        | Rule::NoFalseAlarm
        | Rule::Health => {
            panic!("{rule:?} has no limits")
        }
    }
}

#[test]
fn tables_in_the_guide_are_up_to_date() {
    check_table(
        "| Broker | After | Messages | What can happen | Why |\n| --- | --- | --- | --- | --- |\n",
        Exception::limits().iter().map(Exception::table_row),
    );
    check_table(
        "| Broker | A message can wait for | Why |\n| --- | --- | --- |\n",
        HiddenWait::all().iter().map(HiddenWait::table_row),
    );
}

fn check_table(header: &str, rows: impl Iterator<Item = String>) {
    const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guide/providers.md");
    let rows = Vec::from_iter(rows).join("\n");
    let guide = std::fs::read_to_string(PATH).unwrap();
    let (before, rest) = guide.split_once(header).unwrap();
    let (table, after) = rest.split_once("\n\n").unwrap();
    if std::env::var("CONFIG_DOCS").is_ok_and(|value| value == "overwrite") {
        std::fs::write(PATH, format!("{before}{header}{rows}\n\n{after}")).unwrap();
    } else {
        assert_eq!(table, rows, "run this test with CONFIG_DOCS=overwrite");
    }
}

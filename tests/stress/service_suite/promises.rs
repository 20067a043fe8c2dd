//! The exceptions to the checker's rules, from `promises.toml`.

use serde::Deserialize;

use super::checker::{Rule, Violation};
use super::history::Event;
use super::scenario::{Broker, Handler, Scenario, read_tables};

/// An exception applies if all of its conditions hold. One that is left out always holds.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Exception {
    pub(super) rules: Vec<Rule>,
    brokers: Option<Vec<Broker>>,
    after: Option<Vec<Event>>,
    #[serde(default)]
    needs_inbox: bool,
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
        self.brokers.as_ref().is_none_or(|brokers| brokers.contains(&broker))
            && self.scenario.as_ref().is_none_or(|name| scenario.name.starts_with(name))
            && (!self.needs_inbox || scenario.handler == Handler::Inbox)
            && !(self.needs_retry_in_process && scenario.stores_retries)
    }

    pub(super) fn excuses(&self, broker: Broker, scenario: &Scenario, violation: &Violation) -> bool {
        self.covers(broker, scenario)
            && self.rules.contains(&violation.rule)
            && self.after.as_ref().is_none_or(|events| events.iter().any(|it| violation.events.contains(it)))
    }

    fn table_row(&self) -> String {
        assert_eq!(self.scenario, None, "a limit holds for every scenario");
        let brokers = self.brokers.as_ref().map_or_else(|| "All".to_owned(), |it| list(it, broker_name));
        let inbox = if self.needs_inbox { ", with an `Inbox`" } else { "" };
        let events = list(self.after.as_ref().expect("a limit names its events"), event_name);
        format!("| {brokers}{inbox} | {events} | {} | {} |", list(&self.rules, consequence), self.reason)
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
    }
}

fn consequence(rule: Rule) -> &'static str {
    match rule {
        Rule::Attempts => "fewer attempts",
        Rule::Order => "reordering",
        Rule::NoOverlap => "overlap",
        Rule::NoRepeat => "repetition",
        Rule::Schedule => "early retry",
        Rule::NoLoss | Rule::SharedLimit | Rule::OneEffect | Rule::Progress | Rule::Health => {
            panic!("{rule:?} has no limits")
        }
    }
}

#[test]
fn table_in_the_guide_is_up_to_date() {
    const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guide/providers.md");
    const HEADER: &str = "| Broker | After | What can happen | Why |\n| --- | --- | --- | --- |\n";
    let rows = Vec::from_iter(Exception::limits().iter().map(Exception::table_row)).join("\n");
    let guide = std::fs::read_to_string(PATH).unwrap();
    let (before, rest) = guide.split_once(HEADER).unwrap();
    let (table, after) = rest.split_once("\n\n").unwrap();
    if std::env::var("CONFIG_DOCS").is_ok_and(|value| value == "overwrite") {
        std::fs::write(PATH, format!("{before}{HEADER}{rows}\n\n{after}")).unwrap();
    } else {
        assert_eq!(table, rows, "run this test with CONFIG_DOCS=overwrite");
    }
}

#[test]
fn limit_excuses_only_its_own_rules_brokers_and_events() {
    let is_excused = |broker, rule, event| {
        let violation = Violation { rule, events: vec![event], description: String::new() };
        Exception::limits().iter().any(|limit| limit.excuses(broker, &Scenario::default(), &violation))
    };
    assert!(is_excused(Broker::RabbitMq, Rule::NoRepeat, Event::Reset));
    assert!(!is_excused(Broker::Postgres, Rule::NoRepeat, Event::Reset));
    assert!(!is_excused(Broker::RabbitMq, Rule::NoLoss, Event::Reset));
    assert!(!is_excused(Broker::RabbitMq, Rule::NoRepeat, Event::Stop));
}

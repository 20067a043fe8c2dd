//! Each test has a wrong history, which the checker must reject with the brokers' limits applied,
//! and a control that differs only in the fault, which it must accept.

mod events;
mod health;
mod pauses;
mod rules;
mod timing;

use std::collections::BTreeSet;

use corriere::listener_container::HoldReason;

use super::{Rule, check};
use crate::service_suite::history::{Event, Health, History, Outcome, Record, Status};
use crate::service_suite::scenario::{Broker, Handler, Policy, Scenario};

const BROKERS: [Broker; 6] = [
    Broker::Corriere,
    Broker::Postgres,
    Broker::ActiveMq,
    Broker::RabbitMq,
    Broker::Nats,
    Broker::Kafka,
];
const SECOND: u64 = 1_000;
const HOUR: u64 = 3_600 * SECOND;

/// Writes a history by hand. Time passes only in [`Self::wait`] and [`Self::report`].
struct Script {
    scenario: Scenario,
    history: History,
    millis: u64,
    /// The instance that makes the next calls, and that the next events hit.
    instance: u32,
}

impl Script {
    fn new(scenario: Scenario) -> Self {
        let mut script = Self {
            scenario,
            history: History::default(),
            millis: 0,
            instance: 1,
        };
        script.record(Record::Health {
            instance: 1,
            health: Health::default(),
        });
        script
    }

    /// Starts a history of a listener with four workers.
    fn of(handler: Handler, policy: Policy) -> Self {
        let settings = vec!["concurrency = '4-4'".to_owned()];
        Self::new(Scenario {
            handler,
            policy,
            settings,
            ..Scenario::default()
        })
    }

    /// Starts a history of a plain listener with four workers, whose retries wait for a second.
    fn plain() -> Self {
        Self::of(Handler::Plain, Policy::Delay(SECOND))
    }

    fn record(&mut self, record: Record) -> &mut Self {
        self.history.push(self.millis, record);
        self
    }

    fn wait(&mut self, millis: u64) -> &mut Self {
        self.millis += millis;
        self
    }

    fn on(&mut self, instance: u32) -> &mut Self {
        self.instance = instance;
        self
    }

    fn each<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        step: impl Fn(&mut Self, T) -> &mut Self,
    ) -> &mut Self {
        items.into_iter().fold(self, step)
    }

    fn send(&mut self, jobs: impl IntoIterator<Item = u64>) -> &mut Self {
        self.each(jobs, |script, job| {
            script.record(Record::Sending { job, group: None })
        })
    }

    fn send_group(&mut self, jobs: impl IntoIterator<Item = u64>) -> &mut Self {
        self.each(jobs, |script, job| {
            script.record(Record::Sending {
                job,
                group: Some(0),
            })
        })
    }

    /// Begins a call, whose number is its first job.
    fn begin(&mut self, jobs: &[u64]) -> &mut Self {
        self.record(Record::Began {
            instance: self.instance,
            call: jobs[0],
            jobs: jobs.to_vec(),
        })
    }

    fn end(&mut self, call: u64, outcome: Outcome) -> &mut Self {
        self.record(Record::Ended {
            instance: self.instance,
            call,
            outcome,
        })
    }

    fn call(&mut self, jobs: &[u64], outcome: Outcome) -> &mut Self {
        self.begin(jobs).end(jobs[0], outcome)
    }

    /// Makes one call for each job.
    fn succeed(&mut self, jobs: impl IntoIterator<Item = u64>) -> &mut Self {
        self.each(jobs, |script, job| script.call(&[job], Outcome::Succeeded))
    }

    /// Lets `job` fail once before each of these delays.
    fn fail(&mut self, job: u64, delays: &[u64]) -> &mut Self {
        self.each(delays, |script, delay| {
            script.call(&[job], Outcome::Failed).wait(*delay)
        })
    }

    fn output(&mut self, jobs: impl IntoIterator<Item = u64>) -> &mut Self {
        self.each(jobs, |script, job| {
            let key = Some(job.to_string());
            script.record(Record::Output { job, key })
        })
    }

    fn dead_letter(&mut self, jobs: impl IntoIterator<Item = u64>) -> &mut Self {
        self.each(jobs, |script, job| script.record(Record::DeadLetter(job)))
    }

    fn event(&mut self, event: Event) -> &mut Self {
        let instance = match event {
            Event::ServerFault | Event::Failover => None,
            _ => Some(self.instance),
        };
        self.record(Record::Event { event, instance })
    }

    fn resume(&mut self) -> &mut Self {
        self.record(Record::EventEnded {
            event: Event::Pause,
            instance: Some(self.instance),
        })
    }

    /// Makes the same report once a second.
    fn report(&mut self, seconds: u64, status: Status, hold: Option<HoldReason>) -> &mut Self {
        let health = Health {
            readiness: status,
            listener: status,
            hold,
        };
        let record = Record::Health {
            instance: self.instance,
            health,
        };
        self.each(0..seconds, |script, _| {
            script.record(record.clone()).wait(SECOND)
        })
    }

    fn broken_on(&self, broker: Broker) -> BTreeSet<Rule> {
        let violations = check(broker, &self.scenario, &self.history);
        violations
            .iter()
            .filter(|it| !it.is_excused)
            .map(|it| it.rule)
            .collect()
    }

    #[track_caller]
    fn passes_on(&self, brokers: &[Broker]) {
        for &broker in brokers {
            assert_eq!(self.broken_on(broker), BTreeSet::new(), "on {broker:?}");
        }
    }

    #[track_caller]
    fn breaks_on(&self, brokers: &[Broker], rule: Rule) {
        for &broker in brokers {
            let broken = self.broken_on(broker);
            assert!(
                broken.contains(&rule),
                "on {broker:?}, it breaks only {broken:?}"
            );
        }
    }

    #[track_caller]
    fn passes(&self) {
        self.passes_on(&BROKERS);
    }

    #[track_caller]
    fn breaks(&self, rule: Rule) {
        self.breaks_on(&BROKERS, rule);
    }
}

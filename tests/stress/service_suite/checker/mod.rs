//! Finds the rules that a history breaks. The rules are the same for every broker and every event.

mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::history::{Call, Event, History, Outcome};
use super::scenario::{POSTPONEMENT_MILLIS, Scenario};

/// The part of a delay that must pass, which leaves room for jitter.
const MIN_DELAY_PERCENT: u64 = 70;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) enum Rule {
    /// Each job succeeds and its output arrives, or it is dead-lettered.
    NoLoss,
    /// A job is dead-lettered only after its own failures have exhausted its policy.
    Attempts,
    /// A job starts only after the earlier ones of its group. Their effects and outputs have the same order.
    Order,
    /// Neither a group nor a job runs beside itself.
    NoOverlap,
    /// No more calls run at once or begin in a second than a shared limit allows.
    SharedLimit,
    /// An `Inbox` takes effect once.
    OneEffect,
    /// A job that has succeeded does not run again.
    NoRepeat,
    /// A retry waits for its delay.
    Schedule,
    /// Healthy work continues.
    Progress,
    /// A listener that does nothing is not `UP`.
    Health,
}

#[derive(Debug)]
pub(super) struct Violation {
    pub(super) rule: Rule,
    /// The earlier events that hit an instance that is involved. Only these can excuse the violation.
    pub(super) events: Vec<Event>,
    pub(super) description: String,
}

pub(super) fn check(scenario: &Scenario, history: &History) -> Vec<Violation> {
    let mut checker = Checker { scenario, history, violations: Vec::new() };
    checker.check_completion();
    checker.check_attempts();
    checker.check_order_of_calls();
    checker.check_order_of("output", &history.outputs);
    checker.check_overlaps();
    checker.check_rate();
    checker.check_effects();
    for &job in history.jobs.keys().filter(|job| !history.resent.contains(job)) {
        checker.check_redeliveries(job);
    }
    checker.violations
}

struct Checker<'a> {
    scenario: &'a Scenario,
    history: &'a History,
    violations: Vec<Violation>,
}

impl Checker<'_> {
    /// Reports a violation that involves the instances of `calls`, or any instance if there are no calls.
    fn report(&mut self, rule: Rule, line: usize, calls: &[&Call], description: &str) {
        let is_involved = |instance| calls.is_empty() || calls.iter().any(|call| call.instance == instance);
        let mut events = Vec::new();
        for incident in &self.history.incidents {
            if incident.line <= line
                && incident.instance.is_none_or(is_involved)
                && !events.contains(&incident.event)
            {
                events.push(incident.event);
            }
        }
        self.violations.push(Violation { rule, events, description: format!("line {line}: {description}") });
    }

    fn report_at_end(&mut self, rule: Rule, description: &str) {
        self.report(rule, self.history.lines, &[], description);
    }

    fn group_of(&self, job: u64) -> Option<u64> {
        if self.scenario.keeps_queue_order { Some(0) } else { self.history.jobs[&job] }
    }

    fn check_completion(&mut self) {
        let unfinished = self.history.unfinished(self.scenario.handler.has_output());
        if !unfinished.is_empty() {
            let (count, first) = (unfinished.len(), &unfinished[..unfinished.len().min(10)]);
            self.report_at_end(Rule::NoLoss, &format!("{count} jobs are lost or stuck, first {first:?}"));
        }
        let Some(stall) = &self.history.stall else { return };
        self.report_at_end(Rule::Progress, &format!("gave up waiting for {}", stall.awaited));
        for (instance, health) in &stall.idle {
            if health.is_listener_up {
                self.report_at_end(Rule::Health, &format!("instance {instance} does nothing, and is UP"));
            }
        }
    }

    /// Returns whether the call may have cost its jobs an attempt. Nobody can tell which of them caused a crash.
    fn is_attempt(&self, call: &Call) -> bool {
        match call.outcome() {
            Some(Outcome::Failed) => call.jobs.len() == 1,
            Some(Outcome::FailedInOutage) => call.jobs.len() == 1 && !self.scenario.survives_outage,
            Some(Outcome::Interrupted) | None => true,
            Some(Outcome::Succeeded | Outcome::Postponed) => false,
        }
    }

    fn attempts_before(&self, job: u64, line: usize) -> usize {
        self.history.calls_of(job).filter(|call| call.began.line < line && self.is_attempt(call)).count()
    }

    fn check_attempts(&mut self) {
        for (&job, &line) in &self.history.dead_letters {
            let attempts = self.attempts_before(job, line);
            if attempts < self.scenario.policy.attempts() {
                let description = format!("job {job} was dead-lettered after {attempts} failures of its own");
                self.report(Rule::Attempts, line, &[], &description);
            }
        }
    }

    fn is_finished_before(&self, job: u64, line: usize) -> bool {
        let calls = || self.history.calls_of(job);
        if calls().any(|call| call.has_succeeded() && call.has_ended_before(line)) {
            return true;
        }
        // The client sees a dead letter only some time after its last attempt.
        let has_had_last_attempt = calls().all(|call| call.began.line < line)
            || self.attempts_before(job, line) >= self.scenario.policy.attempts();
        self.history.dead_letters.contains_key(&job) && has_had_last_attempt
    }

    fn check_order_of_calls(&mut self) {
        let mut latest = BTreeMap::new();
        for &job in self.history.jobs.keys() {
            let Some(group) = self.group_of(job) else { continue };
            let Some(previous) = latest.insert(group, job) else { continue };
            for call in self.history.calls_of(job) {
                let follows_in_batch =
                    call.jobs.iter().take_while(|it| **it != job).any(|it| *it == previous);
                if !follows_in_batch && !self.is_finished_before(previous, call.began.line) {
                    self.report(
                        Rule::Order,
                        call.began.line,
                        &[],
                        &format!("job {job} overtook job {previous}"),
                    );
                }
            }
        }
    }

    /// Checks the first appearance of each job in `jobs`.
    fn check_order_of(&mut self, noun: &str, jobs: &[u64]) {
        let (mut seen, mut latest) = (BTreeSet::new(), BTreeMap::new());
        for &job in jobs.iter().filter(|job| seen.insert(**job)) {
            let Some(group) = self.group_of(job) else { continue };
            let previous = latest.insert(group, job).unwrap_or(job);
            if previous > job {
                self.report_at_end(
                    Rule::Order,
                    &format!("the {noun} of job {previous} overtook that of job {job}"),
                );
            }
        }
    }

    fn exclude_each_other(&self, first: u64, second: u64) -> bool {
        match self.group_of(first) {
            Some(group) => self.group_of(second) == Some(group),
            None => first == second && !self.history.resent.contains(&first),
        }
    }

    fn check_overlaps(&mut self) {
        let mut running = Vec::<&Call>::new();
        for call in &self.history.calls {
            running.retain(|other| !other.has_ended_before(call.began.line));
            for other in &running {
                if call.jobs.iter().any(|job| other.jobs.iter().any(|it| self.exclude_each_other(*job, *it)))
                {
                    let description = format!("jobs {:?} began beside jobs {:?}", call.jobs, other.jobs);
                    self.report(Rule::NoOverlap, call.began.line, &[call, other], &description);
                }
            }
            running.push(call);
            if self.scenario.shared_concurrency.is_some_and(|limit| running.len() > limit) {
                self.report(
                    Rule::SharedLimit,
                    call.began.line,
                    &running,
                    &format!("{} calls ran at once", running.len()),
                );
            }
        }
    }

    /// Measures from the sends, because a busy machine can delay the record of one call and not that of the next.
    fn check_rate(&mut self) {
        /// A slot may be used somewhat late.
        const TOLERANCE_MILLIS: u64 = 250;
        let (Some(rate), history) = (self.scenario.shared_rate, self.history) else { return };
        for (first, sent_at) in &history.sent_at {
            let calls = history.calls.iter().filter(|call| call.jobs[0] >= *first);
            let mut starts: Vec<_> = calls.map(|call| call.began.millis.saturating_sub(*sent_at)).collect();
            starts.sort_unstable();
            for (earlier, millis) in (0_u64..).zip(starts) {
                if earlier * 1_000 / rate > millis + TOLERANCE_MILLIS {
                    let description = format!("over {earlier} calls began within {millis} ms of job {first}");
                    return self.report_at_end(Rule::SharedLimit, &description);
                }
            }
        }
    }

    fn check_effects(&mut self) {
        let Some(effects) = &self.history.effects else { return };
        self.check_order_of("effect", effects);
        for job in self.history.jobs.keys() {
            let count = effects.iter().filter(|it| *it == job).count();
            let is_missing = count == 0 && self.history.outputs.contains(job);
            let successes = self.history.calls_of(*job).filter(|call| call.has_succeeded()).count();
            let limit = if self.history.resent.contains(job) { successes } else { successes.min(1) };
            if is_missing || count > limit {
                self.report_at_end(Rule::OneEffect, &format!("job {job} took effect {count} times"));
            }
        }
    }

    fn check_redeliveries(&mut self, job: u64) {
        let calls = Vec::from_iter(self.history.calls_of(job));
        for (&previous, &next) in calls.iter().zip(calls.iter().skip(1)) {
            let Some((ended, outcome)) = previous.ended else { continue };
            if outcome == Outcome::Succeeded {
                let description =
                    format!("job {job} ran again, although it succeeded in line {}", ended.line);
                self.report(Rule::NoRepeat, next.began.line, &[previous, next], &description);
            }
            let (waited, delay) =
                (next.began.millis.saturating_sub(ended.millis), self.delay_after(previous));
            if waited < delay * MIN_DELAY_PERCENT / 100 {
                let description = format!("job {job} waited {waited} ms instead of {delay}");
                self.report(Rule::Schedule, next.began.line, &[previous, next], &description);
            }
        }
    }

    /// Returns the least delay in milliseconds. A batch is split at once, and a circuit breaker times its own trials.
    fn delay_after(&self, call: &Call) -> u64 {
        if call.jobs.len() > 1 || self.scenario.has_circuit_breaker() {
            return 0;
        }
        match call.outcome() {
            Some(Outcome::Failed | Outcome::FailedInOutage) => self.scenario.policy.initial_delay_millis(),
            Some(Outcome::Postponed) => POSTPONEMENT_MILLIS,
            _ => 0,
        }
    }
}

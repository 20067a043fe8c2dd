//! Compares the holds and the readiness that the instances report with their calls and events.
//! The expected values come from the tables in `docs/reference/observability.md`.
//!
//! A report is no atomic snapshot, and a busy machine delays it. So a wrong report breaks a rule
//! only if its instance keeps repeating it. The checker counts reports and not seconds, because a
//! process that gets no CPU time makes no reports either.

use std::collections::BTreeMap;

use corriere::listener_container::HoldReason;

use super::touch::RECOVERY_MILLIS;
use super::waits::Wait;
use super::{Checker, Rule};
use crate::service_suite::history::{Call, Health, Incident, Moment, Outcome, Report, Status};
use crate::service_suite::promises::Keeper;

/// The wrong reports in a row that are allowed about something that the instance knows by itself.
const LOCAL_TOLERANCE: usize = 10;
/// The wrong reports in a row that a slow broker or database may cause.
const REMOTE_TOLERANCE: usize = 25;
/// The service is at rest when no call has begun or ended for this long.
const REST_MILLIS: u64 = 5_000;
/// The rate limits without a success between them that degrade a listener.
const DEGRADING_RATE_LIMITS: usize = 3;

impl Checker<'_> {
    pub(super) fn check_reports(&mut self, waits: &[Wait<'_>]) {
        let group_is_free_at = self.times_at_which_groups_are_free();

        self.check_local(Rule::HoldIsNamed, "is held back", Self::omits_its_hold);
        self.check_remote(
            Rule::HoldIsNamed,
            "leaves a due job waiting",
            |checker, report| checker.leaves_a_job_waiting(report, waits, &group_is_free_at),
        );

        self.check_remote(
            Rule::HoldEnds,
            "has no cause for its hold",
            |checker, report| {
                report
                    .health
                    .hold
                    .is_some_and(|hold| !checker.has_cause(hold, report))
            },
        );

        // A listener that cannot reach its broker names that hold before any other.
        self.check_local(Rule::NoFalseAlarm, "is only held back", |_, report| {
            let Health { listener, hold, .. } = report.health;
            listener == Status::Down && hold.is_some_and(|hold| hold != HoldReason::Disconnected)
        });
        self.check_remote(
            Rule::NoFalseAlarm,
            "has no such fault",
            |checker, report| {
                report.health.readiness.max(report.health.listener)
                    > checker.expected_status(report)
            },
        );

        self.check_local(Rule::Health, "has a fault", |checker, report| {
            report.health.readiness.min(report.health.listener) < checker.expected_status(report)
        });
    }

    /// Checks something that an instance must get right whatever the servers do.
    fn check_local(&mut self, rule: Rule, truth: &str, is_wrong: impl Fn(&Self, &Report) -> bool) {
        self.check_series(rule, truth, LOCAL_TOLERANCE, is_wrong);
    }

    /// Checks something for which an instance needs its servers.
    fn check_remote(&mut self, rule: Rule, truth: &str, is_wrong: impl Fn(&Self, &Report) -> bool) {
        self.check_series(rule, truth, REMOTE_TOLERANCE, |checker, report| {
            !checker.may_be_connecting(report) && is_wrong(checker, report)
        });
    }

    fn check_series(
        &mut self,
        rule: Rule,
        truth: &str,
        tolerance: usize,
        is_wrong: impl Fn(&Self, &Report) -> bool,
    ) {
        for reports in self.history.reports.values() {
            let series = Vec::from_iter(reports.split(|report| !is_wrong(self, report)));
            for wrong in series.into_iter().filter(|it| it.len() > tolerance) {
                let Report {
                    instance,
                    at,
                    health,
                } = wrong[0];
                let description = format!(
                    "instance {instance} {truth}, but reports {health:?} ({} reports)",
                    wrong.len()
                );
                self.report(rule, at, &description);
            }
        }
    }

    fn may_be_connecting(&self, report: &Report) -> bool {
        let millis = report.at.millis;
        let is_recent =
            |it: &Incident| (it.began.millis..it.ended_millis + RECOVERY_MILLIS).contains(&millis);
        millis < self.history.started_at[&report.instance]
            || self
                .history
                .incidents
                .iter()
                .any(|it| it.event.is_fault() && is_recent(it))
    }

    fn omits_its_hold(&self, report: &Report) -> bool {
        if self.history.is_paused(report.instance, report.at) {
            return report.health.hold != Some(HoldReason::Paused);
        }
        report.health.hold.is_none()
            && (self.is_rate_limited(report, 0)
                || self.stalled_calls(report) >= self.scenario.workers())
    }

    fn leaves_a_job_waiting(
        &self,
        report: &Report,
        waits: &[Wait<'_>],
        group_is_free_at: &BTreeMap<u64, u64>,
    ) -> bool {
        let Report {
            instance,
            at,
            health,
        } = *report;
        if health.hold.is_some()
            || !self.is_at_rest(at.millis)
            || self.running_calls(instance, at).count() >= self.scenario.workers()
        {
            return false;
        }

        let is_due = |wait: &Wait<'_>| {
            let due = wait.due.max(group_is_free_at[&wait.job]) + self.scenario.linger_millis();
            (due..wait.until.millis).contains(&at.millis)
        };
        waits.iter().any(is_due)
            && !self
                .keepers(at)
                .into_iter()
                .any(|it| self.may_keep(it, at.millis))
    }

    /// Returns who may have received a job that it cannot run now.
    fn keepers(&self, at: Moment) -> Vec<Keeper> {
        let mut keepers = Vec::new();
        for &instance in self.history.reports.keys() {
            if self.hold_at(instance, at).is_some() {
                keepers.push(Keeper::HeldInstance);
            }

            let running = self.running_calls(instance, at).count();
            if running > 0 {
                keepers.push(Keeper::BusyWorker);
            }
            if running >= self.scenario.workers() {
                keepers.push(Keeper::BusyInstance);
            }
        }
        keepers
    }

    /// Returns the hold in the latest report of an instance that is still running.
    pub(super) fn hold_at(&self, instance: u32, at: Moment) -> Option<HoldReason> {
        if self.has_left(instance, at.millis) {
            return None;
        }
        self.history
            .reports_of(instance)
            .iter()
            .rfind(|report| report.at.line <= at.line)?
            .health
            .hold
    }

    fn has_cause(&self, hold: HoldReason, report: &Report) -> bool {
        let Self {
            scenario, history, ..
        } = *self;
        match hold {
            HoldReason::Paused => history.is_paused(report.instance, report.at),
            HoldReason::RateLimited => {
                // Repeated rate limits stay a hold for a while, so that health does not flap.
                let is_repeated = self.rate_limits_in_a_row(report).len() >= DEGRADING_RATE_LIMITS;
                self.is_rate_limited(
                    report,
                    if is_repeated {
                        scenario.stall_threshold_millis()
                    } else {
                        0
                    },
                )
            }
            HoldReason::RateLimitReached => {
                scenario.shared_rate.is_some() && !self.is_at_rest(report.at.millis)
            }
            HoldReason::SharedConcurrency => {
                let running = history
                    .calls
                    .iter()
                    .filter(|call| call.is_running_at(report.at))
                    .count();
                scenario
                    .shared_concurrency
                    .is_some_and(|limit| running >= limit || !self.is_at_rest(report.at.millis))
            }
            HoldReason::CircuitBreaker => {
                scenario.has_circuit_breaker() && !self.setbacks(report).is_empty()
            }
            HoldReason::BlockingRetry => self.blocked_since(report).is_some(),
            HoldReason::RetryWindowFull => self.retried_calls(report).next().is_some(),
            HoldReason::Stalled => self.stalled_calls(report) >= scenario.workers(),
            // No scenario fills a destination or has middleware, so the other holds need a fault.
            _ => false,
        }
    }

    /// Returns the status that the guide gives.
    fn expected_status(&self, report: &Report) -> Status {
        let is_degraded = match report.health.hold {
            Some(HoldReason::Disconnected) => return Status::Down,
            Some(
                HoldReason::CircuitBreaker | HoldReason::RetryWindowFull | HoldReason::Stalled,
            ) => true,
            Some(HoldReason::RateLimited) => {
                // Calls that ran side by side have met the same rate limit.
                let calls = self.rate_limits_in_a_row(report);
                let is_same_hold = |first: &&Call, next: &&Call| {
                    self.history
                        .rate_limit_of(first)
                        .is_some_and(|hold| next.began.millis < hold.start.midpoint(hold.end))
                };
                calls.chunk_by(is_same_hold).count() >= DEGRADING_RATE_LIMITS
            }
            Some(HoldReason::BlockingRetry) => self
                .blocked_since(report)
                .is_some_and(|since| self.is_stalled(since, report)),
            _ => false,
        };
        if is_degraded || self.stalled_calls(report) > 0 {
            Status::Degraded
        } else {
            Status::Up
        }
    }

    pub(super) fn is_at_rest(&self, millis: u64) -> bool {
        self.history.latest_activity(millis) + REST_MILLIS <= millis
    }

    fn is_stalled(&self, since_millis: u64, report: &Report) -> bool {
        since_millis + self.scenario.stall_threshold_millis() <= report.at.millis
    }

    fn running_calls(&self, instance: u32, at: Moment) -> impl Iterator<Item = &Call> {
        self.history
            .calls_on(instance)
            .filter(move |call| call.is_running_at(at))
    }

    fn stalled_calls(&self, report: &Report) -> usize {
        let running = self.running_calls(report.instance, report.at);
        running
            .filter(|call| self.is_stalled(call.began.millis, report))
            .count()
    }

    fn is_rate_limited(&self, report: &Report, grace_millis: u64) -> bool {
        let calls = self.history.calls_on(report.instance);
        let mut holds = calls.filter_map(|call| self.history.rate_limit_of(call));
        holds.any(|hold| (hold.start..hold.end + grace_millis).contains(&report.at.millis))
    }

    fn ended_calls(&self, report: &Report) -> impl Iterator<Item = &Call> {
        self.history
            .calls_on(report.instance)
            .filter(|call| call.has_ended_before(report.at.line))
    }

    /// Returns the instance's unsuccessful calls that no success has followed.
    fn setbacks(&self, report: &Report) -> Vec<&Call> {
        let success = self
            .ended_calls(report)
            .filter(|call| call.has_succeeded())
            .last();
        let line = success.map_or(0, |call| call.began.line);
        self.ended_calls(report)
            .filter(|call| !call.has_succeeded() && !call.has_ended_before(line))
            .collect()
    }

    fn rate_limits_in_a_row(&self, report: &Report) -> Vec<&Call> {
        let mut calls = self.setbacks(report);
        calls.retain(|call| matches!(call.outcome(), Some(Outcome::RateLimited(_))));
        calls
    }

    /// Returns the instance's ended calls whose jobs are not done yet.
    fn retried_calls(&self, report: &Report) -> impl Iterator<Item = &Call> {
        let is_open = |job: &u64| report.at.line <= self.history.done_at(*job).line;
        self.ended_calls(report)
            .filter(move |call| call.jobs.iter().any(is_open))
    }

    /// Returns since when the listener has waited for the retries of a job that others must follow.
    fn blocked_since(&self, report: &Report) -> Option<u64> {
        let blocks = |call: &&Call| {
            call.outcome() != Some(Outcome::Postponed)
                && call.jobs.iter().any(|job| self.blocks_listener(*job))
        };
        self.retried_calls(report)
            .find(blocks)
            .map(|call| call.ended_millis_or(report.at.millis))
    }
}

//! Checks how long jobs wait once they are due, and whether waiting jobs fill the batches.
//!
//! A slow machine must not break these rules. So a job's wait counts only while the service has
//! room for it, and the limits are generous.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corriere::listener_container::HoldReason;

use super::touch::RECOVERY_MILLIS;
use super::{Checker, Rule};
use crate::service_suite::history::{Call, Event, Incident, Moment};
use crate::service_suite::promises::Keeper;
use crate::service_suite::scenario::Handler;

/// How long a job may wait while the service has room for it.
const MAX_WAIT_MILLIS: u64 = 30_000;
/// The time that it may wait longer for each job that is ahead of it, which must be received and
/// settled.
const TURN_MILLIS: u64 = 200;
const SAMPLE_MILLIS: u64 = 100;
/// No scenario's circuit breaker stays open for longer.
const OPEN_CIRCUIT_MILLIS: u64 = 1_000;
/// A longer rate limit releases the other messages of its listener, where the broker allows that.
const SHORT_HOLD_MILLIS: u64 = 5_000;
/// The small batches that a slow network may cause in a row.
const SPARE_SMALL_BATCHES: usize = 10;

/// The time that a job spends before a call, in the history's milliseconds.
pub(super) struct Wait<'a> {
    pub(super) job: u64,
    /// The job's send, or the end of its previous call.
    pub(super) since: u64,
    /// The job's delay ends between `earliest` and `due`.
    pub(super) earliest: u64,
    pub(super) due: u64,
    /// The next call, the dead letter or the end of the history.
    pub(super) until: Moment,
    pub(super) next: Option<&'a Call>,
}

/// Workers that another job has a right to.
struct Occupation {
    instance: u32,
    workers: usize,
    millis: Range<u64>,
}

impl Checker<'_> {
    pub(super) fn check_waits(&mut self, waits: &[Wait<'_>]) {
        let group_is_free_at = self.times_at_which_groups_are_free();
        for wait in waits {
            let due = wait.due.max(group_is_free_at[&wait.job]);
            let millis = due..wait.until.millis;
            if millis.end.saturating_sub(due) <= MAX_WAIT_MILLIS {
                continue;
            }
            let mut occupations = self.turns_of_others(wait.job, &millis);
            let limit = MAX_WAIT_MILLIS
                + self.scenario.linger_millis()
                + self.time_for_turns(occupations.len());
            occupations.extend(self.holds_of_others(wait.job, &millis, waits));
            let is_needless = |time| {
                self.has_room_at(time, &occupations)
                    && !self.may_wait_for_a_rate_limit(time)
                    && !self.long_calls_have_all_permits(time)
            };
            if is_true_for_longer_than(limit, &millis, is_needless) {
                let description = format!(
                    "job {} was due for {} ms while workers were free",
                    wait.job,
                    millis.end - due
                );
                self.report(Rule::Progress, wait.until, &description);
            }
        }
    }

    /// The recurring job has its own worker, and is due every second.
    pub(super) fn check_waits_of_recurring_job(&mut self) {
        if !self.scenario.has_recurring_job {
            return;
        }
        let history = self.history;
        let ends = history
            .runs
            .iter()
            .map(|run| run.ended_millis_or(history.latest.millis));
        let beginnings = history
            .runs
            .iter()
            .map(|run| run.began)
            .chain([history.latest]);
        for (since, until) in history
            .started_at
            .values()
            .min()
            .copied()
            .into_iter()
            .chain(ends)
            .zip(beginnings)
        {
            if is_true_for_longer_than(MAX_WAIT_MILLIS, &(since..until.millis), |time| {
                self.has_room_at(time, &[])
            }) {
                let description = format!(
                    "the recurring job did not run for {} ms",
                    until.millis - since
                );
                self.report(Rule::Progress, until, &description);
            }
        }
    }

    /// Returns for each job when the earlier ones of its group were done.
    pub(super) fn times_at_which_groups_are_free(&self) -> BTreeMap<u64, u64> {
        let mut groups = BTreeMap::<u64, u64>::new();
        let mut times = BTreeMap::new();
        for &job in self.history.jobs.keys() {
            let Some(group) = self.group_of(job) else {
                times.insert(job, 0);
                continue;
            };
            let free_at = groups.entry(group).or_default();
            times.insert(job, *free_at);
            *free_at = self.history.done_at(job).millis.max(*free_at);
        }
        times
    }

    fn time_for_turns(&self, turns: usize) -> u64 {
        turns as u64 * (TURN_MILLIS + self.scenario.shared_rate.map_or(0, |rate| 1_000 / rate))
    }

    /// Returns the calls that may come before `job`: one for each job that had been sent when its
    /// wait began, or before the service had started.
    fn turns_of_others(&self, job: u64, wait: &Range<u64>) -> Vec<Occupation> {
        let first_start = self.history.started_at.values().min().copied();
        let latest_send = wait.start.max(first_start.unwrap_or(0));
        let mut served = BTreeSet::from([job]);
        let mut turns = Vec::new();
        for call in &self.history.calls {
            let millis = call.began.millis..call.ended_millis_or(wait.end);
            let is_ahead =
                |other: &u64| self.history.sent_at[other] <= latest_send && !served.contains(other);
            if overlap(&millis, wait) && call.jobs.iter().any(is_ahead) {
                served.extend(&call.jobs);
                turns.push(Occupation {
                    instance: call.instance,
                    workers: 1,
                    millis,
                });
            }
        }
        turns
    }

    /// Returns the times in which a call holds back a whole listener, as its handler or its
    /// settings demand.
    fn holds_of_others(&self, job: u64, wait: &Range<u64>, waits: &[Wait<'_>]) -> Vec<Occupation> {
        let mut holds = Vec::new();
        for call in &self.history.calls {
            let other = call.jobs[0];
            let ended = call.ended_millis_or(wait.end);
            let until = if let Some(hold) = self.history.rate_limit_of(call) {
                hold.end
            } else if call.has_failed() && other != job && self.blocks_listener(other) {
                let retry = waits.iter().find(|it| it.job == other && it.since == ended);
                retry.map_or(ended, |it| it.until.millis)
            } else if call.has_failed() && self.scenario.has_circuit_breaker() {
                ended + OPEN_CIRCUIT_MILLIS
            } else {
                continue;
            };
            let millis = call.began.millis..until;
            if overlap(&millis, wait) {
                holds.push(Occupation {
                    instance: call.instance,
                    workers: self.scenario.workers(),
                    millis,
                });
            }
        }
        holds
    }

    /// The instances take turns under a shared limit, so these calls may be those of later jobs.
    fn long_calls_have_all_permits(&self, millis: u64) -> bool {
        let Some(limit) = self.scenario.shared_concurrency else {
            return false;
        };
        let is_running =
            |call: &&Call| (call.began.millis..call.ended_millis_or(u64::MAX)).contains(&millis);
        self.history.calls.iter().filter(is_running).count() >= limit && self.is_at_rest(millis)
    }

    /// Returns whether an instance may keep jobs from the others during a long rate limit.
    fn may_wait_for_a_rate_limit(&self, millis: u64) -> bool {
        let history = self.history;
        let is_held = |call: &Call| {
            let Some(hold) = history.rate_limit_of(call) else {
                return false;
            };
            hold.contains(&millis)
                && hold.end - hold.start > SHORT_HOLD_MILLIS
                && !self.has_left(call.instance, millis)
        };
        history.calls.iter().any(is_held) && self.may_keep(Keeper::HeldInstance, millis)
    }

    /// Returns whether this broker may leave jobs with `keeper`, although other workers are free.
    pub(super) fn may_keep(&self, keeper: Keeper, millis: u64) -> bool {
        let history = self.history;
        let rest = history.latest_activity(millis)..=millis;
        let jobs_in_a_row = history
            .sent_at
            .values()
            .filter(|sent| rest.contains(sent))
            .count();
        self.hidden_waits
            .iter()
            .any(|wait| wait.explains(keeper, jobs_in_a_row))
    }

    pub(super) fn has_left(&self, instance: u32, millis: u64) -> bool {
        let mut ends = [Event::Stop, Event::Kill]
            .into_iter()
            .flat_map(|it| self.history.events_on(instance, it));
        ends.any(|end| end.began.millis <= millis)
    }

    /// Returns whether an instance can work, and has half of its workers free. The others may be
    /// busy settling.
    fn has_room_at(&self, millis: u64, occupations: &[Occupation]) -> bool {
        let incidents = &self.history.incidents;
        if incidents
            .iter()
            .any(|incident| is_recovering(incident, millis))
        {
            return false;
        }

        let current = || occupations.iter().filter(|it| it.millis.contains(&millis));
        if self
            .scenario
            .shared_concurrency
            .is_some_and(|limit| current().count() >= limit)
        {
            return false;
        }

        self.history
            .started_at
            .iter()
            .any(|(&instance, &started_at)| {
                let busy: usize = current()
                    .filter(|it| it.instance == instance)
                    .map(|it| it.workers)
                    .sum();
                started_at <= millis
                    && !incidents
                        .iter()
                        .any(|incident| incident.hits(instance) && disables(incident, millis))
                    && 2 * busy <= self.scenario.workers()
            })
    }

    /// After a failure or a start, each worker may begin with one job and double that. Then batches
    /// must fill again.
    pub(super) fn check_batches(&mut self, waits: &[Wait<'_>]) {
        if self.scenario.handler != Handler::Batch {
            return;
        }
        let size = self.scenario.batch_size();
        let limit = SPARE_SMALL_BATCHES + self.scenario.workers() * size.ilog2() as usize;
        let mut small_batches = 0_usize;
        for call in &self.history.calls {
            let length = call.jobs.len();
            if length > size {
                self.report(
                    Rule::BatchSize,
                    call.began,
                    &format!("a batch had {length} jobs, of at most {size}"),
                );
            }
            if call.has_failed() {
                small_batches = 0;
                continue;
            }
            let available = self.jobs_available_to(call, waits);
            if 2 * length >= size.min(available / self.scenario.workers()) {
                small_batches = small_batches.saturating_sub(1);
                continue;
            }
            if self.may_miss_jobs_of_a_limited_instance(call) {
                continue;
            }
            small_batches += 1;
            if small_batches > limit {
                let description = format!(
                    "batch number {small_batches} that was too small had {length} of {available} due jobs"
                );
                self.report(Rule::BatchSize, call.began, &description);
            }
        }
    }

    fn may_miss_jobs_of_a_limited_instance(&self, call: &Call) -> bool {
        use HoldReason::{RateLimitReached, RateLimited, SharedConcurrency};

        let others = self
            .history
            .reports
            .keys()
            .filter(|instance| **instance != call.instance);
        let mut holds = others.filter_map(|instance| self.hold_at(*instance, call.began));
        holds.any(|hold| matches!(hold, RateLimited | RateLimitReached | SharedConcurrency))
            && self.may_keep(Keeper::HeldInstance, call.began.millis)
    }

    /// Counts the jobs that were due when the call began, or would have been if it had lingered.
    fn jobs_available_to(&self, call: &Call, waits: &[Wait<'_>]) -> usize {
        let is_in_call = |wait: &&Wait<'_>| {
            wait.next
                .is_some_and(|next| next.began.line == call.began.line)
        };
        let Some(first) = waits
            .iter()
            .filter(is_in_call)
            .map(|wait| wait.earliest)
            .min()
        else {
            return 0;
        };

        let deadline = call.began.millis.max(first + self.scenario.linger_millis());
        let mut held_groups = BTreeSet::new();
        for other in &self.history.calls {
            if other.began.line < call.began.line && !other.has_ended_before(call.began.line) {
                held_groups.extend(other.jobs.iter().filter_map(|job| self.group_of(*job)));
            }
        }

        let mut available = 0;
        for wait in waits
            .iter()
            .filter(|it| it.since <= call.began.millis && call.began.line <= it.until.line)
        {
            let group = self.group_of(wait.job);
            if wait.due > deadline || self.may_run_alone(wait) {
                held_groups.extend(group);
            } else if group.is_none_or(|group| !held_groups.contains(&group)) {
                available += 1;
            }
        }
        available
    }

    /// Returns whether the job is suspected of a crash, or has its last attempt.
    fn may_run_alone(&self, wait: &Wait<'_>) -> bool {
        let earlier = self
            .history
            .calls_of(wait.job)
            .filter(|call| call.began.line < wait.until.line);
        earlier.filter(|call| call.has_failed_alone()).count() + 1
            >= self.scenario.policy.attempts()
            || self
                .touches(wait.job, wait.until, &[])
                .iter()
                .any(|touch| touch.event.is_fault())
    }
}

fn is_true_for_longer_than(limit: u64, wait: &Range<u64>, condition: impl Fn(u64) -> bool) -> bool {
    let samples = wait.clone().step_by(SAMPLE_MILLIS as usize);
    samples
        .filter(|millis| condition(*millis))
        .nth((limit / SAMPLE_MILLIS) as usize)
        .is_some()
}

fn overlap(first: &Range<u64>, second: &Range<u64>) -> bool {
    first.start <= second.end && second.start <= first.end
}

/// Returns whether a job may still be waiting for a lease to lapse or a connection to return.
fn is_recovering(incident: &Incident, millis: u64) -> bool {
    let follows = |start: u64| (start..start + RECOVERY_MILLIS).contains(&millis);
    incident.event.is_fault() && (follows(incident.began.millis) || follows(incident.ended_millis))
}

fn disables(incident: &Incident, millis: u64) -> bool {
    let is_final = matches!(incident.event, Event::Stop | Event::Kill);
    incident.began.millis <= millis && (is_final || millis < incident.ended_millis)
}

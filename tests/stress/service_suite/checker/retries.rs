//! Follows each job from call to call, and checks its attempts, its delays and its repetitions.

use super::touch::{SETTLING_MILLIS, Touch};
use super::waits::Wait;
use super::{Checker, Rule, Subject};
use crate::service_suite::history::{Call, Moment, Outcome};
use crate::service_suite::scenario::POSTPONEMENT_MILLIS;

/// Jitter changes a delay by up to a tenth.
const MIN_DELAY_PERCENT: u64 = 85;
const MAX_DELAY_PERCENT: u64 = 110;

/// The attempts that a job has used. An event can leave their number open.
#[derive(Default)]
struct Attempts {
    least: usize,
    most: usize,
}

impl<'a> Checker<'a> {
    /// Returns the job's waits: the one for its first call, and one after each call that did not
    /// succeed.
    pub(super) fn check_retries(&mut self, job: u64) -> Vec<Wait<'a>> {
        let history = self.history;
        let calls = Vec::from_iter(history.calls_of(job));
        let end = history.dead_lettered_at(job).unwrap_or(history.latest);
        let mut attempts = Attempts::default();
        let mut waits = Vec::new();
        for index in 0..=calls.len() {
            let previous = calls[..index].last().copied();
            let next = calls.get(index).copied();
            let until = next.map_or(end, |call| call.began);
            let neighbours = Vec::from_iter(previous.into_iter().chain(next));
            let touches = self.touches(job, until, &neighbours);

            let since = previous.map_or(history.sent_at[&job], |call| {
                call.ended_millis_or(until.millis)
            });
            let least_delay =
                self.delay_after(job, previous, attempts.least) * MIN_DELAY_PERCENT / 100;
            let most_delay =
                self.delay_after(job, previous, attempts.most) * MAX_DELAY_PERCENT / 100;
            if !previous.is_some_and(Call::has_succeeded) {
                waits.push(Wait {
                    job,
                    since,
                    earliest: since + least_delay,
                    due: since + most_delay,
                    until,
                    next,
                });
            }
            self.count(job, &mut attempts, previous, &touches);
            if let (Some(previous), Some(next)) = (previous, next) {
                self.check_delay(job, [previous, next], least_delay, touches);
                self.check_attempt_is_left(job, attempts.least, next.began);
            }
        }
        self.check_dead_letter(job, attempts.most);
        self.check_crashes(job, &calls);
        self.check_repeats(job, &calls);
        waits
    }

    /// Returns the delay in milliseconds after a call of a job that had used `attempts` before.
    fn delay_after(&self, job: u64, call: Option<&Call>, attempts: usize) -> u64 {
        match call.and_then(Call::outcome) {
            Some(Outcome::Postponed) => POSTPONEMENT_MILLIS,
            Some(Outcome::RateLimited(millis)) => millis,
            _ if call.is_some_and(Call::has_failed_alone) => self
                .scenario
                .policy
                .delay_millis(attempts + 1, self.blocks_listener(job)),
            // A batch is split at once, and an interrupted job returns at once.
            _ => 0,
        }
    }

    /// Adds what `call` and the events after it have cost. An interruption costs nothing unless a
    /// limit says so.
    fn count(&mut self, job: u64, attempts: &mut Attempts, call: Option<&Call>, touches: &[Touch]) {
        if call.is_some_and(Call::has_failed_alone) {
            attempts.most += 1;
            // The trials of a circuit breaker are free, and an event that can lose a success can
            // lose a failure.
            if !self.scenario.has_circuit_breaker() && !self.allows(Rule::NoRepeat, touches) {
                attempts.least += 1;
            }
        }
        if self.allows(Rule::MaxAttempts, touches) {
            attempts.least = 0;
        }
        while self.use_excuse(Rule::Attempts, Subject::Job(job), touches) {
            attempts.most += 1;
        }
    }

    fn check_delay(
        &mut self,
        job: u64,
        [previous, next]: [&Call; 2],
        least: u64,
        touches: Vec<Touch>,
    ) {
        // A circuit breaker times its own trials, and each copy of a job has its own schedule.
        let may_be_trial = self.scenario.has_circuit_breaker() && previous.has_failed();
        let waited = next
            .began
            .millis
            .saturating_sub(previous.ended_millis_or(next.began.millis));
        if waited >= least
            || may_be_trial
            || self.keeps_place(previous)
            || self.history.copies_of(job) > 1
        {
            return;
        }

        // An instance that has lost the job can go on retrying it, in turns with its successor.
        let subject = if previous.instance == next.instance {
            Subject::Job(job)
        } else {
            Subject::JobInCall(job, next.began.line)
        };
        let description = format!("job {job} waited {waited} ms instead of at least {least}");
        self.report_unless_excused(Rule::Schedule, subject, next.began, touches, &description);
    }

    /// Returns whether a rate limit has left the call's jobs in their place in the queue. They then
    /// wait only for the hold of that instance, which [`Self::check_rate_limits`] checks.
    fn keeps_place(&self, call: &Call) -> bool {
        matches!(call.outcome(), Some(Outcome::RateLimited(_)))
            && call.jobs.iter().any(|job| self.blocks_listener(*job))
    }

    fn check_attempt_is_left(&mut self, job: u64, used: usize, at: Moment) {
        if used >= self.scenario.policy.attempts() * self.history.copies_of(job) {
            self.report(
                Rule::MaxAttempts,
                at,
                &format!("job {job} ran again after {used} failures"),
            );
        }
    }

    fn check_dead_letter(&mut self, job: u64, mut used: usize) {
        let Some(at) = self.history.dead_lettered_at(job) else {
            return;
        };
        if self.scenario.survives_outage {
            let is_in_outage = |call: &&Call| {
                call.has_failed_alone() && call.outcome() == Some(Outcome::FailedInOutage)
            };
            used -= self.history.calls_of(job).filter(is_in_outage).count();
        }
        if used < self.scenario.policy.attempts() {
            let description =
                format!("job {job} was dead-lettered after at most {used} attempts of its own");
            self.report(Rule::Attempts, at, &description);
        }
    }

    /// A broker needs some crashes to find the job that causes them, RabbitMQ 20. It must count
    /// those that follow.
    fn check_crashes(&mut self, job: u64, calls: &[&Call]) {
        let has_crashed = |call: &&&Call| {
            call.outcome() == Some(Outcome::Interrupted) && self.history.was_killed(call.instance)
        };
        let limit = 4 * self.scenario.policy.attempts();
        if let Some(call) = calls.iter().filter(has_crashed).nth(limit) {
            self.report(
                Rule::MaxAttempts,
                call.began,
                &format!("job {job} ran again after {limit} crashes"),
            );
        }
    }

    /// After a rate limit, the instance waits. Its other workers may be past the point where they
    /// would learn of that.
    pub(super) fn check_rate_limits(&mut self) {
        let calls = &self.history.calls;
        let racing_calls = 3 * (self.scenario.workers() - 1);
        for limited in calls {
            let Some(hold) = self.history.rate_limit_of(limited) else {
                continue;
            };
            let (ended, _) = limited.ended.unwrap();
            let until = hold.start + hold.end.saturating_sub(hold.start) * MIN_DELAY_PERCENT / 100;
            let is_early = |call: &&Call| {
                call.instance == limited.instance
                    && ended.line < call.began.line
                    && call.began.millis < until
            };
            let mut early = calls.iter().filter(is_early);
            let late = early
                .clone()
                .find(|call| call.began.millis > hold.start + SETTLING_MILLIS);
            if let Some(call) = early.nth(racing_calls).or(late) {
                let description = format!(
                    "jobs {:?} began despite the rate limit in line {}",
                    call.jobs, ended.line
                );
                self.report(Rule::Schedule, call.began, &description);
            }
        }
    }

    /// Checks the calls of a job, or the runs for one occurrence of the recurring job.
    pub(super) fn check_repeats(&mut self, job: u64, calls: &[&Call]) {
        let repeats = calls.windows(2).filter(|pair| pair[0].has_succeeded());
        for pair in repeats.skip(self.history.copies_of(job) - 1) {
            let at = pair[1].began;
            let touches = self.touches(job, at, pair);
            let description = format!(
                "job {job} ran again after its success from line {}",
                pair[0].began.line
            );
            self.report_unless_excused(
                Rule::NoRepeat,
                Subject::Job(job),
                at,
                touches,
                &description,
            );
        }
    }
}

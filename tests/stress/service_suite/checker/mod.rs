//! Finds the rules that a history breaks. The rules are the same for every broker and every event.
//!
//! A broker's limit excuses a violation only if one of its events has [touched](touch) the job.
//! Each event excuses one violation of a rule for each [`Subject`], so that one crash explains one
//! repetition of a job and not ten.

mod health;
mod pauses;
mod retries;
mod tests;
mod touch;
mod waits;

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use self::touch::Observation;
pub(super) use self::touch::{Exposure, Touch};
use super::history::{Call, History, Moment, Outcome, Status};
use super::promises::{Exception, HiddenWait};
use super::scenario::{Broker, Commit, Scenario};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) enum Rule {
    /// Each job succeeds and its output arrives, or it is dead-lettered.
    NoLoss,
    /// A job is dead-lettered only after its own failures have exhausted its policy.
    Attempts,
    /// A job whose failures have exhausted its policy does not run again.
    MaxAttempts,
    /// A job starts only after the earlier ones of its group. Their effects and outputs have the
    /// same order.
    Order,
    /// Neither a group nor a job runs beside itself.
    NoOverlap,
    /// The recurring job does not run beside itself.
    OneRun,
    /// No more calls run at once or begin in a second than a shared limit allows.
    SharedLimit,
    /// An `Inbox` takes effect once.
    OneEffect,
    /// An output arrives once for each success. With a transaction or an `Inbox`, it arrives once.
    /// If a limit lets the output of an `Inbox` arrive again, the copy has the same key.
    OneOutput,
    /// A dead letter arrives once.
    OneDeadLetter,
    /// A job that has succeeded or is dead-lettered does not run again, and has no second outcome.
    NoRepeat,
    /// If a job is repeated after later jobs of its group, then those jobs are repeated after it.
    NoStaleRepeat,
    /// A listener that is paused or stopped begins no call.
    Pause,
    /// Each retry waits for the delay that the policy gives to its attempt, and a listener waits
    /// for a rate limit.
    Schedule,
    /// Batches fill while jobs are waiting, and keep to their size.
    BatchSize,
    /// A job that is due runs soon, whatever unrelated jobs do.
    Progress,
    /// A listener that has a free worker runs a due job, or names a hold.
    HoldIsNamed,
    /// A hold ends with its cause.
    HoldEnds,
    /// Health is not worse than the guide says. A pause, a limit and standing by leave it `UP`.
    NoFalseAlarm,
    /// Health is not better than the guide says. A listener that cannot receive is not `UP`.
    Health,
}

#[derive(Debug)]
pub(super) struct Violation {
    pub(super) rule: Rule,
    /// The events that have touched the job.
    pub(super) touches: Vec<Touch>,
    /// Whether a limit of the broker allows it.
    pub(super) is_excused: bool,
    pub(super) description: String,
}

/// What a violation concerns.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Job(u64),
    /// The call that began in this line.
    Call(usize),
    /// This job in the call that began in this line.
    JobInCall(u64, usize),
    /// An output of this job that no call explains.
    Output(u64),
    /// The calls, outputs or effects of this group.
    Group(&'static str, u64),
}

pub(super) fn check(broker: Broker, scenario: &Scenario, history: &History) -> Vec<Violation> {
    let mut limits = Exception::limits();
    limits.retain(|limit| limit.covers(broker, scenario));
    let mut hidden_waits = HiddenWait::all();
    hidden_waits.retain(|wait| wait.covers(broker, scenario));

    let mut checker = Checker {
        scenario,
        history,
        limits,
        hidden_waits,
        used_excuses: BTreeSet::new(),
        violations: Vec::new(),
    };
    checker.check_completion();
    checker.check_order_of_calls();
    checker.check_order_of("output", &history.outputs);
    checker.check_overlaps();
    checker.check_rate();
    checker.check_effects();
    checker.check_output_keys();
    let mut waits = Vec::new();
    for &job in history.jobs.keys() {
        waits.extend(checker.check_retries(job));
        checker.check_outputs(job);
    }
    checker.check_rate_limits();
    checker.check_waits(&waits);
    checker.check_batches(&waits);
    checker.check_recurring_job();
    checker.check_dead_letters();
    checker.check_stale_repeats();
    checker.check_pauses();
    checker.check_reports(&waits);
    checker.violations
}

struct Checker<'a> {
    scenario: &'a Scenario,
    history: &'a History,
    /// The limits of this broker and this listener.
    limits: Vec<Exception>,
    hidden_waits: Vec<HiddenWait>,
    /// The line of the event is `None` for a limit that applies once, however many events there
    /// are.
    used_excuses: BTreeSet<(Rule, Subject, Option<usize>)>,
    violations: Vec<Violation>,
}

impl Checker<'_> {
    /// Returns the events that may explain what `calls` did to `job`, or what else has happened to
    /// it.
    fn touches(&self, job: u64, at: Moment, calls: &[&Call]) -> Vec<Touch> {
        let done_millis = match calls.first() {
            Some(call) if call.has_succeeded() => call.ended_millis_or(at.millis),
            _ => at.millis,
        };
        // Nobody records the send of an occurrence of the recurring job.
        let sent_millis = self.history.sent_at.get(&job).copied().unwrap_or(0);
        Observation {
            at,
            calls,
            sent_millis,
            done_millis,
        }
        .touches(self.history)
    }

    fn allows(&self, rule: Rule, touches: &[Touch]) -> bool {
        self.limits
            .iter()
            .any(|limit| touches.iter().any(|touch| limit.excuses(rule, touch)))
    }

    /// Returns whether one of the events still has an excuse for `subject`, and uses it up.
    fn use_excuse(&mut self, rule: Rule, subject: Subject, touches: &[Touch]) -> bool {
        touches.iter().any(|touch| {
            let Some(limit) = self.limits.iter().find(|limit| limit.excuses(rule, touch)) else {
                return false;
            };
            self.used_excuses
                .insert((rule, subject, (!limit.only_once).then_some(touch.line)))
        })
    }

    fn report_unless_excused(
        &mut self,
        rule: Rule,
        subject: Subject,
        at: Moment,
        touches: Vec<Touch>,
        description: &str,
    ) {
        let is_excused = self.use_excuse(rule, subject, &touches);
        let description = format!("line {}: {description}", at.line);
        self.violations.push(Violation {
            rule,
            touches,
            is_excused,
            description,
        });
    }

    fn report(&mut self, rule: Rule, at: Moment, description: &str) {
        self.report_unless_excused(rule, Subject::Call(at.line), at, Vec::new(), description);
    }

    fn report_at_end(&mut self, rule: Rule, description: &str) {
        self.report(rule, self.history.latest, description);
    }

    fn group_of(&self, job: u64) -> Option<u64> {
        if self.scenario.keeps_queue_order {
            Some(0)
        } else {
            self.history.jobs[&job]
        }
    }

    /// Returns whether the whole listener waits for a retry of `job`.
    fn blocks_listener(&self, job: u64) -> bool {
        self.scenario.has_blocking_retries() && self.history.jobs[&job].is_none()
    }

    fn check_completion(&mut self) {
        let unfinished = self.history.unfinished(self.scenario.handler.has_output());
        if !unfinished.is_empty() {
            let count = unfinished.len();
            let first = &unfinished[..count.min(10)];
            self.report_at_end(
                Rule::NoLoss,
                &format!("{count} jobs are lost or stuck, first {first:?}"),
            );
        }
        let Some(stall) = &self.history.stall else {
            return;
        };

        self.report_at_end(
            Rule::Progress,
            &format!("gave up waiting for {}", stall.awaited),
        );
        for (instance, health) in &stall.idle {
            if health.listener == Status::Up {
                self.report_at_end(
                    Rule::Health,
                    &format!("instance {instance} does nothing, and is UP"),
                );
            }
        }
    }

    /// Returns the line from which the next job of the group may begin.
    fn line_that_frees_group(&self, job: u64) -> usize {
        let done = self.history.done_at(job).line;
        if !self.history.dead_letters.contains_key(&job) {
            return done;
        }
        // The client sees a dead letter only some time after its last attempt.
        let calls = Vec::from_iter(self.history.calls_of(job));
        let mut attempts = calls
            .iter()
            .filter(|call| call.has_failed_alone() || call.outcome() == Some(Outcome::Interrupted));
        let last = attempts
            .nth(self.scenario.policy.attempts() - 1)
            .or(calls.last());
        last.map_or(0, |call| call.began.line).min(done)
    }

    fn check_order_of_calls(&mut self) {
        let history = self.history;
        let mut latest = BTreeMap::new();
        for &job in history.jobs.keys() {
            let Some(group) = self.group_of(job) else {
                continue;
            };
            let Some(previous) = latest.insert(group, job) else {
                continue;
            };
            let free_from = self.line_that_frees_group(previous);
            let overtakes = |call: &&Call| {
                let follows_in_batch = call
                    .jobs
                    .iter()
                    .take_while(|it| **it != job)
                    .any(|it| *it == previous);
                call.began.line < free_from && !follows_in_batch
            };
            let Some(call) = history.calls_of(job).find(overtakes) else {
                continue;
            };
            let touches = self.touches(previous, call.began, &[]);
            let description = format!("job {job} overtook job {previous}");
            let subject = Subject::Group("call", group);
            self.report_unless_excused(Rule::Order, subject, call.began, touches, &description);
        }
    }

    /// A group may go back, as in 1, 2, 1, 2. After 1, 2, 1, an old state has replaced a newer one.
    fn check_stale_repeats(&mut self) {
        let history = self.history;
        for &job in history
            .jobs
            .keys()
            .filter(|job| history.copies_of(**job) == 1)
        {
            let Some(group) = self.group_of(job) else {
                continue;
            };
            for repeat in history
                .calls_of(job)
                .skip_while(|call| !call.has_succeeded())
                .skip(1)
            {
                let place = |call: &Call, job| {
                    (call.began.line, call.jobs.iter().position(|it| *it == job))
                };
                let is_overwritten = |later: &u64| {
                    self.group_of(*later) == Some(group)
                        && history.succeeded.contains(later)
                        && history
                            .calls_of(*later)
                            .all(|call| place(call, *later) < place(repeat, job))
                };
                let mut later_jobs = history.jobs.range(job + 1..).map(|(later, _)| *later);
                let Some(later) = later_jobs.find(is_overwritten) else {
                    continue;
                };

                let touches = self.touches(job, repeat.began, &[repeat]);
                let description = format!("job {job} ran again after the last call of job {later}");
                self.report_unless_excused(
                    Rule::NoStaleRepeat,
                    Subject::Job(job),
                    repeat.began,
                    touches,
                    &description,
                );
            }
        }
    }

    /// Checks the first appearance of each job in `jobs`.
    fn check_order_of(&mut self, noun: &'static str, jobs: &[(u64, Moment)]) {
        let mut seen = BTreeSet::new();
        let mut latest = BTreeMap::new();
        for &(job, at) in jobs.iter().filter(|(job, _)| seen.insert(*job)) {
            let Some(group) = self.group_of(job) else {
                continue;
            };
            let previous = latest.insert(group, job).unwrap_or(job);
            if previous > job {
                let touches = self.touches(job, at, &[]);
                let description =
                    format!("the {noun} of job {previous} overtook that of job {job}");
                self.report_unless_excused(
                    Rule::Order,
                    Subject::Group(noun, group),
                    at,
                    touches,
                    &description,
                );
            }
        }
    }

    fn exclude_each_other(&self, first: u64, second: u64) -> bool {
        match self.group_of(first) {
            Some(group) => self.group_of(second) == Some(group),
            None => first == second && self.history.copies_of(first) == 1,
        }
    }

    fn check_overlaps(&mut self) {
        let mut running = Vec::<&Call>::new();
        for call in &self.history.calls {
            running.retain(|other| !other.has_ended_before(call.began.line));
            for other in &running {
                if call.jobs.iter().any(|job| {
                    other
                        .jobs
                        .iter()
                        .any(|it| self.exclude_each_other(*job, *it))
                }) {
                    self.report_overlap(Rule::NoOverlap, other, call);
                }
            }
            running.push(call);
            if self
                .scenario
                .shared_concurrency
                .is_some_and(|limit| running.len() > limit)
            {
                self.report(
                    Rule::SharedLimit,
                    call.began,
                    &format!("{} calls ran at once", running.len()),
                );
            }
        }
    }

    fn report_overlap(&mut self, rule: Rule, running: &Call, call: &Call) {
        let touches = self.touches(running.jobs[0], call.began, &[running, call]);
        let description = format!("jobs {:?} began beside jobs {:?}", call.jobs, running.jobs);
        self.report_unless_excused(
            rule,
            Subject::Call(call.began.line),
            call.began,
            touches,
            &description,
        );
    }

    /// Measures from the sends, because a busy machine can delay the record of one call and not
    /// that of the next.
    fn check_rate(&mut self) {
        /// A slot may be used somewhat late.
        const TOLERANCE_MILLIS: u64 = 250;
        let Some(rate) = self.scenario.shared_rate else {
            return;
        };
        let history = self.history;
        for (first, sent_at) in &history.sent_at {
            let calls = history.calls.iter().filter(|call| call.jobs[0] >= *first);
            let mut starts: Vec<_> = calls
                .map(|call| call.began.millis.saturating_sub(*sent_at))
                .collect();
            starts.sort_unstable();
            for (earlier, millis) in (0_u64..).zip(starts) {
                if earlier * 1_000 / rate > millis + TOLERANCE_MILLIS {
                    let description =
                        format!("over {earlier} calls began within {millis} ms of job {first}");
                    return self.report_at_end(Rule::SharedLimit, &description);
                }
            }
        }
    }

    fn check_effects(&mut self) {
        let history = self.history;
        let Some(effects) = &history.effects else {
            return;
        };
        // An effect has no time of its own, and belongs to the job's last call.
        let time_of = |job| {
            history
                .calls_of(job)
                .last()
                .map_or(history.latest, |call| call.began)
        };
        self.check_order_of(
            "effect",
            &Vec::from_iter(effects.iter().map(|&job| (job, time_of(job)))),
        );
        for &job in history.jobs.keys() {
            let count = effects.iter().filter(|it| **it == job).count();
            let is_missing = count == 0 && history.outputs_of(job).next().is_some();
            if is_missing || count > history.successes_of(job).min(history.copies_of(job)) {
                self.report_at_end(
                    Rule::OneEffect,
                    &format!("job {job} took effect {count} times"),
                );
            }
        }
    }

    fn check_outputs(&mut self, job: u64) {
        let history = self.history;
        let successes = history.successes_of(job);
        let mut done_millis = 0;
        for (number, at) in (1..).zip(history.outputs_of(job)) {
            let is_of_a_call = number <= successes;
            let may_repeat =
                self.scenario.commit() == Commit::Plain || number <= history.copies_of(job);
            if successes == 0 {
                self.report(
                    Rule::OneOutput,
                    at,
                    &format!("job {job} has an output, but no success"),
                );
            } else if !(is_of_a_call && may_repeat) {
                let calls = Vec::from_iter(
                    history
                        .calls_of(job)
                        .filter(|call| call.began.line < at.line),
                );
                let sent_millis = history.sent_at[&job];
                let touches = Observation {
                    at,
                    calls: &calls,
                    sent_millis,
                    done_millis,
                }
                .touches(history);
                let subject = if is_of_a_call {
                    Subject::Job(job)
                } else {
                    Subject::Output(job)
                };
                let description = format!("the output of job {job} arrived {number} times");
                self.report_unless_excused(Rule::OneOutput, subject, at, touches, &description);
            }
            done_millis = at.millis;
        }
    }

    /// No event excuses a copy that the receiver cannot recognise.
    fn check_output_keys(&mut self) {
        if self.scenario.commit() != Commit::Inbox {
            return;
        }
        let history = self.history;
        for (&job, keys) in &history.output_keys {
            let distinct = BTreeSet::from_iter(keys.iter().flatten()).len();
            let missing = keys.iter().filter(|key| key.is_none()).count();
            if distinct + missing > history.copies_of(job) {
                let description = format!("the outputs of job {job} have the keys {keys:?}");
                self.report_at_end(Rule::OneOutput, &description);
            }
        }
    }

    /// Checks that a dead letter is the end of its job.
    fn check_dead_letters(&mut self) {
        let history = self.history;
        for (&job, letters) in &history.dead_letters {
            let Some(&sent_millis) = history.sent_at.get(&job) else {
                self.report(
                    Rule::OneDeadLetter,
                    letters[0],
                    &format!("job {job} was never sent"),
                );
                continue;
            };
            let calls = Vec::from_iter(history.calls_of(job));
            let touches_at = |at, done_millis| {
                Observation {
                    at,
                    calls: &calls,
                    sent_millis,
                    done_millis,
                }
                .touches(history)
            };
            let copies = history.copies_of(job);

            for pair in letters.windows(2).skip(copies - 1) {
                let touches = touches_at(pair[1], pair[0].millis);
                let description = format!("the dead letter of job {job} arrived again");
                self.report_unless_excused(
                    Rule::OneDeadLetter,
                    Subject::Job(job),
                    pair[1],
                    touches,
                    &description,
                );
            }

            let Some(&letter) = letters.get(copies - 1) else {
                continue;
            };
            let (at, description) = match calls.iter().find(|call| call.began.line > letter.line) {
                Some(call) => (
                    call.began,
                    format!("job {job} ran again after its dead letter"),
                ),
                None if calls.last().is_some_and(|call| call.has_succeeded()) => (
                    letter,
                    format!("job {job} was dead-lettered after its success"),
                ),
                None => continue,
            };
            let touches = touches_at(at, history.done_at(job).millis);
            self.report_unless_excused(
                Rule::NoRepeat,
                Subject::Job(job),
                at,
                touches,
                &description,
            );
        }
    }

    fn check_recurring_job(&mut self) {
        let runs = &self.history.runs;
        let mut occurrences = BTreeMap::<u64, Vec<&Call>>::new();
        for (index, run) in runs.iter().enumerate() {
            occurrences.entry(run.jobs[0]).or_default().push(run);
            for running in runs[..index]
                .iter()
                .filter(|it| !it.has_ended_before(run.began.line))
            {
                self.report_overlap(Rule::OneRun, running, run);
            }
        }
        for (occurrence, runs) in occurrences {
            self.check_repeats(occurrence, &runs);
        }
        self.check_waits_of_recurring_job();
    }
}

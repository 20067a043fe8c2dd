//! The promised order, and the four rules for a service at rest in
//! `docs/reference/observability.md`.

use std::time::Duration;

use corriere::Application;
use corriere::listener_container::{Hold, HoldReason};
use corriere::observability::HealthStatus::{self, Degraded, Down, Up};

use super::model::{BACK_PRESSURE_DELAY, Model, REACTION_TIME};
use super::scenario::LISTENER;

pub(super) type Verdict = Result<(), String>;

/// How far a hold's beginning or end may be from its documented time.
const TOLERANCE: Duration = Duration::from_secs(1);
/// How long after its due time a retry is still reported, if another instance has taken it.
const OVERDUE_RETRY: Duration = Duration::from_secs(10);

/// The longest hold during which an instance keeps its messages.
const SHORT_HOLD: Duration = Duration::from_secs(5);
/// No delay, hold or job in a scenario lasts this long.
const LONGEST_WAIT: Duration = Duration::from_mins(6);

/// What an instance says about its listener.
#[derive(Debug)]
pub(super) struct Observation {
    hold: Option<Hold>,
    readiness: HealthStatus,
    /// The problem that the console shows.
    problem: Option<String>,
    /// The value of the metric `corriere_listener_receiving`.
    is_receiving: bool,
}

impl Observation {
    pub(super) async fn of(application: &Application) -> Self {
        let health = application.health().readiness().await;
        let summary = application
            .service()
            .instances()
            .await
            .unwrap()
            .remove(0)
            .listeners
            .remove(0);
        Self {
            hold: application
                .listener_registry()
                .get(LISTENER)
                .unwrap()
                .status()
                .hold,
            readiness: health.components[&format!("listeners.{LISTENER}")].status,
            problem: summary.problem,
            is_receiving: summary.is_receiving,
        }
    }
}

/// Checks that `instance` may start a call for `messages` now.
pub(super) fn check_start(model: &Model, instance: usize, messages: &[usize]) -> Verdict {
    let state = &model.instances[instance];
    // A pause hands the handler the batch that has been gathered so far.
    if state
        .paused_at
        .is_some_and(|since| model.now > since + wait_within_call(model))
    {
        return Err("a call starts during a pause".to_owned());
    }
    if model.now < state.rate_limited_until {
        return Err("a call starts while the listener is rate limited".to_owned());
    }
    if model.now + TOLERANCE < state.next_slot {
        return Err("a call exceeds the rate limit".to_owned());
    }
    if busy_workers(model, instance) >= model.settings.max_workers {
        return Err("a call exceeds the concurrency".to_owned());
    }

    for (position, &id) in messages.iter().enumerate() {
        if model.messages[id].is_finished || is_running(model, id) {
            return Err(format!("message {id} is repeated"));
        }
        let started = model
            .calls
            .iter()
            .flat_map(|call| &call.messages)
            .chain(&messages[..position]);
        for &other in started {
            if must_follow(model, other, id) && !was_in_same_batch(model, other, id) {
                return Err(format!("order: message {other} has overtaken message {id}"));
            }
            if must_follow(model, id, other) && is_running(model, other) {
                return Err(format!(
                    "order: message {id} starts while message {other} runs"
                ));
            }
        }
    }
    Ok(())
}

/// Returns whether every call for the message `later` has also had the message `earlier`.
fn was_in_same_batch(model: &Model, later: usize, earlier: usize) -> bool {
    let mut calls = model
        .calls
        .iter()
        .filter(|call| call.messages.contains(&later))
        .peekable();
    calls.peek().is_some() && calls.all(|call| call.messages.contains(&earlier))
}

fn must_follow(model: &Model, later: usize, earlier: usize) -> bool {
    let group = model.messages[earlier].script.group;
    let has_queue_order =
        model.settings.keeps_queue_order() && (model.settings.is_exclusive || !model.has_competed);
    earlier < later
        && group == model.messages[later].script.group
        && (group.is_some() || (has_queue_order && !model.messages[earlier].may_be_passed))
}

/// Returns how long a gathered batch can wait for the `rate_limit`, as a part of its call.
fn wait_within_call(model: &Model) -> Duration {
    match (model.settings.batch_size, model.settings.rate_interval) {
        (Some(_), Some(_)) => SHORT_HOLD,
        _ => Duration::ZERO,
    }
}

fn is_running(model: &Model, message: usize) -> bool {
    model
        .running_calls()
        .any(|call| !call.is_lost && call.messages.contains(&message))
}

fn busy_workers(model: &Model, instance: usize) -> usize {
    model
        .running_calls()
        .filter(|call| call.instance == instance && !call.is_lost)
        .count()
}

pub(super) fn check_at_rest(model: &Model, instance: usize, seen: &Observation) -> Verdict {
    if model.has_work_to_do() && model.now > model.last_event_at + LONGEST_WAIT {
        return Err(format!("the work has stopped for good\n{seen:?}"));
    }

    let causes = causes(model, instance);
    check_progress(model, instance, seen)
        .and(check_hold(&causes, seen))
        .and(check_health(&causes, seen))
        .and(check_agreement(seen))
        .map_err(|rule| {
            format!(
                "{rule}\ninstance {instance} at {:?}: {seen:?}\n{causes:?}",
                model.now
            )
        })
}

/// A due message runs on a free worker, or the status names a hold.
fn check_progress(model: &Model, instance: usize, seen: &Observation) -> Verdict {
    if seen.hold.is_some() || busy_workers(model, instance) >= model.settings.max_workers {
        return Ok(());
    }
    let state = &model.instances[instance];
    let ends = [
        Some(state.rate_limited_until),
        Some(state.next_slot),
        state.breaker_open_until,
        state.reconnects_at,
    ];
    if ends
        .into_iter()
        .flatten()
        .any(|end| model.now < end + REACTION_TIME)
    {
        return Ok(());
    }

    for (id, message) in model.messages.iter().enumerate() {
        let is_due = !message.is_finished && message.due_at + REACTION_TIME <= model.now;
        if is_due && !is_running(model, id) && !has_documented_wait(model, instance, id) {
            return Err(format!("progress: message {id} waits for no reason"));
        }
    }
    Ok(())
}

/// Returns whether the broker may keep the message `id` from a free worker of `instance`.
fn has_documented_wait(model: &Model, instance: usize, id: usize) -> bool {
    let settings = &model.settings;
    let others = || {
        (0..model.instances.len()).filter(|it| *it != instance && !model.instances[*it].is_stopped)
    };
    let is_any_busy = model.running_calls().any(|call| !call.is_lost);

    // The broker makes a new consumer wait for the retry that an earlier consumer has left.
    let retries = || {
        model
            .messages
            .iter()
            .filter(|it| !it.is_finished)
            .flat_map(|it| &it.blocking_retries)
    };
    let is_inherited = |from| from != instance || settings.max_workers > 1;
    let is_blocking = settings.keeps_queue_order() || settings.non_blocking == Some(false);
    if is_blocking
        && retries().any(|it| is_inherited(it.instance) && model.now < it.due_at + REACTION_TIME)
    {
        return true;
    }
    // The rest of a failed batch stays with its worker, which sees it only by prefetching.
    let was_in_batch = model
        .calls
        .iter()
        .any(|call| call.messages.len() > 1 && call.messages.contains(&id));
    if was_in_batch && is_any_busy && settings.prefetch == Some(0) {
        return true;
    }
    if let Some(group) = model.messages[id].script.group {
        let mut earlier = model.messages[..id]
            .iter()
            .filter(|it| it.script.group == Some(group));
        // Only a worker with room in its prefetch learns that one of its groups waits.
        let is_bound_to_busy_worker = is_any_busy && settings.prefetch != Some(10);
        if is_bound_to_busy_worker || earlier.any(|it| !it.is_finished) {
            return true;
        }
    }
    // A held instance keeps its messages if handing them over would cost its role or their order.
    let is_held = |other| {
        causes(model, other)
            .iter()
            .any(|it| it.reason != Some(HoldReason::Paused))
    };
    if settings.is_exclusive {
        return is_any_busy || others().any(is_held);
    }
    if settings.keeps_queue_order()
        && retries().any(|it| it.instance != instance && is_held(it.instance))
    {
        return true;
    }
    // So does an instance whose hold is about to end.
    let mut hold_ends = others()
        .map(|it| &model.instances[it])
        .map(|it| it.rate_limited_until.max(it.next_slot));
    if hold_ends.any(|end| end <= model.now + SHORT_HOLD && model.now < end + REACTION_TIME) {
        return true;
    }
    // An instance without a free worker keeps what it has prefetched.
    settings.prefetch != Some(0)
        && others().any(|other| busy_workers(model, other) == settings.max_workers)
}

/// A hold lasts as long as its cause.
fn check_hold(causes: &[Cause], seen: &Observation) -> Verdict {
    let Some(hold) = &seen.hold else {
        return match causes
            .iter()
            .filter(|cause| cause.is_certain)
            .find_map(|cause| cause.reason)
        {
            Some(reason) => Err(format!("the hold `{reason}` is missing")),
            None => Ok(()),
        };
    };
    if causes.iter().any(|cause| cause.reason == Some(hold.reason)) {
        return Ok(());
    }
    Err(format!("the hold `{}` has no cause", hold.reason))
}

/// The health is that of the worst cause.
fn check_health(causes: &[Cause], seen: &Observation) -> Verdict {
    let best = causes
        .iter()
        .filter(|cause| cause.is_certain)
        .map(|cause| cause.health)
        .max()
        .unwrap_or(Up);
    let worst = causes.iter().map(|cause| cause.health).max().unwrap_or(Up);
    if (best..=worst).contains(&seen.readiness) {
        return Ok(());
    }
    Err(format!(
        "the health is {:?}, and must be from {best:?} to {worst:?}",
        seen.readiness
    ))
}

/// The status, the health, the console and the metric describe the same condition.
fn check_agreement(seen: &Observation) -> Verdict {
    let reason = seen.hold.as_ref().map(|hold| hold.reason);
    let is_suspended = matches!(
        reason,
        Some(HoldReason::Paused | HoldReason::Disconnected | HoldReason::CircuitBreaker)
    );
    if seen.problem.is_some() != (seen.readiness != Up)
        || (reason == Some(HoldReason::Disconnected)) != (seen.readiness == Down)
        || seen.is_receiving == is_suspended
    {
        return Err("the listener's reports disagree".to_owned());
    }
    Ok(())
}

/// Something that holds a listener back or affects its health.
#[derive(Debug)]
struct Cause {
    reason: Option<HoldReason>,
    health: HealthStatus,
    /// Whether the listener must report the cause. Otherwise it only may, as near the cause's end.
    is_certain: bool,
}

/// Collects the causes that apply at one time.
struct Causes {
    now: Duration,
    found: Vec<Cause>,
}

impl Causes {
    /// Adds a cause that the listener must report from `start` until `end`.
    fn require(
        &mut self,
        reason: Option<HoldReason>,
        health: HealthStatus,
        start: Duration,
        end: Duration,
    ) {
        if start + TOLERANCE <= self.now && self.now + TOLERANCE <= end {
            self.found.push(Cause {
                reason,
                health,
                is_certain: true,
            });
        } else {
            self.allow(reason, health, start, end);
        }
    }

    /// Adds a cause that the listener may report from `start` until `end`.
    fn allow(
        &mut self,
        reason: Option<HoldReason>,
        health: HealthStatus,
        start: Duration,
        end: Duration,
    ) {
        if start <= self.now + TOLERANCE && self.now <= end.saturating_add(TOLERANCE) {
            self.found.push(Cause {
                reason,
                health,
                is_certain: false,
            });
        }
    }
}

/// Applies the guide's table of holds.
fn causes(model: &Model, instance: usize) -> Vec<Cause> {
    let state = &model.instances[instance];
    let threshold = model.settings.stall_threshold;
    let earliest_stall = threshold - wait_within_call(model);
    let mut causes = Causes {
        now: model.now,
        found: Vec::new(),
    };

    let calls = Vec::from_iter(
        model
            .running_calls()
            .filter(|call| call.instance == instance),
    );
    for call in &calls {
        causes.require(None, Degraded, call.started_at + threshold, Duration::MAX);
        causes.allow(
            None,
            Degraded,
            call.started_at + earliest_stall,
            Duration::MAX,
        );
    }
    if let Some(since) = state.paused_at {
        causes.require(Some(HoldReason::Paused), Up, since, Duration::MAX);
        return causes.found;
    }
    if let Some(last) = calls
        .iter()
        .filter(|call| !call.is_lost)
        .nth(model.settings.max_workers - 1)
    {
        causes.require(
            Some(HoldReason::Stalled),
            Degraded,
            last.started_at + threshold,
            Duration::MAX,
        );
        causes.allow(
            Some(HoldReason::Stalled),
            Degraded,
            last.started_at + earliest_stall,
            Duration::MAX,
        );
    }

    if let Some(end) = state.reconnects_at {
        causes.require(Some(HoldReason::Disconnected), Down, Duration::ZERO, end);
        causes.allow(
            Some(HoldReason::Disconnected),
            Down,
            end,
            end + REACTION_TIME,
        );
    }
    if let Some(end) = state.breaker_open_until {
        causes.require(
            Some(HoldReason::CircuitBreaker),
            Degraded,
            Duration::ZERO,
            end,
        );
    }
    causes.require(
        Some(HoldReason::RateLimitReached),
        Up,
        Duration::ZERO,
        state.next_slot,
    );
    causes.require(
        Some(HoldReason::RateLimited),
        Up,
        Duration::ZERO,
        state.rate_limited_until,
    );
    if state.holds_without_success >= 3 {
        let end = state.rate_limited_until + threshold;
        causes.require(Some(HoldReason::RateLimited), Degraded, Duration::ZERO, end);
    }

    if let Some((first, latest)) = state.back_pressure {
        let reason = Some(HoldReason::BackPressure);
        let overdue_at = latest + BACK_PRESSURE_DELAY + OVERDUE_RETRY;
        if calls.iter().any(|call| {
            !call.is_lost && (latest..overdue_at - TOLERANCE).contains(&call.started_at)
        }) {
            causes.require(reason, Degraded, first + threshold, Duration::MAX);
        }
        let end = if calls.is_empty() {
            overdue_at
        } else {
            Duration::MAX
        };
        causes.allow(reason, Up, first, end);
        causes.allow(reason, Degraded, first + threshold, end);
    }
    add_blocking_retries(model, instance, &mut causes);
    causes.found
}

fn add_blocking_retries(model: &Model, instance: usize, causes: &mut Causes) {
    let threshold = model.settings.stall_threshold;
    for (id, message) in model.messages.iter().enumerate() {
        let retries = || {
            message
                .blocking_retries
                .iter()
                .filter(|retry| retry.instance == instance)
        };
        let (Some(first), Some(latest)) = (retries().next(), retries().next_back()) else {
            continue;
        };
        let reason = Some(latest.reason);

        // Later messages also wait during the next attempt.
        let is_retried = model
            .running_calls()
            .any(|it| it.instance == instance && it.messages.contains(&id));
        let end = if is_retried {
            Duration::MAX
        } else {
            latest.due_at + OVERDUE_RETRY
        };
        causes.allow(reason, Up, first.failed_at, end);
        causes.allow(reason, Degraded, first.failed_at + threshold, end);

        if latest.is_certain && !model.has_competed {
            causes.require(reason, Up, latest.failed_at, latest.due_at);
            causes.require(
                reason,
                Degraded,
                latest.failed_at + threshold,
                latest.due_at,
            );
        }
    }
}

//! Finds what holds a listener back.
//!
//! Every hold in the listener's status comes from this module. The log, the health report, the
//! console and the metrics all read their holds from that status. The health report needs no login,
//! so the status names a message only by its id, and never quotes an error of the application.
//!
//! This folder reads the container's `state`, and changes nothing. `watchdog` logs holds and
//! stalled handlers.

pub(super) mod watchdog;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use corriere_core::provider::ConsumerProblem;

use super::ContainerState;
use super::state::Shared;
use super::state::awaited_retries::AwaitedRetry;
use super::state::window::Window;
use super::status::ContainerStatus;
use crate::config::ListenerOptions;
use crate::controls::Controls;
use crate::display;
use crate::hold::{Hold, HoldReason};
use crate::middleware::Pause;

/// How long a send must be unanswered before the status reports back pressure.
///
/// A broker does not notify the client when it applies flow control, so a late answer is the only
/// symptom.
const BLOCKED_SEND_THRESHOLD: Duration = Duration::from_secs(1);
/// How long a healthy listener may wait for the broker to answer a request.
///
/// This limit is needed because a provider reports its problems only to open consumers, and a
/// waiting worker may have no consumer.
const MAX_ANSWER_TIME: Duration = Duration::from_secs(10);

const FULL_OF_RETRIES: &str = "messages that wait for a retry have filled the provider's window, so healthy ones wait \
    behind them; repair what fails, or lower `redelivery.maximum_redeliveries` or its delays, or let those without a \
    group wait in a data source (`store_retries`)";

/// Returns a snapshot of the container's state and counters.
pub(super) fn status(shared: &Shared) -> ContainerStatus {
    let state = shared.lifecycle.state();
    let summary = shared.workers.pool().summary();
    let mut windows = shared.workers.pool().windows();
    let mut status = ContainerStatus {
        state,
        workers: summary.workers,
        busy: windows
            .iter()
            .filter(|(_, window)| window.is_busy())
            .count(),
        subscribed: summary.subscribed,
        handled: shared.statistics.counters.handled.load(Ordering::Relaxed),
        failed: shared.statistics.counters.failed.load(Ordering::Relaxed),
        panicked: shared.statistics.counters.panicked.load(Ordering::Relaxed),
        connection_error: shared.connection_error(state),
        stalled: windows
            .iter()
            .filter(|(_, window)| is_stalled(window, shared))
            .count(),
        hold: None,
        stuck: shared.statistics.losses.problem(),
    };

    if state == ContainerState::Paused {
        status.hold = Some(
            shared
                .lifecycle
                .pause()
                .unwrap_or_else(|| Hold::new(HoldReason::Paused, "paused")),
        );
    }
    if state != ContainerState::Running {
        return status;
    }

    windows.retain(|(worker, _)| !shared.workers.pool().is_replaced(*worker));
    let windows = Vec::from_iter(windows.into_iter().map(|(_, window)| window));
    match windows.iter().find_map(|window| window.problem()) {
        Some(ConsumerProblem::Down(reason) | ConsumerProblem::Suspended(reason)) => {
            status
                .connection_error
                .get_or_insert_with(|| reason.to_string());
        }
        Some(ConsumerProblem::Degraded(reason)) => {
            status.stuck = Some(with_failing_group(&reason, shared));
        }
        None => {}
    }
    if shared.connector.is_unresponsive() {
        let silence = || "the broker does not answer on the listener's connection".to_owned();
        status.connection_error.get_or_insert_with(silence);
    }
    if status.subscribed == 0
        && shared.workers.pool().longest_wait_for_a_consumer() >= MAX_ANSWER_TIME
    {
        let silence = || {
            format!("the broker has not opened the listener's consumer within {MAX_ANSWER_TIME:?}")
        };
        status.connection_error.get_or_insert_with(silence);
    }
    status.stuck = status
        .stuck
        .or_else(|| shared.chain().stored_retries.as_ref()?.problem())
        .or_else(|| shared.chain().key_store.as_ref()?.problem());

    let holds = holds(shared, &status, &windows);
    status.hold = holds
        .iter()
        .find(|hold| hold.is_fault)
        .or(holds.first())
        .cloned();
    status
}

fn is_stalled(window: &Window, shared: &Shared) -> bool {
    let threshold = shared.settings.options.stall_threshold;
    window
        .activities()
        .iter()
        .any(|it| it.started_at.elapsed() >= threshold)
}

/// Returns everything that holds back a running listener, with causes before their consequences.
fn holds(shared: &Shared, status: &ContainerStatus, windows: &[Arc<Window>]) -> Vec<Hold> {
    let settings = &shared.settings;
    let chain = shared.chain();
    let mut holds = Vec::new();

    if let Some(error) = &status.connection_error {
        holds.push(Hold::new(HoldReason::Disconnected, error).into_fault());
    } else if shared.connector.is_connecting() {
        holds.push(Hold::new(HoldReason::Disconnected, "connecting").into_fault());
    } else if !shared.connector.is_established() {
        holds.push(Hold::new(HoldReason::Disconnected, "subscribing").into_fault());
    }

    holds.extend(chain.rate_limited.hold(settings.options.stall_threshold));

    let unanswered = windows
        .iter()
        .map(|window| window.time_unanswered())
        .max()
        .unwrap_or_default();
    if unanswered >= BLOCKED_SEND_THRESHOLD || windows.iter().any(|window| window.is_resending()) {
        let mut description =
            "the broker has not accepted a send, a commit or an acknowledgement of the listener; \
            a destination may be full, or the broker silent"
                .to_owned();
        if let Some(destination) = &settings.send_to {
            description += &format!(" (`send_to` is `{destination}`)");
        }
        let is_fault = unanswered >= MAX_ANSWER_TIME || status.stalled > 0;
        holds.push(Hold {
            is_fault,
            ..Hold::new(HoldReason::BackPressure, description)
        });
    }

    if let Some(pause) = chain.pause(&settings.clock) {
        holds.push(hold_of_pause(pause, &settings.options).ending_at(pause.until, &settings.clock));
    }

    let running = windows
        .iter()
        .flat_map(|window| window.activities())
        .map(|it| it.delivery);
    holds.extend(shared.partial_sends.hold(&Vec::from_iter(running)));
    holds.extend(
        shared
            .awaited_retries
            .oldest()
            .map(|retry| hold_of_retry(&retry, shared)),
    );
    if windows.iter().any(|window| window.is_full_of_retries()) {
        holds.push(
            Hold::new(
                HoldReason::RetryWindowFull,
                with_failing_group(FULL_OF_RETRIES, shared),
            )
            .into_fault(),
        );
    }

    // Unlike `status.stalled`, this count omits the workers that have been replaced and are only
    // finishing their last handler call.
    let stalled = windows
        .iter()
        .filter(|window| is_stalled(window, shared))
        .count();
    if stalled >= shared.workers.pool().concurrency().upper() {
        holds.push(
            Hold::new(
                HoldReason::Stalled,
                "every handler has exceeded `stall_threshold`",
            )
            .into_fault(),
        );
    }

    let awaited_limit = settings
        .controls
        .as_deref()
        .and_then(Controls::awaited_limit);
    holds.extend(awaited_limit.map(|reason| hold_of_limit(reason, &settings.options)));

    if windows.iter().any(|window| window.is_isolating()) {
        let description = "a message that may have crashed a process must run alone, so other \
            messages wait for the running handlers";
        holds.push(Hold {
            is_fault: status.stalled > 0,
            ..Hold::new(HoldReason::CrashSuspect, description)
        });
    }

    holds
}

fn hold_of_pause(pause: Pause, options: &ListenerOptions) -> Hold {
    match pause.fault {
        Some(fault) => Hold::new(pause.reason, fault).into_fault(),
        None => hold_of_limit(pause.reason, options),
    }
}

fn hold_of_limit(reason: HoldReason, options: &ListenerOptions) -> Hold {
    let description = match (reason, options.rate_limit, options.shared_concurrency) {
        (HoldReason::RateLimitReached, Some(limit), _) => format!(
            "the listener has reached its `rate_limit` of {} in {}{}",
            limit.messages,
            display::duration(limit.per),
            if limit.shared {
                ", for all instances together"
            } else {
                ""
            }
        ),
        (HoldReason::SharedConcurrency, _, Some(limit)) => {
            format!("the service has reached the listener's `shared_concurrency` of {limit}")
        }
        _ => "middleware has paused the listener".to_owned(),
    };
    Hold::new(reason, description)
}

fn hold_of_retry(retry: &AwaitedRetry, shared: &Shared) -> Hold {
    let message_id = &retry.message_id;
    let is_fault = retry.since.elapsed() >= shared.settings.options.stall_threshold;
    let (reason, description) = if retry.is_back_pressure {
        (
            HoldReason::BackPressure,
            format!(
                "message {message_id} waits, without using up attempts, because a destination is \
                 full or a resource is unavailable; see the log for the error"
            ),
        )
    } else if is_fault {
        (
            HoldReason::BlockingRetry,
            format!(
                "the retries of message {message_id} have held up later messages for longer than `stall_threshold`; to \
                 let them pass, send messages with a group, raise `concurrency`, or set `redelivery.non_blocking = true` \
                 or `redelivery = \"patient\"`"
            ),
        )
    } else {
        (
            HoldReason::BlockingRetry,
            format!(
                "later messages wait for the retry of message {message_id}; see the log for the \
                 error"
            ),
        )
    };

    let hold = Hold {
        is_fault,
        ..Hold::new(reason, description)
    };
    match retry.due_at {
        Some(due_at) => hold.ending_at(due_at, &shared.settings.clock),
        None => hold,
    }
}

/// Extends the text `problem` with the id of the message that has failed most often, among the
/// waiting retries that hold back a group.
fn with_failing_group(problem: &str, shared: &Shared) -> String {
    let retries = shared.statistics.recorder.retries().into_iter();
    match retries
        .filter(|retry| retry.group.is_some())
        .filter_map(|retry| Some((retry.attempt, retry.message_id?)))
        .max()
    {
        Some((attempt, id)) => {
            format!(
                "{problem}; message {id} has failed most often (attempt {attempt}), and holds back \
                 its key or group; see the log or the console"
            )
        }
        None => problem.to_owned(),
    }
}

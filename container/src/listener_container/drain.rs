//! Shuts a listener container down gracefully by waiting for its running handlers.
//!
//! A message whose handler is interrupted by the stop has not failed, so it should not lose an
//! attempt. Simply closing the session would use up an attempt. The container therefore requeues
//! the message first, and then closes the session.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::Connection;
use corriere_core::client::OwnedSession;
use corriere_core::internal::{ConnectionFactoryInternals, DeliveryInternals};
use futures_util::future::join_all;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::settle::report::{notify, report_abandoned};
use super::state::Shared;
use super::state::lifecycle::Cutoff;
use super::state::window::Activity;
use super::{AbandonedInvocation, ContainerState, DeliveryOutcome, DeliveryReport, StopReport};
use crate::listener::AckMode;
use crate::listener::current::ContainerId;
use crate::settlement::interrupted;

/// Timeout for each cleanup step (aborting tasks, releasing messages, closing), in case the broker
/// is unresponsive.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time for finishing a backlog, which keeps the deadline from overflowing.
const MAX_BACKLOG_TIME: Duration = Duration::from_hours(24);

/// Stops receiving and spawns a task that completes the shutdown. Idempotent.
pub(super) fn begin(shared: &Arc<Shared>) {
    begin_within(shared, Duration::MAX);
}

fn begin_within(shared: &Arc<Shared>, limit: Duration) {
    let timeout = shared.settings.shutdown_timeout.min(limit);
    if shared.lifecycle.begin_stop(cutoff(shared, timeout)) {
        shared.runtime().spawn(drain(Arc::clone(shared), timeout));
    }
}

/// Returns the cutoff for a stop that begins now, or `None` if the broker keeps the backlog.
fn cutoff(shared: &Shared, timeout: Duration) -> Option<Cutoff> {
    let settings = &shared.settings;
    if !settings.loses_backlog_at_stop() {
        return None;
    }

    // No handler may run in an application whose startup has failed. A handler that stops its own
    // listener expects to be the last call.
    let has_started = settings
        .started
        .as_ref()
        .is_none_or(CancellationToken::is_cancelled);
    let may_call = has_started && ContainerId::current() != Some(shared.id);
    Some(Cutoff {
        time: settings.clock.now(),
        deadline: may_call.then(|| Instant::now() + timeout.min(MAX_BACKLOG_TIME)),
    })
}

/// Warns that a listener stops before it has finished a backlog that ends with it.
pub(super) fn warn_about_unhandled(shared: &Shared, at_least: usize) {
    tracing::warn!(
        listener = shared.listener.id,
        topic = shared.settings.destination.name(),
        at_least,
        "stopping with unhandled messages, which only a durable subscription would keep"
    );
}

/// Stops the container permanently. Idempotent.
pub(super) fn close(shared: &Arc<Shared>) {
    close_within(shared, Duration::MAX);
}

/// Like [`close`], but `limit` caps the shutdown timeout.
pub(super) fn close_within(shared: &Arc<Shared>, limit: Duration) {
    shared.lifecycle.close();
    begin_within(shared, limit);
    if shared.lifecycle.state() == ContainerState::Stopped {
        shared.drop_beans_if_closed();
    }
}

/// Keeps the session of an exiting worker open if the application may still be processing the
/// session's messages.
pub(super) fn leave_session(shared: &Shared, session: &OwnedSession) {
    if shared.settings.acknowledge == AckMode::Manual && shared.lifecycle.is_stopping() {
        shared
            .lifecycle
            .manual_sessions
            .lock()
            .push(session.clone());
    }
}

/// Simulates a process crash: aborts handlers without releasing their messages or notifying the
/// observer. The returned future completes the cleanup.
pub(super) fn kill(shared: &Arc<Shared>) -> impl Future<Output = ()> + use<> {
    shared.lifecycle.close();
    shared.lifecycle.stored_retry_task.lock().take();
    shared.lifecycle.abort();
    for task in shared.workers.pool().tasks() {
        task.abort();
    }

    let shared = Arc::clone(shared);
    async move {
        // A handler that blocks or never yields cannot be aborted.
        let _ = tokio::time::timeout(STEP_TIMEOUT, wait_for_workers(&shared)).await;
        shared.lifecycle.manual_sessions.lock().clear();
        drop(shared.connector.take());
        finish(&shared, StopReport::default());
    }
}

async fn drain(shared: Arc<Shared>, timeout: Duration) {
    let began = Instant::now();
    let idle = wait_for_workers(&shared);
    // Use real time, so that shutdown completes even with a manual test clock.
    let in_time = tokio::time::timeout(timeout, idle).await.is_ok();
    let abandoned = if in_time {
        Vec::new()
    } else {
        abandon(&shared).await
    };
    for abandoned in &abandoned {
        tracing::warn!("{abandoned}");
    }
    let unhandled = abandoned.len() + shared.non_blocking_retries.clear();
    if unhandled > 0 && shared.lifecycle.cutoff().is_some() {
        warn_about_unhandled(&shared, unhandled);
    }

    let time_left = timeout.saturating_sub(began.elapsed()).max(STEP_TIMEOUT);
    let close_limit = if shared.settings.factory.profile().closes_slowly {
        time_left
    } else {
        STEP_TIMEOUT
    };
    tokio::join!(
        close_connection(&shared, close_limit),
        record_stored_retries(&shared, time_left)
    );

    finish(
        &shared,
        StopReport {
            deferred: false,
            abandoned,
        },
    );
}

/// Waits until the outcomes of the last stored retries are recorded in the data source. If the wait
/// times out, the lease on those retries expires.
async fn record_stored_retries(shared: &Shared, limit: Duration) {
    let task = shared.lifecycle.stored_retry_task.lock().take();
    if let Some(task) = task {
        _ = tokio::time::timeout(limit, task).await;
    }
    shared.pending_retries.withdraw_stored();
}

fn finish(shared: &Shared, report: StopReport) {
    shared
        .lifecycle
        .finish(report, || shared.drop_beans_if_closed());
}

async fn wait_for_workers(shared: &Shared) {
    shared
        .workers
        .wait_for(|summary| summary.workers == 0)
        .await;
}

/// Aborts the handlers that exceeded the shutdown timeout, then releases their messages for
/// redelivery.
async fn abandon(shared: &Arc<Shared>) -> Vec<AbandonedInvocation> {
    let windows = shared.workers.pool().windows();
    for task in shared.workers.pool().tasks() {
        task.abort();
    }
    let workers_stopped = tokio::time::timeout(STEP_TIMEOUT, wait_for_workers(shared));
    // Workers that outlast the timeout are reported below.
    let _ = workers_stopped.await;

    let mut tasks = Vec::new();
    for (worker, window) in windows {
        // An aborted worker normally gives up its unsettled messages itself. It cannot do that
        // while its handler blocks the thread, so do it here.
        let entries = window.abandon();
        report_abandoned(shared, &entries);
        for activity in window.take_abandoned() {
            let shared = Arc::clone(shared);
            let session = window.session.clone();
            tasks.push(tokio::spawn(async move {
                release_abandoned(&shared, worker, &session, &activity).await
            }));
        }
    }

    let mut abandoned = Vec::with_capacity(tasks.len());
    for task in tasks {
        // Joining cannot fail, because the tasks that release the messages neither panic nor get
        // aborted.
        abandoned.extend(task.await.ok());
    }
    abandoned
}

/// Requeues the unsettled messages of a worker whose handler exceeded the shutdown timeout.
async fn release_abandoned(
    shared: &Shared,
    worker: u64,
    session: &OwnedSession,
    invocation: &Activity,
) -> AbandonedInvocation {
    let reason = if invocation.has_succeeded {
        "the reply or commit was not confirmed before the shutdown timeout"
    } else {
        "handler did not finish before the shutdown timeout"
    };
    let still_running = invocation
        .thread
        .as_ref()
        .is_some_and(|thread| thread.is_running())
        || shared.workers.pool().contains(worker);
    let running_for = invocation.started_at.elapsed();

    let was_settled = invocation.delivery.is_settled();
    let outcome = if was_settled && invocation.has_succeeded {
        // The aborted worker has either requeued the message or submitted its commit, but the
        // broker has not confirmed that request.
        DeliveryOutcome::Unsettled
    } else {
        match tokio::time::timeout(STEP_TIMEOUT, session.recover(interrupted())).await {
            // If a commit is still in flight, its outcome is unknown.
            Ok(Ok(())) if was_settled => DeliveryOutcome::FailedAfterSettling,
            Ok(Ok(())) => DeliveryOutcome::Redelivered,
            Ok(Err(_)) | Err(_) => DeliveryOutcome::Unsettled,
        }
    };

    let headers = invocation.delivery.headers();
    let display_id = headers
        .jms_message_id()
        .unwrap_or_else(|| "a message without an id".to_owned());
    #[cfg(feature = "metrics")]
    shared
        .statistics
        .metrics
        .record(outcome, false, invocation.started_at.elapsed());
    notify(
        shared,
        &DeliveryReport {
            listener: shared.listener.id,
            message_id: headers.message_id.clone(),
            preserved_id: headers.preserved_id.clone(),
            delivery_count: invocation.delivery.delivery_count(),
            outcome,
            failure: Some(reason.to_owned()),
            panicked: false,
            elapsed: invocation.started_at.elapsed(),
        },
    );

    AbandonedInvocation {
        listener: shared.listener.id.to_owned(),
        message_id: display_id,
        running_for,
        still_running,
        outcome,
    }
}

/// Closes the connection, but waits at most `limit` because a stuck blocking handler can delay the
/// close. After the timeout, the close continues in the background.
async fn close_connection(shared: &Shared, limit: Duration) {
    let sessions = std::mem::take(&mut *shared.lifecycle.manual_sessions.lock());
    let connections = shared.connector.take();
    if connections.is_empty() {
        return;
    }

    let closing = tokio::spawn(async move {
        // `recover` fails only if the session or its connection has ended. In that case, the
        // messages have already returned to the broker.
        join_all(
            sessions
                .iter()
                .map(|session| session.recover(interrupted())),
        )
        .await;
        let closed = join_all(connections.iter().map(Connection::close)).await;
        closed.into_iter().collect::<Result<(), _>>()
    });

    let listener = shared.listener.id;
    match tokio::time::timeout(limit, closing).await {
        Ok(Ok(Err(error))) => tracing::warn!(listener, %error, "failed to close connection"),
        Err(_) => tracing::warn!(
            listener,
            ?limit,
            "the connection has not closed in time; finished messages may run again"
        ),
        Ok(_) => {}
    }
}

//! Tracks whether a container runs, and coordinates its stop.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere_core::client::OwnedSession;
use corriere_core::{Message, Timestamp};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::hold::Hold;
use crate::listener::Shutdown;
use crate::listener_container::{ContainerState, StopReport};

/// The end of the backlog of a stopping listener whose subscription is not durable. Nobody would
/// get that backlog later, so the listener finishes it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cutoff {
    /// When the stop began.
    pub(crate) time: Timestamp,
    /// The end of the shutdown timeout, or `None` if the listener must start no further call.
    pub(crate) deadline: Option<Instant>,
}

impl Cutoff {
    /// Returns whether `message` was published before the stop. A message without a timestamp
    /// counts as such.
    pub(crate) fn includes(self, message: &Message) -> bool {
        message.headers().timestamp <= self.time
    }
}

/// The state of a container, and the signals and tasks that must last until the container has
/// stopped.
#[derive(Debug)]
pub(crate) struct Lifecycle {
    state: watch::Sender<ContainerState>,
    /// The pause that was set through the `Service`. The pause also applies when a stopped
    /// container starts.
    pause: Mutex<Option<Hold>>,
    /// The channel that publishes the `StopReport` when the container has stopped. A restart
    /// creates a new channel instead of resetting this one, so that tasks still waiting for the
    /// previous report receive it.
    report: Mutex<watch::Sender<Option<StopReport>>>,
    /// Tells the handlers that the container is stopping. A restart replaces it.
    shutdown: Mutex<Shutdown>,
    /// The cutoff of the latest stop, if the listener's backlog ends with it.
    cutoff: Mutex<Option<Cutoff>>,
    /// Whether the container has been stopped permanently and cannot be restarted.
    is_closed: AtomicBool,
    /// The task that hands due stored retries to the workers, while the container runs.
    pub(crate) stored_retry_task: Mutex<Option<AbortOnDropHandle<()>>>,
    /// The sessions of stopped `manual` workers. The application can acknowledge their messages
    /// until the connection closes.
    pub(crate) manual_sessions: Mutex<Vec<OwnedSession>>,
}

impl Lifecycle {
    /// Creates the state of a stopped container.
    pub(super) fn new(pause: Option<Hold>) -> Self {
        Self {
            state: watch::Sender::new(ContainerState::Stopped),
            pause: Mutex::new(pause),
            report: Mutex::new(watch::Sender::new(Some(StopReport::default()))),
            shutdown: Mutex::default(),
            cutoff: Mutex::default(),
            is_closed: AtomicBool::new(false),
            stored_retry_task: Mutex::default(),
            manual_sessions: Mutex::default(),
        }
    }

    pub(crate) fn state(&self) -> ContainerState {
        *self.state.borrow()
    }

    /// Returns a receiver that sees each change of the state, and each call of
    /// [`Self::wake_workers`].
    pub(crate) fn subscribe(&self) -> watch::Receiver<ContainerState> {
        self.state.subscribe()
    }

    /// Makes the workers read the pool's size, the holds and the pending retries again.
    pub(crate) fn wake_workers(&self) {
        self.state.send_modify(|_| {});
    }

    /// Lets `change` modify the state. `change` returns whether it has modified the state, and this
    /// method returns that result.
    pub(crate) fn change_state(&self, change: impl FnOnce(&mut ContainerState) -> bool) -> bool {
        self.state.send_if_modified(change)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        matches!(
            self.state(),
            ContainerState::Stopping | ContainerState::Stopped
        )
    }

    pub(crate) fn pause(&self) -> Option<Hold> {
        self.pause.lock().clone()
    }

    pub(crate) fn set_pause(&self, pause: Option<Hold>) {
        *self.pause.lock() = pause;
    }

    /// Returns the signal that tells the handlers to stop. Each restart of the container creates a
    /// new signal.
    pub(crate) fn shutdown(&self) -> Shutdown {
        self.shutdown.lock().clone()
    }

    /// Returns a receiver for the container's next stop report, or for its latest report if the
    /// container has already stopped.
    pub(crate) fn stop_report(&self) -> watch::Receiver<Option<StopReport>> {
        self.report.lock().subscribe()
    }

    /// Starts the container if it is stopped and has not been closed permanently. Returns whether
    /// the container was started.
    pub(crate) fn start(&self) -> bool {
        self.state.send_if_modified(|state| {
            let can_start = *state == ContainerState::Stopped && !self.is_closed();
            if can_start {
                *self.report.lock() = watch::Sender::new(None);
                *self.shutdown.lock() = Shutdown::default();
                *self.cutoff.lock() = None;
                let is_paused = self.pause.lock().is_some();
                *state = if is_paused {
                    ContainerState::Paused
                } else {
                    ContainerState::Running
                };
            }
            can_start
        })
    }

    /// Tells the workers and the handlers to stop. Returns `false` if they have been told before.
    pub(crate) fn begin_stop(&self, cutoff: Option<Cutoff>) -> bool {
        let has_begun = self.state.send_if_modified(|state| match state {
            ContainerState::Running | ContainerState::Paused => {
                *self.cutoff.lock() = cutoff;
                if *state == ContainerState::Paused {
                    self.leave_backlog();
                }
                *state = ContainerState::Stopping;
                true
            }
            ContainerState::Stopping | ContainerState::Stopped => false,
        });

        if has_begun {
            self.shutdown().request();
        }
        has_begun
    }

    pub(crate) fn cutoff(&self) -> Option<Cutoff> {
        *self.cutoff.lock()
    }

    /// Makes a stopping listener start no further call for its backlog.
    pub(crate) fn leave_backlog(&self) {
        if let Some(cutoff) = &mut *self.cutoff.lock() {
            cutoff.deadline = None;
        }
    }

    /// Enters the state `Stopping` without telling the handlers, as in a crash.
    pub(crate) fn abort(&self) {
        self.state.send_replace(ContainerState::Stopping);
    }

    /// Marks the container as stopped. `clean_up` runs after the state has changed, and before
    /// anybody gets the `report`.
    pub(crate) fn finish(&self, report: StopReport, clean_up: impl FnOnce()) {
        // Take the channel first, because a restart replaces it as soon as the state changes.
        let channel = self.report.lock().clone();
        self.state.send_replace(ContainerState::Stopped);
        clean_up();
        channel.send_replace(Some(report));
    }

    /// Prevents any further start.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    /// Waits until shutdown begins.
    pub(crate) async fn wait_for_stop(&self) {
        let mut state = self.state.subscribe();
        // The watch sender is owned by `self`, so the channel cannot close during this wait.
        let _ = state
            .wait_for(|state| matches!(state, ContainerState::Stopping | ContainerState::Stopped))
            .await;
    }

    /// Waits until the container has been paused or stopping for `duration` of real time.
    pub(crate) async fn wait_for_suspension(&self, duration: Duration) {
        let mut state = self.state.subscribe();
        loop {
            // The watch sender is owned by `self`, so the channel cannot close during these waits.
            let _ = state
                .wait_for(|state| *state != ContainerState::Running)
                .await;
            let resumed = state.wait_for(|state| *state == ContainerState::Running);
            if tokio::time::timeout(duration, resumed).await.is_err() {
                return;
            }
        }
    }
}

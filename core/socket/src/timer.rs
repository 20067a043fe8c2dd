//! Timers for deadlines that move with every frame.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// A timer that is cheap to postpone: it touches the runtime's timer wheel only when it fires
/// early.
#[derive(Debug, Default)]
pub(super) struct Timer(Option<Pin<Box<Sleep>>>);

impl Timer {
    /// Waits for the earliest of `alarms` and returns its label. Never completes if there is none.
    pub(super) fn poll_earliest<T>(
        &mut self,
        cx: &mut Context<'_>,
        alarms: [Option<(Instant, T)>; 3],
    ) -> Poll<T> {
        let Some((at, label)) = alarms.into_iter().flatten().min_by_key(|(at, _)| *at) else {
            self.0 = None;
            return Poll::Pending;
        };
        let sleep = self.0.get_or_insert_with(|| Box::pin(sleep_until(at)));
        if at < sleep.deadline() {
            sleep.as_mut().reset(at);
        }
        loop {
            ready!(sleep.as_mut().poll(cx));
            if sleep.deadline() >= at {
                return Poll::Ready(label);
            }
            sleep.as_mut().reset(at);
        }
    }
}

/// Returns an alarm for `delay` after `since`, or `None` if a peer has asked for a delay that
/// overflows.
pub(super) fn alarm<T>(since: Instant, delay: Duration, label: T) -> Option<(Instant, T)> {
    Some((since.checked_add(delay)?, label))
}

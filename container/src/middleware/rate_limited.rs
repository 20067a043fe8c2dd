//! Holds back a listener whose handler has returned [`ListenerError::rate_limited`].
//!
//! The period in which the listener starts no new messages is called a *hold*.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use corriere_core::internal::ClockInternals;
use corriere_core::{Clock, Timestamp};
use parking_lot::Mutex;

use super::layer::{Middleware, Next, Pause};
use crate::hold::{Hold, HoldReason};
use crate::internal::ListenerErrorInternals;
use crate::listener::{Invocation, ListenerError, Outcome};

/// The maximum length of a hold. The delay often comes from another service, whose mistake must not
/// stop the listener for hours.
const MAX_HOLD: Duration = Duration::from_mins(5);
/// The listener's health is degraded after this many holds with no successful call in between.
const FAULT_THRESHOLD_HOLDS: u32 = 3;

/// The hold that all workers of a listener share.
#[derive(Debug)]
pub(crate) struct RateLimited {
    clock: Clock,
    /// Whether `latest` has a value. Workers read this flag for each message, to avoid taking the
    /// lock.
    is_set: AtomicBool,
    latest: Mutex<Option<LatestHold>>,
}

#[derive(Debug, Default)]
struct LatestHold {
    /// The end of the hold, in steady time.
    until: Timestamp,
    /// The name of the refused message or batch, such as ``message `ID:1` ``.
    refused: String,
    holds_without_success: u32,
}

impl Default for RateLimited {
    fn default() -> Self {
        Self::new(Clock::system())
    }
}

impl RateLimited {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            clock,
            is_set: AtomicBool::new(false),
            latest: Mutex::default(),
        }
    }

    /// Returns whether a hold may be active, without taking the lock. If the result is `false`,
    /// there is definitely no hold.
    #[inline]
    pub(crate) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Relaxed)
    }

    /// Holds the listener back for `delay` from now, unless it is already held for longer.
    /// Returns the time until the hold ends.
    pub(crate) fn begin(&self, delay: Duration, refused: &str) -> Duration {
        let now = self.clock.steady();
        let mut latest = self.latest.lock();
        let hold = latest.get_or_insert_default();

        // A handler that was already running can report a rate limit during the current hold. Do
        // not count that report as another hold.
        if hold.until <= now {
            hold.holds_without_success = hold.holds_without_success.saturating_add(1);
        }

        hold.until = hold.until.max(now.saturating_add(delay.min(MAX_HOLD)));
        refused.clone_into(&mut hold.refused);
        self.is_set.store(true, Ordering::Relaxed);
        hold.until.since(now)
    }

    /// Ends the hold. Returns `true` if there was a hold, in which case the caller must wake the
    /// workers.
    pub(crate) fn end(&self) -> bool {
        let mut latest = self.latest.lock();
        self.is_set.store(false, Ordering::Relaxed);
        latest.take().is_some()
    }

    /// Records that a handler call has succeeded, or has given up its message for a reason other
    /// than a rate limit.
    ///
    /// A call that was already running when the hold began does not end the hold.
    #[inline]
    pub(crate) fn on_progress(&self) {
        if !self.is_set() {
            return;
        }
        let mut latest = self.latest.lock();
        match &mut *latest {
            Some(hold) if self.clock.steady() < hold.until => hold.holds_without_success = 1,
            _ => {
                *latest = None;
                self.is_set.store(false, Ordering::Relaxed);
            }
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        self.outlasts(Duration::ZERO)
    }

    /// Returns whether the hold will still be active after `duration`.
    pub(crate) fn outlasts(&self, duration: Duration) -> bool {
        self.pause()
            .is_some_and(|pause| self.clock.steady().saturating_add(duration) < pause.until)
    }

    /// Describes the current hold, if any.
    ///
    /// Repeated holds are still reported as a fault for `grace` after the latest hold has ended.
    /// Otherwise, the listener's health would flap whenever the handler is called between two
    /// holds.
    pub(crate) fn hold(&self, grace: Duration) -> Option<Hold> {
        let moment = self.clock.moment();
        let latest = self.latest.lock();
        let LatestHold {
            until,
            refused,
            holds_without_success: holds,
        } = latest.as_ref()?;

        let hold = if *holds >= FAULT_THRESHOLD_HOLDS && moment.steady < until.saturating_add(grace)
        {
            let description = format!(
                "the handler was rate limited {holds} times without a success; see the log for \
                 the error of {refused}"
            );
            Hold::new(HoldReason::RateLimited, description).into_fault()
        } else if moment.steady < *until {
            Hold::new(
                HoldReason::RateLimited,
                format!("the handler is rate limited; see the log for the error of {refused}"),
            )
        } else {
            return None;
        };

        Some(hold.ending_at(*until, &self.clock))
    }
}

/// Releases the messages that reach this middleware during a hold.
///
/// A worker took these messages before the hold began. They have since been waiting for a limit or
/// for the rest of their batch.
#[async_trait]
impl Middleware for RateLimited {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        if self.is_active() {
            return Outcome::Failed(
                ListenerError::redeliver("another call was rate limited").into_interruption(),
            );
        }
        next.run(invocation).await
    }

    fn pause(&self) -> Option<Pause> {
        if !self.is_set() {
            return None;
        }
        Some(Pause::until(self.latest.lock().as_ref()?.until).because_of(HoldReason::RateLimited))
    }
}

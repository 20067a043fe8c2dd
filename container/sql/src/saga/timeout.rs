//! The names and the due times of a saga's timeouts.

use std::fmt;
use std::marker::PhantomData;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use corriere_core::Timestamp;

/// Identifies a `#[timeout]` method of the saga `S`. `P` is the type of the method's payload.
///
/// Each timeout method gets a constant of this type. For example, the constant for the method
/// `overdue` is `Self::OVERDUE`.
pub struct SagaTimeout<S, P = ()> {
    pub(super) method: &'static str,
    types: PhantomData<fn(P) -> S>,
}

impl<S, P> SagaTimeout<S, P> {
    #[doc(hidden)]
    #[must_use]
    pub const fn new(method: &'static str) -> Self {
        Self {
            method,
            types: PhantomData,
        }
    }
}

// Derived implementations would require the same traits of `S` and `P`.
impl<S, P> Copy for SagaTimeout<S, P> {}

impl<S, P> Clone for SagaTimeout<S, P> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<S, P> fmt::Debug for SagaTimeout<S, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SagaTimeout").field(&self.method).finish()
    }
}

/// Selects the payload of a `#[timeout]` method whose first argument has this type.
pub trait TimeoutArgument<const IS_PAYLOAD: bool> {
    /// The type of the payload, or `()` if the argument is something else.
    type Payload;
}

impl<T> TimeoutArgument<true> for T {
    type Payload = T;
}

impl<T> TimeoutArgument<false> for T {
    type Payload = ();
}

/// The time at which a timeout is due, with millisecond precision.
///
/// You can pass a `Duration` or a `SystemTime` to the methods that take a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Deadline {
    /// The timeout is due this long after the saga began to process the current message.
    After(Duration),
    /// The timeout is due at this time on the application's clock. If the time has already passed,
    /// the timeout is due immediately.
    At(SystemTime),
}

impl Deadline {
    pub(super) fn resolve(self, now: Timestamp) -> Timestamp {
        match self {
            Self::After(delay) => now.saturating_add(delay),
            Self::At(time) => {
                Timestamp(0).saturating_add(time.duration_since(UNIX_EPOCH).unwrap_or_default())
            }
        }
    }
}

impl From<Duration> for Deadline {
    fn from(delay: Duration) -> Self {
        Self::After(delay)
    }
}

impl From<SystemTime> for Deadline {
    fn from(time: SystemTime) -> Self {
        Self::At(time)
    }
}

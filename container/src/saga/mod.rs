//! Sagas: listeners that share the stored state of one business process.
//!
//! `#[corriere::saga]` generates one listener per method. Each call is a [`SagaCall`], which is an inbox transaction
//! that also locks the instance.

mod call;
#[cfg(feature = "admin")]
mod managed;
mod state;

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::Message;
use corriere_templates::{Carries, ConversionError, DestinationRef, MessageConverter};
use serde::Serialize;

pub use self::call::SagaCall;
#[cfg(feature = "admin")]
pub(crate) use self::managed::managed_sagas;
#[cfg(feature = "testing")]
pub(crate) use self::state::read_state;
pub use self::state::{JsonState, SagaState, StartOutput, current_state, upgrade_state};
pub use crate::listener::saga_context::{SagaMethod, SagaRole};

/// The actions of a saga's method. They take effect together with the new state when the method
/// succeeds, and not at all if it fails.
///
/// A method receives it as the argument `saga: &mut Saga<Self>`. `#[corriere::saga]` has an example.
pub struct Saga<S> {
    key: String,
    converter: Arc<dyn MessageConverter>,
    sends: Vec<(DestinationRef, Result<Message, ConversionError>)>,
    /// The timeouts to set, or to cancel if the delay is `None`, in the order of the calls.
    timeouts: Vec<(&'static SagaMethod, Option<Duration>)>,
    is_completed: bool,
    state: PhantomData<fn() -> S>,
}

impl<S> Saga<S> {
    /// Returns the key of this instance. A key of more than 255 bytes is replaced by its hash.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Sends `value` with the listener's converter. If the value cannot be converted or the destination is unknown,
    /// the method's message is dead-lettered.
    ///
    /// To set headers or a delay, use a `Bean<JmsTemplate>` argument instead. Its sends join the same transaction.
    pub fn send<T: Serialize + ?Sized>(&mut self, destination: impl Carries<T>, value: &T) {
        self.sends.push((destination.into(), self.converter.encode(value)));
    }

    /// Calls a `#[timeout]` method once, after `delay`. Setting a pending timeout again restarts it.
    pub fn timeout(&mut self, timeout: SagaTimeout<S>, delay: Duration) {
        self.timeouts.push((timeout.method, Some(delay)));
    }

    /// Cancels a timeout. Its method is not called, even if the timeout is already due.
    pub fn cancel_timeout(&mut self, timeout: SagaTimeout<S>) {
        self.timeouts.push((timeout.method, None));
    }

    /// Ends this instance and cancels its timeouts. Only `after_completion` methods receive its later messages.
    pub fn complete(&mut self) {
        self.is_completed = true;
    }
}

impl<S> fmt::Debug for Saga<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Saga").field("key", &self.key).finish_non_exhaustive()
    }
}

/// The name of a `#[timeout]` method of the saga `S`. The method `overdue` has the constant `Self::OVERDUE`.
pub struct SagaTimeout<S> {
    method: &'static SagaMethod,
    state: PhantomData<fn() -> S>,
}

impl<S> SagaTimeout<S> {
    #[doc(hidden)]
    #[must_use]
    pub const fn new(method: &'static SagaMethod) -> Self {
        Self { method, state: PhantomData }
    }
}

// Derived implementations would require the same traits of `S`.
impl<S> Copy for SagaTimeout<S> {}

impl<S> Clone for SagaTimeout<S> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<S> fmt::Debug for SagaTimeout<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SagaTimeout").field(&self.method.name).finish()
    }
}

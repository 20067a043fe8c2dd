//! Sagas: listeners that share the stored state of one business process.
//!
//! In this module, an *instance* is one run of the business process, such as one order, and not a
//! running copy of the service. Each instance is identified by a key. A *step* is the transaction
//! in which an instance processes one message.
//!
//! This module takes part in the calls of a saga's listeners. It accesses the saga tables only
//! through `store`, and sends messages through the outbox.
//!
//! `#[corriere::saga]` generates one listener per destination. Each call is a [`SagaCall`], which
//! is an inbox transaction that also locks the instance.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `layer`, `context` | Join each handler call as a participant |
//! | `call`, `admission` | Lock the instance, and choose the method or hold the message |
//! | `failure` | Takes over a failed message, and counts its attempts |
//! | `readiness`, `catch_up` | Hold the timeouts back until the saga's listeners have processed their backlogs |
//! | `store` | The tables, and the task that sends due messages |

mod admission;
mod call;
mod catch_up;
mod context;
mod failure;
mod input;
mod layer;
mod reader;
mod readiness;
mod state;
mod store;
mod timeout;
mod unknown_fields;

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use corriere_core::{Message, Timestamp};
use corriere_templates::{
    Carries, ConversionError, DestinationRef, MessageConverter, SendSettings, send_option_methods,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::admission::{SagaRole, SagaRoute};
pub use self::call::SagaCall;
pub(crate) use self::context::forget_instance;
pub use self::input::SagaInput;
pub(crate) use self::layer::SagaLayer;
pub use self::reader::{SagaError, SagaSnapshot, Sagas};
pub(crate) use self::readiness::{assume_caught_up, watch_inputs};
pub use self::state::{JsonState, SagaState, StartOutput, current_state, upgrade_state};
#[cfg(feature = "postgres")]
pub(crate) use self::store::SCHEMA;
pub use self::store::{
    Event, EventKind, InstanceCount, InstanceSummary, MAX_QUEUED_MESSAGES, OperationError, Place,
    Queued, SagaInstance, SagaRecord, SagaStep, SagaStore, Status,
};
pub use self::timeout::{Deadline, SagaTimeout, TimeoutArgument};

/// Lets a saga's method send messages, set timeouts and complete the saga's instance.
///
/// These actions do not take effect immediately. If the method succeeds, they are committed
/// together with the new state. If the method fails, they are discarded.
///
/// A method receives this type as the argument `saga: &mut Saga<Self>`. See `#[corriere::saga]` for
/// an example.
pub struct Saga<S> {
    key: String,
    converter: Arc<dyn MessageConverter>,
    sends: Vec<PendingSend>,
    /// The changes to the timeouts by method, in the order of the calls.
    timeouts: Vec<(&'static str, TimeoutChange)>,
    now: Timestamp,
    is_completed: bool,
    state: PhantomData<fn() -> S>,
}

struct PendingSend {
    destination: DestinationRef,
    message: Result<Message, ConversionError>,
    settings: SendSettings<'static>,
}

enum TimeoutChange {
    Set {
        due_at: Timestamp,
        json: serde_json::Result<String>,
    },
    Cancel,
}

impl<S: SagaState> Saga<S> {
    /// Returns the key that identifies this instance of the saga.
    ///
    /// The key is a `String` unless the saga sets `key_type`. A key of more than 255 bytes is
    /// replaced by its hash.
    #[must_use]
    pub fn key(&self) -> S::Key {
        self.key
            .parse()
            .unwrap_or_else(|_| unreachable!("the key was parsed before the method was called"))
    }
}

impl<S> Saga<S> {
    /// Returns the time at which the saga began to process the current message, according to the
    /// application's clock.
    #[must_use]
    pub fn now(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.now.0)
    }

    /// Sends `value` to `destination` if the saga's method succeeds.
    ///
    /// The listener's converter turns the value into a message. If the value cannot be converted or
    /// the destination is unknown, the message that the method is handling is dead-lettered.
    pub fn send<T: Serialize + ?Sized>(&mut self, destination: impl Carries<T>, value: &T) {
        self.to(destination).send(value);
    }

    /// Returns a builder for a [send](Self::send) with options.
    ///
    /// The builder has the same options as a template, for example
    /// `saga.to(REMINDERS).delay(secs(60)).send(&reminder)`.
    pub fn to<D: Into<DestinationRef>>(&mut self, destination: D) -> SagaSend<'_, S, D> {
        SagaSend {
            saga: self,
            destination,
            settings: SendSettings::default(),
        }
    }

    /// Schedules one call of a `#[timeout]` method, after a `Duration` or at a `SystemTime`.
    ///
    /// If the same timeout is already pending, the new timeout replaces it. The timeout's message
    /// inherits the properties, the correlation id and the reply destination of the current
    /// message.
    ///
    /// Do not set a timeout in an instance that an earlier message has already completed. Doing so
    /// dead-letters the current message.
    pub fn timeout(&mut self, timeout: SagaTimeout<S>, when: impl Into<Deadline>) {
        self.timeout_with(timeout, when, &());
    }

    /// Sets a [timeout](Self::timeout) whose method receives `payload`.
    ///
    /// The payload is stored as JSON. If that JSON cannot be deserialized again, the current
    /// message is dead-lettered.
    pub fn timeout_with<P: Serialize + DeserializeOwned>(
        &mut self,
        timeout: SagaTimeout<S, P>,
        when: impl Into<Deadline>,
        payload: &P,
    ) {
        let json = serde_json::to_string(payload).and_then(|json| {
            serde_json::from_str::<P>(&json)?;
            Ok(json)
        });
        self.timeouts.push((
            timeout.method,
            TimeoutChange::Set {
                due_at: when.into().resolve(self.now),
                json,
            },
        ));
    }

    /// Cancels a timeout. Its method is not called, even if the timeout is already due.
    pub fn cancel_timeout<P>(&mut self, timeout: SagaTimeout<S, P>) {
        self.timeouts.push((timeout.method, TimeoutChange::Cancel));
    }

    /// Ends this instance and cancels its timeouts.
    ///
    /// A later message for the instance is dead-lettered, except in these cases:
    ///
    /// - The method for that message has the option `after_completion`, `restart_completed` or
    ///   `ignore_late`.
    /// - There is a `#[missing]` method for that message.
    pub fn complete(&mut self) {
        self.is_completed = true;
    }
}

impl<S> fmt::Debug for Saga<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Saga")
            .field("key", &self.key)
            .finish_non_exhaustive()
    }
}

/// A builder for one send of a saga, created by [`Saga::to`].
#[derive(Debug)]
#[must_use = "nothing is sent until `send` is called"]
pub struct SagaSend<'a, S, D> {
    saga: &'a mut Saga<S>,
    destination: D,
    settings: SendSettings<'static>,
}

impl<S, D> SagaSend<'_, S, D> {
    send_option_methods!('static);

    /// Sends `value` in the same way as [`Saga::send`].
    ///
    /// If an option is invalid, the message that the saga's method is handling is dead-lettered.
    pub fn send<T: Serialize + ?Sized>(self, value: &T)
    where
        D: Carries<T>,
    {
        let Self {
            saga,
            destination,
            settings,
        } = self;
        let message = saga.converter.encode(value);
        saga.sends.push(PendingSend {
            destination: destination.into(),
            message,
            settings,
        });
    }
}

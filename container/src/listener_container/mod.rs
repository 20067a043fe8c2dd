//! Listener containers, the counterpart of Spring's `DefaultMessageListenerContainer`.
//!
//! A [`ListenerContainer`] has one connection and a pool of workers. Each worker has its own
//! session and consumer. For each delivery, a worker calls the handler. The worker's
//! [settlement machine](crate::settlement) then decides whether to acknowledge, retry or
//! dead-letter the message, and the worker's `settler` carries out that decision.
//!
//! The container acknowledges a message only after the handler has succeeded or has asked for the
//! message to be discarded. Messages are acknowledged individually, even in `client` and `manual`
//! mode.
//!
//! Each part in this table uses only the parts below it, except that `container` starts the
//! workers:
//!
//! | Part | Purpose |
//! | --- | --- |
//! | `worker` | Receives messages, and calls the handler |
//! | `container`, `registry`, `inspection` | The handles that applications and the console hold |
//! | `drain`, `stored_retry_poller`, `holds` | Background tasks that stop the container, claim stored retries, and watch for holds and stalled handlers |
//! | `settle` | Sends a handler's outputs, acknowledges, and reports the outcome |
//! | `state` | The state that all the parts above share |
//! | `connection`, `retries` | The connections to the broker, and the messages that wait for a retry outside the broker |
//! | `settings`, `status`, `failure`, `observer`, `error` | Plain data |

mod connection;
pub(crate) mod container;
mod dead_letter_queues;
mod drain;
mod error;
mod failure;
mod holds;
pub mod inspection;
mod observer;
mod registry;
mod retries;
mod settings;
mod settle;
mod state;
mod status;
mod stored_retry_poller;
mod worker;

pub use container::ListenerContainer;
pub use error::ContainerError;
pub use observer::{DeliveryObserver, DeliveryReport, SlowListener};
pub(crate) use registry::{ContainerSet, WeakContainerSet};
pub use settings::ContainerSettings;
pub(crate) use status::Condition;
pub use status::{AbandonedInvocation, ContainerState, ContainerStatus, StopReport};
pub(crate) use worker::retry::Retry;

pub use crate::hold::{Hold, HoldReason};
pub use crate::settlement::DeliveryOutcome;

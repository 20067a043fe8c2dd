//! Listener containers, the counterpart of Spring's `DefaultMessageListenerContainer`.
//!
//! A [`ListenerContainer`] has one connection and a pool of workers. Each worker has its own session and
//! consumer. For each delivery, a worker calls the handler. Its [settlement machine](crate::settlement) decides
//! what follows, and its `settler` carries that out.
//!
//! The container acknowledges a message only after the handler has succeeded or has asked for the message to
//! be discarded. Messages are acknowledged individually, even in `client` and `manual` mode.

mod attempt;
mod batcher;
mod chain;
mod connection_source;
mod connector;
mod container;
mod dispatch;
mod drain;
mod due_retries;
mod error;
mod failure;
mod holds;
#[doc(hidden)]
pub mod inspection;
mod lanes;
mod long_waits;
mod loopback;
mod loss;
mod loss_record;
#[cfg(feature = "metrics")]
mod metrics;
mod observer;
mod offers;
mod pool;
mod recorder;
mod registry;
mod reply;
mod report;
mod retry;
mod settings;
mod settler;
mod shared;
mod span;
mod status;
mod watchdog;
mod window;
mod worker;

pub use container::{ListenerContainer, Suspend};
pub use error::ContainerError;
pub use observer::{DeliveryObserver, DeliveryReport, SlowListener};
pub(crate) use registry::{ContainerSet, WeakContainerSet};
pub(crate) use retry::Retry;
pub use settings::ContainerSettings;
pub use status::{AbandonedInvocation, ContainerState, ContainerStatus, StopReport};

pub use crate::hold::{Hold, HoldReason};
pub use crate::settlement::DeliveryOutcome;

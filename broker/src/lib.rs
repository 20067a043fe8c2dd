//! Corriere's message broker.
//!
//! The delivery logic is a state machine that does no I/O. [`Broker`] connects that state machine to a clock,
//! a message store and client connections, and implements the provider SPI.

mod admin;
mod broker;
mod config;
#[doc(hidden)]
pub mod fs;
mod internal;
pub mod journal;
#[doc(hidden)]
pub mod machine;
mod operation_counts;
mod policy;
mod producers;
mod runtime;
mod schedule_guard;
mod spill;
mod stats;
mod status;
pub mod store;
mod subscriptions;
mod validation;
mod vm;

pub use admin::{PendingMessage, QueueCursor, QueueError, QueueHandle, all};
pub use broker::{Broker, StartError};
pub use config::BrokerConfig;
pub use operation_counts::OperationCounts;
pub use policy::{DeadLetterStrategy, DestinationLimits, DestinationPolicy, FullPolicy};
pub use schedule_guard::ScheduleGuard;
pub use stats::DestinationStats;
pub use status::{
    BranchState, BranchStatus, BrokerStatus, ConnectionStatus, ConsumerStatus, DestinationStatus,
    MessageState, Resolution, WaitReason,
};
pub use subscriptions::DurableSubscription;
pub use validation::InvalidSetting;

//! Corriere's message broker.
//!
//! The delivery logic is a state machine that does no I/O. [`Broker`] connects that state machine to a clock,
//! a message store and client connections, and implements the provider SPI.

mod admin;
mod broker;
mod config;
mod forwarding;
mod internal;
#[doc(hidden)]
pub mod machine;
mod policy;
mod runtime;
mod schedule_guard;
mod validation;
mod vm;

pub use admin::operation_counts::OperationCounts;
pub use admin::stats::DestinationStats;
pub use admin::status::{
    BranchState, BranchStatus, BrokerStatus, ConnectionStatus, ConsumerStatus, DestinationStatus,
    MessageState, Resolution, WaitReason,
};
pub use admin::subscriptions::DurableSubscription;
pub use admin::{PendingMessage, QueueCursor, QueueError, QueueHandle, all};
pub use broker::{Broker, StartError};
pub use config::BrokerConfig;
pub use forwarding::ForwardRule;
pub use policy::{DeadLetterStrategy, DestinationLimits, DestinationPolicy, FullPolicy};
pub use schedule_guard::ScheduleGuard;
pub use validation::InvalidSetting;

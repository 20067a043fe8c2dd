//! Corriere's message broker.
//!
//! The delivery logic is a state machine that does no I/O. [`Broker`] connects that state machine
//! to a clock, a message store and client connections, and implements the provider SPI.

mod admin;
mod broker;
mod config;
mod forwarding;
#[doc(hidden)]
pub mod internal;
#[doc(hidden)]
pub mod machine;
mod policy;
mod reserved_names;
mod routing;
mod runtime;
mod schedule_guard;
mod status;
mod validation;
mod vm;

pub use admin::{PendingMessage, QueueAdmin, QueueCursor, QueueError, all};
pub use broker::{Broker, StartError};
pub use config::BrokerConfig;
pub use forwarding::ForwardRule;
pub use policy::{DeadLetterStrategy, DestinationLimits, DestinationPolicy, FullPolicy};
pub use schedule_guard::ScheduleGuard;
pub use status::operation_counts::OperationCounts;
pub use status::stats::DestinationStats;
pub use status::subscriptions::DurableSubscription;
pub use status::traffic::{FilterStatus, MessageCounter, RetainedStatus, Sender};
pub use status::{
    BranchState, BranchStatus, BrokerStatus, ConnectionStatus, ConsumerStatus, DestinationStatus,
    MessageState, Resolution, WaitReason,
};
pub use validation::InvalidSetting;

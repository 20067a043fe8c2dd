//! The API for operators, which shows the instances of a service, pauses its listeners, and lists
//! and changes its messages.
//!
//! This folder reaches listeners only through their containers, brokers only through the client
//! API, and databases only through traits. The modules in each row use only those in the rows
//! below.
//!
//! | Modules | Responsibility |
//! | --- | --- |
//! | `lifecycle`, `gauges` | Start and stop with the application, and publish the counts as metrics |
//! | `handles`, `selection`, `action`, `schedules`, `tracked` | Provide the methods that a user calls |
//! | `missing` | Finds the tracked messages that have left their queue |
//! | `presence` | Shows through the broker that an instance without its data source is alive |
//! | `history` | Searches the recorded attempts, and follows a message to its outputs |
//! | `criteria`, `components` | Find the messages of a selection across all sources |
//! | `dead_letters` | Reads and retries dead letters |
//! | `messages` | Finds the queues, and the sources of the messages in the other states |
//! | `instances` | Exchanges pauses, summaries and orders with the other instances |
//! | `source`, `condition`, `query_locks`, `model`, `error` | Define the filtering, paging, timeout and error type that all sources share |

mod action;
mod components;
pub mod condition;
mod criteria;
pub mod dead_letters;
mod error;
mod free_text;
#[cfg(feature = "metrics")]
mod gauges;
pub(crate) mod handles;
pub(crate) mod history;
mod instances;
mod lifecycle;
pub mod messages;
mod missing;
pub(crate) mod model;
mod presence;
mod query_locks;
mod schedules;
pub(crate) mod selection;
pub mod source;
pub(crate) mod tracked;

pub use self::action::Action;
pub use self::criteria::Matches;
pub use self::dead_letters::{CauseGroup, Causes, Edit};
pub use self::error::ServiceError;
pub(crate) use self::error::needs_job_tables;
pub use self::handles::{ListenerHandle, QueueHandle, Service};
pub use self::history::{Attempt, Coverage, Gap, History, HistoryPage, Timeline, TimelineEntry};
pub use self::instances::{
    ActionSummary, Instance, ListenerSummary, RecentError, RunningMessage, instance_name,
};
pub(crate) use self::lifecycle::{Membership, RunningService};
pub(crate) use self::messages::LocalBroker;
pub use self::messages::QueueSummary;
pub use self::model::{Count, Operation, Page, Progress, QueuedMessage, State};
pub use self::selection::Selection;
pub use self::source::Backend;
pub use self::tracked::TrackedHandle;

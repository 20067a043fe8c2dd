//! The one API for operators: it shows the instances of a service, pauses its listeners, and lists and changes its messages.
//!
//! This folder reaches listeners only through their containers, brokers only through the client API, and databases only through
//! traits. The modules in each row use only those in the rows below.
//!
//! | Modules | Responsibility |
//! | --- | --- |
//! | `lifecycle`, `gauges` | Start and stop with the application, and publish the counts as metrics |
//! | `handles`, `selection`, `action` | What a user calls |
//! | `criteria`, `components` | Find the messages of a selection, in whichever sources |
//! | `dead_letters` | The sources of the dead messages, and the retry |
//! | `messages` | The queues, and the sources of the other states |
//! | `instances` | The pauses, summaries and orders that the instances exchange |
//! | `source`, `condition`, `query_locks`, `model`, `error` | One predicate, one page, one time limit and one error |

mod action;
mod components;
pub mod condition;
mod criteria;
pub mod dead_letters;
mod error;
#[cfg(feature = "metrics")]
mod gauges;
pub(crate) mod handles;
mod instances;
mod lifecycle;
pub mod messages;
pub(crate) mod model;
mod query_locks;
pub(crate) mod selection;
pub mod source;

pub use self::action::Action;
pub use self::criteria::Matches;
pub use self::dead_letters::{CauseGroup, Causes, Edit};
pub use self::error::ServiceError;
pub use self::handles::{ListenerHandle, QueueHandle, Service};
pub use self::instances::{
    ActionSummary, Instance, ListenerSummary, RecentError, RunningMessage, instance_name,
};
pub(crate) use self::lifecycle::{Membership, RunningService};
pub use self::messages::QueueSummary;
pub use self::model::{Count, Operation, Page, Progress, QueuedMessage, State};
pub use self::selection::Selection;
pub use self::source::Backend;

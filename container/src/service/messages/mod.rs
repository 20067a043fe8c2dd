//! Finds the queues of an application, and the sources of their messages in each state but dead.
//!
//! | Source | Has |
//! | --- | --- |
//! | Those of a [`Catalog`] | Everything, on PostgreSQL |
//! | `browsed` | What any client of a broker can see: the messages that it can browse, and the scheduled ones |
//! | `stored` | The retries that wait in a data source |
//! | `in_memory` | The retries that wait in an instance |

pub(super) mod blockers;
mod browsed;
mod in_memory;
mod queues;
mod stored;
mod summary;

pub(super) use self::queues::Queues;
pub use self::summary::{Catalog, CatalogProvider, QueueSummary};

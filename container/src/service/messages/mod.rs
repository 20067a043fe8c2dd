//! Finds the queues of an application, and the sources of their messages in every state except
//! `Dead`.
//!
//! This folder may use the brokers' client API, the listeners' containers and `instances`, but not
//! `dead_letters`. It reaches a database only through traits such as `Catalog` and `RetryStore`.
//!
//! | Source | Messages |
//! | --- | --- |
//! | The sources of a [`Catalog`] | All messages on PostgreSQL |
//! | `browsed` | What any client of a broker can see: the messages that it can browse, and the scheduled ones |
//! | `embedded` | The waiting and the retrying messages of a broker in this process |
//! | `embedded_schedule` | The scheduled messages of a broker in this process |
//! | `stored` | The retries that wait in a data source |
//! | `in_memory` | The retries that wait in an instance |
//!
//! `queues` finds the queues of the listeners and of the catalogs. `without_listener` finds the
//! other backlogs of the application's embedded broker.

pub(super) mod blockers;
mod browsed;
mod embedded;
mod embedded_schedule;
mod in_memory;
mod queues;
mod shared_ids;
mod stored;
pub(crate) mod summary;
mod without_listener;

pub(super) use self::queues::QueueFinder;
#[cfg(feature = "metrics")]
pub(super) use self::queues::subscription_of;
pub use self::summary::{Catalog, CatalogProvider, QueueSummary};
pub(crate) use self::without_listener::LocalBroker;

//! Runs the broker inside an application, from the `[broker]` table in [`config`].
//!
//! The crate registers itself with the container as an extension, so linking it is enough. It opens
//! the store, starts the broker, and then the acceptors, the admin API and the bridges. They stop
//! in reverse order.

#[cfg_attr(not(feature = "openwire"), path = "no_acceptors.rs")]
mod acceptors;
#[cfg(feature = "admin")]
mod admin;
#[cfg(feature = "openwire")]
mod bind_error;
#[cfg(any(feature = "discovery", all(feature = "metrics", feature = "bridge")))]
mod bridge_totals;
#[cfg(feature = "bridge")]
mod bridges;
mod check;
mod cluster;
pub mod config;
#[cfg(feature = "sql")]
mod data_sources;
#[cfg(feature = "sql")]
mod database;
mod default_store;
#[cfg(feature = "discovery")]
mod discovery;
mod embedded;
mod error;
mod extension;
mod health;
#[cfg(feature = "openwire")]
mod listen_url;
#[cfg(feature = "metrics")]
mod metrics;
#[cfg(feature = "openwire")]
mod network;
#[cfg(feature = "openwire")]
mod reload;
mod settings;
mod standby;
#[cfg(test)]
mod tests;

pub use cluster::{Cluster, MemberError, MemberState};
#[cfg(feature = "openwire")]
pub use corriere_broker_net::BindError;
// The acceptor that every broker with a listen address has. Its crate registers it.
#[cfg(feature = "openwire")]
use corriere_broker_openwire as _;
#[cfg(feature = "sql")]
pub use corriere_broker_sql_store::SqlStoreError;
pub use error::BrokerError;
pub use extension::BrokerAccess;
pub use settings::{broker_settings, journal_options};

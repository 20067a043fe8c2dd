//! The subcommands of the `corriere` program.

pub(crate) mod backup;
pub(crate) mod broker;
#[cfg(feature = "replication")]
pub(crate) mod cluster;
pub(crate) mod destinations;
mod drain;
pub(crate) mod export;
pub(crate) mod messages;
pub(crate) mod migrate;
pub(crate) mod operations;
pub(crate) mod perf;
pub(crate) mod resources;
pub(crate) mod scheduled;
pub(crate) mod status;
pub(crate) mod store;
pub(crate) mod transactions;
pub(crate) mod user;

/// The error for a command that only partially succeeded. The program exits with code 1.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Incomplete(String);

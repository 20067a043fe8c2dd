//! End-to-end tests of the `corriere` program.

#![cfg(unix)]
#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod backup;
#[cfg(feature = "replication")]
mod cluster;
mod commands;
mod drain;
mod encodings;
mod migrate;
mod mqtt;
mod rescue;
mod server;
mod store;
mod support;
mod transactions;

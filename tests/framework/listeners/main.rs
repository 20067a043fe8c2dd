//! Listener container tests against the embedded broker.

#![allow(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

mod release_barrier;
mod support;

mod acknowledgement;
mod all_modes;
mod batches;
mod broker_errors;
mod control;
mod error_handlers;
mod failures;
mod header_names;
mod in_progress;
mod middleware;
mod observability;
mod pipeline;
mod prefetch;
mod reconnect;
mod replies;
mod scaling;
mod selection;
mod shutdown;
mod topics;

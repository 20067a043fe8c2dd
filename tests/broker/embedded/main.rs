//! Tests of the embedded broker over `vm:` connections.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod backlogs;
mod conformance;
mod duplicate_ids;
mod effects;
mod events;
mod executor;
mod lifecycle;
#[cfg(unix)]
mod pipes;
mod scheduling;
mod store;
mod support;

//! Tests under load, cancellation and faults at random times.
//!
//! The directory `budgets` is a separate binary, because it counts the allocations of the whole
//! process.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod chaos;
mod endurance;
#[cfg(unix)]
mod order_service;
#[cfg(unix)]
mod service_suite;

//! Tests of what the journal keeps across restarts, crashes and disk failures.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod crash;
mod durability;

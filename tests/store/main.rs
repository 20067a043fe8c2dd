//! Tests of what the message stores keep across restarts, crashes and disk failures.

#![allow(clippy::unwrap_used, reason = "a panic in a test helper fails the test")]

mod conformance;
mod crash;
mod durability;

//! Tests of the acceptors, with clients that speak each protocol directly.
//!
//! `hostile_input.rs` is a separate binary, because it measures the memory of the whole process.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod acceptors;
#[cfg(target_os = "linux")]
mod amqp_encoding;
mod mqtt;
mod openwire;
#[cfg(target_os = "linux")]
mod soak;

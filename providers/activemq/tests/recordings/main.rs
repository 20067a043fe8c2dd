//! Tests that frames recorded from ActiveMQ decode correctly and re-encode to the same bytes.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod conversation;
mod expected;
mod expected_messages;
mod files;
mod structures;

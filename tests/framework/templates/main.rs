//! Tests for `JmsTemplate` against the embedded broker.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers fail by panicking, but clippy does not recognise them as test code"
)]

mod cancellation;
mod concurrency;
mod conversion;
mod expiry;
mod operations;
mod pipelining;
mod receive_timeouts;
mod request_reply;
mod round_trips;
mod send;
mod support;
mod transactions;

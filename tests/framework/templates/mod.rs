//! Tests for `JmsTemplate` against the embedded broker.

mod cancellation;
mod concurrency;
mod conversion;
mod decimals;
mod defaults;
mod expiry;
mod operations;
mod payloads;
mod pipelining;
mod receive_timeouts;
mod request_reply;
mod round_trips;
mod send;
mod support;
mod transactions;
mod xml;

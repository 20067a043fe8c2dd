//! Tests for the OpenWire acceptor. Each test sends raw OpenWire commands over TCP to an embedded broker.

#![allow(clippy::unwrap_used, reason = "a panic in a test helper fails the test")]

mod acks;
mod async_sends;
mod backpressure;
mod browsing;
mod client_extensions;
mod connection_limits;
mod connections;
mod disconnect;
mod durable;
mod errors;
mod flow_control;
mod frames;
mod log;
mod mock_provider;
mod negotiation;
mod peer;
mod prefetch;
mod provider_close;
mod pull;
mod ranges;
mod security;
mod server;
mod shutdown;
mod smoke;
mod temporary;
mod transactions;
mod unsupported;

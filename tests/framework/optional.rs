//! Tests of the framework's optional features: the outbox, jobs, sagas, the admin API, the console
//! and the guide's snippets.
//!
//! As in `main.rs`, an application must select its listeners with `listeners(…)`.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

#[macro_use]
mod scenario;

mod admin;
mod call_context;
mod console;
mod docs;
mod faults;
mod history;
mod jobs;
mod outbox;
mod pairs;
mod pairs_with_inbox;
mod privacy;
mod protobuf;
mod responders;
mod sagas;
mod schema_registry;
mod send_middleware;

/// The further argument of the handlers in [`pairs`].
type Extra = corriere::prelude::Inbox;

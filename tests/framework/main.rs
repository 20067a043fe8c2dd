//! Tests of the framework: listener containers, templates, the outbox, the admin API and the guide's snippets.
//!
//! Every `#[jms_listener]` in this binary is registered in one list, so an application must select its listeners with
//! `listeners(…)`. The directories `application` and `config` are separate binaries, because their tests depend on
//! the complete lists of listeners and bean types.

#![allow(clippy::unwrap_used, reason = "a panic in a test helper fails the test")]

mod admin;
mod docs;
mod listeners;
mod outbox;
mod responders;
mod sagas;
mod templates;

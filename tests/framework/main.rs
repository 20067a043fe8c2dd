//! Tests of the framework: listener containers, templates and the configuration schema.
//! `optional.rs` has the optional features.
//!
//! Every `#[jms_listener]` in this binary is registered in one list, so an application must select
//! its listeners with `listeners(…)`. The directories `application` and `config` are separate
//! binaries, because their tests depend on the complete lists of listeners and bean types.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod listeners;
mod schema;
mod send_only;
mod templates;

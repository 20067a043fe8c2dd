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
mod pairs;
mod schema;
mod send_only;
mod templates;

/// The further argument of the handlers in [`pairs`]. This binary has no `Inbox`.
type Extra = corriere::listener::Shutdown;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_pair_of_features_loses_a_send_or_an_input() {
    let builder = corriere::Application::without_config().set("broker.name", "pairs");
    let table = pairs::Table::start(builder, false).await;
    table.run(8, async || {}).await;
    table.app.stop().await;
}

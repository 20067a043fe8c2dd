//! End-to-end tests that run the examples, mainly `order_pipeline`, as child processes. Those that
//! need the server or optional features are in `interop/examples`.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod dead_letters;
mod expected;
mod mail_server;
#[allow(dead_code, reason = "shared with the `interop` binary")]
mod program;

mod failures;
mod mails;
mod poison_message;
mod resume;
mod small_examples;
mod smtp;
mod spreadsheets;
mod spring_samples;
mod summary;

/// The arguments of `cargo build` that select the programs that these tests run.
const PROGRAMS: &[&str] = &["--examples"];

//! Tests the AMQP acceptor with the Qpid Proton client. Behaviour that a client library would hide
//! is tested with raw frames.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod connections;
mod corruption;
mod flow_control;
mod settlement;
#[path = "../support/mod.rs"]
mod support;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs python3-qpid-proton"]
async fn qpid_proton_scenarios_pass() {
    let server = support::Server::start("").await;
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/acceptor/proton_scenarios.py"
    );
    let status = std::process::Command::new("/usr/bin/python3")
        .args([script, server.listener.url()])
        .status();
    assert!(status.unwrap().success());
}

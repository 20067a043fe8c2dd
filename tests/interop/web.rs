//! Tests AMQP over WebSocket with rhea, and the Ajax protocol with the chat example in Chromium.

use std::process::Command;

use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere_tests::client_helpers::{queue, wait_until};

use crate::external::{address, output_of};

/// Runs a script against a new broker. Checks what it prints, and that it consumes `jobs` messages
/// from that queue.
async fn run(script: &str, scheme: &str, query: &str, expected: &str, jobs: u64) {
    let app = Application::from_config(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../examples/clients/service/config.toml"
    ))
    .unwrap()
    .set("broker.name", format!("web-{scheme}"))
    .set(
        "broker.listen",
        vec![format!("{scheme}://127.0.0.1:0{query}")],
    )
    .listeners([])
    .start()
    .await
    .unwrap();
    let output = output_of(Command::new("node").args([script, &address(&app, scheme)]));
    assert_eq!(output.trim(), expected);

    let counts = || app.broker().unwrap().counts(&queue("jobs")).unwrap();
    wait_until("the messages are acknowledged", || {
        counts().acknowledged == jobs
    })
    .await;
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Node.js, rhea and ws"]
async fn rhea_sends_and_receives_over_websocket() {
    run("interop/node/amqp-websocket.js", "ws", "", "closed", 2).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium, Node.js and playwright-core"]
async fn browser_chats_over_the_ajax_protocol() {
    run(
        "interop/node/chat-page.js",
        "http",
        "?ajax=true&allowedOrigins=*",
        "job",
        2,
    )
    .await;
}

//! Tests that the client reports a message as delivered to a remote broker even if the message's handler
//! blocks the tokio runtime thread.

use std::sync::{Mutex, mpsc};

use corriere::core::Destination;
use corriere::prelude::*;
use corriere_tests::client_helpers::{eventually, or_timeout};
use corriere_tests::isolated_runtime::IsolatedRuntime;

use crate::application;

#[jms_listener(queue = "heavy", ack = "client")]
async fn blocks_thread(_text: String, gate: Bean<Mutex<mpsc::Receiver<()>>>) {
    let _ = gate.lock().unwrap().recv();
}

/// The client must report a delivery to the broker before running the handler. Otherwise a handler could
/// block the thread and crash the process before the report is sent. The delivery count would never increase,
/// and the message would be redelivered forever.
#[tokio::test]
async fn remote_broker_is_notified_of_a_delivery_before_the_handler_blocks_its_thread() {
    let config = "[broker]\nname = \"hearing\"\nlisten = [\"tcp://127.0.0.1:0\"]\n[templates.any]";
    let remote = application(config).listeners([]).start().await.unwrap();
    let url = remote.listen_urls().remove(0);
    let config =
        format!("[connection_factories.main]\nurl = \"{url}\"\n[listener_containers.default]\nprefetch = 1");
    let (release, gate) = mpsc::channel::<()>();
    let app = application(&config).named_bean("gate", Mutex::new(gate)).listeners([blocks_thread::DEF]);
    let client = IsolatedRuntime::start();
    let app = or_timeout(client.run(async { app.start().await.unwrap() })).await;
    let template: JmsTemplate = remote.bean("any").unwrap();
    for text in ["first", "second"] {
        template.convert_and_send_to("heavy", text).await.unwrap();
    }
    let heavy = Destination::queue("heavy").unwrap();
    // With prefetch 1, the broker dispatches the second message only after the first is marked as delivered.
    eventually("the broker to be notified of the delivery", || {
        let counts = remote.broker().unwrap().counts(&heavy).unwrap_or_default();
        if counts.in_flight == 2 { Ok(()) } else { Err(format!("{counts:?}")) }
    })
    .await;
    drop(release);
    assert!(or_timeout(client.run(app.stop())).await.is_clean());
    remote.stop().await;
}

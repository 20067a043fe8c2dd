//! Tests how an application reports redeliveries to a remote broker and handles rejected
//! asynchronous sends.

use std::sync::{Mutex, mpsc};

use corriere::core::{AcknowledgeMode, Destination};
use corriere::listener::{Disposition, Invocation, ListenerDef};
use corriere::middleware::ErrorHandler;
use corriere::prelude::*;
use corriere_tests::client_helpers::{eventually, next, or_timeout};
use corriere_tests::fault_proxy::FaultProxy;
use corriere_tests::isolated_runtime::IsolatedRuntime;

use crate::application;

#[jms_listener(queue = "heavy", ack = "client")]
async fn blocks_thread(_text: String, gate: Bean<Mutex<mpsc::Receiver<()>>>) {
    let _ = gate.lock().unwrap().recv();
}

/// The client must report a redelivery to the broker before running the handler. Otherwise a
/// handler could block the thread and crash the process before the report is sent. The delivery
/// count would never increase, and the message would be redelivered forever.
#[tokio::test]
async fn client_reports_a_redelivery_to_the_broker_before_running_the_handler() {
    let config = "[broker]\nname = \"hearing\"\nlisten = [\"tcp://127.0.0.1:0\"]\n[templates.any]";
    let remote = application(config).listeners([]).start().await.unwrap();
    let url = remote.listen_urls().remove(0);
    let config = format!(
        "[connection_factories.main]\nurl = \"{url}\"\n[listener_containers.default]\nprefetch = 1"
    );
    let (release, gate) = mpsc::channel::<()>();
    let app = application(&config)
        .named_bean("gate", Mutex::new(gate))
        .listeners([blocks_thread::DEF]);
    let client = IsolatedRuntime::start();
    let template: JmsTemplate = remote.bean("any").unwrap();
    for text in ["first", "second"] {
        template.convert_and_send_to("heavy", text).await.unwrap();
    }

    let heavy = Destination::queue("heavy").unwrap();
    let connection = template
        .connection_factory()
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Client)
        .await
        .unwrap();
    next(&session.create_consumer(&heavy).await.unwrap()).await;
    connection.close().await.unwrap();
    let app = or_timeout(client.run(async { app.start().await.unwrap() })).await;

    // With prefetch 1, the broker dispatches the second message only after the first is marked as
    // delivered.
    eventually("the broker to be notified of the delivery", || {
        let counts = remote.broker().unwrap().counts(&heavy).unwrap_or_default();
        if counts.in_flight == 2 {
            Ok(())
        } else {
            Err(format!("{counts:?}"))
        }
    })
    .await;
    drop(release);
    assert!(or_timeout(client.run(app.stop())).await.is_clean());
    remote.stop().await;
}

struct ErrorLog(mpsc::Sender<String>);

#[async_trait::async_trait]
impl ErrorHandler for ErrorLog {
    async fn on_error(&self, error: &ListenerError, _: &Invocation) -> Disposition {
        error.disposition()
    }

    fn on_container_error(&self, _: Option<&str>, error: &corriere::core::JmsError) {
        self.0.send(error.to_string()).unwrap();
    }
}

#[tokio::test]
async fn asynchronous_send_failure_is_reported_to_the_error_handler() {
    let config = "[broker]\nname = 'rejecting'\nlisten = ['tcp://127.0.0.1:0']\n\
                  [broker.policies.short]\nqueue = 'short'\nmax_messages = 1\nfull_policy = 'fail'";
    let remote = application(config).listeners([]).start().await.unwrap();
    let url = remote.listen_urls().remove(0);
    let config = format!(
        "[connection_factories.main]\nurl = '{url}'\n[templates.any]\ndelivery_mode = 'non_persistent'"
    );
    let (sender, errors) = mpsc::channel();
    let app = application(&config)
        .error_handler(ErrorLog(sender))
        .listeners([])
        .start()
        .await
        .unwrap();
    let template: JmsTemplate = app.bean("any").unwrap();
    for text in ["accepted", "rejected"] {
        template.convert_and_send_to("short", text).await.unwrap();
    }

    or_timeout(app.stop()).await;
    let errors: Vec<_> = errors.try_iter().collect();
    assert!(
        matches!(&errors[..], [error] if error.contains("`max_messages` is reached")),
        "{errors:?}"
    );
    remote.stop().await;
}

#[tokio::test]
async fn application_stops_even_if_a_template_is_connected_to_an_unresponsive_broker() {
    let config = "[broker]\nname = 'unresponsive'\nlisten = ['tcp://127.0.0.1:0?wireFormat.maxInactivityDuration=0']";
    let remote = application(config).listeners([]).start().await.unwrap();
    let proxy = FaultProxy::start(&remote.listen_urls().remove(0)).await;
    let config = format!(
        "[connection_factories.main]\nurl = '{}'\n[templates.any]\n\
         [listener_containers.default]\nshutdown_timeout = '100ms'",
        proxy.url()
    );
    let listener = ListenerDef::new("idle", async || {}).queue("idle");
    let app = application(&config)
        .listeners([listener])
        .start()
        .await
        .unwrap();
    let template: JmsTemplate = app.bean("any").unwrap();
    template
        .convert_and_send_to("orders", "first")
        .await
        .unwrap();
    proxy.blackhole();
    or_timeout(app.stop()).await;
    proxy.cut();
    remote.stop().await;
}

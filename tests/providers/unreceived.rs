//! Tests the warning about a destination that nobody receives from, on the brokers that know their
//! consumers.

use ::corriere::listener::ListenerDef;
use ::corriere::{Application, ApplicationBuilder};
use corriere_tests::log_capture::LogCapture;

use crate::peer::{or_timeout, shared_postgres, wait_until};

const WARNING: &str = "this process sends to";

fn listener(id: &str) -> ListenerDef {
    ListenerDef::new(id, async |_: u64| {})
}

/// `service` returns a builder for another process with the same queues.
async fn only_the_mistakes_are_reported(service: impl Fn() -> ApplicationBuilder) {
    let (log, _guard) = LogCapture::capture();
    // This worker is scaled to zero afterwards.
    let (handled, mut reports) = tokio::sync::mpsc::unbounded_channel();
    let on_report = ListenerDef::new("on_report", async move |id: u64| handled.send(id).unwrap());
    let worker = service()
        .listeners([on_report.queue("reports")])
        .start()
        .await
        .unwrap();
    worker
        .template()
        .unwrap()
        .convert_and_send_to("reports", &1)
        .await
        .unwrap();
    or_timeout(reports.recv()).await;
    worker.stop().await;

    let listeners = [
        listener("on_order")
            .queue("orders")
            .set("dead_letter_queue", "orders.failed"),
        listener("on_event").topic("events"),
        listener("on_invoice")
            .queue("invoices")
            .set("auto_start", false),
    ];
    let app = service().listeners(listeners).start().await.unwrap();
    let template = app.template().unwrap();
    let mistakes = ["order", "order", "events", "topic://orders"];
    let others = [
        "orders",
        "topic://events",
        "invoices",
        "reports",
        "polled",
        "orders.failed",
        "DLQ.other",
    ];
    for destination in mistakes.into_iter().chain(others) {
        template.convert_and_send_to(destination, &1).await.unwrap();
    }
    assert_eq!(
        template.receive_and_convert_from("polled").await.unwrap(),
        Some(1)
    );
    wait_until("the first warning", || log.lines_with(WARNING) > 0).await;
    template.convert_and_send_to("unlinked", &1).await.unwrap();
    app.stop().await;

    for parts in [
        [
            "sends to queue://order,",
            "queue://orders, which listener `on_order`",
        ],
        [
            "sends to queue://events,",
            "topic://events, which listener `on_event`",
        ],
        [
            "sends to topic://orders,",
            "queue://orders, which listener `on_order`",
        ],
        ["sends to queue://unlinked,", "use that_crate as _;"],
    ] {
        assert_eq!(log.lines_containing(&parts).len(), 1, "{}", log.text());
    }
    assert_eq!(log.lines_with(WARNING), 4, "{}", log.text());
}

#[tokio::test]
async fn embedded_broker_knows_its_consumers() {
    let directory = tempfile::tempdir().unwrap();
    let service = || {
        Application::without_config()
            .set("broker.name", "unreceived")
            .data_directory(&directory)
    };
    only_the_mistakes_are_reported(service).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn postgres_knows_its_consumers() {
    let url = shared_postgres().create("unreceived");
    only_the_mistakes_are_reported(|| Application::without_config().url(&url)).await;
}

#[tokio::test]
async fn process_that_only_sends_to_its_embedded_broker_is_warned_despite_its_listener() {
    let (log, _guard) = LogCapture::capture();
    let builder = Application::without_config()
        .set("broker.name", "unreceived-web")
        .send_only();
    let app = builder
        .listeners([listener("on_order").queue("orders")])
        .start()
        .await
        .unwrap();
    app.template()
        .unwrap()
        .convert_and_send_to("orders", &1)
        .await
        .unwrap();
    app.stop().await;

    let parts = [
        "sends to queue://orders,",
        "listener `on_order` runs in another process",
    ];
    assert_eq!(log.lines_containing(&parts).len(), 1, "{}", log.text());
}

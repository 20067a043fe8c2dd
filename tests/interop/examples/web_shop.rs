//! Tests the `web_shop` example, including its trace export, management endpoint and shutdown
//! sequence.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use corriere_tests::certificates::Certificates;
use corriere_tests::http_client::{agent, get};
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value};
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use serde_json::json;
use tempfile::{TempDir, tempdir};

use crate::examples::collector::Collector;
use crate::examples::program::{Output, Program};

struct Shop {
    program: Program,
    address: String,
    management: String,
}

impl Shop {
    fn start(directory: TempDir, environment: &[(&str, &str)]) -> Self {
        let defaults = [
            ("DATABASE_URL", "sqlite:shop.db"),
            ("CORRIERE__MANAGEMENT__LISTEN", "127.0.0.1:0"),
        ];
        let environment = [&defaults, environment].concat();
        let mut program = Program::start_with(directory, "web_shop", ["127.0.0.1:0"], &environment);
        program.wait_for_line("running until");
        let address = program.wait_for_line("shop is listening on http://");
        let management = program.wait_for_line("management endpoint is listening on http://");
        Self {
            program,
            address,
            management,
        }
    }

    fn order(&self, id: u64, email: &str, traceparent: &str) {
        let request = agent().post(format!("http://{}/orders", self.address));
        let request = request
            .header("traceparent", traceparent)
            .header("tracestate", "shop=1");
        assert_eq!(
            request
                .send_json(json!({"id": id, "email": email, "product": "tea"}))
                .unwrap()
                .status(),
            202
        );
    }

    fn wait_for_metric(&mut self, sample: &str) {
        println!("waiting for {sample}");
        self.program.wait_until(|_| {
            get(&self.management, "/metrics")
                .1
                .lines()
                .any(|line| line == sample)
        });
    }

    fn stop(self) -> Output {
        self.program.signal("TERM");
        let output = self.program.wait();
        assert_eq!(output.code, Some(0), "{output:?}");
        output
    }
}

fn attribute<'a>(attributes: &'a [KeyValue], key: &str) -> &'a str {
    let found = attributes.iter().find(|attribute| attribute.key == key);
    match found.and_then(|attribute| attribute.value.as_ref()?.value.as_ref()) {
        Some(any_value::Value::StringValue(text)) => text,
        _ => panic!("{key} is missing in {attributes:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn order_produces_a_single_trace_from_the_http_request_to_the_email() {
    let collector = Collector::start().await;
    let environment = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &*collector.endpoint),
        ("OTEL_SERVICE_NAME", "shop"),
        ("NO_PROXY", "127.0.0.1"),
        // The log filter must not affect the export.
        ("RUST_LOG", "info,corriere::messaging=off"),
    ];
    let mut shop = Shop::start(tempdir().unwrap(), &environment);
    shop.order(
        1,
        "ada@example.com",
        "00-11111111111111111111111111111111-2222222222222222-01",
    );
    shop.order(
        2,
        "unsampled@example.com",
        "00-33333333333333333333333333333333-2222222222222222-00",
    );
    shop.order(3, "invalid", "not a trace context");
    for line in [
        "confirmed order 1",
        "confirmed order 2",
        "order 3 has an invalid",
    ] {
        shop.program.wait_for_line(line);
    }
    shop.stop();

    let mut spans = Vec::new();
    for export in collector.exports() {
        assert_eq!(
            attribute(&export.resource.unwrap().attributes, "service.name"),
            "shop"
        );
        spans.extend(export.scope_spans.into_iter().flat_map(|scope| scope.spans));
    }
    let (trace, others): (Vec<_>, Vec<_>) = spans
        .into_iter()
        .partition(|span| span.trace_id == [0x11; 16]);
    assert_eq!((trace.len(), others.len()), (5, 3), "{trace:?} {others:?}");
    let mut parent = &[0x22; 8][..];
    for (name, kind) in [
        ("POST /orders", SpanKind::Server),
        ("send orders", SpanKind::Producer),
        ("process orders", SpanKind::Consumer),
        ("send emails", SpanKind::Producer),
        ("process emails", SpanKind::Consumer),
    ] {
        let span = trace
            .iter()
            .find(|span| span.parent_span_id == parent)
            .expect(name);
        assert_eq!(
            (&*span.name, span.kind(), &*span.trace_state),
            (name, kind, "shop=1")
        );
        if kind != SpanKind::Server {
            let read = |key| attribute(&span.attributes, key);
            assert_eq!(
                [
                    read("messaging.operation.type"),
                    read("messaging.destination.name")
                ]
                .join(" "),
                name
            );
            assert!(read("messaging.message.id").starts_with("ID:"));
        }
        parent = &span.span_id;
    }
    let failed = others
        .iter()
        .find(|span| span.name == "process orders")
        .unwrap();
    assert!(others.iter().all(|span| span.trace_id == failed.trace_id));
    assert_eq!(failed.status.as_ref().unwrap().code(), StatusCode::Error);
    assert_eq!(
        attribute(&failed.attributes, "error.type"),
        "listener_error"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn traces_are_exported_over_mutual_tls_only_to_a_trusted_collector() {
    let certificates = Certificates::generate();
    let collector = Collector::start_with_tls(&certificates).await;
    let identity = certificates.path("shop");
    let start = |ca: &str| {
        let environment = [
            ("OTEL_EXPORTER_OTLP_ENDPOINT", &*collector.endpoint),
            ("OTEL_EXPORTER_OTLP_CERTIFICATE", ca),
            ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", &*identity),
            ("OTEL_BSP_SCHEDULE_DELAY", "10"),
            ("NO_PROXY", "127.0.0.1"),
        ];
        let shop = Shop::start(tempdir().unwrap(), &environment);
        shop.order(1, "ada@example.com", "");
        shop
    };

    let mut shop = start(&certificates.path("untrusted"));
    shop.program.wait_for_line("invalid peer certificate");
    shop.stop();
    assert_eq!(collector.exports().count(), 0);

    let mut shop = start(&certificates.path("ca"));
    shop.program
        .wait_until(|_| collector.exports().next().is_some());
    shop.stop();
}

#[test]
fn metrics_include_sent_messages_delivery_outcomes_and_dead_letters() {
    let mut shop = Shop::start(tempdir().unwrap(), &[]);
    shop.order(1, "ada@example.com", "");
    shop.order(2, "invalid", "");
    for sample in [
        r#"corriere_sent_messages_total{kind="queue",destination="orders"} 2"#,
        r#"corriere_send_duration_seconds_bucket{kind="queue",destination="emails",le="+Inf"} 1"#,
        r#"corriere_processed_messages_total{listener="on_order",outcome="success"} 1"#,
        r#"corriere_processed_messages_total{listener="on_order",outcome="dead_lettered"} 1"#,
        r#"corriere_processed_messages_total{listener="on_order",outcome="redelivered"} 0"#,
        r#"corriere_process_duration_seconds_count{listener="on_order"} 2"#,
        r#"corriere_outbox_lag_seconds{data_source="database"} 0"#,
        r#"corriere_listener_receiving{listener="on_order"} 1"#,
        r#"corriere_destination_pending_messages{kind="queue",destination="DLQ.orders"} 1"#,
        r#"corriere_destination_consumers{kind="queue",destination="emails"} 1"#,
        r#"corriere_destination_enqueued_total{kind="queue",destination="orders"} 2"#,
    ] {
        shop.wait_for_metric(sample);
    }

    assert!(
        get(&shop.address, "/asyncapi.json")
            .1
            .contains("An order confirmation e-mail.")
    );
    shop.stop();
}

#[test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
fn two_instances_share_the_orders_through_postgres_and_survive_a_kill() {
    let database = corriere_tests::databases::Database::postgres();
    let url = database.url();
    let start = || Shop::start(tempdir().unwrap(), &[("DATABASE_URL", &url)]);
    let [first, mut second] = std::thread::scope(|scope| {
        [scope.spawn(start), scope.spawn(start)].map(|it| it.join().unwrap())
    });
    let emails = |directory: &TempDir| {
        let files = std::fs::read_dir(directory.path().join("target/web_shop/emails"))
            .into_iter()
            .flatten();
        files
            .map(|file| file.unwrap().file_name())
            .collect::<BTreeSet<_>>()
    };
    // One instance accepts the orders, and dies with some of them unfinished.
    for id in 1..=100 {
        first.order(id, "ada@example.com", "");
    }
    let (_, directory) = first.program.kill();
    second.order(101, "ada@example.com", "");

    let select = "SELECT COUNT(*), (SELECT COUNT(*) FROM corriere_queues.queue_messages) \
                  FROM orders WHERE status = 'confirmed'";
    second
        .program
        .wait_until(|_| database.execute("corriere", select) == "101|0");
    assert_eq!(
        get(&second.address, "/orders/1"),
        (200, "confirmed".to_owned())
    );
    assert_eq!(get(&second.management, "/health/ready").0, 200);
    assert_eq!(
        emails(&directory)
            .union(&emails(&second.stop().directory))
            .count(),
        101
    );
}

#[test]
fn in_flight_http_request_completes_after_sigterm() {
    let Shop {
        mut program,
        address,
        management,
    } = Shop::start(tempdir().unwrap(), &[]);
    assert_eq!(get(&management, "/health/ready").0, 200);
    let body = json!({"id": 7, "email": "ada@example.com", "product": "tea"}).to_string();
    let mut socket = TcpStream::connect(address).unwrap();
    let head = "POST /orders HTTP/1.1\r\nHost: shop\r\nContent-Type: application/json\r\nExpect: 100-continue";
    write!(socket, "{head}\r\nContent-Length: {}\r\n\r\n", body.len()).unwrap();
    let mut response = BufReader::new(socket.try_clone().unwrap()).lines();
    // This response shows that the server is handling the request and is waiting for the body.
    assert_eq!(response.next().unwrap().unwrap(), "HTTP/1.1 100 Continue");

    program.signal("TERM");
    program.wait_until(|_| get(&management, "/health/ready").0 == 503);
    assert_eq!(get(&management, "/health/live").0, 200);
    socket.write_all(body.as_bytes()).unwrap();
    assert_eq!(response.nth(1).unwrap().unwrap(), "HTTP/1.1 202 Accepted");
    let output = program.wait();
    assert_eq!(output.code, Some(0), "{output:?}");

    // The listeners may have stopped before they received the order.
    let mut shop = Shop::start(output.directory, &[]);
    shop.program
        .wait_until(|program| program.count_files("target/web_shop/emails") == 1);
    assert!(
        shop.stop().files("target/web_shop/emails")[0]
            .1
            .starts_with(b"To: ada@example.com\r\n")
    );
}

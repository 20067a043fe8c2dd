//! Tests that the admin API rejects malformed requests and invalid settings.

use corriere::broker::BrokerAccess;
use corriere_broker_admin::model::ErrorResponse;
use corriere_tests::admin_client::admin_application;
use corriere_tests::application_helpers::application_builder;
use serde_json::json;

use crate::admin::start;

const SEND: &str = "POST queues/work/messages";

/// Invalid requests, as tuples of (request line, body, expected HTTP status, substring of the
/// expected error message).
#[rustfmt::skip]
const REQUESTS: &[(&str, &str, u16, &str)] = &[
    ("GET nothing", "", 404, "unknown path"),
    ("GET queues/work/purge", "", 405, "does not support GET"),
    ("GET queues/wrok/messages", "", 404, "did you mean `work`"),
    ("GET queues/%FF", "", 400, "UTF-8"),
    ("PUT queues/a,b", "", 400, "composite destination cannot be created"),
    ("DELETE topics/queue%3A%2F%2Fwork", "", 400, "prefix"),
    ("DELETE topics/work", "", 404, "topic://work does not exist"),
    ("DELETE subscriptions/a/b", "", 404, "subscription `b`"),
    ("DELETE connections/first", "", 400, "first"),
    ("DELETE connections/999", "", 404, "999"),
    ("GET queues/work/messages?limit=0", "", 400, "from 1 to 1000"),
    ("GET queues/work/messages?selektor=a", "", 400, "unknown field `selektor`"),
    ("GET queues/work/messages?cursor=0-18446744073709551615-9", "", 400, "invalid `cursor`"),
    // The value is refused without being parsed, or its number would be out of range.
    (SEND, r#"{"messages": [{"properties": {"a": [0, 1e999]}}]}"#, 422, "expected a JSON scalar"),
    ("POST queues/work/purge", "", 400, "the body is not valid JSON: it ends too early"),
    ("POST queues/work/purge", r#"{"limit": oops}"#, 400, "the body is not valid JSON at line 1 column 11"),
    ("POST queues/work/purge", r#"{"limit": "7"}"#, 422, "`limit` must be a whole number that is not negative"),
    ("POST queues/work/purge", "7", 422, "the request must be an object"),
    ("GET queues/work/messages?limit=many", "", 400, "`limit` must be a whole number"),
    (SEND, r#"{"messages": [{"properties": []}]}"#, 422, "`messages[0].properties` must be an object"),
    ("POST queues/work/retry-edited", "{}", 400, "`entry` or `id`"),
    ("POST queues/work/purge?selector=n%3D7", "{}", 400, "query parameters"),
    ("POST queues/work/purge", r#"{"selektor": "n = 7"}"#, 422, "unknown field `selektor`"),
    ("POST queues/work/purge", r#"{"selector": "n = "}"#, 400, "selector"),
    ("POST queues/work/move", "{}", 422, "missing field `to`"),
    ("POST queues/work/move", r#"{"to": "orders.*"}"#, 400, "only consumers can use wildcards"),
    ("POST queues/work/move", r#"{"to": "/queue/x"}"#, 400, "write `queue://x`"),
    ("POST queues/work/move", r#"{"to": "a, /topic/x"}"#, 400, "write `topic://x`"),
    ("POST queues/work/move", r#"{"to": "queue:x"}"#, 400, "write `queue://x`"),
    ("POST queues/work/move", r#"{"to": "topic:/x", "copy": true}"#, 400, "write `topic://x`"),
    ("POST queues/work/receive", r#"{"lease_ms": 18446744073709551615}"#, 400, "`lease_ms`"),
    (SEND, r#"{"messages": [{}, {"priority": 10}]}"#, 400, "`priority`"),
    (SEND, r#"{"messages": [{"id": "ID:a:1"}]}"#, 400, "assigned by the broker"),
    (SEND, r#"{"messages": [{"body": {"bytes": "!"}}]}"#, 400, "Base64"),
    (SEND, r#"{"messages": [{"properties": {"a b": 1}}]}"#, 400, "a b"),
    (SEND, r#"{"messages": [{"properties": {"a": {"byte": 128}}}]}"#, 422, "range of its type"),
    (SEND, r#"{"messages": [{}, {"properties": {"AMQ_SCHEDULED_DELAY": -1}}]}"#, 400, "is negative"),
    ("POST import", "\nnonsense", 400, "line 2: invalid record"),
    ("POST import", r#"{"queue": {"name": "a"}}"#, 400, "must start with one `header`"),
    ("POST import", r#"{"header": {"version": 9, "broker": "", "time": 0}}"#, 400, "version 9"),
    ("POST import", r#"{"header": {"version": 1, "broker": "", "time": 0}}"#, 400, "truncated"),
];

#[tokio::test(flavor = "multi_thread")]
async fn malformed_requests_are_rejected_with_a_4xx_status_and_a_reason() {
    let (_app, client) = start("").await;
    client.send("queues/work", 1);
    let failures = REQUESTS
        .iter()
        .filter_map(|&(line, body, expected_status, reason)| {
            let (status, text) = client.call(line, body);
            let has_reason = serde_json::from_str::<ErrorResponse>(&text)
                .is_ok_and(|it| it.error.contains(reason) && !it.error.contains("deserialize"));
            (status != expected_status || !has_reason)
                .then(|| format!("{line} {body}: {status} {text}\n"))
        });
    assert_eq!(failures.collect::<String>(), "");
    assert_eq!(
        client
            .exchange(
                "POST queues/work/purge",
                &[("content-type", "text/plain")],
                "{}"
            )
            .status(),
        415
    );
    assert_eq!(client.call(SEND, &" ".repeat((32 << 20) + 1)).0, 413);
    let oversized = json!({ "messages": [{ "properties": { "note": "x".repeat(140_000) } }] });
    assert_eq!(client.call(SEND, &oversized.to_string()).0, 400);
    assert_eq!(client.texts("work"), ["m0"]);
}

#[test]
fn invalid_admin_address_fails_validation() {
    for (address, reason) in [
        ("8161", "expected `HOST:PORT`"),
        ("tcp://127.0.0.1:8161", "expected `HOST:PORT`"),
        ("127.0.0.1:8161?hosts=a", "`allowed_hosts`"),
        ("https://127.0.0.1:8161", "`broker.tls.certificate`"),
        ("0.0.0.0:8161", "has no users"),
    ] {
        let error = admin_application("")
            .set("broker.admin", address)
            .check()
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("broker.admin") && error.contains(reason),
            "{address}: {error}"
        );
    }
}

#[tokio::test]
async fn startup_fails_if_the_admin_port_is_in_use() {
    let (app, _) = start("").await;
    let with_address = |address: &str| admin_application("").set("broker.admin", address).start();
    let error = with_address(&app.admin_url().unwrap())
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("broker.admin") && error.contains("in use"),
        "{error}"
    );
    assert_eq!(with_address("off").await.unwrap().admin_url(), None);
}

#[tokio::test]
async fn invalid_or_occupied_management_address_fails_startup() {
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = occupied.local_addr().unwrap().to_string();
    for (address, expected) in [
        ("9464", "an IP address and a port"),
        (&*address, "cannot bind"),
    ] {
        let builder = application_builder("").set("management.listen", address);
        let error = builder.start().await.unwrap_err().to_string();
        assert!(
            error.contains("management.listen") && error.contains(expected),
            "{error}"
        );
    }
}

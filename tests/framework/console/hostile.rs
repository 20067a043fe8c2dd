//! Tests the management endpoint with requests and names that are meant to harm it.

use corriere::observability::ManagementAccess;
use corriere_tests::http_client;

use super::{payments, start};

/// Returns a JSON array of `count` copies of `item`.
fn array(item: &str, count: usize) -> String {
    format!("[{}]", vec![item; count].join(","))
}

#[tokio::test(flavor = "multi_thread")]
async fn request_with_too_many_values_is_refused_before_they_are_built() {
    let (_app, client) = start(payments()).await;
    let many = array("0", 100_001);
    let edit = r#""listener": "charge", "id": "1""#;
    // A parser that reached the last item would complain about its type.
    let conditions = array(r#"{"search": "a"}"#, 17).replace(']', ", 0]");

    for (path, fields, status, reason) in [
        (
            "messages/dead/delete",
            format!(r#""listener": "charge", "conditions": {conditions}"#),
            400,
            "up to 16 conditions",
        ),
        (
            "messages/dead/delete",
            format!(r#""listener": "charge", "conditions": {conditions:?}"#),
            400,
            "up to 16 conditions",
        ),
        (
            "messages/dead/delete",
            format!(
                r#""listener": "charge", "ids": {}"#,
                array("\"\"", 2_000_001)
            ),
            413,
            "more than 2000000 JSON values",
        ),
        (
            "messages/dead/retry-edited",
            format!(r#"{edit}, "body": {{"stream": {many}}}"#),
            413,
            "more than 100000 JSON values",
        ),
        (
            "send",
            format!(r#""destination": "payments", "payload": 1, "properties": {{"a": {many}}}"#),
            413,
            "more than 100000 JSON values",
        ),
    ] {
        let (found, text) = client.call(&format!("POST {path}"), &format!("{{{fields}}}"));
        assert!(found == status && text.contains(reason), "{found} {text}");
    }

    // A JSON payload is sent as it is, and a large selection has many ids.
    let payload = format!(r#"{{"destination": "payments", "payload": {many}}}"#);
    client.ok("POST send", &payload);
    let ids = array(r#""1""#, 100_001);
    let selection = format!(r#"{{"listener": "charge", "ids": {ids}}}"#);
    let (status, text) = client.call("POST messages/dead/delete", &selection);
    assert!(
        status == 404 && text.contains("no dead letter `1`"),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn names_that_differ_by_a_backslash_have_their_own_series() {
    let (app, _client) = start(payments()).await;
    let template = app.template().unwrap();
    let names = [
        (r#"a"b"#, r#"a\"b"#),
        (r#"a\"b"#, r#"a\\\"b"#),
        (r"a\b", r"a\\b"),
        (r"a\\b", r"a\\\\b"),
    ];
    for (name, _) in names {
        template.convert_and_send_to(name, &1).await.unwrap();
    }

    let url = app.management_url().unwrap();
    let address = url.trim_start_matches("http://");
    let (_, metrics) = http_client::get(address, "/metrics");
    for (name, label) in names {
        let series =
            format!(r#"corriere_sent_messages_total{{kind="queue",destination="{label}"}}"#);
        assert_eq!(metrics.matches(&series).count(), 1, "{name}");
    }
    // The recorder is shared with the applications of other tests, whose series can coincide.
    let samples = metrics
        .lines()
        .filter(|line| !line.starts_with('#') && line.contains('\\'));
    let mut series = Vec::from_iter(samples.filter_map(|line| Some(line.rsplit_once(' ')?.0)));
    series.sort_unstable();
    assert_eq!(series.windows(2).find(|pair| pair[0] == pair[1]), None);
}

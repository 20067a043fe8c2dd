//! Tests that a logged-in user can neither exceed their permissions nor exhaust the admin server.

use corriere::broker::BrokerAccess;
use corriere_broker::internal::BrokerInternals;
use corriere_tests::client_helpers::wait_until;
use serde_json::json;

use crate::admin::{OpenRequest, start};

const USERS: &str = "
users.system = { password = 'secret', groups = ['admins'] }
users.eve = { password = 'secret', groups = ['eve'] }
permissions.topics = { topic = '>', write = ['eve'] }
permissions.own = { queue = 'EVE', read = ['eve'], write = ['eve'] }
";

#[tokio::test(flavor = "multi_thread")]
async fn scheduler_requests_need_the_same_permissions_as_over_the_protocols() {
    let (_app, client) = start(USERS).await;
    let [system, eve] = ["system", "eve"].map(|name| client.as_user(name, "secret"));
    system.ok(
        "POST queues/SECRET/messages",
        r#"{"messages": [{"properties": {"AMQ_SCHEDULED_DELAY": 9000000}}]}"#,
    );
    for (action, reply_to) in [
        ("BROWSE", "EVE"),
        ("BROWSE", "SECRET"),
        ("REMOVEALL", "EVE"),
    ] {
        let message =
            json!({ "reply_to": reply_to, "properties": { "AMQ_SCHEDULER_ACTION": action } });
        let request = json!({ "messages": [message] }).to_string();
        let (status, text) = eve.call(
            "POST topics/ActiveMQ.Scheduler.Management/messages",
            &request,
        );
        assert_eq!(status, 403, "{action}: {text}");
    }

    let overview = system.get("overview");
    assert_eq!(
        (&overview["scheduled"], &overview["pending"]),
        (&json!(1), &json!(0))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn forbidden_request_is_rejected_before_its_body_is_sent() {
    let (app, client) = start(USERS).await;
    for action in ["messages", "receive", "purge", "move", "retry"] {
        assert_eq!(
            OpenRequest::head(&app, "eve", &format!("queues/SECRET/{action}"), 12 << 20).status(),
            403
        );
    }

    for path in [
        "scheduled/SECRET/purge",
        "subscriptions/a/b/assign",
        "import",
    ] {
        assert_eq!(
            OpenRequest::head(&app, "eve", path, 12 << 20).status(),
            403,
            "{path}"
        );
    }

    let request = format!(r#"{{"messages": [{}{{}}]}}"#, "{},".repeat(60_000));
    let (status, text) = client
        .as_user("eve", "secret")
        .call("POST queues/EVE/messages", &request);
    assert!(
        status == 413 && text.contains("JSON values"),
        "{status} {text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn one_users_requests_and_connections_block_neither_probes_nor_other_users() {
    let (app, client) = start(USERS).await;
    let system = client.as_user("system", "secret");
    system.get("queues");
    let poll = || {
        OpenRequest::post(
            &app,
            "eve",
            "queues/EVE/receive",
            r#"{"timeout_ms": 60000}"#,
        )
    };
    let mut polls = Vec::new();
    for count in 1..=28 {
        polls.push(poll());
        wait_until("the request waits", || {
            app.broker().unwrap().consumers().len() == count
        })
        .await;
    }

    // Each rejected request leaves an authenticated connection open.
    let mut rejected: Vec<_> = Vec::new();
    for _ in 0..70 {
        let mut request = poll();
        assert_eq!(request.status(), 429);
        rejected.push(request);
    }
    assert_eq!(client.call("GET /health", "").0, 200);
    system.send("queues/EVE", polls.len());
    assert!(polls.iter_mut().all(|request| request.status() == 200));
}

//! Tests the admin API's diagnosis of stalled queues, its connection endpoints, and its OpenAPI
//! document.

use corriere::prelude::*;
use corriere_broker::WaitReason;
use corriere_broker::internal::BrokerInternals;
use corriere_container::internal::SuspendInternals;
use corriere_core::provider::Cause;
use corriere_core::{AcknowledgeMode, ConnectionFactory, Release};
use corriere_tests::admin_client::{AdminClient, admin_application};
use corriere_tests::client_helpers::{next, or_timeout, queue, send_text, wait_until};
use serde_json::{Value, json};

use crate::admin::{session, start};

fn stalls(client: &AdminClient) -> Vec<Value> {
    client.get("queues/work")["stalls"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["reason"].clone())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn reported_stall_reason_reflects_the_current_consumer_state() {
    let (app, client) = start("").await;
    client.ok("PUT queues/work", "");
    assert!(stalls(&client).is_empty());
    client.send("queues/work", 5);
    assert_eq!(stalls(&client), ["no_consumer"]);

    let (session, work) = (session(&app, "").await, queue("work"));
    let _selective = session
        .create_consumer_with_selector(&work, "n = 99")
        .await
        .unwrap();
    assert_eq!(stalls(&client), ["unmatched_selector"]);

    let consumer = session
        .create_consumer_with_prefetch(&work, 1)
        .await
        .unwrap();
    assert_eq!(stalls(&client), ["prefetch_full"]);

    let delay = Some(std::time::Duration::from_secs(3600));
    next(&consumer)
        .await
        .release(Release::Redeliver {
            delay,
            cause: Cause::failure("E1"),
        })
        .await
        .unwrap();
    assert_eq!(stalls(&client), ["redelivery_delay"]);
    assert_eq!(
        client.get("queues/work/messages")["messages"][0]["state"],
        "delayed"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn held_messages_are_attributed_to_their_consumer_or_group() {
    let (app, client) = start("").await;
    let reasons = || {
        app.broker()
            .unwrap()
            .destination_status(&queue("work"))
            .unwrap()
            .wait_reasons
    };
    let grouped = r#"{"messages": [{"properties": {"JMSXGroupID": "a"}}]}"#;
    client.ok("POST queues/work/messages", grouped);
    let (session, work) = (session(&app, "").await, queue("work"));
    let _owner = session
        .create_consumer_with_prefetch(&work, 1)
        .await
        .unwrap();
    assert_eq!(reasons(), [WaitReason::Unacknowledged]);

    let _idle = session
        .create_consumer_with_prefetch(&work, 1)
        .await
        .unwrap();
    client.ok("POST queues/work/messages", grouped);
    wait_until("the group is blocked", || {
        stalls(&client) == ["prefetch_full", "blocked_group"]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn held_messages_are_attributed_to_their_open_or_prepared_transaction() {
    let (app, client) = start("").await;
    let reasons = || {
        app.broker()
            .unwrap()
            .destination_status(&queue("work"))
            .unwrap()
            .wait_reasons
    };
    client.ok("POST queues/work/messages", r#"{"messages": [{}]}"#);
    let factory =
        ConnectionFactory::from_url(&format!("vm://{}", app.broker().unwrap().name())).unwrap();
    let connection = factory.create_connection().await.unwrap();
    connection.start().unwrap();
    let xa = connection.create_xa_session().await.unwrap();
    let branch = corriere_core::Xid {
        format: 1,
        global: vec![1].into(),
        branch: vec![2].into(),
    };
    xa.start(&branch).await.unwrap();
    let consumer = xa.create_consumer(&queue("work")).await.unwrap();
    drop(next(&consumer).await);
    xa.end(&branch).await.unwrap();
    wait_until("the transaction holds the message", || {
        reasons() == [WaitReason::OpenTransaction]
    })
    .await;

    xa.prepare(&branch).await.unwrap();
    assert_eq!(reasons(), [WaitReason::PreparedBranch]);
    xa.commit(&branch).await.unwrap();
    wait_until("the message is consumed", || reasons().is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_api_reports_which_limit_is_blocking_a_producer() {
    let (app, client) = start("policies.short = { queue = 'work', max_messages = 1 }").await;
    client.send("queues/work", 1);
    let session = session(&app, "").await;
    let blocked = tokio::spawn(async move { send_text(&session, &queue("work"), "blocked").await });
    wait_until("the send blocks", || {
        stalls(&client) == ["no_consumer", "flow_control"]
    })
    .await;
    assert!(
        client.get("queues/work")["stalls"][1]["detail"]
            .as_str()
            .unwrap()
            .contains("`max_messages`")
    );
    client.ok("POST queues/work/purge", "{}");
    blocked.await.unwrap();
    assert_eq!(stalls(&client), ["no_consumer"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn closing_a_remote_connection_redelivers_its_messages_and_frees_its_client_id() {
    let (app, client) = start("listen = ['tcp://127.0.0.1:0']").await;
    client.send("queues/work", 1);
    let factory = ConnectionFactory::from_url(&app.listen_urls()[0])
        .unwrap()
        .with_client_id("shop");
    for is_redelivered in [false, true] {
        // The acceptor releases the client id shortly after it has notified the client.
        let connection = or_timeout(async {
            loop {
                if let Ok(connection) = factory.create_connection().await {
                    break connection;
                }
            }
        })
        .await;
        connection.start().unwrap();
        let session = connection
            .create_session(AcknowledgeMode::Client)
            .await
            .unwrap();
        let consumer = session.create_consumer(&queue("work")).await.unwrap();
        assert_eq!(
            next(&consumer).await.message().headers().redelivered(),
            is_redelivered
        );
        let listed = &client.get("connections")[0];
        assert_eq!(
            (&listed["client_id"], &listed["protocol"]),
            (&json!("shop"), &json!("OpenWire"))
        );
        assert_eq!(
            client.get("consumers?destination=work")[0]["unacknowledged"],
            1
        );
        client.ok(&format!("DELETE connections/{}", listed["id"]), "");
        wait_until("the client is disconnected", || !connection.is_open()).await;
    }
}

#[jms_listener(id = "worker", queue = "work")]
async fn worker(_message: Message) {}

#[tokio::test(flavor = "multi_thread")]
async fn listener_keeps_working_after_the_admin_api_closes_its_connection() {
    let app = admin_application("")
        .listeners([worker::DEF])
        .start()
        .await
        .unwrap();
    let client = AdminClient::new(&app);
    let listener = app.listener_registry().get("worker").unwrap();
    listener.pause().unwrap();
    assert_eq!(client.get("/ready")["ok"], true);
    listener.resume().unwrap();
    client.ok(
        &format!("DELETE connections/{}", client.get("connections")[0]["id"]),
        "",
    );
    client.send("queues/work", 1);
    wait_until("the message is handled", || listener.status().handled == 1).await;

    app.broker().unwrap().stop();
    wait_until("the readiness check fails", || {
        client.call("GET /ready", "").0 == 503
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn openapi_document_declares_every_path_parameter_and_schema() {
    let (_app, client) = start("").await;
    let document = client.get("openapi.json");
    assert!(document["paths"]["/api/v1/queues/{name}/move"]["post"]["requestBody"].is_object());
    for (path, operations) in document["paths"].as_object().unwrap() {
        for operation in operations.as_object().unwrap().values() {
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            assert_eq!(
                parameters.filter(|it| it["in"] == "path").count(),
                path.matches('{').count(),
                "{path}"
            );
        }
    }
    for rest in document.to_string().split(r##""$ref":"#"##).skip(1) {
        let pointer = rest.split('"').next().unwrap();
        assert!(
            document.pointer(pointer).is_some(),
            "{pointer} is not defined"
        );
    }
}

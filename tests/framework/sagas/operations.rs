//! The console, the default database, the retention of instances and the AsyncAPI document.

use std::time::Duration;

use corriere::prelude::*;
use corriere_sql::saga::SagaStore;
use corriere_tests::admin_client::{AdminClient, admin_application, with_console};
use corriere_tests::client_helpers::{or_timeout, wait_until};
use serde_json::{Value, json};
use sqlx::{AnyPool, Executor, Postgres};

use super::hard_cases::{count, execute};
use super::start;
use super::tally::{Action, ENTRIES, Fault, NewTally, OPENINGS, Tally, action, entry};

fn outcomes(instance: &Value) -> Vec<&str> {
    instance["history"]
        .as_array()
        .unwrap()
        .iter()
        .map(|event| event["outcome"].as_str().unwrap())
        .collect()
}

pub(super) async fn operator_finds_retries_and_aborts_instances(url: &str) {
    let builder =
        admin_application("persistent = false\n[broker.redelivery]\ninitial_delay = '1ms'")
            .set("data_sources.db.url", url);
    let app = with_console(builder)
        .listeners(Tally::DEFS)
        .bean(Fault::default())
        .start()
        .await
        .unwrap();
    let (client, broker) = (AdminClient::console(&app), AdminClient::new(&app));
    let template = app.template().unwrap();
    let instance = |key: &str| client.call(&format!("GET sagas/tally/instance?key={key}"), "");
    let wait_for = async |key: &str, expected: &[&str]| {
        let read = || serde_json::from_str::<Value>(&instance(key).1).unwrap();
        wait_until(&format!("{key} has {expected:?}"), || {
            instance(key).0 == 200 && outcomes(&read()) == expected
        })
        .await;
        read()
    };
    template
        .convert_and_send_to(OPENINGS, &entry("..", 0))
        .await
        .unwrap();
    template
        .convert_and_send_to(OPENINGS, &action("b", Action::SetAlarm(3_600)))
        .await
        .unwrap();
    assert!(wait_for("b", &["started"]).await["timeouts"]["alarm"].is_u64());
    wait_for("..", &["started"]).await;

    // The table is missing, so the message ends in the dead-letter queue.
    template
        .convert_and_send_to(ENTRIES, &action("..", Action::Write))
        .await
        .unwrap();
    wait_until("the message is dead", || {
        broker.get("overview")["dead_letters"] == 1
    })
    .await;
    let failing = wait_for("..", &["started", "failed"]).await;
    assert!(
        failing["history"][1]["detail"]
            .as_str()
            .unwrap()
            .contains("effects"),
        "{failing}"
    );
    let counts = client.get("sagas");
    let counts: Vec<_> = counts
        .as_array()
        .unwrap()
        .iter()
        .map(|it| json!([it["status"], it["state"], it["instances"]]))
        .collect();
    assert_eq!(
        counts,
        [json!(["failing", "Open", 1]), json!(["running", "Open", 1])]
    );
    assert_eq!(
        client.get("sagas/tally/instances?status=failing&state=Open")[0]["key"],
        ".."
    );
    assert_eq!(
        client.get("sagas/tally/instances?min_age_seconds=100000"),
        json!([])
    );

    // The retry and the dead letter are the same message, so only one of them takes effect.
    app.bean::<AnyPool>("db")
        .unwrap()
        .execute("CREATE TABLE effects (id BIGINT)")
        .await
        .unwrap();
    client.ok("POST sagas/tally/retry", r#"{"key": ".."}"#);
    wait_for("..", &["started", "failed", "retried", "handled"]).await;
    broker.ok("POST queues/DLQ.entries/retry", "{}");
    wait_until("the dead letter is skipped", || {
        app.listener_registry()
            .get("tally_added")
            .unwrap()
            .status()
            .handled
            == 2
    })
    .await;
    let retried = wait_for("..", &["started", "failed", "retried", "handled"]).await;
    assert_eq!(
        (&retried["status"], &retried["data"]),
        (&json!("running"), &json!(r#"{"Open":1}"#))
    );

    client.ok("POST sagas/tally/abort", r#"{"key": "b"}"#);
    template
        .convert_and_send_to(ENTRIES, &entry("b", 1))
        .await
        .unwrap();
    assert_eq!(
        wait_for("b", &["started", "aborted", "ignored"]).await["timeouts"],
        json!({})
    );
    for (line, status) in [
        ("POST sagas/tally/abort", 409),
        ("POST sagas/tally/retry", 409),
        ("GET sagas/tally/instance?key=%00", 404),
        ("GET sagas/other/instances", 404),
        ("GET sagas/tally/instances?status=lost", 400),
    ] {
        assert_eq!(client.call(line, r#"{"key": "b"}"#).0, status, "{line}");
    }
    app.stop().await;
}

pub(super) async fn ended_instances_are_deleted_after_the_retention(url: &str) {
    let app = start(url).await;
    app.send(OPENINGS, &action("ended", Action::Complete)).await;
    app.send(OPENINGS, &entry("running", 1)).await;
    app.send(ENTRIES, &entry("waiting", 1)).await;
    app.idle()
        .await
        .bean::<AnyPool>("db")
        .execute("UPDATE corriere_saga SET status_since = 1")
        .await
        .unwrap();

    let app = app.restart().await;
    or_timeout(async {
        while count(&app, "corriere_saga WHERE instance_key = 'ended'").await > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    assert_eq!(count(&app, "corriere_saga").await, 2);
}

pub(super) async fn only_large_counts_are_reused(url: &str) {
    let app = start(url).await;
    app.send(OPENINGS, &entry("0", 1)).await;
    // Each of the 14 statements doubles the instances.
    for suffix in 'a'..='n' {
        let double = format!(
            "INSERT INTO corriere_saga SELECT saga, CONCAT(instance_key, '{suffix}'), status, status_since, \
             state_name, version, state, record FROM corriere_saga"
        );
        execute(&app, &double).await;
    }

    let store = app.bean::<Bean<SagaStore>>("db");
    let counts = async || -> Vec<u64> {
        store
            .counts("tally")
            .await
            .unwrap()
            .iter()
            .map(|count| count.instances)
            .collect()
    };
    assert_eq!(counts().await, [16_384]);

    execute(
        &app,
        "UPDATE corriere_saga SET status = 'failing' WHERE instance_key = '0'",
    )
    .await;
    assert_eq!(counts().await, [1, 16_384]);
    app.advance(secs(60));
    assert_eq!(counts().await, [1, 16_383]);
}

#[tokio::test(flavor = "multi_thread")]
async fn flow_shows_a_saga_as_one_node_without_its_private_queues() {
    let directory = tempfile::tempdir().unwrap();
    let builder = admin_application("")
        .data_directory(directory.path())
        .set("broker.store.max_file_length", "1MiB");
    let app = with_console(builder)
        .listeners(Tally::DEFS)
        .bean(Fault::default())
        .start()
        .await
        .unwrap();
    assert!(
        directory.path().join("sagas.db").exists(),
        "the default database is in the data directory"
    );

    let flow = AdminClient::console(&app).get("flow");
    let nodes = flow["nodes"].as_array().unwrap();
    let names = |kind: &str| -> Vec<_> {
        nodes
            .iter()
            .filter(|it| it["kind"] == kind)
            .map(|it| it["name"].as_str().unwrap())
            .collect()
    };
    assert_eq!((names("saga"), names("listener")), (vec!["tally"], vec![]));

    let queues = names("queue");
    assert!(
        ["openings", "entries", "totals"]
            .iter()
            .all(|name| queues.contains(name)),
        "{queues:?}"
    );
    assert!(!queues.contains(&"saga.tally.alarm"), "{queues:?}");
    app.stop().await;
}

#[test]
fn asyncapi_document_has_the_messages_that_a_saga_receives_and_sends() {
    let report = Application::without_config()
        .listeners(Tally::DEFS)
        .bean(Fault::default())
        .check()
        .unwrap();
    let document = corriere::asyncapi::document("Tally", "1", &report.listeners);
    let operation = |id: &str| {
        (
            &document["operations"][id]["action"],
            &document["operations"][id]["x-saga"],
        )
    };
    assert_eq!(
        operation("tally_added"),
        (&json!("receive"), &json!("tally"))
    );
    assert_eq!(
        operation("tally.send.queue.totals"),
        (&json!("send"), &json!("tally"))
    );
    assert_eq!(
        document["channels"]["queue.totals"]["messages"]["i64"]["payload"]["type"],
        "integer"
    );
}

#[derive(Serialize, Deserialize)]
struct Native {}

#[corriere::saga(header = "id", data_source = "second")]
impl Native {
    #[start(queue = "native")]
    async fn started() -> Self {
        Self {}
    }

    #[on(queue = "native.events")]
    async fn changed(&self, _inbox: Inbox<Postgres>) {}
}

#[test]
fn saga_needs_one_data_source_a_unique_name_and_a_plain_inbox() {
    let check = |listeners: &[ListenerDef], data_sources: &[&str]| {
        let mut builder = Application::without_config()
            .listeners(listeners.to_vec())
            .bean(Fault::default());
        builder = builder.set("broker.persistent", false);
        for name in data_sources {
            builder = builder.set(format!("data_sources.{name}.url"), "postgres://unused/shop");
        }
        builder.check().map_err(|error| error.to_string())
    };
    check(&[Native::STARTED], &["primary", "second"]).unwrap();
    for (result, expected) in [
        (check(&[Native::CHANGED], &["second"]), "a plain `Inbox`"),
        (
            check(&[Tally::OPENED], &["primary", "second"]),
            "`data_source = \"NAME\"`",
        ),
        (
            check(&[Tally::OPENED, NewTally::ADDED], &["first"]),
            "a unique `name`",
        ),
    ] {
        let error = result.unwrap_err();
        assert!(
            error.contains(expected) && !error.contains("bean"),
            "{error}"
        );
    }
}

#[test]
fn idempotent_is_rejected_because_it_would_skip_early_messages() {
    let listener = Tally::ADDED.set("idempotent.key", "id");
    let builder = Application::without_config()
        .listeners([listener])
        .bean(Fault::default());
    let error = builder
        .set("data_sources.db.url", "postgres://unused/shop")
        .check()
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("a saga's method with `idempotent`"),
        "{error}"
    );
}

//! The flow, the listeners, the jobs and the outbox.

use std::sync::atomic::{AtomicBool, Ordering};

use corriere::prelude::*;
use corriere_tests::admin_client::AdminClient;
use corriere_tests::application_helpers::start_application;
use corriere_tests::client_helpers::{queue, wait_until};
use serde_json::{Value, json};
use sqlx::{AnyPool, Executor};
use tokio::sync::Semaphore;

use super::{Outage, payments, start};

/// Returns each edge as `FROM > TO: TOTAL`, sorted.
fn edges(client: &AdminClient) -> Vec<String> {
    let flow = client.get("flow");
    let name = |index: &Value| {
        flow["nodes"][index.as_u64().unwrap() as usize]["name"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let describe = |edge: &Value| {
        format!(
            "{} > {}: {}",
            name(&edge["from"]),
            name(&edge["to"]),
            edge["total"]
        )
    };
    let mut edges: Vec<_> = flow["edges"]
        .as_array()
        .unwrap()
        .iter()
        .map(describe)
        .collect();
    edges.sort();
    edges
}

#[jms_listener(id = "archive", queue = "receipts")]
async fn archive(receipt: Value, template: Bean<JmsTemplate>) -> Result<(), TemplateError> {
    template
        .convert_and_send_to("topic://ledger.eu", &receipt)
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn flow_starts_with_the_declared_edges_and_learns_the_others() {
    let audit = ListenerDef::new("audit", async |_: Value| {}).topic("ledger.*");
    let (app, client) = start(payments().listeners([archive::DEF, audit])).await;
    let declared = [
        "charge > receipts: 0",
        "ledger.* > audit: 0",
        "payments > charge: 0",
        "receipts > archive: 0",
    ];
    assert_eq!(edges(&client), declared);

    let template = app.template().unwrap();
    app.bean_by_type::<Bean<Outage>>()
        .unwrap()
        .0
        .store(false, Ordering::SeqCst);
    for card in [Some("visa"), Some("visa"), None] {
        template
            .convert_and_send_to("payments", &json!({ "card": card }))
            .await
            .unwrap();
    }
    let learnt = [
        "Application code > payments: 3",
        "archive > ledger.eu: 2",
        "charge > Dead letters: 0",
        "charge > receipts: 2",
        "ledger.* > audit: 2",
        "ledger.eu > ledger.*: 0",
        "payments > charge: 3",
        "receipts > archive: 2",
    ];
    wait_until("the flow has every edge", || edges(&client) == learnt).await;

    template.convert_and_send_to("x\"]-->y", &0).await.unwrap();
    let (_, chart) = client.call("GET flow/mermaid", "");
    assert!(
        chart.contains("{{\"ledger.eu\"}}") && chart.contains("([\"x#34;#93;--#62;y\"])"),
        "{chart}"
    );

    // Computed names must not grow the diagram without bounds.
    for user in 0..100 {
        template
            .convert_and_send_to(format!("topic://users.{user}"), &0)
            .await
            .unwrap();
    }
    let edges = edges(&client);
    assert!(
        edges.len() < 30 && edges.iter().any(|it| it.contains("Other destinations")),
        "{edges:?}"
    );
}

#[test]
fn declared_flow_is_printed_without_starting() {
    let chart = corriere::console::mermaid(&payments().check().unwrap().listeners);
    let lines = [
        "flowchart LR",
        "n0([\"payments\"])",
        "n1[\"charge\"]",
        "n2([\"receipts\"])",
        "n0 --> n1",
        "n1 --> n2",
    ];
    assert_eq!(chart.lines().map(str::trim).collect::<Vec<_>>(), lines);
}

#[jms_listener(
    id = "ship",
    queue = "parcels",
    redelivery(initial_delay = "1h", non_blocking = true)
)]
async fn ship(is_lost: bool, gate: Bean<Semaphore>) -> anyhow::Result<()> {
    if is_lost {
        return Err(anyhow::anyhow!("no route").context("cannot ship"));
    }
    gate.acquire().await?.forget();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn listener_shows_its_work_its_errors_its_retries_and_its_backlog() {
    let (app, client) = start(
        Application::without_config()
            .listeners([ship::DEF])
            .bean(Semaphore::new(0)),
    )
    .await;
    let (template, listener) = (app.template().unwrap(), || client.get("listeners/ship"));
    let lost = template
        .convert_and_send_to("parcels", &true)
        .await
        .unwrap()
        .to_string();
    wait_until("it has failed", || listener()["failed"] == 1).await;
    let Value::Object(shown) = listener() else {
        panic!("expected an object")
    };
    let (error, retry) = (&shown["errors"][0], &shown["retries"][0]);
    assert_eq!(
        json!([
            error["error"],
            error["outcome"],
            error["message_id"],
            retry["message_id"]
        ]),
        json!(["cannot ship: no route", "retried", lost, lost])
    );
    assert_eq!(
        retry["due_at"].as_u64().unwrap() - retry["failed_at"].as_u64().unwrap(),
        3_600_000
    );

    let slow = template
        .convert_and_send_to("parcels", &false)
        .await
        .unwrap()
        .to_string();
    wait_until("the worker is busy", || {
        listener()["running"][0]["id"] == slow
    })
    .await;
    wait_until("both are in the queue", || {
        listener()["backlog"]["count"] == 2
    })
    .await;
    client.ok("POST listeners/ship/pause", "");
    assert_eq!(client.get("listeners")[0]["state"], "paused");
    assert_eq!(listener()["holds"][0]["reason"], "paused");
    client.ok("POST listeners/ship/resume", "");
    app.bean_by_type::<Bean<Semaphore>>()
        .unwrap()
        .add_permits(1);
    wait_until("the call is measured", || listener()["p50_ms"].is_f64()).await;
    let has_rate = |point: &Value| point["handled_per_s"].as_f64().unwrap() > 0.0;
    wait_until("it has a rate", || {
        listener()["history"]
            .as_array()
            .unwrap()
            .iter()
            .any(has_rate)
    })
    .await;
    assert_eq!(client.call("POST listeners/none/pause", "").0, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_on_a_remote_broker_is_counted_up_to_a_limit() {
    let broker =
        start_application("[broker]\nname = 'console-backlog'\nlisten = ['tcp://127.0.0.1:0']")
            .await;
    let stopped = |name: &str| {
        ListenerDef::new(name, async |_: u32| {})
            .queue(name)
            .set("auto_start", "false")
    };
    for (name, count) in [("short", 3), ("long", 1_000_u32)] {
        broker
            .template()
            .unwrap()
            .to(name)
            .convert_and_send_batch(&Vec::from_iter(0..count))
            .await
            .unwrap();
    }

    let builder = Application::without_config().url(broker.listen_urls().remove(0));
    let (_app, client) = start(builder.listeners([stopped("short"), stopped("long")])).await;
    let backlog = |name: &str| client.get(&format!("listeners/{name}"))["backlog"].clone();
    let is_exact = |amount: Value| amount["count"] == 3 && amount["is_complete"] == true;
    wait_until("the short one is exact", || is_exact(backlog("short"))).await;
    wait_until("the long one is a lower bound", || {
        backlog("long")["is_complete"] == false
    })
    .await;
    assert_eq!(
        broker
            .broker()
            .unwrap()
            .counts(&queue("long"))
            .unwrap()
            .pending,
        1_000
    );
}

#[corriere::scheduled(cron = "0 3 29 2 *", redelivery(maximum_redeliveries = 0))]
async fn leap_day_report(is_failing: Bean<AtomicBool>) -> anyhow::Result<()> {
    anyhow::ensure!(
        !is_failing.swap(false, Ordering::SeqCst),
        "the disk is full"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn job_runs_on_request_and_keeps_its_schedule() {
    let (_app, client) = start(
        payments()
            .listeners([leap_day_report::DEF])
            .bean(AtomicBool::new(true)),
    )
    .await;
    let job = || client.get("jobs")[0].clone();
    let before = job();
    assert_eq!(
        json!([before["schedule"], before["last_result"]]),
        json!(["0 3 29 2 * (UTC)", null])
    );

    client.ok("POST jobs/leap_day_report/run", "");
    wait_until("the run has failed", || {
        job()["last_result"]["error"] == "the disk is full"
    })
    .await;
    client.ok("POST jobs/leap_day_report/run", "");
    wait_until("the run has succeeded", || {
        job()["last_result"]["error"].is_null()
    })
    .await;
    assert!(before["next_run"].is_u64() && job()["next_run"] == before["next_run"]);
    assert_eq!(client.call("POST jobs/charge/run", "").0, 404);
}

async fn outbox_rows_are_listed_retried_and_discarded(url: &str) {
    let (database, _) = url.split_once(':').unwrap();
    let (app, client) = start(
        Application::without_config()
            .listeners([])
            .set("broker.name", format!("console-{database}").as_str())
            .set("broker.persistent", false)
            .set("data_sources.db.url", url),
    )
    .await;
    let (pool, template) = (app.bean::<AnyPool>("db").unwrap(), app.template().unwrap());
    let mut transaction = pool.begin_write().await.unwrap();
    for number in 1..=2 {
        template
            .to("invoices")
            .convert_and_send_in(&mut transaction, &number)
            .await
            .unwrap();
    }
    // Both rows look as if they had failed, and they are not due for almost a minute.
    let retry_at = corriere_core::Clock::system().now().0 + 59_000;
    let fail = format!(
        "UPDATE corriere_outbox SET attempts = 7, last_error = 'refused', retry_at = {retry_at}"
    );
    transaction
        .execute(sqlx::AssertSqlSafe(fail))
        .await
        .unwrap();
    transaction.commit().await.unwrap();

    let outbox = client.get("outbox")[0].clone();
    let rows = &outbox["rows"];
    assert_eq!(
        json!([
            outbox["pending"],
            outbox["failing"],
            rows[0]["destination"],
            rows[0]["error"],
            rows[0]["attempts"]
        ]),
        json!([2, 2, "queue://invoices", "refused", 7])
    );
    let [first, second] = [0, 1].map(|index| format!("outbox/db/rows/{}", rows[index]["id"]));
    assert_eq!(client.get(&first)["body"]["text"], "1");
    client.ok(&format!("POST {first}/discard"), "");
    assert_eq!(client.call(&format!("POST {first}/retry"), "").0, 404);
    client.ok(&format!("POST {second}/retry"), "");
    let template = template.with_receive_timeout(secs(30));
    assert_eq!(
        template
            .receive_and_convert_from::<u32>("invoices")
            .await
            .unwrap(),
        Some(2)
    );
    wait_until("the outbox is empty", || {
        client.get("outbox")[0]["pending"] == 0
    })
    .await;
    app.stop().await;
}

on_each_database! {
    postgres_options = "?postgres.schema=public";
    outbox_rows_are_listed_retried_and_discarded,
}

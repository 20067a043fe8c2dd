//! Tests PostgreSQL's function `send` and view `messages`.

use std::process::Command;

use corriere::listener::ListenerError;
use corriere::prelude::*;
use corriere::sql::{Dialect, SendStatement};
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::databases::Database;
use serde_json::{Value, json};
use sqlx::{AssertSqlSafe, Executor, PgPool};

use super::brokers::with_database_url;
use super::postgres::Shop;
use super::support::{Fixture, sql_of_the_guide};

const PYTHON: &str = "
import json, psycopg2, sys
with psycopg2.connect(sys.argv[1]) as connection:
    order = json.dumps({'id': 2, 'customer': 7})
    connection.cursor().execute('SELECT corriere_queues.send(%s, %s, group_id => %s)', ('invoices', order, '7'))
";

async fn send(pool: &PgPool, arguments: &str) -> Result<String, String> {
    let select = sqlx::query_scalar(AssertSqlSafe(format!(
        "SELECT corriere_queues.send({arguments})"
    )));
    select
        .fetch_one(pool)
        .await
        .map_err(|error| error.to_string())
}

async fn fail_the_first_once(invoice: Value, delivery: Delivery) -> Result<Value, ListenerError> {
    if invoice["id"] == 1 && !delivery.headers().redelivered() {
        return Err(ListenerError::redeliver("papier épuisé\0"));
    }
    Ok(invoice["id"].clone())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and psycopg2; run `cargo xtask test-framework`"]
async fn trigger_python_and_rust_share_a_group() {
    let database = Database::shared_postgres();
    let url = database.create("db_trigger");
    let listener = ListenerDef::new("print", fail_the_first_once)
        .queue("invoices")
        .set("send_to", "printed");
    let listener = listener
        .set("concurrency", "4-4")
        .set("redelivery.initial_delay", "1h");
    let shop = Shop::start(with_database_url(&url).add_listener(listener)).await;
    let psql = |sql: &str| database.execute("db_trigger", sql);
    psql("CREATE TABLE invoices (id BIGINT, customer BIGINT)");
    psql(sql_of_the_guide("CREATE TRIGGER"));
    psql("BEGIN; INSERT INTO invoices VALUES (0, 7); ROLLBACK");
    psql("INSERT INTO invoices VALUES (1, 7)");
    assert!(
        Command::new("/usr/bin/python3")
            .args(["-c", PYTHON, &url])
            .status()
            .unwrap()
            .success()
    );
    let invoices = |customer: &str| shop.template.to("invoices").group(customer);
    invoices("7")
        .convert_and_send(&json!({ "id": 3, "customer": 7 }))
        .await
        .unwrap();
    psql("INSERT INTO invoices VALUES (4, 7)");
    invoices("8")
        .convert_and_send(&json!({ "id": 5, "customer": 8 }))
        .await
        .unwrap();
    assert_eq!(shop.receive("printed").await, 5);

    let nested = "[".repeat(100_000);
    for body in [
        &b"\xff\0"[..],
        b"",
        b"{",
        br#""\u0000""#,
        br#""\ud800""#,
        b"1e999999",
        nested.as_bytes(),
    ] {
        let message = Message::from_bytes(body.to_vec());
        shop.template
            .to("raw")
            .group("\0")
            .send(&message)
            .await
            .unwrap();
    }
    or_timeout(async {
        while shop
            .number("SELECT COUNT(*) FROM corriere_queues.messages WHERE state = 'retrying'")
            .await
            == 0
        {
            tokio::time::sleep(secs(1) / 20).await;
        }
    })
    .await;
    let found = psql(sql_of_the_guide("payload ->> 'customer'"));
    assert!(
        found.starts_with("invoices|retrying|7|1|") && found.contains("papier épuisé"),
        "{found}"
    );
    assert_eq!(found.lines().count(), 4, "{found}");
    assert_eq!(
        psql(
            "SELECT COUNT(headers), COUNT(payload) FROM corriere_queues.messages WHERE queue = 'raw'"
        ),
        "7|0"
    );

    psql("UPDATE corriere_queues.queue_messages SET due_at = now() WHERE state = 'retrying'");
    for id in 1..=4 {
        assert_eq!(shop.receive("printed").await, id);
    }
    shop.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn arguments_mean_what_they_do_in_rust() {
    let url = &Database::shared_postgres().create_unique();
    let echo = ListenerDef::new("echo", async |id: i64| id)
        .topic("news")
        .set("send_to", "echoes");
    let shop = Shop::start(with_database_url(url).add_listener(echo)).await;
    for (arguments, expected) in [
        ("NULL, '1'", "`destination`"),
        ("'a.*', '1'", "`destination`"),
        ("'temp-queue://a', '1'", "`destination`"),
        ("'a', NULL", "`payload`"),
        ("'a', '{'", "type json"),
        ("'a', '1', priority => 10", "`priority`"),
        ("'a', '1', group_id => ''", "`group_id`"),
        ("'topic://a', '1', replace_key => 'k'", "`replace_key`"),
        ("'a', '1', headers => '[]'", "`headers`"),
        (
            r#"'a', '1', headers => '{"JMSXGroupID": "x"}'"#,
            "`headers`",
        ),
    ] {
        let error = send(&shop.pool, arguments).await.unwrap_err();
        assert!(error.contains(expected), "{arguments}: {error}");
    }

    shop.template
        .to("a")
        .duplicate_id("é")
        .convert_and_send(&1)
        .await
        .unwrap();
    send(&shop.pool, "'a', '-1', duplicate_id => 'é'")
        .await
        .unwrap();
    shop.template
        .to("a")
        .replace_key("é")
        .convert_and_send(&-2)
        .await
        .unwrap();
    send(&shop.pool, "'queue://a', '2'::json, replace_key => 'é'")
        .await
        .unwrap();
    let delayed = send(&shop.pool, "'a', '-3', delay => '1 hour'")
        .await
        .unwrap();
    assert!(shop.template.cancel_scheduled("a", delayed).await.unwrap());
    send(
        &shop.pool,
        r#"'a', '[ 0 ]', priority => 9, headers => '{"count": 3, "region": "é"}'"#,
    )
    .await
    .unwrap();
    let first = shop.template.from("a").receive().await.unwrap().unwrap();
    assert_eq!(
        (first.body(), first.headers().priority.level()),
        (Message::from_text("[ 0 ]").body(), 9)
    );
    assert_eq!(first.properties().get("count"), Some(&3_i64.into()));
    assert_eq!(first.properties().get("region"), Some(&"é".into()));
    assert_eq!([shop.receive("a").await, shop.receive("a").await], [1, 2]);

    or_timeout(shop.app.listener_registry().get("echo").unwrap().ready()).await;
    send(&shop.pool, "'topic://news', '4'").await.unwrap();
    assert_eq!(shop.receive("echoes").await, 4);
    shop.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn same_call_follows_the_service_to_another_broker() {
    let url = &Database::shared_postgres().create_unique();
    Shop::start(with_database_url(url)).await.stop().await;
    let moved = |builder: corriere::ApplicationBuilder| {
        builder.set(
            "data_sources.db.previous_broker",
            "postgres:corriere_queues",
        )
    };
    let (fixture, pool) = (
        Fixture::start_with(url, moved).await,
        PgPool::connect(url).await.unwrap(),
    );
    // The outbox stores a hash of such a long group.
    let (group, mut transaction) = ("é".repeat(200), pool.begin().await.unwrap());
    fixture
        .template
        .to("orders")
        .group(&group)
        .convert_and_send_in(&mut transaction, &1)
        .await
        .unwrap();
    transaction
        .execute("SELECT corriere_queues.send('orders', '2', group_id => repeat('é', 200))")
        .await
        .unwrap();
    let mut statement = SendStatement::new(&fixture.template, Dialect::Postgres);
    statement
        .add(fixture.template.to("orders").group(&group), &3)
        .unwrap();
    statement.execute(&mut transaction).await.unwrap();
    let groups = "SELECT COUNT(DISTINCT message_group) FROM corriere_queues.corriere_outbox";
    assert_eq!(
        sqlx::query_scalar::<_, i64>(groups)
            .fetch_one(&mut *transaction)
            .await
            .unwrap(),
        1
    );
    transaction.commit().await.unwrap();
    fixture
        .wait_for_count("corriere_queues.corriere_outbox", 0)
        .await;
    assert_eq!(fixture.drain("orders").await, [1, 2, 3]);
    fixture.app.stop().await;

    let on_nats = Application::without_config()
        .listeners([])
        .url("nats://127.0.0.1:1")
        .set("data_sources.db.url", url.as_str());
    on_nats.start().await.unwrap().stop().await;
    for (arguments, expected) in [
        (
            "'orders', '1', group_id => 'a'",
            "does not support the argument `group_id`",
        ),
        (
            "'orders', '1', replace_key => 'a'",
            "does not support the argument `replace_key`",
        ),
        ("'new orders', '1'", "none of the characters"),
    ] {
        let error = send(&pool, arguments).await.unwrap_err();
        assert!(
            error.contains(expected) && error.contains("nats://"),
            "{error}"
        );
    }
    send(&pool, "'orders', '1', duplicate_id => 'a'")
        .await
        .unwrap();
}

//! Tests sends with one statement for any driver. `tests/drivers` runs it with others than `sqlx`.

use corriere::prelude::*;
use corriere::sql::{Dialect, SendStatement};
use corriere_core::identity::MESSAGE_KEY;
use corriere_database::internal::DialectInternals;
use corriere_tests::databases::Database;
use sqlx::{AssertSqlSafe, Connection, PgConnection, PgPool};

use super::brokers::with_database_url;
use super::postgres::Shop;
use super::support::Fixture;

pub(crate) async fn statement_sends_its_messages_in_order_if_it_commits(url: &str) {
    let fixture = Fixture::start(url).await;
    let (template, mut connection) = (&fixture.template, fixture.pool.acquire().await.unwrap());
    let orders = || template.to("orders").group("größe '🦀?");
    let mut send = SendStatement::new(template, Dialect::from_url(url).unwrap());
    send.execute(&mut connection).await.unwrap();
    for number in 0..20 {
        send.add(orders(), &number).unwrap();
    }
    assert!(send.add(template.to("orders.*"), &0).is_err());
    let raw = [
        Message::from_bytes(vec![0, 255, b'\'']),
        Message::from_text(""),
    ];
    let ids = raw.each_ref().map(|message| {
        send.add_message(template.to("raw").group("a"), message)
            .unwrap()
    });

    let mut transaction = fixture.pool.begin_write().await.unwrap();
    send.execute(&mut transaction).await.unwrap();
    orders()
        .convert_and_send_in(&mut *transaction, &-1)
        .await
        .unwrap();
    let groups =
        sqlx::query_scalar::<_, i64>("SELECT COUNT(DISTINCT message_group) FROM corriere_outbox");
    assert_eq!(groups.fetch_one(&mut *transaction).await.unwrap(), 2);
    let mut newsletter = SendStatement::new(template, Dialect::from_url(url).unwrap());
    for reader in 0..10_000 {
        newsletter.add(template.to("news"), &reader).unwrap();
    }
    let start = std::time::Instant::now();
    newsletter.execute(&mut transaction).await.unwrap();
    println!("10,000 rows in {:?}", start.elapsed());
    let rows = "SELECT COUNT(*) FROM corriere_outbox WHERE destination = 'queue://news'";
    assert_eq!(
        sqlx::query_scalar::<_, i64>(rows)
            .fetch_one(&mut *transaction)
            .await
            .unwrap(),
        10_000
    );
    transaction.rollback().await.unwrap();
    send.execute(&mut connection).await.unwrap();
    orders()
        .convert_and_send_in(&mut connection, &20)
        .await
        .unwrap();

    fixture.wait_for_count("corriere_outbox", 0).await;
    assert_eq!(fixture.drain("orders").await, Vec::from_iter(0..=20));
    for (sent, id) in raw.iter().zip(ids) {
        let received = template.from("raw").receive().await.unwrap().unwrap();
        assert_eq!(received.body(), sent.body());
        assert_eq!(
            received.property::<String>(MESSAGE_KEY).unwrap(),
            Some(id.to_string())
        );
    }
    fixture.app.stop().await;
}

/// MySQL cuts a parameter after 65,535 bytes, unless its column has a wider type.
pub(crate) async fn statement_sends_large_and_many_messages_whole(url: &str) {
    let fixture = Fixture::start(url).await;
    let template = fixture.template.with_receive_timeout(secs(60));
    let sizes = [100; 500].into_iter().chain([70_000, 3_000_000, 1]);
    let bodies = sizes.enumerate().map(|(number, size)| {
        Vec::from_iter((0..size).map(|position: usize| (number + position) as u8))
    });
    let messages = Vec::from_iter(bodies.map(Message::from_bytes));

    let mut send = SendStatement::new(&template, Dialect::from_url(url).unwrap());
    for message in &messages {
        send.add_message(template.to("files").group("a"), message)
            .unwrap();
    }
    let mut connection = fixture.pool.acquire().await.unwrap();
    send.execute(&mut connection).await.unwrap();
    drop(connection);

    for (number, sent) in messages.iter().enumerate() {
        let received = template.from("files").receive().await.unwrap();
        let is_whole = received.is_some_and(|received| received.body() == sent.body());
        assert!(is_whole, "message {number}");
    }
    fixture.app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn statement_stores_the_same_rows_as_single_sends() {
    let url = &Database::shared_postgres().create_unique();
    let shop = Shop::start(with_database_url(url)).await;
    let rows = "WITH taken AS (DELETE FROM corriere_queues.queue_messages RETURNING *) \
        SELECT (to_jsonb(taken) - '{id,revision,enqueued_at,due_at,job_id,headers}'::text[])::text FROM taken ORDER BY id";
    let builder = |options: u8| {
        let mut send = shop.template.to("orders").priority(options % 10);
        if options & 1 != 0 {
            send = send.group("a");
        }
        if options & 4 != 0 {
            send = send.delay(secs(3_600));
        }
        if options & 8 != 0 {
            send = send.replace_key("key");
        }
        if options & 16 != 0 {
            send = send.duplicate_id("id");
        }
        send
    };

    // Only the first series is stored by a single `INSERT`.
    for series in [0..4, 0..8, 8..12, 16..20, 0..32] {
        let mut send = SendStatement::new(&shop.template, Dialect::Postgres);
        let mut transaction = shop.pool.begin().await.unwrap();
        for options in series {
            send.add(builder(options), &options).unwrap();
            builder(options)
                .convert_and_send_in(&mut *transaction, &options)
                .await
                .unwrap();
        }
        let expected: Vec<String> = sqlx::query_scalar(rows)
            .fetch_all(&mut *transaction)
            .await
            .unwrap();
        transaction.rollback().await.unwrap();
        let mut transaction = shop.pool.begin().await.unwrap();
        send.execute(&mut transaction).await.unwrap();
        let found: Vec<String> = sqlx::query_scalar(rows)
            .fetch_all(&mut *transaction)
            .await
            .unwrap();
        transaction.rollback().await.unwrap();
        assert!(!found.is_empty());
        assert_eq!(found, expected);
    }
    shop.stop().await;
}

#[corriere::test]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn statement_and_sql_function_reach_the_broker_of_a_test(app: TestApp) {
    let database = Database::postgres();
    let app = app
        .listeners([])
        .set("data_sources.database.url", database.url())
        .start()
        .await;
    let _other_test = TestApp::new()
        .listeners([])
        .set("data_sources.database.url", database.url())
        .start()
        .await;
    let mut send = SendStatement::new(app.template(), Dialect::Postgres);
    send.add(app.template().to("orders"), &1).unwrap();
    let mut own = PgConnection::connect(&database.url()).await.unwrap();
    sqlx::query(AssertSqlSafe(send.sql()))
        .bind(send.text())
        .bind(send.bytes())
        .execute(&mut own)
        .await
        .unwrap();
    assert_eq!(app.take_one::<i64>("orders").await, 1);

    let pool = app.bean::<PgPool>("database");
    sqlx::query("SELECT send('orders', '2', delay => '1 hour')")
        .execute(&pool)
        .await
        .unwrap();
    app.idle().await.assert_empty("orders");
    app.advance(secs(3_600));
    assert_eq!(app.take_one::<i64>("orders").await, 2);
}

//! Tests which database a `TestApp` opens.

use corriere::prelude::*;
use corriere::sql::Outbox;
use sqlx::{AnyPool, Executor, Postgres};

use crate::outbox::support::Fixture;

/// Creates a database whose outbox holds one unpublished message for the queue `orders`.
async fn create_with_unpublished_row(url: &str) {
    let fixture = Fixture::start(url).await;
    fixture.app.bean::<Bean<Outbox>>("db").unwrap().stop().await;
    let mut transaction = fixture.pool.begin_write().await.unwrap();
    fixture
        .template
        .to("orders")
        .convert_and_send_in(&mut transaction, &7)
        .await
        .unwrap();
    transaction.commit().await.unwrap();
    fixture.app.stop().await;
}

#[corriere::test]
async fn test_opens_a_configured_database_only_if_it_names_it(app: TestApp) {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/shop.db", directory.path().display());
    create_with_unpublished_row(&url).await;
    let config = format!("[data_sources.'my.shop']\nurl = '{url}'");

    let isolated = app.config(&config).start().await;
    isolated.idle().await.assert_empty("orders");

    let named = TestApp::new()
        .config(&config)
        .set("data_sources.'my.shop'.url", url)
        .start()
        .await;
    assert_eq!(named.take_one::<i64>("orders").await, 7);
}

#[corriere::test]
#[should_panic(expected = "a test cannot use an existing pool")]
async fn test_cannot_reach_a_real_database_through_a_pool(app: TestApp) {
    let pool = sqlx::PgPool::connect_lazy("postgres://127.0.0.1:1/shop").unwrap();
    app.customize(move |builder| builder.data_source("shop", pool.clone()))
        .listeners([])
        .start()
        .await;
}

#[corriere::test]
async fn temporary_database_survives_a_crash(app: TestApp) {
    let app = app
        .config("[data_sources.shop]\nurl = '${env:DATABASE_URL}'")
        .start()
        .await;
    let pool: AnyPool = app.application().bean("shop").unwrap();
    pool.execute("CREATE TABLE orders (id BIGINT)")
        .await
        .unwrap();

    let app = app.crash().await;
    let pool: AnyPool = app.application().bean("shop").unwrap();
    pool.execute("INSERT INTO orders VALUES (7)").await.unwrap();
}

#[corriere::test]
#[should_panic(expected = "call `.set(\"data_sources.NAME.url\", url)`")]
async fn test_that_needs_postgres_is_told_to_name_a_database(app: TestApp) {
    let listener = ListenerDef::new("typed", async |_: Inbox<Postgres>| {}).queue("orders");
    app.config("[data_sources.shop]\nurl = 'postgres://shop@db/shop'")
        .listeners([listener])
        .start()
        .await;
}

#[corriere::test]
async fn message_that_waits_for_the_database_keeps_its_place_through_a_stop(app: TestApp) {
    let echo = ListenerDef::new("echo", async |number: u32, _: Inbox| number)
        .queue("in")
        .set("send_to", "out");
    let app = app
        .config("data_sources.db.url = 'sqlite:unused'")
        .listeners(echo.clone())
        .start()
        .await;
    app.bean::<AnyPool>("db").close().await;
    app.send("in", &1).await;
    app.settled(echo).await.delayed().times(1);

    // The clock stands still, so the message arrives only if its delay has ended with the consumer.
    assert_eq!(
        app.stop().await.start().await.take_one::<u32>("out").await,
        1
    );
}

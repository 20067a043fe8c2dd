//! Tests applications that have several data sources.

use corriere::listener_container::ContainerState;
use corriere::prelude::*;
use corriere_tests::broker_helpers::vm_factory;
use corriere_tests::databases::Database;
use sqlx::Postgres;

use super::support::broker;

#[jms_listener(queue = "questions", send_to = "answers")]
async fn name_the_database(#[bean("archive")] mut inbox: Inbox<Postgres>) -> sqlx::Result<String> {
    sqlx::query_scalar("SELECT current_database()::text")
        .fetch_one(&mut *inbox)
        .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn second_data_source_ends_no_pause_and_can_be_selected_for_an_inbox() {
    let database = Database::postgres();
    let broker = broker();
    let archive_url = database.create("db_archive");
    let named = |name: &str| {
        Application::without_config()
            .listeners(ListenerDef::new("work", async || {}).queue("work"))
            .connection_factory("broker", vm_factory(&broker, ""))
            .set(format!("data_sources.{name}.url"), database.url())
    };
    let with_archive = |name| named(name).set("data_sources.archive.url", archive_url.as_str());

    let app = named("shop").start().await.unwrap();
    app.service()
        .listener("work")
        .unwrap()
        .pause()
        .await
        .unwrap();
    app.stop().await;

    let app = with_archive("primary")
        .add_listener(name_the_database::DEF)
        .start()
        .await
        .unwrap();
    assert_eq!(
        app.listener_registry().get("work").unwrap().status().state,
        ContainerState::Paused
    );

    let template = app.template().unwrap().with_receive_timeout(secs(60));
    template.convert_and_send_to("questions", &0).await.unwrap();
    let answer: String = template
        .receive_and_convert_from("answers")
        .await
        .unwrap()
        .unwrap();
    assert_eq!(answer, "db_archive");
    app.stop().await;

    let error = with_archive("shop").start().await.unwrap_err().to_string();
    assert!(error.contains("must be named `primary`"), "{error}");
}

#[test]
fn startup_asks_which_data_source_stores_the_retries() {
    let builder = |primary_url: &str| {
        Application::without_config()
            .listeners(ListenerDef::new("work", async || {}).queue("work"))
            .set("connection_factories.default.url", "rabbitmq://127.0.0.1:1")
            .set("data_sources.archive.url", "postgres://unused/archive")
            .set("data_sources.primary.url", primary_url)
            .set("data_sources.shop.url", "postgres://unused/shop")
    };
    builder("postgres://unused/primary").check().unwrap();

    let error = builder("sqlite:unused").check().unwrap_err().to_string();
    assert!(
        error.contains("`archive` or `shop`") && error.contains("`store_retries = false`"),
        "{error}"
    );
    builder("sqlite:unused")
        .set("data_sources.archive.store_retries", false)
        .check()
        .unwrap();
}

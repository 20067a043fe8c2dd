//! Tests what an outbox and an inbox need from the application's subscriptions.

use std::time::Duration;

use corriere::prelude::*;
use corriere::sql::Outbox;
use corriere_sql::internal::OutboxInternals;
use corriere_tests::broker_helpers::{vm_connection, vm_factory};
use corriere_tests::client_helpers::{queue, wait_until};
use sqlx::AnyPool;

use super::support::{Fixture, broker};

#[corriere::test]
async fn waiting_row_reaches_a_new_subscription(app: TestApp) {
    let listener = ListenerDef::new("echo", async |number: i64| number)
        .topic("news")
        .set("send_to", "seen");
    let app = app
        .config("data_sources.db.url = 'sqlite:unused'")
        .listeners(listener)
        .customize(|builder| {
            builder.before_listeners(async |beans| {
                let mut transaction = beans.get::<AnyPool>()?.begin_write().await?;
                beans
                    .get::<JmsTemplate>()?
                    .to("topic://news")
                    .convert_and_send_in(&mut transaction, &7)
                    .await?;
                transaction.commit().await?;
                beans.get::<Outbox>()?.wake();
                // A slow migration gives the relay time to publish too early.
                tokio::time::sleep(Duration::from_millis(200)).await;
                Ok(())
            })
        });
    assert_eq!(app.start().await.take_one::<i64>("seen").await, 7);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_subscription_holds_back_only_its_own_rows() {
    let (directory, broker) = (tempfile::tempdir().unwrap(), broker());
    let rival = vm_connection(&broker, "jms.clientID=shop").await;
    let listener = ListenerDef::new("echo", async |number: i64| number)
        .topic("news.*")
        .set("send_to", "seen");
    let builder = Application::without_config()
        .listeners(listener.set("subscription", "news"))
        .connection_factory("broker", vm_factory(&broker, "jms.clientID=shop"))
        .set("listener_containers.default.recovery_interval", "10ms")
        .set(
            "data_sources.db.url",
            format!("sqlite:{}/outbox.db", directory.path().display()),
        );
    let fixture = Fixture::new(builder.start().await.unwrap(), broker).await;
    let pending = |name| {
        fixture
            .broker
            .counts(&queue(name))
            .unwrap_or_default()
            .pending
    };

    let mut transaction = fixture.pool.begin_write().await.unwrap();
    for destination in ["topic://news.eu", "topic://weather", "orders"] {
        fixture
            .template
            .to(destination)
            .convert_and_send_in(&mut transaction, &7)
            .await
            .unwrap();
    }
    transaction.commit().await.unwrap();
    fixture
        .wait_for_count(
            "corriere_outbox WHERE last_error LIKE '%`echo` cannot subscribe%'",
            1,
        )
        .await;
    fixture.wait_for_count("corriere_outbox", 1).await;
    wait_until("the unrelated row has arrived", || pending("orders") > 0).await;

    rival.close().await.unwrap();
    wait_until("the held row has reached the listener", || {
        pending("seen") > 0
    })
    .await;
    fixture.app.stop().await;
}

#[test]
fn inbox_without_a_durable_subscription_is_reported_on_a_persistent_broker() {
    let volatile = ListenerDef::new("volatile", async |_: Inbox| {}).topic("news");
    let durable = volatile
        .clone()
        .with_id("durable")
        .set("shared", "true")
        .set("subscription", "news");
    for (key, value, expected) in [
        ("broker.data_directory", "unused", 1),
        ("connection_factories.default.url", "tcp://127.0.0.1:1", 1),
        ("broker.persistent", "false", 0),
    ] {
        let builder = Application::without_config()
            .listeners([volatile.clone(), durable.clone()])
            .set(key, value);
        let report = builder
            .set("data_sources.db.url", "sqlite:unused")
            .check()
            .unwrap()
            .to_string();
        assert_eq!(
            report
                .matches("has an `Inbox` but no durable subscription")
                .count(),
            expected,
            "{report}"
        );
    }
}

//! Tests what an outbox and an inbox need from the application's subscriptions.

use std::time::Duration;

use corriere::prelude::*;
use corriere::sql::Outbox;
use corriere_core::identity::MESSAGE_KEY;
use corriere_sql::internal::OutboxInternals;
use corriere_tests::broker_helpers::{vm_connection, vm_factory};
use corriere_tests::client_helpers::{queue, wait_until};
use sqlx::AnyPool;

use super::support::{Fixture, add_effect, broker, builder};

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

/// Starts an instance of `service`, whose listener `on_order` has the given `settings`. The handler
/// records the order's number plus `offset`.
async fn start_namesake(
    broker: &corriere::broker::Broker,
    url: &str,
    (service, offset): (&'static str, i64),
    settings: &[(&'static str, &'static str)],
) -> Fixture {
    let handler = async move |id: i64, mut inbox: Inbox| add_effect(&mut inbox, offset + id).await;
    let mut listener = ListenerDef::new("on_order", handler).topic("orders");
    listener.module = service;
    for (key, value) in settings {
        listener = listener.set(key, *value);
    }
    let app = builder(broker, url).add_listener(listener).start().await;
    let fixture = Fixture::new(app.unwrap(), broker.clone()).await;
    for container in fixture.app.listener_registry().all() {
        container.ready().await;
    }
    fixture
}

/// Publishes each order twice, and waits until the `instances` have processed all copies.
async fn publish_twice(instances: &[&Fixture], topic: &str, ids: std::ops::Range<i64>) {
    let handled = |instance: &&Fixture| instance.app.listener_registry().all()[0].status().handled;
    let mut expected = Vec::from_iter(instances.iter().map(handled));
    for id in ids.clone().chain(ids) {
        let send = instances[0].template.to(format!("topic://{topic}"));
        let send = send.property(MESSAGE_KEY, id.to_string());
        send.convert_and_send(&id).await.unwrap();
        expected.iter_mut().for_each(|count| *count += 1);
    }
    wait_until("all copies are processed", || {
        instances.iter().map(handled).eq(expected.iter().copied())
    })
    .await;
}

async fn services_with_one_listener_id_have_their_own_keys(url: &str) {
    let broker = broker();
    let start = async |service, settings| start_namesake(&broker, url, service, settings).await;
    let named = |name| [("shared", "true"), ("subscription", name)];
    let (billing_settings, mail_settings) = (named("billing"), named("mail"));

    // Without the record of owners, the tables are as an earlier release has left them.
    let billing = start(("shop", 100), &billing_settings).await;
    publish_twice(&[&billing], "orders", 0..1).await;
    billing.app.stop().await;
    let forget = "DELETE FROM corriere_service WHERE kind = 'inbox_owners'";
    let other = Fixture::new(builder(&broker, url).start().await.unwrap(), broker.clone()).await;
    sqlx::query(forget).execute(&other.pool).await.unwrap();

    let billing = start(("shop", 100), &billing_settings).await;
    let mail = start(("shop", 200), &mail_settings).await;
    let audit = start(("audit", 300), &[]).await;
    let second_audit = start(("audit", 300), &[]).await;
    let search = start(("search", 400), &[]).await;
    let instances = [&billing, &mail, &audit, &second_audit, &search];
    publish_twice(&instances, "orders", 0..2).await;
    assert_eq!(
        other.effects().await,
        [100, 101, 200, 201, 300, 301, 400, 401]
    );

    // An earlier release finds the keys of the first subscriber of each topic.
    let returns = start(("returns", 500), &[("topic", "returns")]).await;
    publish_twice(&[&returns], "returns", 0..1).await;
    other
        .wait_for_count("corriere_inbox WHERE listener = 'on_order'", 3)
        .await;

    mail.app.stop().await;
    let mail = start(("shop", 200), &mail_settings).await;
    publish_twice(&[&mail], "orders", 0..2).await;
    assert_eq!(other.effects().await.len(), 9);
    for fixture in [billing, mail, audit, second_audit, search, returns, other] {
        fixture.app.stop().await;
    }
}

on_each_database! {
    postgres_options = "?postgres.schema=public";
    services_with_one_listener_id_have_their_own_keys,
}

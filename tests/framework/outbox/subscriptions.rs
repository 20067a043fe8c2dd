//! Tests what an outbox and an inbox need from the application's subscriptions.

use std::time::Duration;

use corriere::prelude::*;
use corriere::sql::Outbox;
use sqlx::AnyPool;

#[corriere::test]
async fn waiting_row_reaches_a_new_subscription(app: TestApp) {
    let listener = ListenerDef::new("echo", async |number: i64| number).topic("news").set("send_to", "seen");
    let app = app.config("data_sources.db.url = 'sqlite:unused'").listeners(listener).customize(|builder| {
        builder.before_listeners(async |beans| {
            let mut transaction = beans.get::<AnyPool>()?.begin_write().await?;
            beans.get::<JmsTemplate>()?.to("topic://news").convert_and_send_in(&mut transaction, &7).await?;
            transaction.commit().await?;
            beans.get::<Outbox>()?.wake();
            // A slow migration gives the relay time to publish too early.
            tokio::time::sleep(Duration::from_millis(200)).await;
            Ok(())
        })
    });
    assert_eq!(app.start().await.take_one::<i64>("seen").await, 7);
}

#[test]
fn inbox_without_a_durable_subscription_is_reported_on_a_persistent_broker() {
    let volatile = ListenerDef::new("volatile", async |_: Inbox| {}).topic("news");
    let durable = volatile.clone().with_id("durable").set("shared", "true").set("subscription", "news");
    for (key, value, expected) in [
        ("broker.data_directory", "unused", 1),
        ("connection_factories.default.url", "tcp://127.0.0.1:1", 1),
        ("broker.name", "memory", 0),
    ] {
        let builder = Application::builder().listeners([volatile.clone(), durable.clone()]).set(key, value);
        let report = builder.set("data_sources.db.url", "sqlite:unused").check().unwrap().to_string();
        assert_eq!(
            report.matches("has an `Inbox` but no durable subscription").count(),
            expected,
            "{report}"
        );
    }
}

//! Which missing topics the provider leaves to their owners.

use corriere::prelude::*;
use corriere_core::SendOptions;
use parking_lot::Mutex;
use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::consumer::{BaseConsumer, Consumer as _};

use crate::support::{
    TIMEOUT, connect, create_topics, native_client, next_text, or_timeout, problem, queue, start,
    url, wait_until,
};

fn exists(topic: &str) -> bool {
    let consumer: BaseConsumer = native_client("native").create().unwrap();
    consumer
        .fetch_metadata(Some(topic), TIMEOUT)
        .unwrap()
        .topics()[0]
        .error()
        .is_none()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn deleted_topic_is_left_to_its_owner() {
    static HANDLED: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    create_topics(&["vanishing"], 2).await;
    let listener = ListenerDef::new("vanishing", async |number: u32| HANDLED.lock().push(number));
    let app = start(&url(""), listener.queue("vanishing")).await;
    let admin: AdminClient<_> = native_client("admin").create().unwrap();
    admin
        .delete_topics(&["vanishing"], &AdminOptions::new())
        .await
        .unwrap()[0]
        .as_ref()
        .unwrap();

    let is_reported =
        || problem(&app, "vanishing").is_some_and(|it| it.contains("has been deleted on Kafka"));
    wait_until("the listener names the cause", is_reported).await;
    let template = app.template().unwrap();
    let error = template
        .to("vanishing")
        .convert_and_send(&1)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("has been deleted on Kafka"), "{error}");
    assert!(!exists("vanishing"));

    create_topics(&["vanishing"], 2).await;
    template.to("vanishing").convert_and_send(&2).await.unwrap();
    wait_until("the listener has recovered", || *HANDLED.lock() == [2]).await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn answer_creates_no_topic_even_through_the_outbox() {
    let directory = tempfile::tempdir().unwrap();
    let echo = ListenerDef::new("asked", async |number: u32, _inbox: Inbox| number);
    let builder = Application::without_config()
        .set(
            "connection_factories.main.url",
            url("&kafka.group.id=asked"),
        )
        .set(
            "data_sources.db.url",
            format!("sqlite://{}/db?mode=rwc", directory.path().display()),
        )
        .listeners([echo.queue("asked")]);
    let app = or_timeout(builder.start()).await.unwrap();
    let session = connect(&url("")).await.unwrap();
    let answers = session
        .create_consumer(&queue("asked.answers"))
        .await
        .unwrap();
    for (text, reply_to) in [("1", "asked.gone"), ("2", "asked.answers")] {
        let mut request = Message::from_text(text);
        request.headers_mut().reply_to = Some(queue(reply_to));
        session
            .send(&queue("asked"), &request, &SendOptions::default())
            .await
            .unwrap();
    }

    assert_eq!(next_text(&answers).await, "2");
    wait_until("the other answer is dropped", || {
        corriere_core::DiscardReason::DestinationDeleted.total() > 0
    })
    .await;
    or_timeout(app.stop()).await;
    assert!(!exists("asked.gone"));
}

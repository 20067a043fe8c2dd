//! Tests what callers and the test kit see of a listener that answers requests, and the work before
//! listeners start.

use corriere::prelude::*;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::or_timeout;
use sqlx::{AnyPool, Executor};

const DATABASE: &str = "[data_sources.db]\nurl = 'sqlite:unused.db'";

async fn failing(kind: String) -> anyhow::Result<u32> {
    Err(match kind.as_str() {
        "reject" => anyhow::Error::from(ListenerError::reject("no such product")).context("secret"),
        "dead_letter" => ListenerError::dead_letter("secret").into(),
        "discard" => ListenerError::discard("secret").into(),
        _ => anyhow::anyhow!("secret"),
    })
}

#[corriere::test]
async fn permanent_failure_reaches_the_caller_without_details(app: TestApp) {
    let responder = |ack| {
        ListenerDef::new(ack, failing)
            .queue(ack)
            .set("ack", ack)
            .set("redelivery.maximum_redeliveries", "0")
    };
    let app = app
        .listeners(["auto", "transacted"].map(responder))
        .start()
        .await;
    for queue in ["auto", "transacted"] {
        for kind in ["reject", "dead_letter", "discard", "exhausted"] {
            let result = or_timeout(
                app.template()
                    .to(queue)
                    .convert_send_and_receive::<_, u32>(kind),
            )
            .await;
            let Err(TemplateError::ResponderFailed { reason, .. }) = result else {
                panic!("{kind}: {result:?}")
            };
            assert_eq!(reason == "no such product", kind == "reject", "{reason}");
            assert!(!reason.contains("secret"), "{reason}");
        }
        // Another kind of requester would mistake the failure for a reply.
        app.template()
            .to(queue)
            .reply_to("replies")
            .convert_and_send("reject")
            .await
            .unwrap();
        app.idle().await.assert_empty("replies");
    }
}

async fn flaky(failures: u32, delivery: Delivery) -> anyhow::Result<u32> {
    anyhow::ensure!(delivery.delivery_count() > failures, "not yet");
    Ok(delivery.delivery_count())
}

#[corriere::test]
async fn call_fails_when_the_brokers_redelivery_limit_is_reached_and_not_before(app: TestApp) {
    let app = app.config("[broker.redelivery]\nmaximum_redeliveries = 1\ninitial_delay = '0s'");
    let app = app
        .listeners([ListenerDef::new("flaky", flaky).queue("calls")])
        .start()
        .await;
    let retried = or_timeout(
        app.template()
            .to("calls")
            .convert_send_and_receive::<_, u32>(&1),
    )
    .await;
    assert_eq!(retried.unwrap(), 2);

    let exhausted = or_timeout(
        app.template()
            .to("calls")
            .convert_send_and_receive::<_, u32>(&2),
    )
    .await;
    assert!(
        matches!(exhausted, Err(TemplateError::ResponderFailed { .. })),
        "{exhausted:?}"
    );
}

async fn refuse(reason: String) -> Result<(), ListenerError> {
    Err(ListenerError::reject(reason))
}

#[corriere::test]
async fn listener_without_replies_cannot_be_made_to_write_to_another_queue(app: TestApp) {
    let app = app
        .listeners([ListenerDef::new("refuse", refuse).queue("orders")])
        .start()
        .await;
    let forged = app
        .template()
        .to("orders")
        .reply_to("payouts")
        .correlation_id("corriere-request:1");
    forged.convert_and_send("forged").await.unwrap();
    assert_eq!(app.idle().await.dead_letters("orders").await.len(), 1);
    app.assert_empty("payouts");
}

async fn ask(template: Bean<JmsTemplate>) -> String {
    let result = template
        .to("questions")
        .convert_send_and_receive::<_, String>(&0)
        .await;
    result.unwrap_or_else(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn timeout_of_a_request_that_needs_its_callers_sqlite_lock_names_that_cause() {
    let caller = async |_: Inbox, template: Bean<JmsTemplate>| ask(template).await;
    let caller = ListenerDef::new("caller", caller)
        .queue("calls")
        .set("send_to", "results");
    let responder =
        ListenerDef::new("responder", async |_: Inbox| "answer".to_owned()).queue("questions");
    let directory = tempfile::tempdir().unwrap();
    let app = application_builder("templates.caller.reply_timeout = '1s'")
        .set(
            "data_sources.db.url",
            format!("sqlite:{}/calls.db", directory.path().display()),
        )
        .listeners([caller, responder])
        .start()
        .await
        .unwrap();
    let template = app.template().unwrap().with_receive_timeout(secs(60));
    template.convert_and_send_to("calls", &0).await.unwrap();
    let error: String = template
        .receive_and_convert_from("results")
        .await
        .unwrap()
        .unwrap();
    assert!(
        error.contains("a lock of the caller's `Inbox` transaction"),
        "{error}"
    );
    app.stop().await;
}

#[corriere::test]
async fn application_is_idle_while_a_handler_awaits_a_reply_that_only_the_test_can_give(
    app: TestApp,
) {
    let app = app
        .listeners([ListenerDef::new("caller", ask)
            .queue("calls")
            .set("send_to", "results")])
        .start()
        .await;
    app.send("calls", &0).await;
    app.idle().await.assert_empty("results");

    let request = app.take_message("questions").await;
    let (reply_to, id) = (
        request.headers().reply_to.clone(),
        request.headers().correlation_id.clone(),
    );
    app.template()
        .to(reply_to.unwrap())
        .correlation_id(id.unwrap())
        .convert_and_send("answer")
        .await
        .unwrap();
    app.idle().await;
    assert_eq!(app.take_one::<String>("results").await, "answer");
}

#[corriere::test]
async fn startup_hook_runs_before_the_first_message_is_processed(app: TestApp) {
    let insert = async |mut inbox: Inbox| {
        inbox
            .execute("INSERT INTO orders VALUES (1)")
            .await
            .map(drop)
    };
    let listener = ListenerDef::new("insert", insert).queue("orders");
    let config = format!("{DATABASE}\n[templates.orders]\ndefault_destination = 'orders'");
    let app = app
        .config(&config)
        .listeners([listener.clone()])
        .customize(|builder| {
            builder.before_listeners(async |beans| {
                let (pool, template) = (beans.get::<AnyPool>()?, beans.get::<JmsTemplate>()?);
                template.convert_and_send(&1).await?;
                let mut transaction = pool.begin_write().await?;
                transaction
                    .execute("CREATE TABLE orders (id BIGINT)")
                    .await?;
                template.convert_and_send_in(&mut transaction, &2).await?;
                Ok(transaction.commit().await?)
            })
        });
    let app = app.start().await;
    app.idle().await.settled(listener).await.acked().times(2);

    let failing = Application::without_config()
        .listeners([])
        .before_listeners(async |_| Err("no table".into()));
    assert_eq!(
        failing.start().await.unwrap_err().to_string(),
        "a `before_listeners` hook failed: no table"
    );
}

//! Test scenarios for handlers that take an `Inbox` argument.

use std::sync::Arc;

use corriere::ApplicationBuilder;
use corriere::core::{Cause, Release, Session, with_session};
use corriere::prelude::*;
use corriere_core::identity::MESSAGE_KEY;
use corriere_tests::application_helpers::DeadLettersOf;
use corriere_tests::client_helpers::wait_until;
use sqlx::Executor;
use tokio::sync::{Mutex, Notify};

use crate::outbox::support::{Fixture, add_effect, broker, builder};

pub(crate) async fn record(id: i64, mut inbox: Inbox) -> sqlx::Result<()> {
    add_effect(&mut inbox, id).await
}

async fn send_with_key(fixture: &Fixture, key: &str, id: i64) {
    fixture
        .template
        .to("orders")
        .property(MESSAGE_KEY, key)
        .convert_and_send(&id)
        .await
        .unwrap();
}

/// Fails in a different way on each of the first five attempts.
async fn fail_five_times(
    mut inbox: Inbox,
    template: Bean<JmsTemplate>,
    delivery: Delivery,
) -> anyhow::Result<i64> {
    let attempt = i64::from(delivery.delivery_count());
    add_effect(&mut inbox, attempt).await?;
    template.convert_and_send_to("events", &attempt).await?;
    template
        .detached()
        .convert_and_send_to("audit", &attempt)
        .await?;
    match attempt {
        1 => anyhow::bail!("out of stock"),
        2 => panic!("out of range"),
        3 => delivery.acknowledge().await?,
        4 => _ = inbox.execute("ROLLBACK; BEGIN").await?,
        5 if delivery.session().is_transacted() => delivery.session().rollback().await?,
        5 => delivery.session().recover().await?,
        _ => {}
    }
    Ok(attempt)
}

pub(crate) async fn failed_handler_leaves_no_rows_and_sends_nothing(url: &str) {
    for ack in ["auto", "client", "transacted"] {
        let listener = ListenerDef::new("fail", fail_five_times)
            .queue("orders")
            .set("ack", ack)
            .set("send_to", "replies");
        let listener = listener.set("redelivery.maximum_redeliveries", "5");
        let fixture = Fixture::start_with(url, |builder| builder.add_listener(listener)).await;
        fixture.pool.execute("DELETE FROM effects").await.unwrap();
        fixture
            .template
            .convert_and_send_to("orders", &0)
            .await
            .unwrap();
        fixture.wait_until_consumed("orders").await;
        fixture.wait_for_count("corriere_outbox", 0).await;
        assert_eq!(fixture.effects().await, [6], "{ack}");
        assert_eq!(fixture.drain("events").await, [6], "{ack}");
        assert_eq!(fixture.drain("replies").await, [6], "{ack}");
        assert_eq!(fixture.drain("audit").await, [1, 2, 3, 4, 5, 6], "{ack}");
        fixture.app.stop().await;
    }
}

pub(crate) async fn duplicates_are_skipped_until_the_key_expires(url: &str) {
    let listener = ListenerDef::new("record", record)
        .queue("orders")
        .set("concurrency", "4-4");
    let fixture = Fixture::start_with(url, |builder| builder.add_listener(listener)).await;
    let keys = [
        "a".to_owned(),
        "A".to_owned(),
        "nul\0".to_owned(),
        "long".repeat(1_000),
    ];
    let send_all = async || {
        for (id, key) in (0..).zip(&keys).flat_map(|pair| [pair; 4]) {
            send_with_key(&fixture, key, id).await;
        }
        fixture.wait_until_consumed("orders").await;
    };
    send_all().await;
    assert_eq!(fixture.effects().await, [0, 1, 2, 3]);
    assert!(fixture.drain("DLQ.orders").await.is_empty());

    fixture
        .pool
        .execute("UPDATE corriere_inbox SET processed_at = 1 WHERE substr(message_key, 1, 17) = 'queue://orders a '")
        .await
        .unwrap();
    fixture.wait_for_count("corriere_inbox", 3).await;
    send_all().await;
    assert_eq!(fixture.effects().await, [0, 0, 1, 2, 3]);
    fixture.app.stop().await;
}

/// A splitter on any broker copies the key to each part.
pub(crate) async fn messages_that_share_only_their_key_are_all_handled(url: &str) {
    let listener = ListenerDef::new("record", record).queue("orders");
    let fixture = Fixture::start_with(url, |builder| builder.add_listener(listener)).await;
    for (group, id) in [("a", 1), ("a", 2), ("b", 2), ("a", 2)] {
        let part = fixture
            .template
            .to("orders")
            .property(MESSAGE_KEY, "copied")
            .group(group);
        part.convert_and_send(&id).await.unwrap();
    }
    fixture.wait_until_consumed("orders").await;
    assert_eq!(fixture.effects().await, [1, 2, 2]);
    fixture.app.stop().await;
}

pub(crate) async fn batch_skips_only_its_duplicates(url: &str) {
    async fn record_all(ids: Batch<i64>, mut inbox: Inbox) -> sqlx::Result<()> {
        for id in ids {
            add_effect(&mut inbox, id).await?;
        }
        Ok(())
    }
    let listener = ListenerDef::new("batch", record_all).queue("orders");
    let fixture = Fixture::start_with(url, |builder| builder.add_listener(listener)).await;
    for id in [1, 2, 1, 3, 2, 4] {
        send_with_key(&fixture, &id.to_string(), id).await;
    }
    fixture.wait_until_consumed("orders").await;
    assert_eq!(fixture.effects().await, [1, 2, 3, 4]);
    fixture.app.stop().await;
}

/// The handler records the connection's sequential scans of the inbox, and a trigger that runs
/// during the commit records how many have been added.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn commit_does_not_scan_an_inbox_that_was_analysed_while_empty() {
    let url = &super::postgres_url();
    async fn record_scans(mut inbox: Inbox) -> sqlx::Result<()> {
        let insert =
            "INSERT INTO effects VALUES (pg_stat_get_xact_numscans('corriere_inbox'::regclass))";
        inbox.execute(insert).await.map(drop)
    }
    let listener = ListenerDef::new("scans", record_scans).queue("orders");
    let fixture = Fixture::start_with(url, |builder| builder.add_listener(listener)).await;
    let setup = "ANALYZE corriere_inbox; \
        CREATE FUNCTION added_scans() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
            UPDATE effects SET id = pg_stat_get_xact_numscans('corriere_inbox'::regclass) - id; RETURN NULL; \
        END $$; \
        CREATE CONSTRAINT TRIGGER added_scans AFTER INSERT ON effects INITIALLY DEFERRED \
            FOR EACH ROW EXECUTE FUNCTION added_scans()";
    fixture.pool.execute(setup).await.unwrap();
    fixture
        .template
        .convert_and_send_to("orders", &0)
        .await
        .unwrap();
    fixture.wait_for_count("effects", 1).await;
    assert_eq!(fixture.effects().await, [0]);
    fixture.app.stop().await;
}

#[corriere::test]
async fn handler_forwards_its_own_message_with_a_delay(app: TestApp) {
    async fn forward(
        message: Message,
        _: Inbox,
        template: Bean<JmsTemplate>,
    ) -> Result<(), TemplateError> {
        template
            .to("out")
            .delay(secs(60))
            .send(&message)
            .await
            .map(drop)
    }
    let listener = ListenerDef::new("forward", forward).queue("in");
    let app = app
        .config("data_sources.db.url = 'sqlite:unused'")
        .listeners(listener)
        .start()
        .await;
    app.send("in", &7).await;
    app.idle().await.advance(secs(60));
    assert_eq!(app.take_one::<i64>("out").await, 7);
}

/// Releases the row 2 as a dead letter, unless the row comes by itself.
async fn import(ids: Batch<i64>, mut inbox: Inbox) -> anyhow::Result<()> {
    for (id, delivery) in ids.iter().zip(ids.deliveries()) {
        if *id == 2 && ids.len() > 1 {
            let cause = Cause::failure("bad row");
            delivery.release(Release::DeadLetter { cause }).await?;
        } else {
            add_effect(&mut inbox, *id).await?;
        }
    }
    Ok(())
}

async fn retry_released_row(builder: ApplicationBuilder) {
    let listener = ListenerDef::new("import", import).queue("orders");
    let builder = builder.add_listener(listener.set("batch.size", 3).set("batch.linger", "9s"));
    let fixture = Fixture::new(builder.start().await.unwrap(), broker()).await;
    let orders = fixture.template.to("orders").property(MESSAGE_KEY, "7");
    orders.convert_and_send_batch(&[1, 2, 3]).await.unwrap();
    fixture.wait_for_count("effects", 2).await;
    let container = fixture.app.listener_registry().get("import").unwrap();
    wait_until("the batch is settled", || container.status().handled > 0).await;
    assert_eq!(container.status().handled, 3, "the batch runs once");

    fixture.app.service().dead("import").retry().await.unwrap();
    assert_eq!(fixture.effects().await, [1, 2, 3]);
    fixture.wait_for_count("corriere_inbox", 3).await;
    fixture.app.stop().await;
}

pub(crate) async fn released_row_of_a_batch_gets_no_key(url: &str) {
    retry_released_row(builder(&broker(), url)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn released_row_of_a_batch_stays_out_of_the_commit_on_postgres_queues() {
    let builder = Application::without_config().listeners([]);
    retry_released_row(builder.set("data_sources.db.url", super::postgres_url())).await;
}

pub(crate) async fn leftover_task_cannot_send_with_the_inbox_of_a_later_call(url: &str) {
    let gate = Arc::new(Notify::new());
    let task = Arc::new(Mutex::new(None));
    let handler = async move |id: i64, session: Session, template: Bean<JmsTemplate>, _: Inbox| {
        if id == 1 {
            let send = async move {
                gate.notified().await;
                let detached = template.detached();
                detached.convert_and_send_to("out", &0).await.unwrap();
                template.convert_and_send_to("out", &1).await
            };
            *task.lock().await = Some(tokio::spawn(with_session(session, send)));
            return None;
        }
        gate.notify_one();
        let sent = task.lock().await.take()?.await.unwrap();
        Some(i64::from(
            sent.is_err_and(|it| it.to_string().contains("call has ended")),
        ))
    };
    let listener = ListenerDef::new("spawns", handler).queue("orders");
    let listener = listener.set("send_to", "refusals");
    let fixture = Fixture::start_with(url, |builder| builder.add_listener(listener)).await;
    let orders = fixture.template.to("orders");
    orders.convert_and_send_batch(&[1, 2]).await.unwrap();
    fixture.wait_until_consumed("orders").await;
    fixture.wait_for_count("corriere_outbox", 0).await;

    assert_eq!(fixture.drain("refusals").await, [1]);
    assert_eq!(fixture.drain("out").await, [0]);
    fixture.app.stop().await;
}

#[corriere::test]
async fn execute_that_has_joined_an_inbox_refuses_to_receive(app: TestApp) {
    async fn reserve(_: Inbox, template: Bean<JmsTemplate>) -> Result<(), TemplateError> {
        let receive = async |_| template.from("stock").receive().await.map(drop);
        template.execute(receive).await
    }
    let listener = ListenerDef::new("reserve", reserve).queue("in");
    let app = app
        .config("data_sources.db.url = 'sqlite:unused'")
        .set("templates.jms_template.transacted", true)
        .listeners(listener.clone())
        .start()
        .await;
    app.send("stock", &1).await;
    app.send("in", &7).await;

    let stats = app.settled(listener).await;
    assert!(stats.failures()[0].contains("cannot roll back a receive"));
    assert_eq!(app.take_one::<i64>("stock").await, 1);
}

/// Ignores that its transfer fails halfway on the first attempt.
async fn transfer(
    mut inbox: Inbox,
    template: Bean<JmsTemplate>,
    delivery: Delivery,
) -> sqlx::Result<()> {
    let attempt = i64::from(delivery.delivery_count());
    add_effect(&mut inbox, attempt).await?;
    let both_sends = template.execute(async |_| {
        template.convert_and_send_to("debits", &attempt).await?;
        let credits = if attempt == 1 { "credits.*" } else { "credits" };
        template.convert_and_send_to(credits, &attempt).await
    });
    _ = both_sends.await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn inbox_commits_nothing_of_a_failed_execute() {
    for ack in ["transacted", "auto"] {
        let directory = tempfile::tempdir().unwrap();
        let url = format!("sqlite:{}/test.db", directory.path().display());
        let listener = ListenerDef::new("transfer", transfer)
            .queue("transfers")
            .set("ack", ack);
        let fixture = Fixture::start_with(&url, |builder| {
            builder
                .add_listener(listener)
                .set("templates.default.transacted", true)
        })
        .await;
        let template = &fixture.template;
        template.convert_and_send_to("transfers", &0).await.unwrap();

        fixture.wait_until_consumed("transfers").await;
        fixture.wait_for_count("corriere_outbox", 0).await;
        assert_eq!(fixture.effects().await, [2], "{ack}");
        assert_eq!(fixture.drain("debits").await, [2], "{ack}");
        assert_eq!(fixture.drain("credits").await, [2], "{ack}");
        fixture.app.stop().await;
    }
}

//! Calls from an `Inbox` handler that need SQLite's write lock, which that handler has itself.

use std::sync::{Arc, OnceLock};

use corriere::prelude::*;
use corriere::service::Service;
use corriere_tests::client_helpers::or_timeout;
use sqlx::Executor;

use crate::outbox::support::Fixture;

/// Starts `listener` on the queue `in`. Its replies go to `out`.
async fn start(listener: ListenerDef, directory: &tempfile::TempDir) -> Fixture {
    let url = format!("sqlite:{}/test.db", directory.path().display());
    let listener = listener.queue("in").set("send_to", "out");
    Fixture::start_with(&url, |builder| {
        builder
            .set("data_sources.db.lease", "10m")
            .add_listener(listener)
    })
    .await
}

/// Sends `text` to the listener, and returns its reply.
async fn call(fixture: &Fixture, text: &str) -> String {
    let template = &fixture.template;
    template.convert_and_send_to("in", text).await.unwrap();
    let reply = or_timeout(template.receive_and_convert_from("out")).await;
    reply.unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handler_cancels_a_reminder_that_is_still_in_the_outbox() {
    let handler = async |id: String, template: Bean<JmsTemplate>, mut inbox: Inbox| {
        // This lets the relay publish the reply. Until the commit, others see the old lease.
        let lease = "UPDATE corriere_outbox_lease SET expires_at = 0";
        inbox.execute(lease).await.unwrap();
        format!("{:?}", template.cancel_scheduled("later", id).await)
    };
    let directory = tempfile::tempdir().unwrap();
    let fixture = start(ListenerDef::new("cancels", handler), &directory).await;
    let schedule = async |statement: &'static str| {
        let mut transaction = fixture.pool.begin_write().await.unwrap();
        let reminder = fixture.template.to("later").delay(secs(3600));
        let id = reminder.convert_and_send_in(&mut transaction, &1).await;
        transaction.execute(statement).await.unwrap();
        transaction.commit().await.unwrap();
        id.unwrap().to_string()
    };

    // The relay leaves a row alone until it is due.
    let id = schedule("UPDATE corriere_outbox SET due_at = 4000000000000").await;
    assert_eq!(call(&fixture, &id).await, "Ok(true)");
    fixture.wait_for_count("corriere_outbox", 0).await;
    assert!(
        fixture
            .template
            .scheduled("later")
            .await
            .unwrap()
            .is_empty()
    );

    let busy_relay = "UPDATE corriere_outbox_lease \
                      SET holder = 'other', expires_at = unixepoch() * 1000 + 590000";
    let id = schedule(busy_relay).await;
    let refusal = call(&fixture, &id).await;
    assert!(refusal.contains("write lock"), "{refusal}");
    fixture.app.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handler_cannot_pause_a_listener_and_learns_why() {
    let service = Arc::new(OnceLock::<Service>::new());
    let own = Arc::clone(&service);
    let handler = async move |_: String, _: Inbox| {
        let listener = own.get().unwrap().listener("pauses").unwrap();
        format!("{:?}", listener.pause().await)
    };
    let directory = tempfile::tempdir().unwrap();
    let fixture = start(ListenerDef::new("pauses", handler), &directory).await;
    service.set(fixture.app.service()).unwrap();

    let refusal = call(&fixture, "pause").await;
    assert!(refusal.contains("write lock"), "{refusal}");
    fixture.app.stop().await;
}

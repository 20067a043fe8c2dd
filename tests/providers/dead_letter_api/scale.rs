//! How long the first page takes with 100,000 dead letters.

use std::time::{Duration, Instant};

use corriere::prelude::*;
use corriere::service::Causes;
use corriere_container::internal::ListenerContainerInternals;
use corriere_core::provider::Cause;
use corriere_core::{AcknowledgeMode, Message, SendOptions, dead_letter};
use corriere_tests::application_helpers::DeadLettersOf;
use corriere_tests::client_helpers::{or_timeout, queue};

use super::support::{Handler, Setup, outage, wait_for_count};
use crate::peer::shared_postgres;

const LIMIT: Duration = Duration::from_secs(if cfg!(debug_assertions) { 10 } else { 1 });

async fn first_page(app: &Application, place: &str) -> Causes {
    let (letters, started_at) = (app.service(), Instant::now());
    let summary = letters.dead("orders").causes().await.unwrap();
    let page = letters
        .dead("orders")
        .cause(&summary.groups[0].cause)
        .limit(50)
        .list()
        .await
        .unwrap();
    let time = started_at.elapsed();
    println!("{place}: {time:?} for {} counted letters", summary.messages);
    assert_eq!(page.messages.len(), 50);
    assert!(time < LIMIT, "{place}: {time:?}");
    summary
}

async fn in_a_queue(setup: Setup, place: &str) {
    let app = setup
        .start([Handler::failing(outage)
            .listener("orders")
            .queue(&setup.name)])
        .await;
    let (origin, dead) = (queue(&setup.name), queue(&format!("DLQ.{}", setup.name)));
    let connection = app.listener_registry().all()[0]
        .settings()
        .factory
        .create_connection()
        .await
        .unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Transacted)
        .await
        .unwrap();
    let (message, cause) = (Message::from_text("1"), Cause::failure("down"));
    let letter = dead_letter::build(&message, &origin, &cause, 1, connection.clock().now());
    for _ in 0..100 {
        for _ in 0..1_000 {
            session
                .send(&dead, &letter, &SendOptions::default())
                .await
                .unwrap();
        }
        session.commit().await.unwrap();
    }
    assert!(!first_page(&app, place).await.is_complete);
    or_timeout(app.stop()).await;
}

async fn in_a_table(setup: Setup, place: &str) {
    let app = setup
        .start([Handler::failing(outage)
            .listener("orders")
            .queue(&setup.name)])
        .await;
    setup.send(&app, &setup.name, 0..100).await;
    wait_for_count(&app.service(), "orders", 100).await;
    let pool = app.bean::<sqlx::AnyPool>("db").unwrap();
    for _ in 0..10 {
        let double = "INSERT INTO corriere_dead_letters \
            (letter_key, listener, cause_hash, failed_at, cause, native_record, headers, body) \
            SELECT id || '-' || (SELECT MAX(id) FROM corriere_dead_letters), \
            listener, cause_hash, failed_at, cause, native_record, headers, body FROM corriere_dead_letters";
        sqlx::query(double).execute(&pool).await.unwrap();
    }
    let summary = first_page(&app, place).await;
    assert_eq!((summary.messages, summary.is_complete), (102_400, true));
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask release-check slow`"]
async fn first_page_of_100k_dead_letters_is_quick() {
    let database = shared_postgres().create("many_dead_letters") + "?postgres.schema=public";
    Box::pin(in_a_table(
        Setup::embedded().in_memory().collecting(),
        "SQLite's table",
    ))
    .await;
    Box::pin(in_a_table(
        Setup::embedded().in_memory().collecting_in(&database),
        "PostgreSQL's table",
    ))
    .await;
    Box::pin(in_a_queue(Setup::embedded(), "the embedded broker")).await;
    Box::pin(in_a_queue(Setup::remote(&database), "PostgreSQL's queue")).await;
}

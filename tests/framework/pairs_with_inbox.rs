//! Runs the table of [`pairs`](crate::pairs) with an `Inbox` in each handler.

use std::time::Duration;

use corriere::prelude::*;
use corriere::sql::Outbox;
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::databases::Database;

use crate::pairs::Table;

async fn run(url: &str) {
    let builder = Application::without_config().set("data_sources.db.url", url);
    let table = Table::start(builder, true).await;
    let outbox: Bean<Outbox> = table.app.bean("db").unwrap();
    let flush = async || {
        while outbox.status().await.unwrap().pending > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    // The cases would hold up each other at SQLite's write lock.
    table.run(1, async || or_timeout(flush()).await).await;
    table.app.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run `cargo xtask release-check slow`"]
async fn on_sqlite() {
    let directory = tempfile::tempdir().unwrap();
    run(&format!("sqlite:{}/test.db", directory.path().display())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL; run `cargo xtask release-check slow`"]
async fn on_postgres() {
    run(&Database::shared_postgres().create_unique()).await;
}

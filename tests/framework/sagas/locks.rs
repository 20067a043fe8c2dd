//! Steps that wait for the lock on their instance.

use corriere::prelude::*;
use corriere_tests::client_helpers::wait_until;
use sqlx::{AnyPool, Executor};

use super::tally::{ENTRIES, Fault, OPENINGS, Tally, entry};

/// One step waits for the instance's row, or on SQLite for the write lock. The other step waits in
/// the process for its turn.
pub(super) async fn wait_for_an_instance_does_not_count_towards_the_timeout(url: &str) {
    let hurried = Tally::ADDED.id;
    let app = Application::without_config()
        .listeners(Tally::DEFS)
        .bean(Fault::default())
        .set("data_sources.db.url", url)
        .set(format!("listeners.{hurried}.timeout"), "2s")
        .set(format!("listeners.{hurried}.prefetch"), "0")
        .set(
            format!("listeners.{hurried}.redelivery.maximum_redeliveries"),
            "0",
        )
        .start()
        .await
        .unwrap();
    let template = app.template().unwrap();
    let status = |id| app.listener_registry().get(id).unwrap().status();

    template
        .to(OPENINGS)
        .convert_and_send(&entry("a", 0))
        .await
        .unwrap();
    wait_until("the instance exists", || {
        status(Tally::OPENED.id).handled == 1
    })
    .await;

    let pool: AnyPool = app.bean("db").unwrap();
    let mut blocker = pool.begin().await.unwrap();
    blocker
        .execute("UPDATE corriere_saga SET version = version")
        .await
        .unwrap();

    template
        .to(ENTRIES)
        .convert_and_send_batch(&[entry("a", 1), entry("a", 2)])
        .await
        .unwrap();
    wait_until("both steps wait", || status(hurried).busy == 2).await;
    tokio::time::sleep(secs(5) / 2).await;
    blocker.rollback().await.unwrap();

    wait_until("both steps have succeeded", || status(hurried).handled == 2).await;
    app.stop().await;
}

//! Messages that wait in the broker while a saga with several inputs cannot receive them.

use std::sync::atomic::{AtomicU64, Ordering};

use corriere::prelude::*;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::wait_until;

use super::tally::{ALARMS, Action, BONUSES, ENTRIES, Fault, OPENINGS, Tally, action, entry};

#[corriere::test]
async fn event_that_is_published_during_an_outage_arrives(app: TestApp) {
    let app = app
        .listeners(Tally::DEFS)
        .bean(Fault::default())
        .start()
        .await;
    app.send(OPENINGS, &entry("a", 1)).await;
    let app = app.stop().await;
    app.template()
        .to(BONUSES)
        .property("tally", "a")
        .convert_and_send(&100)
        .await
        .unwrap();
    assert_eq!(
        app.start().await.saga_state("a").await,
        Some(Tally::Open(101))
    );
}

#[corriere::test]
async fn timeouts_wait_for_the_backlog_of_each_input(app: TestApp) {
    let app = app
        .listeners(Tally::DEFS.set("concurrency", "1"))
        .bean(Fault::default())
        .start()
        .await;
    for id in 0..=30 {
        app.send(OPENINGS, &action(&id.to_string(), Action::SetAlarm(60)))
            .await;
    }
    app.idle().await;
    let app = app.stop().await;
    for id in (0..30).rev() {
        app.send(ENTRIES, &action(&id.to_string(), Action::CancelAlarm))
            .await;
    }
    app.advance(secs(120));
    let app = app.start().await;
    assert_eq!(app.take_one(ALARMS).await, "30");
    app.idle().await.assert_empty(ALARMS);
}

#[derive(Serialize, Deserialize)]
struct Parcel {}

#[corriere::saga(header = "parcel")]
impl Parcel {
    #[start(queue = "parcels")]
    async fn packed() -> Self {
        Self {}
    }

    #[on(queue = "labels")]
    async fn labelled(&mut self, calls: Bean<AtomicU64>) -> Result<(), ListenerError> {
        if calls.fetch_add(1, Ordering::Relaxed) < 3 {
            return Err(ListenerError::rate_limited(secs(1) / 10, "429"));
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn saga_continues_after_rate_limits_that_have_degraded_its_health() {
    let directory = tempfile::tempdir().unwrap();
    let config = format!(
        "data_sources.db.url = 'sqlite:{}/sagas.db'\nlistener_containers.default.stall_threshold = '1h'",
        directory.path().display()
    );
    let app = application_builder(&config)
        .listeners(Parcel::DEFS)
        .bean(AtomicU64::new(0))
        .start()
        .await
        .unwrap();
    for queue in ["parcels", "labels"] {
        app.template()
            .unwrap()
            .to(queue)
            .property("parcel", "a")
            .convert_and_send(&1)
            .await
            .unwrap();
    }
    let calls: Bean<AtomicU64> = app.bean_by_type().unwrap();
    wait_until("the fourth call", || calls.load(Ordering::Relaxed) == 4).await;
    app.stop().await;
}

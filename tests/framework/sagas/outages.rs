//! Messages that wait in the broker while a saga with several inputs cannot receive them.

use corriere::prelude::*;

use super::tally::{ALARMS, Action, BONUSES, ENTRIES, Fault, OPENINGS, Tally, action, entry};

#[corriere::test]
async fn event_that_is_published_during_an_outage_arrives(app: TestApp) {
    let app = app.listeners(Tally::DEFS).bean(Fault::default()).start().await;
    app.send(OPENINGS, &entry("a", 1)).await;
    let app = app.stop().await;
    app.template().to(BONUSES).property("tally", "a").convert_and_send(&100).await.unwrap();
    assert_eq!(app.start().await.saga_state("a").await, Some(Tally::Open(101)));
}

#[corriere::test]
async fn timeouts_wait_for_the_backlog_of_each_input(app: TestApp) {
    let app = app.listeners(Tally::DEFS.set("concurrency", "1")).bean(Fault::default()).start().await;
    for id in 0..=30 {
        app.send(OPENINGS, &action(&id.to_string(), Action::SetAlarm(60))).await;
    }
    app.idle().await;
    let app = app.stop().await;
    for id in (0..30).rev() {
        app.send(ENTRIES, &action(&id.to_string(), Action::CancelAlarm)).await;
    }
    app.advance(secs(120));
    let app = app.start().await;
    assert_eq!(app.take_one(ALARMS).await, "30");
    app.idle().await.assert_empty(ALARMS);
}

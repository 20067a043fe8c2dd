//! Messages that are concurrent, early, late, repeated or invalid, and methods that fail.

use std::sync::Arc;

use corriere::middleware::{ErrorHandler, async_trait};
use corriere::prelude::*;
use corriere::testing::RunningTestApp;
use corriere_core::identity::MESSAGE_KEY;
use corriere_sql::saga::{MAX_QUEUED_MESSAGES, SagaStore};
use corriere_tests::broker_helpers::vm_factory;
use corriere_tests::client_helpers::{or_timeout, run_other_tasks};
use futures_util::future::join_all;
use sqlx::{AnyPool, Executor};
use tokio::sync::Barrier;

use super::tally::{
    ALARMS, Action, BONUSES, ENTRIES, Entry, Fault, NewTally, OPENINGS, TOTALS, Tally, action,
    entry, set_fault,
};
use super::{LONG_LEASE, start, start_with, test_app};

const HOUR: u64 = 3_600;

/// Waits until the application is idle, and returns the totals that it has sent, in ascending
/// order.
async fn totals(app: &RunningTestApp) -> Vec<i64> {
    let template = app
        .idle()
        .await
        .template()
        .with_receive_timeout(ReceiveTimeout::NoWait);
    let mut totals = Vec::new();
    while let Some(total) = template.receive_and_convert_from(TOTALS).await.unwrap() {
        totals.push(total);
    }
    totals.sort_unstable();
    totals
}

pub(super) async fn count(app: &RunningTestApp, table: &str) -> i64 {
    let select = sqlx::AssertSqlSafe(format!("SELECT COUNT(*) FROM {table}"));
    sqlx::query_scalar(select)
        .fetch_one(&app.bean::<AnyPool>("db"))
        .await
        .unwrap()
}

/// Waits until the application is idle, and runs `statement` on its database.
pub(super) async fn execute(app: &RunningTestApp, statement: &str) {
    let pool = app.idle().await.bean::<AnyPool>("db");
    sqlx::query(sqlx::AssertSqlSafe(statement.to_owned()))
        .execute(&pool)
        .await
        .unwrap();
}

pub(super) async fn concurrent_starts_create_one_instance(url: &str) {
    let app = start(url).await;
    for id in ["a", "b", "c"] {
        for _ in 0..4 {
            app.send(OPENINGS, &entry(id, 1)).await;
        }
    }
    assert_eq!(totals(&app).await, [1, 1, 1]);
    app.settled(Tally::OPENED).await.failed().times(0);
}

pub(super) async fn parallel_messages_on_two_applications_lose_no_update_and_never_fail(url: &str) {
    let app = start(url).await;
    let other = Application::without_config()
        .listeners(Tally::DEFS)
        .bean(Fault::default())
        .clock(app.clock().clone())
        .connection_factory("broker", vm_factory(app.broker(), ""))
        .set("data_sources.db.lease", LONG_LEASE)
        .set("data_sources.db.url", url);
    let other = other.start().await.unwrap();

    // The start races with the first entries.
    for number in 1..=20 {
        app.send(if number == 5 { OPENINGS } else { ENTRIES }, &entry("a", 1))
            .await;
    }

    let mut totals = Vec::new();
    for _ in 1..=20 {
        totals.push(app.take_one(TOTALS).await);
    }
    totals.sort_unstable();
    assert_eq!(totals, Vec::from_iter(1..=20));

    for container in other
        .listener_registry()
        .all()
        .iter()
        .chain(&app.application().listener_registry().all())
    {
        assert_eq!(container.status().failed, 0, "{}", container.listener().id);
    }
    other.stop().await;
}

pub(super) async fn early_messages_wait_for_the_start(url: &str) {
    let bystander = ListenerDef::new("bystander", async |_: i64| {}).topic("bonuses");
    let app = start_with(url, [Tally::DEFS, bystander.clone()]).await;
    // The broker must not mistake the held copy for a duplicate.
    let early = app
        .template()
        .to(ENTRIES)
        .duplicate_id("first")
        .time_to_live(secs(HOUR));
    early.convert_and_send(&entry("a", 10)).await.unwrap();
    app.template()
        .to(BONUSES)
        .property("tally", "a")
        .convert_and_send(&100)
        .await
        .unwrap();
    assert_eq!(app.saga_state::<Tally>("a").await, None);

    app.advance(secs(HOUR - 1));
    app.send(OPENINGS, &entry("a", 1)).await;
    assert_eq!(app.saga_state("a").await, Some(Tally::Open(111)));
    app.settled(Tally::ADDED).await.failed().times(0);
    app.settled(bystander).await.acked().times(1);
    assert_eq!(count(&app, "corriere_saga_held").await, 0);
}

pub(super) async fn stored_message_expires(url: &str) {
    let app = start(url).await;
    // The first expires as the oldest message, and the third behind one that stays.
    for (amount, time_to_live) in [(10, 5), (100, 0), (1_000, 5), (10_000, HOUR)] {
        let send = app.template().to(ENTRIES).time_to_live(secs(time_to_live));
        send.convert_and_send(&entry("a", amount)).await.unwrap();
    }
    app.idle().await.advance(secs(600));
    app.idle().await.send(OPENINGS, &entry("a", 1)).await;
    assert_eq!(app.saga_state("a").await, Some(Tally::Open(10_101)));
    let dead_letters = format!("{:?}", app.idle().await.dead_letters(ENTRIES).await);
    assert_eq!(
        dead_letters.matches("before it expired").count(),
        2,
        "{dead_letters}"
    );
    assert_eq!(count(&app, "corriere_saga_held").await, 0);
}

pub(super) async fn early_message_is_dead_lettered_after_an_hour(url: &str) {
    let app = start(url).await;
    app.send(ENTRIES, &entry("a", 10)).await;
    app.idle().await.advance(secs(HOUR));
    let dead_letters = app.idle().await.dead_letters(ENTRIES).await;
    assert_eq!(dead_letters.len(), 1);
    assert!(
        format!("{dead_letters:?}").contains("of saga `tally` did not start within"),
        "{dead_letters:?}"
    );

    app.send(OPENINGS, &entry("a", 1)).await;
    assert_eq!(app.saga_state("a").await, Some(Tally::Open(1)));
}

pub(super) async fn duplicates_and_late_messages_change_nothing(url: &str) {
    let app = start(url).await;
    let send_with_key = async || {
        app.template()
            .to(ENTRIES)
            .property(MESSAGE_KEY, "once")
            .convert_and_send(&entry("a", 10))
            .await
            .unwrap();
        app.idle().await;
    };
    send_with_key().await;
    send_with_key().await;
    app.send(OPENINGS, &action("a", Action::SetAlarm(60))).await;
    send_with_key().await;
    // Another body makes it another message, whatever its key says.
    app.template()
        .to(ENTRIES)
        .property(MESSAGE_KEY, "once")
        .convert_and_send(&entry("a", 0))
        .await
        .unwrap();
    app.idle()
        .await
        .send(ENTRIES, &action("a", Action::Complete))
        .await;
    assert_eq!(totals(&app).await, [1, 11, 11, 12]);
    assert!(app.is_saga_completed::<Tally>("a").await);

    app.send(OPENINGS, &entry("a", 100)).await;
    app.send(ENTRIES, &entry("a", 100)).await;
    app.advance(secs(60));
    assert_eq!(app.saga_state("a").await, Some(Tally::Open(12)));
    app.assert_empty(TOTALS).assert_empty(ALARMS);
    app.settled(Tally::ADDED).await.failed().times(0);
}

pub(super) async fn timeout_fires_once_unless_it_is_cancelled_or_restarted(url: &str) {
    const MONTH: u64 = 30 * 24 * HOUR;
    let app = start(url).await;
    for id in ["fired", "cancelled", "restarted"] {
        app.send(OPENINGS, &action(id, Action::SetAlarm(MONTH)))
            .await;
    }

    app.send(OPENINGS, &action("never", Action::SetAlarm(u64::MAX)))
        .await;
    app.idle().await.advance(secs(MONTH - 1));
    app.send(ENTRIES, &action("cancelled", Action::CancelAlarm))
        .await;
    app.send(ENTRIES, &action("restarted", Action::SetAlarm(2)))
        .await;
    app.idle().await.assert_empty(ALARMS);
    for id in ["fired", "restarted"] {
        app.advance(secs(1));
        assert_eq!(app.take_one(ALARMS).await, id);
        app.idle().await.assert_empty(ALARMS);
    }
    app.advance(secs(MONTH));
    app.idle().await.assert_empty(ALARMS);
}

pub(super) async fn timeout_is_cancelled_even_if_its_message_is_in_the_broker(url: &str) {
    let app = start(url).await;
    let registry = app.application().listener_registry();
    registry.stop(Tally::ALARM_DEF.id).await.unwrap();
    let changes = [
        ("a", Action::CancelAlarm),
        ("b", Action::SetAlarm(HOUR)),
        ("c", Action::Complete),
    ];
    for (id, _) in changes {
        app.send(OPENINGS, &action(id, Action::SetAlarm(1))).await;
    }
    app.idle().await.advance(secs(1));
    app.idle().await;
    for (id, change) in changes {
        app.send(ENTRIES, &action(id, change)).await;
    }
    app.idle().await;
    registry.start(Tally::ALARM_DEF.id).await.unwrap();
    app.settled(Tally::ALARM_DEF).await.acked().times(3);
    app.idle().await.assert_empty(ALARMS);
}

pub(super) async fn failed_step_changes_nothing_and_sends_nothing(url: &str) {
    let app = start(url).await;
    app.bean::<AnyPool>("db")
        .execute("CREATE TABLE effects (id BIGINT)")
        .await
        .unwrap();
    app.send(OPENINGS, &entry("a", 0)).await;
    assert_eq!(totals(&app).await, [0]);

    set_fault(&app, true);
    app.send(ENTRIES, &action("a", Action::Write)).await;
    assert_eq!(app.saga_state("a").await, Some(Tally::Open(0)));
    app.assert_empty(TOTALS);
    assert_eq!(
        (
            count(&app, "effects").await,
            count(&app, "corriere_saga WHERE status = 'failing'").await
        ),
        (0, 1)
    );

    set_fault(&app, false);
    app.advance(secs(1));
    assert_eq!(totals(&app).await, [1]);
    assert_eq!(
        (
            count(&app, "effects").await,
            count(&app, "corriere_saga WHERE status = 'running'").await
        ),
        (1, 1)
    );
    assert_eq!(count(&app, "corriere_saga_held").await, 0);

    app.send(ENTRIES, &action("a", Action::Panic)).await;
    assert_eq!(app.saga_state("a").await, Some(Tally::Open(1)));
    assert_eq!(
        count(&app, "corriere_saga WHERE status = 'failing'").await,
        1
    );
}

/// Holds up the first failure between its rollback and its record, until the test has passed the
/// barrier twice.
struct SlowErrorHandler(Arc<Barrier>);

#[async_trait]
impl ErrorHandler for SlowErrorHandler {
    async fn on_error(&self, error: &ListenerError, _: &Invocation) -> Disposition {
        self.0.wait().await;
        self.0.wait().await;
        error.disposition()
    }
}

pub(super) async fn failure_is_not_recorded_after_a_duplicate_has_succeeded(url: &str) {
    let barrier = Arc::new(Barrier::new(2));
    let shared = Arc::clone(&barrier);
    let app = test_app(url)
        .customize(move |builder| builder.error_handler(SlowErrorHandler(Arc::clone(&shared))));
    let app = app
        .listeners(Tally::DEFS)
        .set("data_sources.db.lease", LONG_LEASE)
        .start()
        .await;
    app.send(OPENINGS, &entry("a", 1)).await;
    assert_eq!(app.take_one(TOTALS).await, 1);

    // The first copy fails, because the table that it writes to is missing.
    let with_key = || app.template().to(ENTRIES).property(MESSAGE_KEY, "once");
    with_key()
        .convert_and_send(&action("a", Action::Write))
        .await
        .unwrap();
    or_timeout(barrier.wait()).await;
    app.bean::<AnyPool>("db")
        .execute("CREATE TABLE effects (id BIGINT)")
        .await
        .unwrap();
    with_key()
        .convert_and_send(&action("a", Action::Write))
        .await
        .unwrap();
    assert_eq!(app.take_one(TOTALS).await, 2);
    barrier.wait().await;
    assert_eq!(
        count(app.idle().await, "corriere_saga WHERE status = 'running'").await,
        1
    );
}

pub(super) async fn state_timeouts_and_early_messages_survive_a_crash(url: &str) {
    // The crash can leave the relay's lease behind.
    let app = test_app(url)
        .listeners(Tally::DEFS)
        .set("data_sources.db.lease", "5s")
        .start()
        .await;
    app.send(OPENINGS, &action("a", Action::SetAlarm(60))).await;
    app.send(ENTRIES, &entry("b", 10)).await;
    app.idle().await;

    let app = app.crash().await;
    app.send(OPENINGS, &entry("b", 1)).await;
    app.advance(secs(60));
    assert_eq!(app.take_one(ALARMS).await, "a");
    assert_eq!(app.saga_state("a").await, Some(Tally::Open(1)));
    assert_eq!(app.saga_state("b").await, Some(Tally::Open(11)));
}

pub(super) async fn older_state_is_upgraded_and_newer_state_is_left_alone(url: &str) {
    let old = start(url).await;
    for id in ["a", "unreadable"] {
        old.send(OPENINGS, &entry(id, 2)).await;
    }
    old.idle().await;
    old.into_application().stop().await;

    let new = start_with(url, NewTally::DEFS).await;
    let relabel = "UPDATE corriere_saga SET version = 2 WHERE instance_key = 'unreadable'";
    new.bean::<AnyPool>("db").execute(relabel).await.unwrap();
    for id in ["a", "unreadable"] {
        new.send(ENTRIES, &entry(id, 5)).await;
    }
    assert_eq!(new.saga_state("a").await, Some(NewTally { cents: 205 }));
    let dead_letters = new.dead_letters(ENTRIES).await;
    assert!(
        dead_letters.len() == 1 && format!("{dead_letters:?}").contains("`upgrades_from`"),
        "{dead_letters:?}"
    );
    new.into_application().stop().await;

    let old = start(url).await;
    old.send(ENTRIES, &entry("a", 5)).await;
    for _ in 0..3 {
        old.idle().await.advance(secs(1));
    }
    assert!(old.idle().await.dead_letters(ENTRIES).await.is_empty());
    old.assert_empty(TOTALS);
}

pub(super) async fn newer_state_is_failing_and_its_messages_wait_outside_the_broker(url: &str) {
    let app = start(url).await;
    app.send(OPENINGS, &action("a", Action::SetAlarm(1))).await;
    execute(&app, "UPDATE corriere_saga SET version = 2").await;
    app.send(ENTRIES, &entry("a", 10)).await;
    for seconds in [1, 60] {
        app.idle().await.advance(secs(seconds));
        app.idle()
            .await
            .assert_empty(ENTRIES)
            .assert_empty("saga.tally.alarm")
            .assert_empty(ALARMS);
        assert_eq!(
            count(&app, "corriere_saga WHERE status = 'failing'").await,
            1
        );
    }

    // From now on, the messages reach a program that can read the state.
    execute(&app, "UPDATE corriere_saga SET version = 1").await;
    app.advance(secs(60));
    assert_eq!(app.take_one(ALARMS).await, "a");
    assert_eq!(app.saga_state("a").await, Some(Tally::Open(11)));
    assert_eq!(
        count(&app, "corriere_saga WHERE status = 'running'").await,
        1
    );
}

pub(super) async fn corrupt_instance_is_failing_until_it_is_retried_or_aborted(url: &str) {
    let app = start(url).await;
    for (id, action_at_start) in [
        ("retried", Action::SetAlarm(60)),
        ("aborted", Action::SetAlarm(60)),
        ("sound", Action::CancelAlarm),
    ] {
        app.send(OPENINGS, &action(id, action_at_start)).await;
    }
    execute(
        &app,
        "UPDATE corriere_saga SET record = 'garbage' WHERE instance_key <> 'sound'",
    )
    .await;
    let store = app.bean::<Bean<SagaStore>>("db");
    store.abort("tally", "aborted").await.unwrap();
    for id in ["retried", "sound"] {
        app.send(ENTRIES, &entry(id, 10)).await;
    }
    assert_eq!(app.saga_state("sound").await, Some(Tally::Open(11)));
    let dead_letters = app.dead_letters(ENTRIES).await;
    assert!(
        dead_letters.len() == 1 && format!("{dead_letters:?}").contains("corrupt"),
        "{dead_letters:?}"
    );
    assert_eq!(
        count(&app, "corriere_saga WHERE status = 'failing'").await,
        1
    );

    store.retry("tally", "retried").await.unwrap();
    assert_eq!(app.saga_state("retried").await, Some(Tally::Open(11)));
    app.advance(secs(60));
    assert_eq!(app.take_one(ALARMS).await, "retried");
    app.idle().await.assert_empty(ALARMS);
    assert_eq!(count(&app, "corriere_saga_held").await, 0);
}

pub(super) async fn steps_that_wait_for_one_instance_take_no_connections(url: &str) {
    let app = start(url).await;
    app.send(OPENINGS, &entry("other", 1)).await;
    let store = app.idle().await.bean::<Bean<SagaStore>>("db");
    let mut message = Message::from_text("");
    message.set_property(MESSAGE_KEY, "once").unwrap();
    let template = app.application().template().unwrap();
    template.to("spare").send(&message).await.unwrap();
    let connection = template
        .connection_factory()
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    let session = connection
        .create_session(corriere::core::AcknowledgeMode::Auto)
        .await
        .unwrap();
    let consumer = session
        .create_consumer(&"spare".parse().unwrap())
        .await
        .unwrap();
    let delivery = or_timeout(consumer.receive()).await.unwrap().unwrap();
    let converter = Arc::new(corriere_templates::JsonConverter::new());
    let invocation = Invocation::new("tally", delivery, converter, Default::default());
    let begin = || Box::pin(store.begin("tally", "added", "hot", &invocation));
    let _first = begin().await.unwrap();

    // The pool has ten connections.
    let waiting = join_all((0..20).map(|_| begin()));
    let read_other = or_timeout(async {
        run_other_tasks().await;
        store.find("tally", "other").await.unwrap()
    });
    tokio::select! {
        biased;
        _ = waiting => panic!("the steps did not wait for the first one"),
        other = read_other => assert!(other.is_some()),
    }
}

pub(super) async fn lost_timeout_is_sent_again_and_fires_once(url: &str) {
    let app = start(url).await;
    let registry = app.application().listener_registry();
    registry.stop(Tally::ALARM_DEF.id).await.unwrap();
    app.send(OPENINGS, &action("a", Action::SetAlarm(1))).await;
    app.idle().await.advance(secs(1));
    let queue = app.idle().await.broker().queue("saga.tally.alarm").unwrap();
    assert_eq!(queue.purge(|_| true).await.unwrap().done, 1);

    for _ in 0..2 {
        app.advance(secs(600));
        app.idle().await;
    }
    registry.start(Tally::ALARM_DEF.id).await.unwrap();
    app.settled(Tally::ALARM_DEF).await.acked().times(2);
    assert_eq!(app.take_one(ALARMS).await, "a");
    app.idle().await.assert_empty(ALARMS);
    assert_eq!(count(&app, "corriere_saga_held").await, 0);
}

pub(super) async fn unprocessed_timeout_is_sent_less_and_less_often(url: &str) {
    let app = start(url).await;
    let registry = app.application().listener_registry();
    registry.stop(Tally::ALARM_DEF.id).await.unwrap();
    app.send(OPENINGS, &action("a", Action::SetAlarm(600)))
        .await;
    for _ in 0..8 {
        app.idle().await.advance(secs(600));
    }
    app.idle().await;
    registry.start(Tally::ALARM_DEF.id).await.unwrap();
    // It was sent when it became due, and 10, 20 and 40 minutes later.
    app.settled(Tally::ALARM_DEF).await.acked().times(4);
}

/// Queues in PostgreSQL have no wildcards, so the database only holds the saga.
async fn start_with_wildcard(url: &str) -> RunningTestApp {
    let app = test_app(url)
        .provider("corriere")
        .set("data_sources.db.lease", LONG_LEASE);
    app.listeners([Tally::OPENED, Tally::ADDED.queue("entries.*")])
        .start()
        .await
}

pub(super) async fn held_copy_reaches_no_other_recipient_of_the_original(url: &str) {
    let app = start_with_wildcard(url).await;
    app.send("queue://entries.eu,audit", &entry("a", 10)).await;
    assert_eq!(app.saga_state::<Tally>("a").await, None);
    assert_eq!(count(&app, "corriere_saga_held").await, 1);

    app.send(OPENINGS, &entry("a", 1)).await;
    assert_eq!(totals(&app).await, [1, 11]);
    app.take_message("audit").await;
    app.idle().await.assert_empty("audit");
}

pub(super) async fn early_message_beyond_the_limit_is_dead_lettered(url: &str) {
    let app = start(url).await;
    app.send(ENTRIES, &entry("a", 1)).await;
    let record =
        serde_json::json!({ "queued": vec![serde_json::json!({}); MAX_QUEUED_MESSAGES - 1] });
    execute(
        &app,
        &format!("UPDATE corriere_saga SET record = '{record}'"),
    )
    .await;
    for _ in 0..2 {
        app.send(ENTRIES, &entry("a", 1)).await;
    }
    let dead_letters = app.idle().await.dead_letters(ENTRIES).await;
    assert_eq!(dead_letters.len(), 1);
    assert!(
        format!("{dead_letters:?}").contains("10000 messages are already waiting"),
        "{dead_letters:?}"
    );
    assert_eq!(count(&app, "corriere_saga_held").await, 2);
}

pub(super) async fn wildcard_method_receives_the_copy_from_each_destination(url: &str) {
    let app = start_with_wildcard(url).await;
    app.send(OPENINGS, &entry("a", 1)).await;
    app.idle()
        .await
        .send("queue://entries.eu,entries.us", &entry("a", 10))
        .await;
    assert_eq!(totals(&app).await, [1, 11, 21]);
}

pub(super) async fn any_key_works_except_an_empty_or_missing_one(url: &str) {
    let app = start(url).await;
    let long = "k".repeat(200_000);
    let keys = [
        &long,
        &format!("{long}2"),
        "a\0b",
        "a",
        "A",
        "a ",
        "'; DROP TABLE corriere_saga; --",
        "é?{now}🦀",
    ];
    for key in keys {
        app.send(ENTRIES, &entry(key, 10)).await;
        app.send(OPENINGS, &action(key, Action::SetAlarm(1))).await;
    }
    app.idle().await.advance(secs(1));
    for key in keys {
        assert_eq!(app.saga_state(key).await, Some(Tally::Open(11)));
        app.take_one(ALARMS).await;
    }

    app.send(OPENINGS, &entry("", 1)).await;
    app.send("openings", &serde_json::json!({ "amount": 1 }))
        .await;
    app.send(BONUSES, &1).await;
    app.send("saga.tally.alarm", "forged").await;
    app.settled(Tally::REWARDED).await.failed().times(1);
    app.settled(Tally::ALARM_DEF).await.dead_lettered().times(1);
    assert_eq!(app.idle().await.dead_letters(OPENINGS).await.len(), 2);
    assert_eq!(count(&app, "corriere_saga").await, keys.len() as i64);
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Ratio(f64);

#[corriere::saga(key = id)]
impl Ratio {
    #[start(queue = OPENINGS)]
    async fn opened(entry: Entry) -> Self {
        Self(entry.amount as f64)
    }

    #[on(queue = ENTRIES)]
    async fn divided(&mut self, entry: Entry) {
        self.0 /= entry.amount as f64;
    }
}

#[corriere::test]
async fn state_that_cannot_be_read_back_is_not_stored(app: TestApp) {
    let app = app.listeners(Ratio::DEFS).start().await;
    app.send(OPENINGS, &entry("a", 6)).await;
    app.idle().await.send(ENTRIES, &entry("a", 0)).await;
    app.idle().await.send(ENTRIES, &entry("a", 2)).await;
    assert_eq!(app.saga_state("a").await, Some(Ratio(3.0)));
    assert_eq!(app.dead_letters(ENTRIES).await.len(), 1);
}

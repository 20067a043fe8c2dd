//! Tests the schedules that code stores, with a manual clock.

use std::time::Duration;

use corriere::core::{Clock, Timestamp};
use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere::service::{ServiceError, StoredSchedule};
use corriere::sql::Recurrence;
use corriere_sql::harness::keep_house;
use corriere_tests::client_helpers::or_timeout;
use sqlx::Executor;

use super::support::{Fixture, builder};

/// Thursday, 25 March 2027, 00:00 UTC. Rome changes to summer time three days later.
const START: Timestamp = Timestamp(1_805_932_800_000);
const HOUR: Duration = Duration::from_hours(1);

pub(super) struct Timed {
    pub(super) fixture: Fixture,
    pub(super) clock: Clock,
}

impl std::ops::Deref for Timed {
    type Target = Fixture;

    fn deref(&self) -> &Fixture {
        &self.fixture
    }
}

impl Timed {
    pub(super) async fn start(url: &str, listeners: impl IntoIterator<Item = ListenerDef>) -> Self {
        let clock = Clock::manual(START);
        let fixture = Fixture::start_with(url, |it| it.listeners(listeners).clock(clock.clone()));
        Self {
            fixture: fixture.await,
            clock,
        }
    }

    /// Starts an instance without listeners, which has a clock of its own.
    pub(super) async fn start_second_instance(&self, url: &str) -> Self {
        let clock = Clock::manual(self.clock.now());
        let app = builder(&self.broker, url).clock(clock.clone()).start();
        Self {
            fixture: Fixture::new(app.await.unwrap(), self.broker.clone()).await,
            clock,
        }
    }

    /// Advances the clock, and waits until everything that is then due has reached the broker.
    pub(super) async fn pass(&self, time: Duration) {
        self.clock.advance(time);
        or_timeout(async { while keep_house(&self.app).await {} }).await;
        self.wait_for_count("corriere_outbox", 0).await;
    }

    async fn store(&self, key: &str, recurrence: Recurrence, value: i64) {
        let mut transaction = self.pool.begin_write().await.unwrap();
        let send = self.template.to("reports").recurring(key, recurrence);
        send.convert_and_send_in(&mut transaction, &value)
            .await
            .unwrap();
        transaction.commit().await.unwrap();
    }

    async fn schedule(&self, key: &str) -> StoredSchedule {
        let found = self.app.service().schedule("reports", key).await;
        found.unwrap().unwrap()
    }

    async fn due_in(&self, key: &str) -> Duration {
        self.schedule(key).await.due_at.since(self.clock.now())
    }
}

fn every(hours: u32) -> Recurrence {
    Recurrence::every(HOUR * hours).unwrap()
}

pub(crate) async fn schedule_is_stored_replaced_and_cancelled_with_its_transaction(url: &str) {
    let shop = Timed::start(url, []).await;
    let mut transaction = shop.pool.begin_write().await.unwrap();
    let send = shop.template.to("reports").recurring("lost", every(1));
    send.convert_and_send_in(&mut transaction, &0)
        .await
        .unwrap();
    transaction.rollback().await.unwrap();

    shop.store("Müller's", every(4), 1).await;
    shop.pass(HOUR * 3).await;
    shop.store("Müller's", every(4), 2).await;
    assert_eq!(shop.due_in("Müller's").await, HOUR);
    shop.pass(HOUR).await;
    assert_eq!(shop.drain("reports").await, [2]);

    shop.store("Müller's", every(2), 3).await;
    assert_eq!(shop.due_in("Müller's").await, HOUR * 2);
    // A due occurrence survives a new recurrence.
    shop.clock.advance(HOUR * 2);
    shop.store("Müller's", every(24), 3).await;
    shop.pass(Duration::ZERO).await;
    assert_eq!(shop.drain("reports").await, [3]);

    for existed in [true, false] {
        let mut transaction = shop.pool.begin_write().await.unwrap();
        let reports = shop.template.to("reports");
        let cancelled = reports.cancel_recurring_in(&mut transaction, "Müller's");
        assert_eq!(cancelled.await.unwrap(), existed);
        transaction.commit().await.unwrap();
    }
    shop.pass(HOUR * 48).await;
    assert_eq!(shop.drain("reports").await, [0; 0]);
}

pub(crate) async fn missed_occurrences_collapse_into_a_new_message(url: &str) {
    let shop = Timed::start(url, []).await;
    let daily = Recurrence::cron("0 9 * * *").unwrap().zone("Europe/Rome");
    let mut transaction = shop.pool.begin_write().await.unwrap();
    let send = shop.template.to("reports").group("vinet").priority(7);
    let send = send.time_to_live(HOUR).recurring("vinet", daily.unwrap());
    send.convert_and_send_in(&mut transaction, &1)
        .await
        .unwrap();
    transaction.commit().await.unwrap();

    let mut keys = Vec::new();
    for (hours, occurrence) in [(8, 8), (4 * 24, 4 * 24 + 7)] {
        shop.pass(HOUR * hours).await;
        let message = shop
            .template
            .from("reports")
            .receive()
            .await
            .unwrap()
            .unwrap();
        let time = message.property::<i64>("corriereOccurrence").unwrap();
        assert_eq!(
            time,
            Some(START.saturating_add(HOUR * occurrence).as_millis())
        );
        assert_eq!(message.group_id(), Some("vinet"));
        assert_eq!(message.headers().priority.level(), 7);
        assert!(message.headers().expiration > Some(Clock::system().now()));
        keys.push(message.property::<String>("corriereMessageKey").unwrap());
        assert_eq!(shop.drain("reports").await, [0; 0]);
    }
    assert_ne!(keys[0], keys[1]);
}

pub(crate) async fn bad_schedule_shows_its_error_and_holds_back_no_other(url: &str) {
    let shop = Timed::start(url, []).await;
    for (value, key) in (1..).zip(["a", "bad", "c"]) {
        shop.store(key, every(1), value).await;
    }
    let update = "UPDATE corriere_schedules SET recurrence = 'cron Mars/Olympus 0 * * * *' \
                  WHERE schedule_key = 'bad'";
    shop.pool.execute(update).await.unwrap();

    shop.pass(HOUR).await;
    let mut sent = shop.drain("reports").await;
    sent.sort_unstable();
    assert_eq!(sent, [1, 3]);
    let bad = shop.schedule("bad").await;
    assert!(bad.error.unwrap().contains("Mars/Olympus"));
    assert_eq!(bad.due_at, START.saturating_add(HOUR));
    let health = shop.app.health().readiness().await;
    assert_eq!(health.status, HealthStatus::Degraded, "{health:?}");

    let repair = "UPDATE corriere_schedules SET recurrence = 'every 3600000'";
    shop.pool.execute(repair).await.unwrap();
    shop.pass(secs(59)).await;
    assert_eq!(shop.drain("reports").await, [0; 0]);
    shop.pass(secs(1)).await;
    assert_eq!(shop.drain("reports").await, [2]);
    assert_eq!(shop.app.health().readiness().await.status, HealthStatus::Up);
}

pub(crate) async fn schedules_are_fired_in_batches_paged_run_and_deleted(url: &str) {
    let shop = Timed::start(url, []).await;
    let mut transaction = shop.pool.begin_write().await.unwrap();
    for (queue, count) in [("reports", 520), ("surveys", 2)] {
        for number in 0..count {
            let send = shop.template.to(queue).recurring(number, every(1));
            send.convert_and_send_in(&mut transaction, &number)
                .await
                .unwrap();
        }
    }
    transaction.commit().await.unwrap();
    shop.pass(HOUR).await;
    let mut sent = shop.drain("reports").await;
    sent.sort_unstable();
    assert_eq!(sent, Vec::from_iter(0..520));

    let service = shop.app.service();
    let mut all = Vec::new();
    for _ in 0..10 {
        all.extend(service.schedules(all.last()).await.unwrap());
    }
    assert_eq!(all.len(), 522);
    assert_eq!(
        (&*all[521].destination, &*all[521].recurrence),
        ("queue://surveys", "every 1h")
    );

    service.run_schedule("reports", "7").await.unwrap();
    shop.pass(Duration::ZERO).await;
    assert_eq!(
        (shop.drain("reports").await, shop.due_in("7").await),
        (vec![7], HOUR)
    );
    service
        .delete_schedule("queue://reports", "7")
        .await
        .unwrap();
    let gone = service.run_schedule("reports", "7").await;
    assert!(matches!(gone, Err(ServiceError::NotFound(_))), "{gone:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn open_transaction_holds_back_only_its_own_schedule_on_postgres() {
    let url = corriere_tests::databases::Database::shared_postgres().create_unique();
    let shop = Timed::start(&(url + "?postgres.schema=public"), []).await;
    shop.store("edited", every(1), 1).await;
    shop.store("other", every(1), 2).await;
    let mut open = shop.pool.begin_write().await.unwrap();
    let send = shop.template.to("reports").recurring("edited", every(1));
    send.convert_and_send_in(&mut open, &3).await.unwrap();

    shop.pass(HOUR).await;
    assert_eq!(shop.drain("reports").await, [2]);
    open.commit().await.unwrap();
    shop.pass(Duration::ZERO).await;
    assert_eq!(shop.drain("reports").await, [3]);
}

#[corriere::test]
async fn idle_test_application_has_fired_its_schedules(app: TestApp) {
    let report = async |_: i64, occurrence: Occurrence, _: Inbox| occurrence.time.as_millis();
    let report = ListenerDef::new("report", report).queue("reports");
    let app = app.config("data_sources.shop.url = 'sqlite:unused'");
    let app = app.listeners([report.set("send_to", "sent")]).start().await;

    let mut transaction = app
        .bean::<sqlx::AnyPool>("shop")
        .begin_write()
        .await
        .unwrap();
    let send = app.template().to("reports").recurring("vinet", every(1));
    send.convert_and_send_in(&mut transaction, &1)
        .await
        .unwrap();
    transaction.commit().await.unwrap();

    for _ in 0..2 {
        app.idle().await.assert_empty("sent");
        app.advance(HOUR);
        let time = app.idle().await.take_one::<i64>("sent").await;
        assert_eq!(time, app.clock().now().as_millis());
    }
}

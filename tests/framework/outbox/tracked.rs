//! Tests the states of tracked messages, unique keys and fan-outs.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere::core::{Cause, MessageId, Release};
use corriere::listener::IntoHandler;
use corriere::prelude::*;
use corriere::service::{State, TrackedState, TrackedStatus};
use corriere::sql::{FanOut, FanOutSummary, Recurrence, UniqueSend};
use corriere_container::internal::ServiceTrackingInternals;
use corriere_tests::client_helpers::{or_timeout, queue, wait_until, with_timeout};
use sqlx::Executor;
use tokio::sync::Semaphore;

use super::stored_schedules::Timed;
use super::support::{Fixture, add_effect, broker, builder};

const HOUR: Duration = Duration::from_hours(1);
const DAY: Duration = Duration::from_hours(24);

impl Fixture {
    async fn track(&self, queue: &str, value: i64) -> MessageId {
        let mut transaction = self.pool.begin_write().await.unwrap();
        let send = self.template.to(queue).tracked();
        let id = send.convert_and_send_in(&mut transaction, &value).await;
        transaction.commit().await.unwrap();
        id.unwrap()
    }

    async fn send_unique(&self, queue: &str, until_start: bool) -> UniqueSend {
        let mut transaction = self.pool.begin_write().await.unwrap();
        let send = self.template.to(queue);
        let send = if until_start {
            send.unique_until_start("vinet", HOUR)
        } else {
            send.unique_until_end("vinet", HOUR)
        };
        let sent = send.convert_and_send_in(&mut transaction, &0).await;
        transaction.commit().await.unwrap();
        sent.unwrap()
    }

    async fn status(&self, id: &MessageId) -> Option<TrackedStatus> {
        self.app.service().tracked(id).status().await.unwrap()
    }

    async fn reach(&self, id: &MessageId, state: TrackedState) -> TrackedStatus {
        let reached = async {
            loop {
                match self.status(id).await {
                    Some(status) if status.state == state => return status,
                    _ => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            }
        };
        with_timeout(&format!("`{id}` is {state}"), reached).await
    }

    async fn state(&self, id: &MessageId) -> TrackedState {
        self.status(id).await.unwrap().state
    }

    async fn resume(&self, listener: &str) {
        self.app.listener_registry().start(listener).await.unwrap();
    }
}

impl Timed {
    async fn find_missing_after(&self, time: Duration) {
        self.pass(time).await;
        self.app.service().find_missing_messages().await.unwrap();
    }
}

fn listener<Arguments>(id: &str, handler: impl IntoHandler<Arguments>) -> ListenerDef {
    let listener = ListenerDef::new(id, handler).queue(id);
    listener
        .set("redelivery.maximum_redeliveries", "2")
        .set("redelivery.initial_delay", "1ms")
        .set("redelivery.delay", "1ms")
}

/// Succeeds at the attempt with the number `value`, and fails for good for the values below 1.
fn attempt(value: i64, delivery: &Delivery) -> Result<String, ListenerError> {
    match value {
        0 => Err(ListenerError::dead_letter("Müller's order is void")),
        -1 => Err(ListenerError::discard("nobody needs it")),
        100 => Ok("x".repeat(70_000)),
        _ if i64::from(delivery.delivery_count()) < value => Err("not yet".into()),
        _ => Ok(format!("'{value}' ?")),
    }
}

pub(crate) async fn each_end_is_recorded_with_and_without_an_inbox(url: &str) {
    let plain = async |value: i64, delivery: Delivery| attempt(value, &delivery);
    let with_inbox = async |value: i64, delivery: Delivery, mut inbox: Inbox| {
        add_effect(&mut inbox, value).await?;
        attempt(value, &delivery)
    };
    let listeners = [
        listener("plain", plain),
        listener("transacted", plain).set("ack", "transacted"),
        listener("inbox", with_inbox).set("send_to", "replies"),
    ];
    let shop = Fixture::start_with(url, |it| it.listeners(listeners)).await;

    for queue in ["plain", "transacted", "inbox"] {
        let status = shop
            .reach(&shop.track(queue, 2).await, TrackedState::Succeeded)
            .await;
        let result: String = shop
            .template
            .message_converter()
            .decode(&status.result.unwrap())
            .unwrap();
        assert_eq!(
            (&*result, status.attempts, status.error),
            ("'2' ?", 2, None),
            "{queue}"
        );

        let status = shop
            .reach(&shop.track(queue, 100).await, TrackedState::Succeeded)
            .await;
        assert!(status.is_result_too_large && status.result.is_none());
        for (value, attempts, error) in [
            (0, 1, "Müller's order is void"),
            (-1, 1, "nobody needs it"),
            (9, 3, "not yet"),
        ] {
            let status = shop
                .reach(&shop.track(queue, value).await, TrackedState::Failed)
                .await;
            assert_eq!(
                (status.attempts, status.error.as_deref()),
                (attempts, Some(error))
            );
        }
    }
    assert_eq!(shop.effects().await, [2, 100]);
    let reply = shop
        .template
        .receive_and_convert_from::<String>("replies")
        .await;
    assert_eq!(reply.unwrap().unwrap(), "'2' ?");
}

pub(crate) async fn cancelled_message_is_skipped_but_a_running_handler_continues(url: &str) {
    let (gate, handled) = (
        Arc::new(Semaphore::new(0)),
        Arc::new(Mutex::new(Vec::new())),
    );
    let (inner_gate, seen) = (Arc::clone(&gate), Arc::clone(&handled));
    let export = listener("exports", async move |value: i64| {
        seen.lock().unwrap().push(value);
        inner_gate.acquire().await.unwrap().forget();
    });
    let shop = Fixture::start_with(url, |it| it.listeners([export])).await;
    let ids = [
        shop.track("exports", 1).await,
        shop.track("exports", 2).await,
        shop.track("exports", 3).await,
    ];
    // On MySQL, a cancellation can still skip a message whose row has just become `running`.
    wait_until("the handler runs", || !handled.lock().unwrap().is_empty()).await;
    assert_eq!(shop.state(&ids[0]).await, TrackedState::Running);
    assert_eq!(
        shop.status(&ids[1]).await.unwrap().state,
        TrackedState::Waiting
    );

    let service = shop.app.service();
    for id in &ids[..2] {
        assert!(service.tracked(id).cancel().await.unwrap());
    }
    gate.add_permits(3);
    for id in [&ids[0], &ids[2]] {
        shop.reach(id, TrackedState::Succeeded).await;
    }
    shop.wait_until_consumed("exports").await;
    assert_eq!(*handled.lock().unwrap(), [1, 3]);
    assert_eq!(
        shop.status(&ids[1]).await.unwrap().state,
        TrackedState::Cancelled
    );
    assert!(!service.tracked(&ids[0]).cancel().await.unwrap());
    assert!(
        service
            .tracked("no\0such id")
            .status()
            .await
            .unwrap()
            .is_none()
    );
}

pub(crate) async fn unique_key_is_freed_by_the_start_or_by_each_end(url: &str) {
    let gate = Arc::new(Semaphore::new(0));
    let fails = Arc::new(AtomicU32::new(0));
    let waiting = |id| {
        let (gate, fails) = (Arc::clone(&gate), Arc::clone(&fails));
        let handler = async move |_: i64| {
            gate.acquire().await.unwrap().forget();
            match fails.swap(0, Ordering::Relaxed) {
                0 => Ok(()),
                _ => Err(ListenerError::dead_letter("void")),
            }
        };
        listener(id, handler).set("auto_start", "false")
    };
    let shop = Timed::start(url, [waiting("early"), waiting("late")]).await;

    let first = shop.send_unique("early", true).await;
    let second = shop.send_unique("early", true).await;
    assert_eq!(
        (first.is_new, second.is_new, &second.id),
        (true, false, &first.id)
    );
    shop.resume("early").await;
    shop.reach(&first.id, TrackedState::Running).await;
    shop.wait_for_count("corriere_unique_keys", 0).await;
    let next = shop.send_unique("early", true).await;
    assert!(next.is_new);
    gate.add_permits(2);
    shop.reach(&next.id, TrackedState::Succeeded).await;

    // The key of another destination is another key.
    let held = shop.send_unique("late", false).await;
    assert!(held.is_new);
    shop.clock.advance(HOUR);
    let taken_over = shop.send_unique("late", false).await;
    assert!(taken_over.is_new);
    // Only the end of the key's holder frees the key.
    assert!(shop.app.service().tracked(&held.id).cancel().await.unwrap());
    assert_eq!(shop.send_unique("late", false).await.id, taken_over.id);
    assert!(
        shop.app
            .service()
            .tracked(&taken_over.id)
            .cancel()
            .await
            .unwrap()
    );

    shop.resume("late").await;
    for (failures, end) in [(0, TrackedState::Succeeded), (1, TrackedState::Failed)] {
        let sent = shop.send_unique("late", false).await;
        assert!(sent.is_new, "{end}");
        shop.reach(&sent.id, TrackedState::Running).await;
        assert!(!shop.send_unique("late", false).await.is_new);
        fails.store(failures, Ordering::Relaxed);
        gate.add_permits(1);
        shop.reach(&sent.id, end).await;
    }
    assert!(shop.send_unique("late", false).await.is_new);
    gate.add_permits(1);
}

pub(crate) async fn start_waits_for_a_sender_that_has_found_the_key_taken(url: &str) {
    let count = async |_: i64, mut inbox: Inbox| {
        let count = sqlx::query_scalar::<_, i64>("SELECT COUNT(*) FROM effects");
        count.fetch_one(&mut *inbox).await
    };
    let count = listener("statistics", count).set("auto_start", "false");
    let shop = Fixture::start_with(url, |it| it.listeners([count])).await;
    let first = shop.send_unique("statistics", true).await;
    shop.wait_for_count("corriere_outbox", 0).await;

    let mut open = shop.pool.begin_write().await.unwrap();
    add_effect(&mut open, 1).await.unwrap();
    let send = shop
        .template
        .to("statistics")
        .unique_until_start("vinet", HOUR);
    assert!(
        !send
            .convert_and_send_in(&mut open, &0)
            .await
            .unwrap()
            .is_new
    );
    shop.resume("statistics").await;
    let container = shop.app.listener_registry().get("statistics").unwrap();
    wait_until("a worker has the message", || {
        container.status().busy + container.status().handled as usize > 0
    })
    .await;
    // Without the wait at the start, the handler would count in this time.
    tokio::time::sleep(Duration::from_millis(200)).await;
    open.commit().await.unwrap();

    let result = shop.reach(&first.id, TrackedState::Succeeded).await.result;
    assert_eq!(result.unwrap().text(), Some("1"));
}

pub(crate) async fn holder_commits_while_a_sender_has_locked_its_key(url: &str) {
    // On SQLite, the holder's transaction and the sender's cannot overlap.
    if url.starts_with("sqlite") {
        return;
    }
    let (gate, calls) = (Arc::new(Semaphore::new(0)), Arc::new(AtomicU32::new(0)));
    let (inner_gate, started) = (Arc::clone(&gate), Arc::clone(&calls));
    let update = "UPDATE effects SET id = id + 1";
    let export = listener("exports", async move |mut inbox: Inbox| {
        sqlx::query(update).execute(&mut *inbox).await?;
        started.fetch_add(1, Ordering::Relaxed);
        _ = inner_gate.acquire().await;
        Ok::<_, sqlx::Error>(())
    });
    let shop = Fixture::start_with(url, |it| it.listeners([export])).await;
    shop.pool
        .execute("INSERT INTO effects VALUES (0)")
        .await
        .unwrap();
    let holder = shop.send_unique("exports", false).await;
    wait_until("it runs", || calls.load(Ordering::Relaxed) == 1).await;

    let send = || shop.template.to("exports").unique_until_end("vinet", HOUR);
    let mut open = shop.pool.begin_write().await.unwrap();
    let sent = send().convert_and_send_in(&mut open, &0).await;
    assert!(!sent.unwrap().is_new);
    gate.add_permits(1);
    or_timeout(open.execute(update)).await.unwrap();
    assert_eq!(
        shop.reach(&holder.id, TrackedState::Succeeded)
            .await
            .attempts,
        1
    );
    // The worker still waits to delete the key. MySQL reads the snapshot of the first send.
    let sent = send().convert_and_send_in(&mut open, &0).await;
    assert_eq!(sent.unwrap().is_new, url.starts_with("postgres"));
    open.commit().await.unwrap();
}

pub(crate) async fn message_fails_if_its_process_dies_during_the_last_attempt(url: &str) {
    let gate = Arc::new(Semaphore::new(0));
    let inner_gate = Arc::clone(&gate);
    let export = listener("exports", async move |_: i64| {
        _ = inner_gate.acquire().await;
    })
    .set("redelivery.maximum_redeliveries", "0");
    let worker = Timed::start(url, [export]).await;
    let id = worker.send_unique("exports", false).await.id;
    worker
        .wait_for_count("corriere_service WHERE kind = 'last_attempt'", 1)
        .await;
    let other = worker.start_second_instance(url).await;
    other.pass(Duration::ZERO).await;

    for instance in [&worker, &other] {
        instance.pass(secs(600)).await;
    }
    assert_eq!(
        other.status(&id).await.unwrap().state,
        TrackedState::Running
    );

    // The worker's clock stands still, so its signs of life grow old.
    other.pass(secs(61)).await;
    let status = other.status(&id).await.unwrap();
    assert_eq!(status.state, TrackedState::Failed);
    assert!(
        status
            .error
            .unwrap()
            .contains("no outcome of the last attempt")
    );
    other.wait_for_count("corriere_unique_keys", 0).await;
    other
        .wait_for_count("corriere_service WHERE kind = 'last_attempt'", 0)
        .await;

    gate.add_permits(1);
    other.reach(&id, TrackedState::Succeeded).await;
}

pub(crate) async fn last_attempt_that_a_shutdown_interrupts_has_not_failed(url: &str) {
    let export = listener("exports", async |_: i64| std::future::pending::<()>().await)
        .set("redelivery.maximum_redeliveries", "0")
        .set("shutdown_timeout", "0s");
    let worker = Timed::start(url, [export]).await;
    let id = worker.track("exports", 1).await;
    worker
        .wait_for_count("corriere_service WHERE kind = 'last_attempt'", 1)
        .await;
    let other = worker.start_second_instance(url).await;
    other.pass(Duration::ZERO).await;

    or_timeout(worker.fixture.app.stop()).await;
    other.pass(secs(600)).await;
    let status = other.status(&id).await.unwrap();
    assert!(!status.state.has_ended(), "{status:?}");
}

pub(crate) async fn workers_that_start_together_each_get_their_own_row(url: &str) {
    let export = listener("exports", async |value: i64| value)
        .set("concurrency", "8-8")
        .set("auto_start", "false");
    let shop = Fixture::start_with(url, |it| it.listeners([export])).await;
    let mut ids = Vec::new();
    for value in 0..32 {
        ids.push(shop.track("exports", value).await);
    }
    for id in ids.iter().step_by(4) {
        assert!(shop.app.service().tracked(id).cancel().await.unwrap());
    }
    shop.wait_for_count("corriere_outbox", 0).await;
    shop.resume("exports").await;
    shop.wait_until_consumed("exports").await;

    for (value, id) in ids.iter().enumerate() {
        let status = shop.status(id).await.unwrap();
        let result = status.result.as_ref().and_then(|it| it.text());
        let expected = (value % 4 != 0).then(|| value.to_string());
        assert_eq!(result, expected.as_deref(), "{status:?}");
    }
}

pub(crate) async fn attempt_after_a_crash_is_not_failed_for_that_crash(url: &str) {
    let (gate, calls) = (Arc::new(Semaphore::new(0)), Arc::new(AtomicU32::new(0)));
    let (inner_gate, started) = (Arc::clone(&gate), Arc::clone(&calls));
    let export = listener("exports", async move |_: i64| {
        started.fetch_add(1, Ordering::Relaxed);
        _ = inner_gate.acquire().await;
    });
    let shop = Timed::start(url, [export.set("auto_start", "false")]).await;
    shop.pass(Duration::ZERO).await;
    let id = shop.track("exports", 1).await;
    // The rows that a crash in the last attempt leaves.
    for statement in [
        "UPDATE corriere_tracked SET state = 'running'",
        "INSERT INTO corriere_service (kind, name, content, version, expires_at) \
         SELECT 'last_attempt', id, '', changed_at, expires_at FROM corriere_tracked",
    ] {
        shop.pool.execute(statement).await.unwrap();
    }

    shop.resume("exports").await;
    wait_until("it runs", || calls.load(Ordering::Relaxed) == 1).await;
    shop.pass(secs(600)).await;
    let status = shop.status(&id).await.unwrap();
    assert_eq!((status.state, status.attempts), (TrackedState::Running, 1));
    gate.add_permits(1);
}

pub(crate) async fn message_that_has_left_its_queue_is_missing_until_it_returns(url: &str) {
    let export = listener("exports", async |value: i64| value).set("auto_start", "false");
    let shop = Timed::start(url, [export]).await;
    let kept = shop.track("exports", 1).await;
    let unread = shop.track("old", 0).await;
    shop.pass(Duration::ZERO).await;
    let mut transaction = shop.pool.begin_write().await.unwrap();
    let send = shop.template.to("exports").delay(HOUR).tracked();
    let delayed = send.convert_and_send_in(&mut transaction, &2).await;
    // The broker's delay starts only after this long transaction.
    let backdate = "UPDATE corriere_outbox SET created_at = created_at - 3540000";
    transaction.execute(backdate).await.unwrap();
    shop.clock.advance(secs(3540));
    transaction.commit().await.unwrap();
    let holder = shop.send_unique("exports", true).await.id;
    shop.pass(Duration::ZERO).await;

    let admin = |name| shop.broker.queue(name).unwrap();
    let is_holder = |message: &Message| message.text() == Some("0");
    admin("exports")
        .move_to(&queue("elsewhere"), is_holder)
        .await
        .unwrap();
    admin("old").purge(|_| true).await.unwrap();
    shop.find_missing_after(secs(600)).await;
    for (id, state) in [
        (&holder, TrackedState::Missing),
        (&unread, TrackedState::Missing),
        (&kept, TrackedState::Waiting),
        (&delayed.unwrap(), TrackedState::Waiting),
    ] {
        assert_eq!(shop.state(id).await, state);
    }
    let next = shop.send_unique("exports", true).await;
    assert!(next.is_new);
    let key = unread.to_string();
    assert!(shop.template.cancel_scheduled("old", &key).await.unwrap());
    assert_eq!(shop.state(&unread).await, TrackedState::Cancelled);

    admin("elsewhere")
        .move_to(&queue("exports"), |_| true)
        .await
        .unwrap();
    shop.resume("exports").await;
    shop.reach(&holder, TrackedState::Succeeded).await;
    shop.reach(&next.id, TrackedState::Succeeded).await;
}

pub(crate) async fn message_that_the_broker_has_dead_lettered_has_failed(url: &str) {
    let export = async |value: i64, delivery: Delivery| attempt(value, &delivery);
    let shop = Timed::start(url, [listener("exports", export)]).await;
    // A crash at the start of the last attempt leaves these states, and nobody watches the row.
    let mut ids = Vec::new();
    for state in ["waiting", "retrying", "running"] {
        let id = shop.track("exports", 0).await;
        shop.reach(&id, TrackedState::Failed).await;
        ids.push((id, state));
    }
    for (id, state) in &ids {
        let reset = format!("UPDATE corriere_tracked SET state = '{state}' WHERE id = '{id}'");
        shop.pool.execute(sqlx::AssertSqlSafe(reset)).await.unwrap();
    }

    let is_expected = async |id| {
        matches!(
            shop.state(id).await,
            TrackedState::Waiting | TrackedState::Retrying | TrackedState::Running
        )
    };
    for (id, state) in &ids {
        or_timeout(async {
            while is_expected(id).await {
                shop.find_missing_after(Duration::ZERO).await;
            }
        })
        .await;
        assert_eq!(shop.state(id).await, TrackedState::Failed, "{state}");
    }
}

pub(crate) async fn dropped_send_replaces_a_holder_that_has_left_its_queue(url: &str) {
    let runs = Arc::new(Mutex::new(Vec::new()));
    let record = |id| {
        let runs = Arc::clone(&runs);
        let handler = async move |value: String| runs.lock().unwrap().push(value);
        listener(id, handler).set("auto_start", "false")
    };
    let shop = Timed::start(url, [record("short"), record("long")]).await;
    let send = async |queue: &str, key: &str, number: u32| {
        let mut transaction = shop.pool.begin_write().await.unwrap();
        let send = shop.template.to(queue).unique_until_end(key, HOUR);
        let value = format!("{key} {number}");
        let sent = send.convert_and_send_in(&mut transaction, &value).await;
        transaction.commit().await.unwrap();
        sent.unwrap()
    };

    // A queue of this length hides a removal.
    for _ in 0..400 {
        let filler = shop.template.convert_and_send_to("long", "filler");
        filler.await.unwrap();
    }
    let moved = send("short", "moved", 1).await.id;
    let hidden = send("long", "hidden", 1).await.id;
    let cancelled = send("short", "cancelled", 1).await.id;
    for key in ["kept", "alone", "overtaken"] {
        send("short", key, 1).await;
    }
    shop.pass(Duration::ZERO).await;
    let admin = |name| shop.broker.queue(name).unwrap();
    let has = |message: &Message, text| message.text().unwrap().contains(text);
    let elsewhere = queue("elsewhere");
    let short = admin("short");
    short
        .move_to(&elsewhere, |it| has(it, "moved"))
        .await
        .unwrap();
    short.purge(|it| !has(it, "kept")).await.unwrap();
    admin("long").purge(|it| has(it, "hidden")).await.unwrap();

    for number in [2, 3] {
        for key in ["moved", "cancelled", "kept", "overtaken"] {
            assert!(!send("short", key, number).await.is_new);
        }
        assert!(!send("long", "hidden", number).await.is_new);
    }
    shop.app
        .service()
        .tracked(&cancelled)
        .cancel()
        .await
        .unwrap();
    shop.clock.advance(HOUR);
    assert!(send("short", "overtaken", 4).await.is_new);

    // The expired keys would be pruned by now.
    shop.find_missing_after(DAY * 2).await;
    let successor = send("short", "moved", 4).await;
    assert!(!successor.is_new && successor.id != moved);
    let replaced = shop.status(&moved).await.unwrap();
    assert_eq!(replaced.state, TrackedState::Cancelled);
    assert!(replaced.error.unwrap().contains(&successor.id.to_string()));
    assert_eq!(shop.state(&hidden).await, TrackedState::Waiting);

    let short = queue("short");
    admin("elsewhere").move_to(&short, |_| true).await.unwrap();
    shop.resume("short").await;
    shop.reach(&successor.id, TrackedState::Succeeded).await;
    shop.find_missing_after(DAY * 27).await;
    shop.pass(Duration::ZERO).await;
    shop.resume("long").await;
    wait_until("the hidden message's replacement has run", || {
        runs.lock().unwrap().len() >= 404
    })
    .await;
    let mut runs = runs.lock().unwrap().clone();
    runs.retain(|it| it != "filler");
    assert_eq!(runs, ["kept 1", "overtaken 4", "moved 2", "hidden 2"]);
    shop.wait_for_count("corriere_spare_messages", 0).await;
}

pub(crate) async fn fan_out_gets_one_summary_and_is_pruned_with_its_rows(url: &str) {
    let summaries = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&summaries);
    let is_repaired = Arc::new(AtomicU32::new(0));
    let repaired = Arc::clone(&is_repaired);
    let rows = listener("rows", async move |value: i64| match value {
        0 if repaired.load(Ordering::Relaxed) == 0 => Err(ListenerError::dead_letter("void")),
        _ => Ok(()),
    });
    let on_summary = async move |summary: FanOutSummary| seen.lock().unwrap().push(summary);
    let shop = Timed::start(url, [rows, listener("summaries", on_summary)]).await;

    let send = async |key: &str, rows: &[(&str, i64)]| {
        let mut fan_out = FanOut::new(&shop.template, key, "summaries", DAY);
        let add = |&(queue, value): &(&str, i64)| fan_out.add(shop.template.to(queue), &value);
        let ids: Vec<_> = rows.iter().map(add).map(Result::unwrap).collect();
        let mut transaction = shop.pool.begin_write().await.unwrap();
        let id = fan_out.send_in(&mut transaction).await.unwrap();
        transaction.commit().await.unwrap();
        (id, ids)
    };
    let counts = |it: &FanOutSummary| {
        [
            it.total,
            it.succeeded,
            it.failed,
            it.cancelled,
            it.unfinished,
        ]
    };
    let next_summary = async |after: Duration| {
        shop.pass(after).await;
        shop.wait_until_consumed("summaries").await;
        let taken = std::mem::take(&mut *summaries.lock().unwrap());
        Vec::from_iter(taken.iter().map(|it| (it.label.clone(), counts(it))))
    };

    send("empty", &[]).await;
    assert_eq!(
        next_summary(Duration::ZERO).await,
        [("empty".to_owned(), [0; 5])]
    );

    let rows = [("rows", 1), ("rows", 0), ("nowhere", 1), ("nowhere", 2)];
    let (id, ids) = send("Müller", &rows).await;
    shop.reach(&ids[0], TrackedState::Succeeded).await;
    shop.reach(&ids[1], TrackedState::Failed).await;
    assert!(shop.app.service().tracked(&ids[2]).cancel().await.unwrap());
    assert_eq!(next_summary(DAY - secs(1)).await, []);
    assert_eq!(
        next_summary(secs(1)).await,
        [("Müller".to_owned(), [4, 1, 1, 1, 1])]
    );

    is_repaired.store(1, Ordering::Relaxed);
    let service = shop.app.service();
    let letters = service.listener("rows").unwrap().messages(State::Dead);
    assert_eq!(letters.retry().await.unwrap().succeeded, 1);
    assert_eq!(
        counts(&service.fan_out(&id).await.unwrap().unwrap()),
        [4, 2, 0, 1, 1]
    );
    assert_eq!(next_summary(DAY * 28).await, []);
    assert!(shop.status(&ids[0]).await.is_some());

    // A late cancellation keeps all rows, because the message may still arrive.
    assert!(service.tracked(&ids[3]).cancel().await.unwrap());
    shop.pass(DAY * 29).await;
    shop.wait_for_count("corriere_tracked", 4).await;

    shop.pass(DAY * 2).await;
    shop.wait_for_count("corriere_tracked", 0).await;
    shop.wait_for_count("corriere_fan_outs", 0).await;
}

pub(crate) async fn ended_rows_are_pruned_before_cancelled_and_delayed_rows(url: &str) {
    let shop = Timed::start(url, [listener("exports", async |_: i64| {})]).await;
    let (done, cancelled) = (
        shop.track("exports", 1).await,
        shop.track("nowhere", 1).await,
    );
    let mut transaction = shop.pool.begin_write().await.unwrap();
    let send = shop.template.to("nowhere").delay(DAY * 10);
    let sent = send
        .unique_until_end("vinet", HOUR)
        .convert_and_send_in(&mut transaction, &1);
    let delayed = sent.await.unwrap().id;
    transaction.commit().await.unwrap();
    shop.reach(&done, TrackedState::Succeeded).await;
    assert!(
        shop.app
            .service()
            .tracked(&cancelled)
            .cancel()
            .await
            .unwrap()
    );

    for (days, remaining, keys) in [(6, 3, 1), (2, 2, 1), (21, 2, 0), (2, 1, 0), (10, 0, 0)] {
        shop.pass(DAY * days).await;
        let mut found = 0;
        for id in [&done, &cancelled, &delayed] {
            found += usize::from(shop.status(id).await.is_some());
        }
        assert_eq!(found, remaining);
        shop.wait_for_count("corriere_unique_keys", keys).await;
    }
}

fn sqlite_url(directory: &tempfile::TempDir) -> String {
    format!("sqlite:{}/shop.db", directory.path().display())
}

/// Returns a statement that makes SQLite refuse each change of a row to `state`.
fn refuse(state: &str) -> sqlx::AssertSqlSafe<String> {
    sqlx::AssertSqlSafe(format!(
        "DROP TRIGGER IF EXISTS outage; CREATE TRIGGER outage BEFORE UPDATE ON corriere_tracked \
         WHEN NEW.state = '{state}' BEGIN INSERT INTO effects VALUES (0); SELECT RAISE(FAIL, 'outage'); END"
    ))
}

async fn on_sqlite(
    listeners: impl IntoIterator<Item = ListenerDef>,
) -> (Fixture, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let url = sqlite_url(&directory);
    (
        Fixture::start_with(&url, |it| it.listeners(listeners)).await,
        directory,
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn send_that_could_not_be_tracked_or_repeated_is_refused() {
    let (shop, _directory) = on_sqlite([]).await;
    let hourly = || Recurrence::every(HOUR).unwrap();
    let to = || shop.template.to("exports");
    let own_key = || to().property("corriereMessageKey", "7");
    let mut transaction = shop.pool.begin_write().await.unwrap();

    for (send, cause) in [
        (shop.template.to("topic://exports"), "a topic"),
        (shop.template.to("a,b"), "several destinations"),
        (shop.template.to(&*"a".repeat(248)), "247 bytes"),
        (to().time_to_live(HOUR), "a time to live"),
        (to().schedule(Schedule::every(HOUR)), "a repeating"),
        (to().replace_key("7"), "`replace_key`"),
        (to().duplicate_id("7"), "`duplicate_id`"),
        (own_key(), "`corriereMessageKey`"),
    ] {
        let error = send
            .tracked()
            .convert_and_send_in(&mut transaction, &1)
            .await;
        assert!(error.unwrap_err().to_string().contains(cause), "{cause}");
    }
    for (send, key, cause) in [
        (to().delay(HOUR), "a", "a delay"),
        (to().duplicate_id("7"), "a", "`duplicate_id`"),
        (own_key(), "a", "`corriereMessageKey`"),
        (to(), &*"a".repeat(256), "255 bytes"),
    ] {
        let error = send
            .recurring(key, hourly())
            .convert_and_send_in(&mut transaction, &1)
            .await;
        assert!(error.unwrap_err().to_string().contains(cause), "{cause}");
    }

    let stranger = Application::without_config()
        .listeners([])
        .start()
        .await
        .unwrap();
    let template = stranger.template().unwrap();
    let error = template
        .to("exports")
        .tracked()
        .convert_and_send_in(&mut transaction, &1)
        .await;
    assert!(
        error
            .unwrap_err()
            .to_string()
            .contains("[data_sources.NAME]")
    );
    let error = stranger
        .service()
        .tracked("ID:1")
        .status()
        .await
        .unwrap_err();
    assert!(error.to_string().contains("[data_sources.NAME]"), "{error}");
    transaction.commit().await.unwrap();

    let mut connection = shop.pool.acquire().await.unwrap();
    let error = to()
        .tracked()
        .convert_and_send_in(&mut connection, &1)
        .await;
    assert!(
        error
            .unwrap_err()
            .to_string()
            .contains("an open transaction")
    );
    for table in ["corriere_tracked", "corriere_schedules", "corriere_outbox"] {
        shop.wait_for_count(table, 0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_copy_and_dead_letter_change_no_row() {
    let forward = async |message: Message, template: Bean<JmsTemplate>| {
        template.to("copies").send(&message).await?;
        Err::<(), _>(ListenerError::dead_letter("void"))
    };
    let listeners = [
        listener("exports", forward),
        listener("copies", async |_: i64| {}),
        listener("letters", async |_: i64| {}).queue("DLQ.exports"),
        listener("mirror", async |_: i64| {}),
    ];
    let directory = tempfile::tempdir().unwrap();
    let app = Application::without_config()
        .listeners(listeners)
        .data_directory(directory.path())
        .set("data_sources.db.url", sqlite_url(&directory))
        .set("broker.forwards.mirror.queue", "exports")
        .set("broker.forwards.mirror.to", vec!["mirror"])
        .set("broker.forwards.mirror.forward_only", false);
    let shop = Fixture::new(app.start().await.unwrap(), broker()).await;
    let id = shop.track("exports", 1).await;
    for other in ["copies", "letters", "mirror"] {
        let container = shop.app.listener_registry().get(other).unwrap();
        wait_until(other, || container.status().handled == 1).await;
    }
    assert_eq!(shop.status(&id).await.unwrap().state, TrackedState::Failed);
}

#[tokio::test(flavor = "multi_thread")]
async fn message_that_its_handler_settles_gets_the_matching_state() {
    let settle = async |value: i64, delivery: Delivery| {
        let cause = Cause::failure("later");
        match value {
            0 => delivery.release(Release::DeadLetter { cause }).await?,
            1 => {
                delivery
                    .release(Release::Redeliver {
                        delay: Some(HOUR),
                        cause,
                    })
                    .await?;
            }
            _ => delivery.acknowledge().await?,
        }
        if value == 3 {
            Err("too late".into())
        } else {
            Ok::<_, ListenerError>(())
        }
    };
    let manual = listener("manual", settle).set("ack", "manual");
    let (shop, _directory) = on_sqlite([manual.set("redelivery.non_blocking", "true")]).await;
    for (value, state) in (0..).zip([
        TrackedState::Failed,
        TrackedState::Retrying,
        TrackedState::Succeeded,
        TrackedState::Failed,
    ]) {
        shop.reach(&shop.track("manual", value).await, state).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_skips_its_cancelled_message_and_fails_only_its_bad_one() {
    let book = async |values: Batch<i64>, mut inbox: Inbox| {
        for value in &values {
            anyhow::ensure!(*value != 0, "void");
            add_effect(&mut inbox, *value).await?;
        }
        Ok(())
    };
    let (shop, _directory) = on_sqlite([listener("rows", book).set("auto_start", "false")]).await;
    let mut ids = Vec::new();
    for value in 0..5 {
        ids.push(shop.track("rows", value).await);
    }
    assert!(shop.app.service().tracked(&ids[2]).cancel().await.unwrap());
    shop.wait_for_count("corriere_outbox", 0).await;
    shop.resume("rows").await;

    shop.reach(&ids[0], TrackedState::Failed).await;
    for index in [1, 3, 4] {
        shop.reach(&ids[index], TrackedState::Succeeded).await;
    }
    assert_eq!(shop.effects().await, [1, 3, 4]);
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_or_unscheduling_a_message_cancels_its_row() {
    let cancel = async |id: String, _: Inbox, template: Bean<JmsTemplate>| {
        template.cancel_scheduled("exports", id).await
    };
    let exports = listener("exports", async |_: i64| {}).set("auto_start", "false");
    let (shop, _directory) =
        on_sqlite([exports, listener("cancel", cancel).set("send_to", "done")]).await;
    let (deleted, kept) = (
        shop.track("exports", 11).await,
        shop.track("exports", 22).await,
    );
    let mut delayed = Vec::new();
    let mut transaction = shop.pool.begin_write().await.unwrap();
    for _ in 0..2 {
        let send = shop.template.to("exports").delay(HOUR).tracked();
        delayed.push(
            send.convert_and_send_in(&mut transaction, &0)
                .await
                .unwrap(),
        );
    }
    transaction.commit().await.unwrap();
    shop.wait_for_count("corriere_outbox", 0).await;

    let waiting = shop
        .app
        .service()
        .listener("exports")
        .unwrap()
        .messages(State::Waiting);
    assert_eq!(waiting.search("11").delete().await.unwrap().succeeded, 1);
    assert!(
        shop.template
            .cancel_scheduled("exports", &delayed[0])
            .await
            .unwrap()
    );
    // This handler has SQLite's write lock.
    let from_handler = delayed[1].to_string();
    shop.template
        .convert_and_send_to("cancel", &from_handler)
        .await
        .unwrap();

    for id in [&deleted, &delayed[0], &delayed[1]] {
        shop.reach(id, TrackedState::Cancelled).await;
    }
    assert_eq!(
        shop.status(&kept).await.unwrap().state,
        TrackedState::Waiting
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn message_waits_without_losing_an_attempt_while_its_row_cannot_be_written() {
    let calls = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&calls);
    let void = listener("exports", async move |delivery: Delivery| {
        seen.lock().unwrap().push(delivery.delivery_count());
        Err::<(), _>(ListenerError::dead_letter("void"))
    });
    let (shop, _directory) = on_sqlite([void]).await;
    let container = shop.app.listener_registry().get("exports").unwrap();

    shop.pool.execute(refuse("running")).await.unwrap();
    let id = shop.track("exports", 1).await;
    wait_until("the start has failed", || container.status().failed > 0).await;
    assert_eq!(*calls.lock().unwrap(), [0; 0]);

    shop.pool.execute(refuse("failed")).await.unwrap();
    wait_until("the message has returned", || {
        calls.lock().unwrap().len() >= 2
    })
    .await;
    assert_eq!(shop.drain("DLQ.exports").await, [0; 0]);
    shop.pool.execute(refuse("none")).await.unwrap();
    assert_eq!(shop.reach(&id, TrackedState::Failed).await.attempts, 1);
    let letter = shop.template.receive_and_convert_from::<i64>("DLQ.exports");
    assert_eq!(or_timeout(letter).await.unwrap(), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn handler_does_not_run_again_while_its_success_cannot_be_written() {
    let calls = Arc::new(AtomicU32::new(0));
    let seen = Arc::clone(&calls);
    let count = async move || _ = seen.fetch_add(1, Ordering::Relaxed);
    let (shop, _directory) = on_sqlite([listener("exports", count)]).await;

    shop.pool.execute(refuse("succeeded")).await.unwrap();
    let id = shop.track("exports", 1).await;
    shop.wait_for_count("(SELECT 1 FROM effects LIMIT 2)", 2)
        .await;
    shop.pool.execute(refuse("none")).await.unwrap();
    shop.reach(&id, TrackedState::Succeeded).await;
    assert_eq!(calls.load(Ordering::Relaxed), 1);
}

#[derive(Serialize, Deserialize)]
struct Tab {}

#[corriere::saga(header = "tab")]
impl Tab {
    #[start(queue = "tabs.opened")]
    async fn opened(_: i64) -> Self {
        Self {}
    }

    #[on(queue = "tabs.charged")]
    async fn charged(&mut self, cents: i64, mut inbox: Inbox) -> sqlx::Result<()> {
        add_effect(&mut inbox, cents).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn message_that_a_saga_has_stored_succeeds_only_when_its_method_has_run() {
    let directory = tempfile::tempdir().unwrap();
    let shop = Timed::start(&sqlite_url(&directory), Tab::DEFS).await;
    let mut transaction = shop.pool.begin_write().await.unwrap();
    let send = shop
        .template
        .to("tabs.charged")
        .property("tab", 1)
        .tracked();
    let early = send
        .convert_and_send_in(&mut transaction, &250)
        .await
        .unwrap();
    transaction.commit().await.unwrap();
    shop.reach(&early, TrackedState::Retrying).await;
    shop.wait_until_consumed("tabs.charged").await;
    shop.find_missing_after(secs(60)).await;
    assert_eq!(shop.state(&early).await, TrackedState::Retrying);

    let open = shop.template.to("tabs.opened").property("tab", 1);
    open.convert_and_send(&0).await.unwrap();
    shop.reach(&early, TrackedState::Succeeded).await;
    assert_eq!(shop.effects().await, [250]);
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_from_the_first_version_of_the_tables_keeps_its_key_and_gets_a_spare() {
    let (old, directory) = on_sqlite([]).await;
    let holder = old.send_unique("exports", false).await.id;
    let downgrade = "DROP TABLE corriere_spare_messages; \
                     UPDATE corriere_schema SET version = 1 WHERE component = 'job_tables'";
    old.pool.execute(downgrade).await.unwrap();
    old.app.stop().await;

    let new = Fixture::start_with(&sqlite_url(&directory), |it| it).await;
    assert_eq!(new.state(&holder).await, TrackedState::Waiting);
    assert_eq!(new.send_unique("exports", false).await.id, holder);
    new.wait_for_count("corriere_spare_messages", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn user_with_the_rights_of_an_earlier_release_starts_without_the_tables_on_postgres() {
    let server = corriere_tests::databases::Database::postgres();
    let (broker, url) = (broker(), server.url());
    builder(&broker, &url).start().await.unwrap().stop().await;
    server.execute(
        "corriere",
        "ALTER TABLE corriere_queues.corriere_tracked OWNER TO root",
    );

    let app = builder(&broker, &url).start().await.unwrap();
    let shop = Fixture::new(app, broker).await;
    let mut transaction = shop.pool.begin_write().await.unwrap();
    let send = shop.template.to("exports").tracked();
    let error = send
        .convert_and_send_in(&mut transaction, &1)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("see the startup log"), "{error}");
    shop.template
        .to("exports")
        .convert_and_send_in(&mut transaction, &2)
        .await
        .unwrap();
    transaction.commit().await.unwrap();
    shop.wait_for_count("corriere_queues.corriere_outbox", 0)
        .await;
    assert_eq!(shop.drain("exports").await, [2]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn dropped_send_does_not_fail_the_holders_inbox_under_repeatable_read_on_postgres() {
    let url = corriere_tests::databases::Database::shared_postgres().create_unique();
    let isolation = "options[default_transaction_isolation]=repeatable%20read";
    let (gate, calls) = (Arc::new(Semaphore::new(0)), Arc::new(AtomicU32::new(0)));
    let (inner_gate, started) = (Arc::clone(&gate), Arc::clone(&calls));
    let export = listener("exports", async move |mut inbox: Inbox| {
        let level = sqlx::query_scalar::<_, String>("SHOW transaction_isolation");
        let level = level.fetch_one(&mut *inbox).await;
        started.fetch_add(1, Ordering::Relaxed);
        _ = inner_gate.acquire().await;
        level
    });
    let shop =
        Fixture::start_with(&format!("{url}?{isolation}"), |it| it.listeners([export])).await;

    let holder = shop.send_unique("exports", false).await;
    wait_until("it runs", || calls.load(Ordering::Relaxed) == 1).await;
    assert!(!shop.send_unique("exports", false).await.is_new);
    gate.add_permits(1);
    let result = shop.reach(&holder.id, TrackedState::Succeeded).await.result;
    assert_eq!(result.unwrap().text(), Some("\"repeatable read\""));
    assert_eq!(calls.load(Ordering::Relaxed), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn locked_row_holds_back_no_other_start_on_postgres() {
    let export = listener("exports", async |_: i64| {}).set("auto_start", "false");
    let listeners = [export, listener("reports", async |_: i64| {})];
    let shop = Fixture::start_with(&super::postgres_url(), |it| it.listeners(listeners)).await;
    let locked = shop.track("exports", 1).await;
    let mut open = shop.pool.begin_write().await.unwrap();
    let lock = "SELECT 1 FROM corriere_tracked FOR UPDATE";
    open.execute(lock).await.unwrap();
    shop.resume("exports").await;
    // Only the worker's own statement may wait. The shared one, with its array, holds other rows.
    let blocked = "pg_stat_activity WHERE datname = current_database() \
                   AND wait_event_type = 'Lock' AND query NOT LIKE '%ARRAY%'";
    shop.wait_for_count(blocked, 1).await;

    let other = shop.track("reports", 1).await;
    shop.reach(&other, TrackedState::Succeeded).await;
    open.commit().await.unwrap();
    shop.reach(&locked, TrackedState::Succeeded).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn discarding_its_outbox_row_cancels_a_message() {
    use corriere_sql::internal::OutboxOperationsInternals;

    let (shop, _directory) = on_sqlite([]).await;
    let outbox = shop.app.bean::<Bean<corriere::sql::Outbox>>("db").unwrap();
    outbox.stop().await;
    let id = shop.track("exports", 1).await;
    let fail = "UPDATE corriere_outbox SET attempts = 1, last_error = 'refused'";
    shop.pool.execute(fail).await.unwrap();

    let row = outbox.failing_rows().await.unwrap().remove(0);
    assert!(outbox.discard_row(row.id).await.unwrap());
    assert_eq!(
        shop.status(&id).await.unwrap().state,
        TrackedState::Cancelled
    );
}

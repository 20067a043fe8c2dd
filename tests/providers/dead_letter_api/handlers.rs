//! How a retry meets the features of a listener. They do not depend on the broker.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere::listener::ListenerDef;
use corriere::prelude::*;
use corriere::service::{ServiceError, State};
use corriere::sql::Inbox;
use corriere_container::internal::ListenerContainerInternals;
use corriere_core::{AcknowledgeMode, SendOptions, dead_letter, identity};
use corriere_tests::application_helpers::DeadLettersOf;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::{or_timeout, queue, wait_until};
use tokio::sync::Semaphore;

use super::support::{Handler, Setup, outage, sorted, start, tally, wait_for_count};

/// Makes a copy of the listener's only dead letter, as a crash between a handler and the removal
/// would leave it.
async fn retry_twice(app: &Application, handler: &Handler, name: &str) {
    let letters = app.service();
    wait_for_count(&letters, "orders", 1).await;
    let mut message = letters
        .dead("orders")
        .limit(1)
        .list()
        .await
        .unwrap()
        .messages
        .remove(0)
        .message;
    identity::keep(&mut message);
    let connection = app.listener_registry().all()[0]
        .settings()
        .factory
        .create_connection()
        .await
        .unwrap();
    let cause = corriere_core::provider::Cause::failure("a copy");
    let copy = dead_letter::build(&message, &queue(name), &cause, 1, connection.clock().now());
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    session
        .send(
            &queue(&format!("DLQ.{name}")),
            &copy,
            &SendOptions::default(),
        )
        .await
        .unwrap();

    handler.repair();
    assert_eq!(tally(letters.dead("orders").retry().await.unwrap()), [2, 0]);
    assert_eq!(handler.handled(), [7]);
}

pub(super) async fn inbox_handles_a_retried_letter_once(setup: Setup) {
    let (handler, replies) = (Handler::failing(outage), Handler::failing(|_| None));
    let (inner, replies_queue) = (handler.clone(), format!("{}.replies", setup.name));
    let listener = ListenerDef::new("orders", async move |number: u64, _inbox: Inbox| {
        inner.call(number, 0).map(|()| number)
    });
    let listener = listener.queue(&setup.name).set("send_to", &replies_queue);
    let app = setup
        .start([listener, replies.listener("replies").queue(&replies_queue)])
        .await;
    setup.send(&app, &setup.name, [7]).await;
    retry_twice(&app, &handler, &setup.name).await;
    wait_until("the reply has arrived", || replies.handled() == [7]).await;
    or_timeout(app.stop()).await;
}

#[tokio::test]
async fn inbox_does_not_skip_a_retried_letter_but_skips_its_copy() {
    Box::pin(inbox_handles_a_retried_letter_once(
        Setup::embedded().with_sqlite(),
    ))
    .await;
}

#[tokio::test]
async fn idempotent_listener_does_not_skip_a_retried_letter_but_skips_its_copy() {
    let (setup, handler) = (Setup::embedded().in_memory(), Handler::failing(outage));
    let app = setup
        .start([handler
            .listener("orders")
            .queue(&setup.name)
            .set("idempotent.capacity", "10")])
        .await;
    setup.send(&app, &setup.name, [7]).await;
    retry_twice(&app, &handler, &setup.name).await;
}

#[tokio::test]
async fn failed_occurrence_of_a_job_runs_again_after_later_ones() {
    let (setup, times) = (
        Setup::embedded().in_memory(),
        Arc::new(Mutex::new(Vec::new())),
    );
    let seen = Arc::clone(&times);
    let job = ListenerDef::new("report", async move |occurrence: Occurrence| {
        let mut times = seen.lock().unwrap();
        times.push(occurrence.time);
        if times.len() == 1 {
            Err(ListenerError::dead_letter("no printer"))
        } else {
            Ok(())
        }
    });
    let app = setup.start([job.set("every", "1s")]).await;
    wait_until("a later occurrence has run", || {
        times.lock().unwrap().len() >= 2
    })
    .await;
    assert_eq!(
        tally(app.service().dead("report").retry().await.unwrap()),
        [1, 0]
    );

    let times = times.lock().unwrap().clone();
    assert_eq!(
        times.iter().filter(|time| **time == times[0]).count(),
        2,
        "{times:?}"
    );
}

#[derive(Serialize, Deserialize)]
struct Tab {}

#[corriere::saga(header = "tab")]
impl Tab {
    #[start(queue = "tabs.opened")]
    async fn opened(_guest: String) -> Self {
        Self {}
    }

    #[on(topic = "tabs.charged")]
    async fn charged(&mut self, cents: u64, handler: Bean<Handler>) -> Result<(), ListenerError> {
        handler.call(cents, 0)
    }
}

#[tokio::test]
async fn retry_of_its_dead_letter_lets_a_failing_saga_instance_continue() {
    let (setup, handler) = (Setup::embedded().with_sqlite(), Handler::failing(outage));
    let app = start(
        application_builder(&setup.config())
            .listeners(Tab::DEFS)
            .bean(handler.clone()),
    )
    .await;
    let (template, letters) = (app.template().unwrap(), app.service());
    template
        .to("tabs.opened")
        .property("tab", 1)
        .convert_and_send("Ada")
        .await
        .unwrap();
    wait_until("the tab is open", || {
        app.listener_registry()
            .get("tab_opened")
            .unwrap()
            .status()
            .handled
            == 1
    })
    .await;
    template
        .to("topic://tabs.charged")
        .property("tab", 1)
        .convert_and_send(&250)
        .await
        .unwrap();

    // The last attempt comes through the method's own queue, which has another listener.
    let ids: Vec<_> = app
        .listener_registry()
        .all()
        .iter()
        .map(|container| container.listener().id)
        .collect();
    let failed = or_timeout(async {
        loop {
            for id in &ids {
                if letters.dead(id).causes().await.unwrap().messages == 1 {
                    return *id;
                }
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    let failed = failed.await;
    let pool = app.bean::<sqlx::AnyPool>("db").unwrap();
    let status = async || {
        sqlx::query_scalar::<_, String>("SELECT status FROM corriere_saga")
            .fetch_one(&pool)
            .await
    };
    assert_eq!(status().await.unwrap(), "failing");

    handler.repair();
    assert_eq!(tally(letters.dead(failed).retry().await.unwrap()), [1, 0]);
    assert_eq!(
        (handler.handled(), status().await.unwrap().as_str()),
        (vec![250], "running")
    );
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn letters_keep_their_order_and_never_run_beside_a_new_message_of_their_group() {
    let (setup, handler) = (Setup::embedded().in_memory(), Handler::failing(outage));
    let (running, has_overlapped) = (
        Arc::new(Mutex::new(HashSet::new())),
        Arc::new(AtomicBool::new(false)),
    );
    let (inner, overlap) = (handler.clone(), Arc::clone(&has_overlapped));
    let listener = ListenerDef::new("orders", async move |number: u64| {
        let is_alone = running.lock().unwrap().insert(number % 3);
        overlap.fetch_or(!is_alone, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(2)).await;
        running.lock().unwrap().remove(&(number % 3));
        inner.call(number, 0)
    });
    let app = setup
        .start([listener.queue(&setup.name).set("concurrency", "8-8")])
        .await;
    setup.send(&app, &setup.name, 0..90).await;
    wait_for_count(&app.service(), "orders", 90).await;
    handler.repair();
    setup.send(&app, &setup.name, 1_000..1_600).await;
    assert_eq!(
        tally(app.service().dead("orders").retry().await.unwrap()),
        [90, 0]
    );

    wait_until("the new messages are handled", || {
        handler.handled().len() == 690
    })
    .await;
    assert!(!has_overlapped.load(Ordering::Relaxed));

    for group in 0..3 {
        let retried = handler
            .handled()
            .into_iter()
            .filter(|number| *number < 90 && number % 3 == group);
        assert!(retried.is_sorted(), "{:?}", handler.handled());
    }
}

#[tokio::test]
async fn retry_ends_under_a_policy_that_would_wait_for_ever() {
    let (setup, calls) = (Setup::embedded().in_memory(), Arc::new(AtomicU64::new(0)));
    let counter = Arc::clone(&calls);
    let listener = ListenerDef::new("orders", async move |_: u64| {
        match counter.fetch_add(1, Ordering::Relaxed) {
            0 => Err::<(), _>(ListenerError::dead_letter("wrong")),
            _ => Err(ListenerError::redeliver("down")),
        }
    });
    let listener = listener
        .set("redelivery.maximum_redeliveries", "-1")
        .set("redelivery.delay", "0ms");
    let app = setup.start([listener.queue(&setup.name)]).await;
    setup.send(&app, &setup.name, [1]).await;
    wait_for_count(&app.service(), "orders", 1).await;
    let retry = app.service().dead("orders").retry();
    assert_eq!(
        tally(or_timeout(retry.into_future()).await.unwrap()),
        [0, 1]
    );
    assert_eq!(
        app.service().dead("orders").causes().await.unwrap().groups[0].cause,
        "down"
    );
}

#[tokio::test]
async fn pause_and_stop_end_a_retry_without_losing_or_repeating_a_letter() {
    let (setup, handler) = (Setup::embedded(), Handler::failing(outage));
    let (gate, started) = (Arc::new(Semaphore::new(10)), Arc::new(AtomicU64::new(0)));
    let listener = || {
        let (handler, gate, started) = (handler.clone(), Arc::clone(&gate), Arc::clone(&started));
        let handle = async move |number: u64| {
            started.fetch_add(1, Ordering::Relaxed);
            gate.acquire().await.unwrap().forget();
            handler.call(number, 0)
        };
        [ListenerDef::new("orders", handle).queue(&setup.name)]
    };
    let app = setup.start(listener()).await;
    let letters = app.service();
    let orders = letters.listener("orders").unwrap();
    setup.send(&app, &setup.name, 0..5).await;
    wait_for_count(&letters, "orders", 5).await;
    handler.repair();

    let retry = tokio::spawn(letters.dead("orders").retry().into_future());
    wait_until("a letter is in the handler", || {
        started.load(Ordering::Relaxed) == 11
    })
    .await;
    let second = letters.dead("orders").delete().await.unwrap_err();
    assert!(second.to_string().contains("in progress"), "{second}");
    orders.pause().await.unwrap();
    gate.add_permits(1);
    for refusal in [
        or_timeout(retry).await.unwrap(),
        letters.dead("orders").retry().await,
    ] {
        assert!(refusal.unwrap_err().to_string().contains("paused"));
    }
    assert_eq!(letters.dead("orders").causes().await.unwrap().messages, 4);

    orders.resume().await.unwrap();
    let retry = tokio::spawn(letters.dead("orders").retry().into_future());
    wait_until("a letter is in the handler", || {
        started.load(Ordering::Relaxed) == 12
    })
    .await;
    tokio::join!(app.stop(), async { gate.add_permits(100) });
    assert!(
        !or_timeout(retry)
            .await
            .unwrap()
            .is_ok_and(|progress| progress.is_complete)
    );
    assert!(matches!(
        orders.messages(State::Dead).causes().await,
        Err(ServiceError::Unavailable(_))
    ));

    let app = setup.start(listener()).await;
    assert_eq!(
        tally(app.service().dead("orders").retry().await.unwrap()),
        [3, 0]
    );
    assert_eq!(sorted(handler.handled()), [0, 1, 2, 3, 4]);
}

#[tokio::test]
async fn wildcard_listener_is_told_to_name_its_queue() {
    let (setup, handler) = (Setup::embedded().in_memory(), Handler::failing(outage));
    let named = handler
        .listener("named")
        .topic("prices.*")
        .set("dead_letter_queue", "failed-prices");
    let app = setup
        .start([handler.listener("unnamed").topic("prices.*"), named])
        .await;
    let letters = app.service();
    let summary = letters.dead("unnamed").causes().await.unwrap();
    assert!(
        !summary.can_list
            && !summary.is_complete
            && summary.advice.unwrap().contains("dead_letter_queue")
    );
    assert!(matches!(
        letters.listener("other"),
        Err(ServiceError::NotFound(_))
    ));

    setup.send(&app, "topic://prices.gold", [1]).await;
    wait_for_count(&letters, "named", 1).await;
    wait_until("both have given up", || handler.calls().len() == 4).await;
    handler.repair();
    assert_eq!(tally(letters.dead("named").retry().await.unwrap()), [1, 0]);
    assert_eq!(handler.handled(), [1]);
}

//! Tests for scaling a listener container's workers, changing its concurrency and pausing it.

use corriere::listener::Concurrency;
use corriere::listener_container::{ContainerError, ContainerState, ListenerContainer};
use corriere::prelude::*;
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::internal::SuspendInternals;
use corriere_container::listener::AckMode;
use corriere_tests::application_helpers::DeadLettersOf;

use crate::listeners::support::{Fixture, Log, wait_until, with_timeout};

#[jms_listener(queue = "work", concurrency = "1-4")]
async fn busy(text: String, log: Bean<Log>) {
    log.add(&text);
    log.pass_gate().await;
}

#[jms_listener(queue = "work", concurrency = "1-4", ack = "transacted")]
async fn busy_transacted(text: String, log: Bean<Log>) {
    log.add(&text);
    log.pass_gate().await;
}

#[tokio::test]
async fn workers_are_added_during_a_backlog_and_removed_when_idle() {
    for listener in [busy::DEF, busy_transacted::DEF] {
        for prefetch in [0, 1, 10] {
            let fixture = Fixture::new().await;
            let container = fixture
                .start_with(listener.clone(), |settings| {
                    settings.prefetch = Some(prefetch);
                })
                .await;
            assert_eq!(
                container.status().workers,
                1,
                "should start with the minimum"
            );

            // All six messages can fit in one worker's prefetch buffer, but they must not wait for
            // that worker.
            for number in 0..6 {
                fixture.send("work", &format!("m{number}")).await;
            }
            let seen = fixture.log.wait_for(4).await;
            assert_eq!(
                (container.status().workers, container.status().busy),
                (4, 4),
                "prefetch {prefetch}"
            );
            assert_eq!(
                seen.len(),
                4,
                "should not exceed the maximum concurrency: {seen:?}"
            );

            fixture.log.gate.add_permits(6);
            fixture.reports.wait_for(6).await;
            fixture.wait_until_empty("work").await;
            wait_until("no worker is busy", || container.status().busy == 0).await;
            assert_eq!(
                fixture.counts("work").redelivered,
                0,
                "moving a message to another worker is not a redelivery"
            );

            wait_until("the surplus workers have retired", || {
                fixture.clock.advance(secs(10));
                container.status().workers == 1
            })
            .await;
            fixture.send("work", "after").await;
            fixture.log.gate.add_permits(1);
            fixture.reports.wait_for(7).await;
        }
    }
}

#[jms_listener(queue = "work", concurrency = "1-8")]
async fn quick(_text: String) {
    // The handler is slow enough to build a backlog, but a single call is too short to make the
    // container add a worker.
    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
}

#[tokio::test]
async fn workers_are_added_during_a_backlog_even_if_each_handler_call_is_short() {
    let fixture = Fixture::new().await;
    for number in 0..150 {
        fixture.send("work", &format!("m{number}")).await;
    }
    let container = fixture.start(quick::DEF).await;
    wait_until("there are more workers", || container.status().workers >= 4).await;
    assert!(
        fixture.reports.all().len() < 150,
        "workers were added only after the backlog cleared"
    );
    fixture.reports.wait_for(150).await;
    fixture.wait_until_empty("work").await;
    assert_eq!(fixture.counts("work").redelivered, 0);
}

#[tokio::test]
async fn worker_is_added_if_a_message_arrives_while_all_workers_are_busy() {
    let fixture = Fixture::new().await;
    let container = fixture.start(busy::DEF).await;
    fixture.send("work", "long").await;
    fixture.log.wait_for(1).await;
    fixture.send("work", "short").await;
    fixture.log.wait_for(2).await;
    fixture.log.gate.add_permits(2);
    assert!(with_timeout("the stop", container.stop()).await.is_clean());
}

#[jms_listener(queue = "work", concurrency = "1-8")]
async fn picky(text: String, log: Bean<Log>) -> Result<(), ListenerError> {
    if text == "bad" {
        return Err("unavailable").or_retry_after(secs(3_600));
    }
    log.add(&text);
    Ok(())
}

#[tokio::test]
async fn spare_workers_take_new_messages_while_the_others_wait_for_a_redelivery() {
    for acknowledge in [AckMode::Auto, AckMode::Transacted] {
        let fixture = Fixture::new().await;
        let container = fixture
            .start_with(picky::DEF, |settings| settings.acknowledge = acknowledge)
            .await;
        for text in ["bad"; 3].into_iter().chain(["good"; 20]) {
            fixture.send("work", text).await;
        }
        fixture.log.wait_for(20).await;

        // The worker that outlasts the idle timeout can still receive.
        wait_until("the surplus workers have retired", || {
            fixture.clock.advance(secs(10));
            container.status().workers == 1
        })
        .await;
        fixture.send("work", "good").await;
        fixture.log.wait_for(21).await;
    }
}

#[tokio::test]
async fn worker_count_can_be_changed_while_the_container_is_running() {
    let fixture = Fixture::new().await;
    let container = fixture.start(busy::DEF).await;
    container.resize(Concurrency::new(3, 3)).unwrap();
    wait_until("three workers have subscribed", || {
        container.status().subscribed == 3
    })
    .await;
    for number in 0..3 {
        fixture.send("work", &format!("m{number}")).await;
    }
    fixture.log.wait_for(3).await;

    container.resize(Concurrency::ONE).unwrap();
    assert_eq!(
        container.status().busy,
        3,
        "running handlers should continue"
    );
    fixture.log.gate.add_permits(3);
    fixture.reports.wait_for(3).await;
    wait_until("one worker is left", || container.status().workers == 1).await;
    assert_eq!(fixture.counts("work").redelivered, 0);
}

#[tokio::test]
async fn paused_container_leaves_messages_queued_until_resumed() {
    let fixture = Fixture::new().await;
    let container = fixture.start(busy::DEF).await;
    fixture.send("work", "before pause").await;
    fixture.log.wait_for(1).await;
    container.pause().unwrap();
    fixture.log.gate.add_permits(1);
    fixture.reports.wait_for(1).await;
    wait_until("the consumer is closed", || {
        container.status().subscribed == 0
    })
    .await;
    assert_eq!(container.status().state, ContainerState::Paused);

    fixture.send("work", "for others").await;
    assert_eq!(
        fixture.drain_texts("work").await,
        [("for others".to_owned(), 1)]
    );
    fixture.send("work", "during pause").await;
    container.resume().unwrap();
    fixture.log.gate.add_permits(1);
    assert_eq!(
        fixture.log.wait_for(2).await,
        ["before pause", "during pause"]
    );
}

#[tokio::test]
async fn stopped_container_cannot_be_paused_resumed_or_resized() {
    let fixture = Fixture::new().await;
    let container = fixture.start(busy::DEF).await;
    container.stop().await;
    assert_eq!(container.status().state, ContainerState::Stopped);
    for result in [
        container.pause(),
        container.resume(),
        container.resize(Concurrency::ONE),
    ] {
        assert!(
            matches!(result, Err(ContainerError::Stopped { .. })),
            "{result:?}"
        );
    }
    assert_eq!(container.status().state, ContainerState::Stopped);
}

#[test]
fn starting_a_container_outside_a_tokio_runtime_fails() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let settings = runtime.block_on(async { Fixture::new().await.settings(&busy::DEF) });
    let result = ListenerContainer::start(busy::DEF, settings);
    assert!(
        matches!(result, Err(ContainerError::NoRuntime { .. })),
        "{result:?}"
    );
}

#[tokio::test]
async fn sleeping_handlers_are_hardly_woken() {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    // With a backlog the pool is full, and without one it could grow.
    for (concurrency, messages) in [("8", 40), ("100", 8)] {
        let polls = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&polls);
        let handler = async move |_: String| {
            std::future::poll_fn(|_| {
                counted.fetch_add(1, Ordering::Relaxed);
                std::task::Poll::<()>::Pending
            })
            .await;
        };
        let listener = ListenerDef::new("sleeper", handler)
            .queue("work")
            .set("concurrency", concurrency);
        let app = Application::without_config()
            .listeners(listener.set("shutdown_timeout", "1ms"))
            .start()
            .await
            .unwrap();
        app.template()
            .unwrap()
            .to("work")
            .convert_and_send_batch(&vec!["sleep"; messages])
            .await
            .unwrap();
        wait_until("all sleep", || {
            app.listener_registry()
                .get("sleeper")
                .unwrap()
                .status()
                .busy
                == 8
        })
        .await;
        tokio::time::sleep(secs(1)).await;
        let before = polls.load(Ordering::Relaxed);
        tokio::time::sleep(secs(1)).await;
        // A worker with a backlog looks for a free one whenever its handler's time has doubled.
        assert!(
            polls.load(Ordering::Relaxed) - before <= 2 * 8,
            "concurrency {concurrency}"
        );
        app.stop().await;
    }
}

#[tokio::test]
async fn messages_behind_a_slow_handler_move_to_a_worker_that_is_never_idle_for_long() {
    #[jms_listener(queue = "work", concurrency = "2-2", prefetch = 10)]
    async fn mixed(text: String, log: Bean<Log>) {
        log.add(&text);
        if text == "slow" {
            log.pass_gate().await;
        }
    }

    let fixture = Fixture::new().await;
    let _container = fixture.start_with(mixed::DEF, |_| {}).await;
    fixture.send("work", "slow").await;
    fixture.log.wait_for(1).await;
    for _ in 0..20 {
        fixture.send("work", "quick").await;
    }
    let traffic = async {
        loop {
            fixture.send("work", "steady").await;
            tokio::time::sleep(secs(1) / 100).await;
        }
    };
    let quick_ones = async {
        for count in 1.. {
            if fixture
                .log
                .wait_for(count)
                .await
                .iter()
                .filter(|text| *text == "quick")
                .count()
                == 20
            {
                break;
            }
        }
    };
    tokio::select! {
        () = traffic => {}
        () = corriere_tests::client_helpers::or_timeout(quick_ones) => {}
    }
}

#[jms_listener(queue = "work", concurrency = "1-4")]
async fn rejects_the_first(text: String, log: Bean<Log>) -> Result<(), ListenerError> {
    log.add(&text);
    if log.all().len() == 1 {
        return Err(ListenerError::dead_letter("invalid"));
    }
    log.pass_gate().await;
    Ok(())
}

#[tokio::test]
async fn retried_dead_letter_and_new_message_do_not_wait_for_each_other() {
    for is_letter_first in [true, false] {
        let app = TestApp::new()
            .listeners([rejects_the_first::DEF])
            .bean(Log::default())
            .start()
            .await;
        let log: Bean<Log> = app.bean_by_type();
        app.send("work", "letter").await;
        app.idle().await;

        if !is_letter_first {
            app.send("work", "new").await;
            log.wait_for(2).await;
        }
        let letters = app.application().service().dead("rejects_the_first");
        let retry = tokio::spawn(async move { letters.retry().await });
        if is_letter_first {
            log.wait_for(2).await;
            app.send("work", "new").await;
        }

        log.wait_for(3).await;
        log.gate.add_permits(2);
        retry.await.unwrap().unwrap();
    }
}

#[jms_listener(queue = "work", concurrency = "1-4", batch(size = 20, linger = "1h"))]
async fn busy_in_bulk(batch: Batch<String>, log: Bean<Log>) {
    log.add(&batch[0]);
    log.pass_gate().await;
}

#[tokio::test]
async fn worker_is_added_if_a_batch_fills_the_prefetch() {
    let app = TestApp::new()
        .listeners([busy_in_bulk::DEF])
        .bean(Log::default())
        .start()
        .await;
    let log: Bean<Log> = app.bean_by_type();
    app.template()
        .to("work")
        .convert_and_send_batch(&["text"; 40])
        .await
        .unwrap();
    log.wait_for(2).await;
    log.gate.add_permits(2);
}

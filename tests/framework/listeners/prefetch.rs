//! Tests that a prefetched message's delivery count is not incremented until the message reaches a
//! handler.

use corriere::prelude::*;
use corriere_broker::internal::DestinationStatsInternals;

use crate::listeners::support::{Fixture, Log, wait_until, with_timeout};

#[jms_listener(queue = "a", ack = "transacted")]
async fn fails_first_message(
    text: String,
    delivery: Delivery,
    log: Bean<Log>,
) -> Result<(), ListenerError> {
    log.add(format!("{text} {}", delivery.delivery_count()));
    if text == "m1" {
        Err(ListenerError::redeliver("no"))
    } else {
        Ok(())
    }
}

#[tokio::test]
async fn failing_message_does_not_affect_the_prefetched_messages_behind_it() {
    let fixture = Fixture::new().await;
    for number in 1..=20 {
        fixture.send("a", &format!("m{number}")).await;
    }
    // Use a new container in each round, as if the application restarted after each failure.
    for round in 1..=7 {
        let container = fixture.start(fails_first_message::DEF).await;
        fixture.reports.wait_for(round).await;
        with_timeout("the stop", container.stop()).await;
        fixture.clock.advance(secs(2));
    }

    let container = fixture.start(fails_first_message::DEF).await;
    fixture.reports.wait_for(26).await;
    with_timeout("the stop", container.stop()).await;
    let seen = fixture.log.all();
    let expected: Vec<_> = (1..=7).map(|count| format!("m1 {count}")).collect();
    assert_eq!(seen[..7], expected);

    let expected: Vec<_> = (2..=20).map(|number| format!("m{number} 1")).collect();
    assert_eq!(
        seen[7..],
        expected,
        "remaining messages should be first deliveries, in order"
    );
    assert_eq!(fixture.drain_texts("DLQ.a").await.len(), 1);
    assert!(fixture.counts("a").are_conserved());
}

#[jms_listener(queue = "b", ack = "client")]
async fn gated(text: String, log: Bean<Log>) {
    log.add(&text);
    log.pass_gate().await;
}

#[tokio::test]
async fn prefetched_messages_are_requeued_on_stop_with_their_delivery_count_unchanged() {
    for prefetch in [0, 1, 10] {
        let fixture = Fixture::new().await;
        for number in 0..10 {
            fixture.send("b", &format!("m{number}")).await;
        }
        let container = fixture
            .start_with(gated::DEF, |settings| settings.prefetch = Some(prefetch))
            .await;
        fixture.log.wait_for(1).await;
        let stopping = tokio::spawn({
            let container = container.clone();
            async move { container.stop().await }
        });
        wait_until("the stop has begun", || {
            container.status().state == corriere::listener_container::ContainerState::Stopping
        })
        .await;
        fixture.log.gate.add_permits(1);
        let report = with_timeout("the stop", stopping).await.unwrap();
        assert!(report.is_clean() && !report.deferred);
        assert_eq!(
            fixture.log.all(),
            ["m0"],
            "prefetch {prefetch}: no message should be handled after the stop"
        );
        let left: Vec<_> = (1..10).map(|number| (format!("m{number}"), 1)).collect();
        assert_eq!(fixture.drain_texts("b").await, left, "prefetch {prefetch}");
    }
}

/// With a prefetch of 0, an idle container is waiting on a pull request to the broker. That request
/// must not prevent the container from stopping.
#[tokio::test]
async fn idle_container_stops_cleanly_regardless_of_the_prefetch_size() {
    for prefetch in [0, 1, 10] {
        let fixture = Fixture::new().await;
        let container = fixture
            .start_with(gated::DEF, |settings| settings.prefetch = Some(prefetch))
            .await;
        let stopped = with_timeout("the stop", container.stop()).await;
        assert!(stopped.is_clean(), "prefetch {prefetch}");
        fixture.send("b", "later").await;
        assert_eq!(
            fixture.drain_texts("b").await.len(),
            1,
            "prefetch {prefetch}: stopped container should not receive"
        );
    }
}

#[jms_listener(queue = "c")]
async fn slow_job(text: String, log: Bean<Log>) {
    log.add(&text);
    if text == "slow" {
        log.pass_gate().await;
    }
}

#[tokio::test]
async fn listener_returns_prefetched_messages_to_the_queue_when_its_handler_slows_down() {
    let fixture = Fixture::new().await;
    for text in ["fast"; 200].into_iter().chain(["slow"; 400]) {
        fixture.send("c", text).await;
    }
    let _container = fixture.start(slow_job::DEF).await;
    fixture.log.wait_for(201).await;
    wait_until("the fast jobs are acknowledged", || {
        fixture.counts("c").acknowledged == 200
    })
    .await;
    wait_until("the slow jobs are prefetched", || {
        fixture.counts("c").in_flight == 400
    })
    .await;
    for finished in 1..=8 {
        fixture.clock.advance(secs(1));
        fixture.log.gate.add_permits(1);
        fixture.log.wait_for(201 + finished).await;
    }

    wait_until("the listener holds only its current job", || {
        fixture.counts("c").in_flight == 1
    })
    .await;
    assert_eq!(
        fixture.drain_texts("c").await,
        vec![("slow".to_owned(), 1); 391]
    );
}

// Sending acknowledgements would make the worker yield anyway, so this listener sends none.
#[jms_listener(queue = "d", ack = "manual")]
async fn starts_a_task(text: String, _delivery: Delivery, log: Bean<Log>) {
    log.add(&text);
    if text == "first" {
        log.pass_gate().await;
        tokio::spawn(async move { log.add("other task") });
    }
}

#[tokio::test]
async fn backlog_does_not_starve_other_tasks_if_the_handler_never_suspends() {
    let fixture = Fixture::new().await;
    for text in ["first"].into_iter().chain(["backlog"; 499]) {
        fixture.send("d", text).await;
    }
    let _container = fixture
        .start_with(starts_a_task::DEF, |it| it.prefetch = Some(2_000))
        .await;
    wait_until("the backlog is prefetched", || {
        fixture.counts("d").in_flight == 500
    })
    .await;

    fixture.log.gate.add_permits(1);
    let seen = fixture.log.wait_for(501).await;
    assert_eq!(seen.last().unwrap(), "backlog");
}

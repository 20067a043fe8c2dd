//! Tests the listener guarantees that hold in every acknowledgement mode.

use corriere::listener_container::{ContainerState, DeliveryOutcome};
use corriere::prelude::*;

use crate::listeners::support::{Fixture, Log, wait_until, with_timeout};

#[jms_listener(id = "auto", queue = "a", ack = "auto")]
#[jms_listener(id = "client", queue = "a", ack = "client")]
#[jms_listener(id = "transacted", queue = "a", ack = "transacted")]
async fn gated(text: String, delivery: Delivery, log: Bean<Log>) -> Result<(), ListenerError> {
    log.add(format!("{text} {}", delivery.delivery_count()));
    log.pass_gate().await;
    if text == "fails once" && delivery.delivery_count() == 1 {
        Err(ListenerError::redeliver("no"))
    } else {
        Ok(())
    }
}

#[jms_listener(queue = "a", ack = "manual")]
async fn gated_manual(
    text: String,
    delivery: Delivery,
    log: Bean<Log>,
) -> Result<(), ListenerError> {
    log.add(format!("{text} {}", delivery.delivery_count()));
    log.pass_gate().await;
    if text == "fails once" && delivery.delivery_count() == 1 {
        return Err(ListenerError::redeliver("no"));
    }
    delivery.acknowledge().await?;
    Ok(())
}

const EVERY_MODE: [ListenerDef; 4] = [
    gated::AUTO,
    gated::CLIENT,
    gated::TRANSACTED,
    gated_manual::DEF,
];

/// A message whose handler fails must be redelivered in every ack mode. Spring loses such a message
/// in the `AUTO` and `DUPS_OK` modes.
#[tokio::test]
async fn failed_message_is_redelivered_before_later_messages() {
    for listener in EVERY_MODE {
        let fixture = Fixture::new().await;
        for text in ["fails once", "m2", "m3"] {
            fixture.send("a", text).await;
        }
        fixture.log.gate.add_permits(4);
        let _container = fixture.start(listener.clone()).await;
        fixture.reports.wait_for(1).await;
        fixture.advance_until_reports(4).await;
        assert_eq!(
            fixture.log.all(),
            ["fails once 1", "fails once 2", "m2 1", "m3 1"],
            "{}",
            listener.id
        );
        fixture.wait_until_empty("a").await;
        assert_eq!(fixture.counts("a").acknowledged, 3, "{}", listener.id);
    }
}

/// A message that arrives while the container is stopping must not be lost. Spring's containers can
/// lose such a message in `AUTO` mode.
#[tokio::test]
async fn messages_sent_while_the_container_is_stopping_stay_in_the_queue() {
    for listener in EVERY_MODE {
        for prefetch in [0, 1, 10] {
            let fixture = Fixture::new().await;
            let container = fixture
                .start_with(listener.clone(), |settings| {
                    settings.prefetch = Some(prefetch);
                })
                .await;
            fixture.send("a", "m0").await;
            fixture.log.wait_for(1).await;
            let stopping = tokio::spawn({
                let container = container.clone();
                async move { container.stop().await }
            });
            wait_until("the stop has begun", || {
                container.status().state == ContainerState::Stopping
            })
            .await;
            for number in 1..10 {
                fixture.send("a", &format!("m{number}")).await;
            }
            fixture.log.gate.add_permits(20);
            assert!(with_timeout("the stop", stopping).await.unwrap().is_clean());
            assert_eq!(
                fixture.log.all(),
                ["m0 1"],
                "{}, prefetch {prefetch}",
                listener.id
            );
            assert_eq!(fixture.reports.all().len(), 1);
            let left: Vec<_> = (1..10).map(|number| (format!("m{number}"), 1)).collect();
            assert_eq!(
                fixture.drain_texts("a").await,
                left,
                "{}, prefetch {prefetch}",
                listener.id
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_sent_concurrently_with_a_stop_is_either_handled_or_left_in_the_queue() {
    for listener in EVERY_MODE {
        for round in 0..25 {
            let fixture = Fixture::new().await;
            fixture.log.gate.add_permits(1_000);
            let container = fixture.start(listener.clone()).await;
            let send = async {
                for number in 0..20 {
                    fixture.send("a", &format!("m{number}")).await;
                }
            };
            let stop = async {
                // Stop at a different point in each round.
                fixture.log.wait_for(round % 20).await;
                container.stop().await
            };
            let ((), report) =
                with_timeout("the sends and the stop", async { tokio::join!(send, stop) }).await;
            assert!(report.is_clean());
            let settled = fixture
                .reports
                .outcomes()
                .iter()
                .filter(|outcome| is_done(**outcome))
                .count();
            let mut all: Vec<_> = fixture.log.all();
            assert_eq!(
                settled,
                all.len(),
                "{}: every invocation should succeed",
                listener.id
            );
            all.extend(
                fixture
                    .drain_texts("a")
                    .await
                    .into_iter()
                    .map(|(text, count)| format!("{text} {count}")),
            );
            all.sort();
            let mut expected: Vec<_> = (0..20).map(|number| format!("m{number} 1")).collect();
            expected.sort();
            assert_eq!(all, expected, "{}, round {round}", listener.id);
        }
    }
}

const fn is_done(outcome: DeliveryOutcome) -> bool {
    matches!(
        outcome,
        DeliveryOutcome::Settled | DeliveryOutcome::LeftToListener
    )
}

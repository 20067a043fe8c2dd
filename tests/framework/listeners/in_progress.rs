//! Tests that a failed message does not affect other messages that are awaiting a manual ack.

use corriere::listener_container::DeliveryOutcome;
use corriere::prelude::*;

use crate::listeners::support::{Fixture, Log, UnackedDeliveries, text_property, with_timeout};

#[jms_listener(queue = "jobs", ack = "manual", concurrency = "1-1")]
async fn starts_job(
    job: u64,
    delivery: Delivery,
    unacked: Bean<UnackedDeliveries>,
    log: Bean<Log>,
) {
    log.add(job.to_string());
    unacked.0.lock().unwrap().push(delivery);
}

#[tokio::test]
async fn unconvertible_message_does_not_affect_unacked_messages() {
    let fixture = Fixture::new().await;
    let unacked = Bean::new(UnackedDeliveries::default());
    let container = fixture
        .start_with(starts_job::DEF, |settings| {
            let mut beans = corriere::beans::Beans::new();
            beans.add("kept", unacked.clone()).unwrap();
            beans.add("log", fixture.log.clone()).unwrap();
            settings.beans = beans.into();
        })
        .await;
    for job in ["1", "2", "3", "4", "no number"] {
        fixture.send_message("jobs", &Message::from_text(job)).await;
    }
    fixture.reports.wait_for(5).await;
    use DeliveryOutcome::{DeadLettered, LeftToListener};
    assert_eq!(
        fixture.reports.outcomes(),
        [
            LeftToListener,
            LeftToListener,
            LeftToListener,
            LeftToListener,
            DeadLettered
        ]
    );
    let counts = fixture.counts("jobs");
    assert_eq!(
        (counts.acknowledged, counts.in_flight, counts.redelivered),
        (0, 4, 0),
        "four messages should still be in flight"
    );

    // Acknowledge out of order.
    for (settled, index) in [(1, 2), (2, 0), (3, 3), (4, 1)] {
        let delivery = unacked.0.lock().unwrap()[index].clone();
        assert_eq!(
            (delivery.delivery_count(), delivery.headers().redelivered()),
            (1, false)
        );
        with_timeout("the acknowledgement", delivery.acknowledge())
            .await
            .unwrap();
        assert_eq!(
            fixture.counts("jobs").acknowledged,
            settled,
            "each ack should settle one message"
        );
    }
    assert_eq!(
        fixture.log.all(),
        ["1", "2", "3", "4"],
        "handler should run once per message"
    );
    fixture.wait_until_empty("jobs").await;
    assert_eq!(fixture.counts("jobs").redelivered, 0);
    let dead = fixture.drain("DLQ.jobs").await;
    assert_eq!(dead.len(), 1);
    assert!(text_property(dead[0].properties(), "dlqDeliveryFailureCause").contains("u64"));
    assert!(with_timeout("the stop", container.stop()).await.is_clean());
}

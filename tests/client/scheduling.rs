//! Tests delayed and scheduled delivery on a manual clock.

use std::time::Duration;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{DestinationPolicy, all};
use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::schedule::{CRON, DELAY, JOB_ID, REPEAT};
use corriere_core::{
    DeliveryMode, Destination, DestinationPattern, Message, Schedule, SendOptions,
};

use crate::support::{
    TestBroker, broker_config, first, first_deliveries, next, or_timeout, queue, receive_summaries,
    schedule, wait_until, with_clock_running,
};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// Waits until all scheduled messages that are due have been enqueued, then asserts that
/// `destination` has `count` pending messages.
async fn expect_pending(broker: &TestBroker, destination: &Destination, count: u64) {
    wait_until("the due messages have fired", || {
        !broker.broker.fire_scheduled(destination)
    })
    .await;
    assert_eq!(broker.stats(destination).pending, count, "{destination}");
}

#[tokio::test]
async fn delay_of_a_scheduled_message_is_measured_from_the_send_rather_than_the_commit() {
    let q = queue("q");
    let broker = TestBroker::start();
    let session = broker.session(Transacted).await;
    schedule(&session, &q, "rolled back", &Schedule::after(SECOND)).await;
    session.rollback().await.unwrap();
    for (text, seconds) in [("m3", 5), ("m2", 1), ("m1", 0)] {
        schedule(&session, &q, text, &Schedule::after(seconds * SECOND)).await;
    }
    broker.clock.advance(4 * SECOND);
    expect_pending(&broker, &q, 0).await;
    session.commit().await.unwrap();
    expect_pending(&broker, &q, 2).await;
    broker.clock.advance(SECOND);
    expect_pending(&broker, &q, 3).await;
    assert_eq!(broker.drain(&q).await, first_deliveries(1..=3));
}

#[tokio::test]
async fn invalid_schedule_fails_the_send() {
    let broker = TestBroker::start();
    let session = broker.session(Auto).await;
    for (name, value, reason) in [
        (DELAY, "-1", "is negative"),
        (DELAY, "soon", "not a valid long"),
        (DELAY, "9223372036854775807", "after the year 4999"),
        (REPEAT, "-2", "out of range"),
        (REPEAT, "-1", "need `AMQ_SCHEDULED_PERIOD`"),
        (CRON, "61 * * * *", "not a valid five-field"),
        (CRON, "* *", "not a valid five-field"),
        (CRON, "*/0 * * * *", "not a valid five-field"),
        (CRON, "0 0 30 2 *", "never matches"),
        ("AMQ_SCHEDULED_DEALY", "1", "must end in DELAY"),
    ] {
        let mut message = Message::from_text("m");
        message.set_property(name, value).unwrap();
        let error = session
            .send(&queue("q"), &message, &SendOptions::default())
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains(name) && error.contains(reason), "{error}");
    }
    assert_eq!(broker.broker.schedules(), []);
}

/// With a JMS delivery delay, the recipients are chosen and the time to live starts when the
/// message is sent. With ActiveMQ's `AMQ_SCHEDULED_DELAY`, both happen when the message becomes
/// due.
#[tokio::test]
async fn delivery_delay_follows_jms_rules_and_scheduled_delay_follows_activemq_rules() {
    let (q, topic) = (queue("q"), Destination::topic("t").unwrap());
    let broker = TestBroker::start();
    let (session, early) = (
        broker.session(Auto).await,
        broker.consumer(Auto, &topic).await,
    );
    let (jms, mut activemq) = (Message::from_text("jms"), Message::from_text("activemq"));
    Schedule::after(MINUTE).apply_to(&mut activemq);
    let delayed = SendOptions::default().with_delivery_delay(MINUTE);
    let expiring = SendOptions::default().with_time_to_live(SECOND);
    let transient = expiring
        .clone()
        .with_delivery_mode(DeliveryMode::NonPersistent);
    session
        .send(&q, &jms, &delayed.or(&expiring))
        .await
        .unwrap();
    session.send(&topic, &jms, &delayed).await.unwrap();
    let id = session.send(&topic, &activemq, &transient).await.unwrap();
    session
        .send(&q, &jms, &SendOptions::default())
        .await
        .unwrap();
    assert_eq!(
        broker.drain(&q).await,
        [first("jms")],
        "a reused message has no stale delivery time"
    );

    let late = broker.consumer(Auto, &topic).await;
    broker.clock.advance(MINUTE);
    assert_eq!(
        receive_summaries(&early, 2).await,
        [first("jms"), first("activemq")]
    );
    let delivery = next(&late).await;
    assert_eq!(delivery.properties().names().collect::<Vec<_>>(), [JOB_ID]);
    assert_eq!(
        delivery.property::<String>(JOB_ID).unwrap(),
        Some(id.to_string())
    );
    assert_eq!(
        delivery.headers().expiration,
        Some(broker.clock.now().saturating_add(SECOND))
    );
    assert!(!delivery.headers().is_persistent());
    broker
        .wait_until(&queue("DLQ.q"), |stats| stats.pending == 1)
        .await;
    assert_eq!((broker.stats(&q).expired, broker.stats(&q).pending), (1, 0));
}

#[tokio::test]
async fn internal_scheduler_queues_cannot_be_accessed_by_name() {
    let broker = TestBroker::start();
    let (session, jobs) = (
        broker.session(Auto).await,
        queue("$corriere.scheduled.queue.q"),
    );
    schedule(&session, &queue("q"), "secret", &Schedule::after(MINUTE)).await;
    assert!(session.create_consumer(&jobs).await.is_err());
    assert!(session.create_browser(&jobs).await.is_err());
    assert!(
        session
            .send(
                &jobs,
                &Message::from_text("forged"),
                &SendOptions::default()
            )
            .await
            .is_err()
    );
    assert!(broker.broker.delete_destination(&jobs).await.is_err());
    assert!(broker.broker.queue(jobs.name()).is_err());

    broker.send_numbered(&queue("own"), 1).await;
    assert_eq!(
        broker
            .broker
            .queue("own")
            .unwrap()
            .move_to(&jobs, all)
            .await
            .unwrap()
            .done,
        0
    );
}

#[tokio::test]
async fn scheduled_message_is_not_routed_or_visible_to_wildcard_consumers_until_it_is_due() {
    let composite = queue("a,topic://VirtualTopic.t");
    let broker = TestBroker::start();
    let early = broker.consumer(Auto, &queue(">")).await;
    schedule(
        &broker.session(Auto).await,
        &composite,
        "m",
        &Schedule::after(SECOND),
    )
    .await;
    let late = broker.consumer(Auto, &queue(">")).await;
    assert_eq!(broker.stats(&queue(">")).pending, 0);
    assert!(or_timeout(late.receive_no_wait()).await.unwrap().is_none());

    late.close().await.unwrap();
    broker
        .broker
        .create_destination(&queue("Consumer.x.VirtualTopic.t"))
        .await
        .unwrap();
    broker.clock.advance(SECOND);
    assert_eq!(receive_summaries(&early, 2).await, [first("m"), first("m")]);
    assert!(
        !broker.broker.fire_scheduled(&composite),
        "no consumer is attached to the job queue"
    );
}

#[tokio::test]
async fn full_destination_delays_only_its_own_scheduled_messages() {
    let (mut config, full, other) = (broker_config(), queue("full"), queue("other"));
    config.policies = vec![DestinationPolicy::new(
        DestinationPattern::queue(">").unwrap(),
    )];
    config.policies[0].limits.max_messages = Some(2);
    let broker = TestBroker::with_config(config);
    let session = broker.session(Auto).await;
    for (to, text) in [(&full, "m1"), (&full, "m2"), (&full, "m3"), (&other, "m1")] {
        schedule(&session, to, text, &Schedule::after(SECOND)).await;
    }
    broker.clock.advance(SECOND);
    expect_pending(&broker, &other, 1).await;
    expect_pending(&broker, &full, 2).await;
    let consumer = broker.consumer(Auto, &full).await;
    assert_eq!(
        with_clock_running(&broker.clock, receive_summaries(&consumer, 3)).await,
        first_deliveries(1..=3)
    );
}

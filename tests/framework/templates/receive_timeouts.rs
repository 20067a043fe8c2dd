//! Tests of receive timeouts: no wait, a bounded wait and an indefinite wait
//! (spring-framework#1043).

use std::time::Duration;

use corriere_core::Message;
use corriere_templates::ReceiveTimeout;

use crate::templates::support::{Fixture, or_timeout, run_other_tasks, wait_until};

#[tokio::test]
async fn no_wait_receive_returns_none_if_the_queue_is_empty() {
    let fixture = Fixture::start();
    let template = fixture.template();
    assert!(or_timeout(template.receive()).await.unwrap().is_none());
    let zero = template.with_receive_timeout(Duration::ZERO);
    assert!(or_timeout(zero.receive()).await.unwrap().is_none());
    assert!(
        or_timeout(zero.receive_and_convert::<String>())
            .await
            .unwrap()
            .is_none()
    );
}

#[tokio::test]
async fn no_wait_receive_never_misses_a_message_that_is_already_queued() {
    let fixture = Fixture::start();
    let template = fixture.template();
    for number in 0..200 {
        template.convert_and_send(&number).await.unwrap();
        let received: Option<u32> = or_timeout(template.receive_and_convert()).await.unwrap();
        assert_eq!(received, Some(number));
    }
}

#[tokio::test]
async fn receive_times_out_exactly_at_deadline() {
    let fixture = Fixture::start();
    for timeout in [1, 500] {
        let timeout = Duration::from_millis(timeout);
        let template = fixture.template().with_receive_timeout(timeout);
        let task = tokio::spawn(async move { template.receive().await.unwrap().is_none() });
        run_other_tasks().await;
        fixture.clock.advance(timeout - Duration::from_millis(1));
        run_other_tasks().await;
        assert!(!task.is_finished(), "{timeout:?}");
        fixture.clock.advance(Duration::from_millis(1));
        assert!(or_timeout(task).await.unwrap(), "{timeout:?}");
    }
}

/// Very large timeouts, such as the JMS maximum of `i64::MAX` milliseconds, must behave like an
/// indefinite wait.
#[tokio::test]
async fn receive_without_a_timeout_waits_until_a_message_arrives() {
    let fixture = Fixture::start();
    let longest = Duration::from_millis(i64::MAX as u64);
    for timeout in [
        ReceiveTimeout::Indefinite,
        ReceiveTimeout::After(longest),
        ReceiveTimeout::After(Duration::MAX),
    ] {
        let template = fixture.template().with_receive_timeout(timeout);
        let task = tokio::spawn({
            let template = template.clone();
            async move { template.receive_and_convert::<String>().await.unwrap() }
        });
        wait_until("the queue exists", || {
            !fixture.broker.destinations().is_empty()
        })
        .await;
        fixture.clock.advance(Duration::from_hours(1_000_000));
        assert!(!task.is_finished());
        template.convert_and_send("at last").await.unwrap();
        assert_eq!(or_timeout(task).await.unwrap().as_deref(), Some("at last"));
    }
}

#[tokio::test]
async fn receive_does_not_prefetch() {
    let fixture = Fixture::start();
    let template = fixture.template();
    for number in 0..3 {
        template
            .send(&Message::from_text(number.to_string()))
            .await
            .unwrap();
    }
    assert!(template.receive().await.unwrap().is_some());
    assert_eq!(fixture.stats("orders").pending, 2);
    assert_eq!(fixture.stats("orders").in_flight, 0);
}

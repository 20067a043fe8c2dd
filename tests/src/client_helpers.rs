//! Helpers for sending, receiving and comparing deliveries in client tests.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use std::future::Future;
use std::time::{Duration, Instant};

use corriere_core::{
    Consumer, Delivery, Destination, Message, MessageId, Schedule, SendOptions, Session,
};

/// Time after which a test is considered hung.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(120);

/// The fields of a delivery that tests compare.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliverySummary {
    /// The text body of the message.
    pub text: String,
    /// The value of the `JMSXDeliveryCount` property.
    pub count: u32,
    /// The value of the `JMSRedelivered` header.
    pub redelivered: bool,
}

impl DeliverySummary {
    /// Extracts the text, delivery count and redelivered flag from `delivery`.
    #[must_use]
    pub fn of(delivery: &Delivery) -> Self {
        Self {
            text: text(delivery).to_owned(),
            count: delivery.delivery_count(),
            redelivered: delivery.headers().redelivered(),
        }
    }
}

/// Builds the [`DeliverySummary`] expected when a message with body `text` is delivered for the
/// first time.
#[must_use]
pub fn first(text: &str) -> DeliverySummary {
    nth(text, 1)
}

/// Builds the [`DeliverySummary`] expected for a message with body `text` and delivery count
/// `count`.
#[must_use]
pub fn nth(text: &str, count: u32) -> DeliverySummary {
    DeliverySummary {
        text: text.to_owned(),
        count,
        redelivered: count > 1,
    }
}

/// Builds a first-delivery [`DeliverySummary`] for each numbered test message in `numbers`. For
/// example, `1..=2` stands for the messages `m1` and `m2`.
#[must_use]
pub fn first_deliveries(numbers: std::ops::RangeInclusive<usize>) -> Vec<DeliverySummary> {
    numbers.map(|number| first(&format!("m{number}"))).collect()
}

/// Returns the body of a text message.
#[must_use]
pub fn text(message: &Message) -> &str {
    message.as_text().unwrap().unwrap()
}

/// Returns the queue destination called `name`.
#[must_use]
pub fn queue(name: &str) -> Destination {
    Destination::queue(name).unwrap()
}

/// Sends a text message. Panics if the send fails.
pub async fn send_text(session: &Session, destination: &Destination, text: &str) {
    or_timeout(session.send(
        destination,
        &Message::from_text(text),
        &SendOptions::default(),
    ))
    .await
    .unwrap();
}

/// Sends a text message with a schedule. Panics if the send fails.
pub async fn schedule(
    session: &Session,
    to: &Destination,
    text: &str,
    schedule: &Schedule,
) -> MessageId {
    let mut message = Message::from_text(text);
    schedule.apply_to(&mut message);
    or_timeout(session.send(to, &message, &SendOptions::default()))
        .await
        .unwrap()
}

/// Receives the next message. Panics on timeout.
pub async fn next(consumer: &Consumer) -> Delivery {
    or_timeout(consumer.receive())
        .await
        .unwrap()
        .expect("the consumer is open")
}

/// Receives `count` messages and returns their summaries. Panics on timeout.
pub async fn receive_summaries(consumer: &Consumer, count: usize) -> Vec<DeliverySummary> {
    let mut summaries = Vec::new();
    for _ in 0..count {
        summaries.push(DeliverySummary::of(&next(consumer).await));
    }
    summaries
}

/// Receives the messages that are available without waiting. Panics on timeout.
pub async fn receive_available(consumer: &Consumer) -> Vec<Delivery> {
    let mut deliveries = Vec::new();
    while let Some(delivery) = or_timeout(consumer.receive_no_wait()).await.unwrap() {
        deliveries.push(delivery);
    }
    deliveries
}

/// Awaits `future`, and panics if it does not complete within [`HANG_TIMEOUT`].
pub fn or_timeout<F: Future>(future: F) -> impl Future<Output = F::Output> {
    with_timeout("an operation", Box::pin(future))
}

/// Like [`or_timeout`], but the panic message includes `description`.
pub async fn with_timeout<F: Future>(description: &str, future: F) -> F::Output {
    tokio::time::timeout(HANG_TIMEOUT, future)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for {description}"))
}

/// Polls `check` until it succeeds. On timeout, panics with the last error that `check` returned.
pub async fn eventually(description: &str, mut check: impl FnMut() -> Result<(), String>) {
    let start = Instant::now();
    while let Err(actual) = check() {
        assert!(
            start.elapsed() < HANG_TIMEOUT,
            "timed out waiting for {description}: {actual}"
        );
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Polls until `condition` is true. Panics on timeout.
pub async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let waited = tokio::time::timeout(HANG_TIMEOUT, async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    assert!(
        waited.await.is_ok(),
        "timed out waiting until {description}"
    );
}

/// Yields repeatedly so that the other tasks on this thread run until they block.
pub async fn run_other_tasks() {
    for _ in 0..50 {
        tokio::task::yield_now().await;
    }
}

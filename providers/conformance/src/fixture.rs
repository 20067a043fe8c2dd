//! The connections, destinations and checks that the scenarios use.

use std::fmt::Debug;
use std::panic::Location;
use std::time::Duration;

use corriere_core::provider::{Cause, ProviderError};
use corriere_core::{
    AcknowledgeMode, Connection, ConnectionFactory, Consumer, Delivery, Destination, JmsError,
    Message, Release, SendOptions, Session,
};
use tokio::sync::Mutex;
use tokio::time::sleep;

pub(crate) type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The pause in a loop that waits for a condition. The scenario's timeout bounds the loop.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A policy of three attempts without a delay.
const REDELIVERY: &str = "jms.redeliveryPolicy.initialRedeliveryDelay=0&jms.redeliveryPolicy.redeliveryDelay=0\
                          &jms.redeliveryPolicy.maximumRedeliveries=2";

/// One scenario's share of the broker.
pub(crate) struct Fixture {
    url: String,
    /// The unique start of the scenario's names.
    prefix: String,
    dead_letter_prefix: String,
    connections: Mutex<Vec<Connection>>,
}

impl Fixture {
    pub(crate) fn new(url: &str, prefix: String, dead_letter_prefix: &str) -> Self {
        let separator = if url.contains('?') { '&' } else { '?' };
        Self {
            url: format!("{url}{separator}{REDELIVERY}"),
            prefix,
            dead_letter_prefix: dead_letter_prefix.to_owned(),
            connections: Mutex::default(),
        }
    }

    pub(crate) fn queue(&self, name: &str) -> Outcome<Destination> {
        Ok(Destination::queue(&format!("{}.{name}", self.prefix))?)
    }

    pub(crate) fn topic(&self, name: &str) -> Outcome<Destination> {
        Ok(Destination::topic(&format!("{}.{name}", self.prefix))?)
    }

    /// Returns a unique name for a client or a subscription.
    pub(crate) fn name(&self) -> String {
        self.prefix.replace('.', "-")
    }

    /// Creates a session on a new connection.
    pub(crate) async fn session(&self, mode: AcknowledgeMode) -> Outcome<Session> {
        self.session_with("", mode).await
    }

    pub(crate) async fn session_with(
        &self,
        options: &str,
        mode: AcknowledgeMode,
    ) -> Outcome<Session> {
        let factory = ConnectionFactory::from_url(&format!("{}&{options}", self.url))?;
        let connection = loop {
            match factory.create_connection().await {
                // A broker may free a client id only after the previous connection has closed.
                Err(JmsError::Provider(ProviderError::ClientIdInUse { .. })) => {
                    sleep(POLL_INTERVAL).await;
                }
                result => break result?,
            }
        };
        connection.start()?;
        let session = connection.create_session(mode).await;
        self.connections.lock().await.push(connection);
        Ok(session?)
    }

    /// Creates a queue with `texts`, and a consumer of it.
    pub(crate) async fn consume(
        &self,
        mode: AcknowledgeMode,
        texts: &[&str],
    ) -> Outcome<(Destination, Consumer)> {
        let queue = self.queue("q")?;
        let session = self.session(mode).await?;
        send(
            &session
                .connection()
                .create_session(AcknowledgeMode::Auto)
                .await?,
            &queue,
            texts,
        )
        .await?;
        let consumer = session.create_consumer(&queue).await?;
        Ok((queue, consumer))
    }

    /// Checks on a new connection that `queue` has exactly `texts`. A last message marks the end,
    /// because no timeout can show that a queue is empty.
    pub(crate) async fn expect_remaining(&self, queue: &Destination, texts: &[&str]) -> Outcome {
        let session = self.session(AcknowledgeMode::Auto).await?;
        let consumer = session.create_consumer(queue).await?;
        expect(&consumer, texts).await?;
        send(&session, queue, &["end"]).await?;
        expect(&consumer, &["end"]).await
    }

    pub(crate) async fn dead_letter(&self, queue: &Destination) -> Outcome<Delivery> {
        let letters = Destination::queue(&format!("{}{}", self.dead_letter_prefix, queue.name()))?;
        let consumer = self
            .session(AcknowledgeMode::Auto)
            .await?
            .create_consumer(&letters)
            .await?;
        next(&consumer).await
    }

    pub(crate) async fn close(&self) {
        for connection in self.connections.lock().await.iter() {
            // The scenario already has its result.
            let _ = connection.close().await;
        }
    }
}

pub(crate) async fn send(session: &Session, destination: &Destination, texts: &[&str]) -> Outcome {
    for text in texts {
        send_message(session, destination, &Message::from_text(*text)).await?;
    }
    Ok(())
}

pub(crate) async fn send_message(
    session: &Session,
    destination: &Destination,
    message: &Message,
) -> Outcome {
    session
        .send(destination, message, &SendOptions::default())
        .await?;
    Ok(())
}

/// Sends a text message with one property.
pub(crate) async fn send_with(
    session: &Session,
    destination: &Destination,
    text: &str,
    (name, value): (&str, &str),
) -> Outcome {
    let mut message = Message::from_text(text);
    message.set_property(name, value)?;
    send_message(session, destination, &message).await
}

pub(crate) async fn next(consumer: &Consumer) -> Outcome<Delivery> {
    Ok(consumer.receive().await?.ok_or("the consumer has closed")?)
}

/// Receives from either consumer, and returns its index with the delivery.
pub(crate) async fn next_of(consumers: &[Consumer; 2]) -> Outcome<(usize, Delivery)> {
    tokio::select! {
        delivery = next(&consumers[0]) => Ok((0, delivery?)),
        delivery = next(&consumers[1]) => Ok((1, delivery?)),
    }
}

/// Checks the texts of the next messages.
pub(crate) async fn expect(consumer: &Consumer, texts: &[&str]) -> Outcome {
    for expected in texts {
        let delivery = next(consumer).await?;
        check_eq(text(&delivery), *expected)?;
    }
    Ok(())
}

pub(crate) fn text(message: &Message) -> &str {
    message.as_text().ok().flatten().unwrap_or("(no text)")
}

pub(crate) fn redeliver(delay: Option<Duration>) -> Release {
    Release::Redeliver {
        delay,
        cause: Cause::failure("it is raining"),
    }
}

/// Compares without panicking, because the scenarios of undeclared features are expected to fail.
#[track_caller]
pub(crate) fn check_eq<T: Copy + Debug + PartialEq>(actual: T, expected: T) -> Outcome {
    if actual == expected {
        return Ok(());
    }
    Err(format!(
        "expected {expected:?}, found {actual:?} ({})",
        Location::caller()
    )
    .into())
}

pub(crate) fn check(condition: bool, problem: &str) -> Outcome {
    if condition {
        Ok(())
    } else {
        Err(problem.into())
    }
}

//! Helpers of the NATS tests.

use std::fmt::Display;
use std::time::Duration;

use async_nats::jetstream;
use corriere_core::{
    AcknowledgeMode, ConnectionFactory, Consumer, Delivery, Destination, Error, Message, SendOptions, Session,
};

use crate::server::Nats;

const HANG_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn or_timeout<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let limited = tokio::time::timeout(HANG_TIMEOUT, Box::pin(future));
    async move { limited.await.expect("the operation hangs") }
}

pub(crate) async fn wait_until(mut condition: impl AsyncFnMut() -> bool) {
    or_timeout(async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

/// Opens a connection with one session, whose messages the client acknowledges.
pub(crate) async fn connect(url: &str) -> Result<Session, Error> {
    let connection = or_timeout(ConnectionFactory::from_url(url)?.create_connection()).await?;
    connection.start()?;
    connection.create_session(AcknowledgeMode::Client).await
}

pub(crate) async fn native(nats: &Nats) -> jetstream::Context {
    let mut context = jetstream::new(or_timeout(async_nats::connect(nats.url())).await.unwrap());
    context.set_timeout(HANG_TIMEOUT);
    context
}

pub(crate) fn destination(name: &str) -> Destination {
    name.parse().unwrap()
}

pub(crate) async fn send(session: &Session, name: &str, message: &Message) -> Result<(), Error> {
    or_timeout(session.send(&destination(name), message, &SendOptions::default())).await.map(drop)
}

pub(crate) async fn consume(session: &Session, name: &str) -> Result<Consumer, Error> {
    or_timeout(session.create_consumer(&destination(name))).await
}

pub(crate) async fn next(consumer: &Consumer) -> Delivery {
    or_timeout(consumer.receive()).await.unwrap().unwrap()
}

pub(crate) async fn next_text(consumer: &Consumer) -> String {
    next(consumer).await.message().as_text().unwrap().unwrap().to_owned()
}

#[track_caller]
pub(crate) fn assert_fails<T>(result: Result<T, impl Display>, expected: &str) {
    let error = result.err().expect("the operation should fail").to_string();
    assert!(error.contains(expected), "{error}");
}

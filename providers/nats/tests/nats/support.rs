//! Helpers of the NATS tests.

use std::fmt::Display;
use std::time::Duration;

use async_nats::jetstream;
use corriere::observability::HealthStatus;
use corriere::prelude::{Application, ListenerDef};
use corriere_core::{
    AcknowledgeMode, ConnectionFactory, Consumer, Delivery, Destination, JmsError, Message,
    SendOptions, Session,
};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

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
pub(crate) async fn connect(url: &str) -> Result<Session, JmsError> {
    let connection = or_timeout(ConnectionFactory::from_url(url)?.create_connection()).await?;
    connection.start()?;
    connection.create_session(AcknowledgeMode::Client).await
}

pub(crate) async fn native(nats: &Nats) -> jetstream::Context {
    let mut context = jetstream::new(or_timeout(async_nats::connect(nats.url())).await.unwrap());
    context.set_timeout(HANG_TIMEOUT);
    context
}

/// Publishes bytes that no client library would, and waits until the stream has stored them.
pub(crate) async fn publish_raw(nats: &Nats, subject: &[u8], headers: &[u8], payload: &[u8]) {
    let mut socket = TcpStream::connect(nats.url().trim_start_matches("nats://"))
        .await
        .unwrap();
    let login = b"CONNECT {\"headers\":true,\"verbose\":false}\r\nSUB _INBOX.raw 1\r\nHPUB ";
    let lengths = format!(
        " _INBOX.raw {} {}\r\n",
        headers.len(),
        headers.len() + payload.len()
    );
    socket
        .write_all(
            &[
                &login[..],
                subject,
                lengths.as_bytes(),
                headers,
                payload,
                b"\r\n",
            ]
            .concat(),
        )
        .await
        .unwrap();
    let mut lines = BufReader::new(socket).lines();
    loop {
        let line = or_timeout(lines.next_line()).await.unwrap().unwrap();
        assert!(
            !line.contains("\"error\"") && !line.starts_with("-ERR"),
            "{line}"
        );
        if line.contains("\"seq\"") {
            return;
        }
    }
}

pub(crate) async fn start(
    url: &str,
    listeners: impl IntoIterator<Item = ListenerDef>,
) -> Application {
    or_timeout(
        Application::without_config()
            .url(url)
            .listeners(listeners)
            .start(),
    )
    .await
    .unwrap()
}

/// Waits until the listener's readiness is `status`, and returns the report.
pub(crate) async fn wait_for_health(
    app: &Application,
    listener: &str,
    status: HealthStatus,
) -> String {
    let name = format!("listeners.{listener}");
    or_timeout(async {
        loop {
            let report = app.health().readiness().await;
            if report.components[&name].status == status {
                return format!("{:?}", report.components[&name]);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    })
    .await
}

pub(crate) fn destination(name: &str) -> Destination {
    name.parse().unwrap()
}

pub(crate) async fn send(session: &Session, name: &str, message: &Message) -> Result<(), JmsError> {
    or_timeout(session.send(&destination(name), message, &SendOptions::default()))
        .await
        .map(drop)
}

pub(crate) async fn consume(session: &Session, name: &str) -> Result<Consumer, JmsError> {
    or_timeout(session.create_consumer(&destination(name))).await
}

pub(crate) async fn next(consumer: &Consumer) -> Delivery {
    or_timeout(consumer.receive()).await.unwrap().unwrap()
}

pub(crate) async fn next_text(consumer: &Consumer) -> String {
    next(consumer)
        .await
        .message()
        .as_text()
        .unwrap()
        .unwrap()
        .to_owned()
}

#[track_caller]
pub(crate) fn assert_fails<T>(result: Result<T, impl Display>, expected: &str) {
    let error = result.err().expect("the operation should fail").to_string();
    assert!(error.contains(expected), "{error}");
}

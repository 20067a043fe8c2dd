//! A small order service with two listeners, a bean and a template. E-mails are written to files, so no mail
//! server is needed.
//!
//! The service runs until you press Ctrl-C. With `--once`, it exits after sending the first confirmation
//! e-mail.

#[cfg(all(test, feature = "testing"))]
mod tests;

use std::sync::Arc;

use corriere::prelude::*;
use corriere_examples::{Outbox, OutboxError};
use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

#[derive(Serialize, Deserialize)]
struct Order {
    id: u64,
    email: String,
    total: Decimal,
}

#[derive(Serialize, Deserialize)]
struct Email {
    to: String,
    subject: String,
    body: String,
}

/// Consumes an order and sends its confirmation to `emails` in one transaction.
#[jms_listener(queue = "orders", ack = "transacted", concurrency = "2-8", send_to = "emails")]
async fn on_order(order: Order) -> Result<Email, ListenerError> {
    Ok(Email {
        to: order.email,
        subject: format!("Your order {}", order.id),
        body: format!("Thank you for your order. Its total is {}.", order.total),
    })
}

#[jms_listener(queue = "emails", ack = "client")]
async fn on_email(email: Email, mailer: Bean<Mailer>, delivery: Delivery) -> Result<(), ListenerError> {
    mailer.send(&email).await.or_retry_after(secs(5))?;
    delivery.acknowledge().await?;
    Ok(())
}

/// A stand-in for a mail client that writes e-mails to a directory.
#[derive(Debug)]
struct Mailer {
    outbox: Outbox,
    sent: watch::Sender<u64>,
}

#[derive(Debug, Deserialize)]
struct MailerConfig {
    url: String,
}

#[derive(Debug, Error)]
enum MailerError {
    #[error("invalid mailer URL `{url}`: expected `file:DIRECTORY`")]
    Url { url: String },
    #[error(transparent)]
    Outbox(#[from] OutboxError),
}

#[corriere::bean(type = "file_mailer")]
impl Mailer {
    fn new(config: MailerConfig) -> Result<Self, MailerError> {
        match config.url.strip_prefix("file:") {
            Some(directory) => Ok(Self { outbox: Outbox::open(directory)?, sent: watch::Sender::new(0) }),
            None => Err(MailerError::Url { url: config.url }),
        }
    }

    /// Writes the e-mail to a file named after its subject, so that a redelivery overwrites the same file.
    async fn send(&self, email: &Email) -> Result<(), Arc<OutboxError>> {
        let name = email.subject.replace(|c: char| !c.is_alphanumeric(), "-") + ".eml";
        let text = format!("To: {}\r\nSubject: {}\r\n\r\n{}\r\n", email.to, email.subject, email.body);
        let outbox = self.outbox.clone();
        spawn_blocking(move || outbox.put(&name, text.as_bytes()))
            .await
            .expect("outbox write task panicked")?;
        self.sent.send_modify(|sent| *sent += 1);
        Ok(())
    }

    /// Waits until at least one e-mail has been sent.
    async fn sent(&self) {
        let _ = self.sent.subscribe().wait_for(|sent| *sent > 0).await;
    }
}

#[corriere::main]
async fn main() -> Result<(), Error> {
    let app =
        Application::from_config(concat!(env!("CARGO_MANIFEST_DIR"), "/orders/config.toml"))?.start().await?;
    let template: JmsTemplate = app.bean("order_template")?;
    let order = Order { id: 4711, email: "soren@brodsmor.example".to_owned(), total: Decimal::new(89272, 2) };
    template.convert_and_send(&order).await?;
    if std::env::args().any(|argument| argument == "--once") {
        app.bean::<Bean<Mailer>>("mailer")?.sent().await;
        app.stop().await;
        return Ok(());
    }
    app.run_until_shutdown().await // Ctrl-C / SIGTERM: drain with a deadline
}

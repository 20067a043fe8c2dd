//! A small order service with two listeners, a bean and a template. E-mails are written to files,
//! so no mail server is needed.
//!
//! The service runs until you press Ctrl-C. With `--once`, it exits after sending the first
//! confirmation e-mail.

#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;

use corriere::prelude::*;
use rust_decimal::Decimal;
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
#[jms_listener(
    queue = "orders",
    ack = "transacted",
    concurrency = "2-8",
    send_to = "emails"
)]
async fn on_order(order: Order) -> Result<Email, ListenerError> {
    Ok(Email {
        to: order.email,
        subject: format!("Your order {}", order.id),
        body: format!("Thank you for your order. Its total is {}.", order.total),
    })
}

#[jms_listener(queue = "emails", ack = "client")]
async fn on_email(
    email: Email,
    mailer: Bean<Mailer>,
    delivery: Delivery,
) -> Result<(), ListenerError> {
    mailer.send(&email).await.or_retry_after(secs(5))?;
    delivery.acknowledge().await?;
    Ok(())
}

/// A stand-in for a mail client that writes e-mails to a directory.
#[derive(Debug)]
struct Mailer {
    directory: PathBuf,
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
    #[error("cannot create the mailer's directory")]
    Directory(#[from] io::Error),
}

#[corriere::bean(type = "file_mailer")]
impl Mailer {
    fn new(config: MailerConfig) -> Result<Self, MailerError> {
        let Some(directory) = config.url.strip_prefix("file:") else {
            return Err(MailerError::Url { url: config.url });
        };

        fs::create_dir_all(directory)?;
        Ok(Self {
            directory: directory.into(),
            sent: watch::Sender::new(0),
        })
    }

    /// Writes the e-mail to a file named after its subject, so that a redelivery overwrites the
    /// same file.
    async fn send(&self, email: &Email) -> io::Result<()> {
        let name = email.subject.replace(|c: char| !c.is_alphanumeric(), "-") + ".eml";
        let text = format!(
            "To: {}\r\nSubject: {}\r\n\r\n{}\r\n",
            email.to, email.subject, email.body
        );
        let path = self.directory.join(name);

        let write = move || {
            let mut file = File::create(path)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()
        };
        spawn_blocking(write).await??;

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
    // In your project, `Application::start()` finds `config.toml` in the working directory.
    let app = Application::from_config(concat!(env!("CARGO_MANIFEST_DIR"), "/orders/config.toml"))?
        .start()
        .await?;

    let template: JmsTemplate = app.bean("order_template")?;
    let order = Order {
        id: 4711,
        email: "soren@brodsmor.example".to_owned(),
        total: Decimal::new(89272, 2),
    };
    template.convert_and_send(&order).await?;

    if std::env::args().any(|argument| argument == "--once") {
        app.bean::<Bean<Mailer>>("mailer")?.sent().await;
        app.stop().await;
        return Ok(());
    }

    // Runs until Ctrl-C or SIGTERM, and then lets the running handlers finish within a deadline.
    app.run_until_shutdown().await
}

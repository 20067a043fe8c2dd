//! An axum service that accepts orders over HTTP and confirms them by e-mail. See `README.md`.

mod http;

use std::fs;
use std::path::PathBuf;

use anyhow::Context;
use corriere::prelude::*;
use schemars::JsonSchema;
use tokio::net::TcpListener;

const CONFIG: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/config.toml");
const ORDERS: Queue<Order> = Queue::new("orders");

/// An order that a customer has placed.
#[derive(Serialize, Deserialize, JsonSchema)]
struct Order {
    id: u64,
    email: String,
    product: String,
}

/// An order confirmation e-mail.
#[derive(Serialize, Deserialize, JsonSchema)]
struct Email {
    order_id: u64,
    to: String,
    body: String,
}

/// Consumes an order and enqueues the confirmation e-mail in the same transaction.
#[jms_listener(queue = ORDERS, ack = "transacted", concurrency = "1-4", send_to = "emails")]
async fn on_order(order: Order) -> Result<Email, ListenerError> {
    if !order.email.contains('@') || order.email.contains(char::is_whitespace) {
        return Err(ListenerError::dead_letter(format!("order {} has an invalid e-mail address", order.id)));
    }
    Ok(Email {
        order_id: order.id,
        to: order.email,
        body: format!("Thank you for ordering {}.", order.product),
    })
}

/// Writes e-mails to a directory. The `order_pipeline` example shows delivery over SMTP.
struct Mailer {
    outbox: PathBuf,
}

#[jms_listeners]
impl Mailer {
    /// Writes the e-mail to a file. This handler is not `async`, so it runs on the blocking thread pool.
    ///
    /// If the handler fails, the broker redelivers the message. The retry overwrites the same file, so the
    /// e-mail is never duplicated.
    #[jms_listener(queue = "emails")]
    fn on_email(&self, email: Email) -> anyhow::Result<()> {
        let Email { order_id, to, body } = email;
        let text = format!("To: {to}\r\nSubject: Order {order_id}\r\n\r\n{body}\r\n");
        fs::create_dir_all(&self.outbox).context("cannot create the outbox")?;
        fs::write(self.outbox.join(format!("{order_id}.eml")), text).context("cannot write the e-mail")?;
        tracing::info!("confirmed order {order_id}");
        Ok(())
    }
}

#[corriere::main]
async fn main() -> anyhow::Result<()> {
    let mailer = Mailer { outbox: "target/web_shop/outbox".into() };
    let app = Application::from_config(CONFIG)?.bean(mailer).start().await?;
    let router = http::router(&app)?;
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:3000".to_owned());
    let socket = TcpListener::bind(&address).await.with_context(|| format!("cannot bind {address}"))?;
    tracing::info!("shop is listening on http://{}", socket.local_addr()?);
    // On SIGTERM, the HTTP requests finish first. The listeners stop next, and the broker stops last.
    Ok(app.run_with(|shutdown| axum::serve(socket, router).with_graceful_shutdown(shutdown)).await?)
}

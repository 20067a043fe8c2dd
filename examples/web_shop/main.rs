//! An axum service that accepts orders over HTTP and confirms them by e-mail. See `README.md`.

mod http;

use std::fs;
use std::path::PathBuf;

use anyhow::Context;
use corriere::prelude::*;
use corriere::sql::sqlx::{self, AnyPool};
use schemars::JsonSchema;
use tokio::net::TcpListener;

const ORDERS: Queue<Order> = Queue::new("orders");
const CREATE_TABLE: &str = "CREATE TABLE IF NOT EXISTS orders (id BIGINT PRIMARY KEY, email TEXT, product TEXT, status TEXT)";

/// An order that a customer has placed.
#[derive(Serialize, Deserialize, JsonSchema)]
struct Order {
    id: i64,
    email: String,
    product: String,
}

/// An order confirmation e-mail.
#[derive(Serialize, Deserialize, JsonSchema)]
struct Email {
    order_id: i64,
    to: String,
    body: String,
}

/// Confirms an order. The status update and the outgoing e-mail message are committed in one
/// database transaction, exactly once per order.
#[jms_listener(queue = ORDERS, concurrency = "1-4", send_to = "emails")]
async fn on_order(order: Order, mut inbox: Inbox) -> Result<Email, ListenerError> {
    if !order.email.contains('@') || order.email.contains(char::is_whitespace) {
        return Err(ListenerError::dead_letter(format!(
            "order {} has an invalid e-mail address",
            order.id
        )));
    }

    sqlx::query("UPDATE orders SET status = 'confirmed' WHERE id = $1")
        .bind(order.id)
        .execute(&mut *inbox)
        .await?;

    Ok(Email {
        order_id: order.id,
        to: order.email,
        body: format!("Thank you for ordering {}.", order.product),
    })
}

/// Writes e-mails to a directory. The `order_pipeline` example shows delivery over SMTP.
struct Mailer {
    directory: PathBuf,
}

#[jms_listeners]
impl Mailer {
    /// Writes the e-mail to a file. This handler is not `async`, so it runs on the blocking thread
    /// pool.
    ///
    /// If the handler fails, the message is delivered again. The retry overwrites the same file, so
    /// the e-mail is never duplicated.
    #[jms_listener(queue = "emails")]
    fn on_email(&self, email: Email) -> anyhow::Result<()> {
        let Email { order_id, to, body } = email;
        let text = format!("To: {to}\r\nSubject: Order {order_id}\r\n\r\n{body}\r\n");

        fs::create_dir_all(&self.directory).context("cannot create the e-mail directory")?;
        fs::write(self.directory.join(format!("{order_id}.eml")), text)
            .context("cannot write the e-mail")?;

        tracing::info!("confirmed order {order_id}");
        Ok(())
    }
}

#[corriere::main]
async fn main() -> anyhow::Result<()> {
    std::env::var("DATABASE_URL")
        .context("set DATABASE_URL to `postgres://…`, or to `sqlite:shop.db`")?;

    let mailer = Mailer {
        directory: "target/web_shop/emails".into(),
    };
    let builder = Application::builder()
        .bean(mailer)
        .before_listeners(async |beans| {
            let pool = beans.get::<AnyPool>()?;
            // If two instances create the table at the same moment, one instance fails. Its second
            // attempt then finds that the table exists.
            if sqlx::query(CREATE_TABLE).execute(&*pool).await.is_err() {
                sqlx::query(CREATE_TABLE).execute(&*pool).await?;
            }
            Ok(())
        });
    let app = builder.start().await?;

    let router = http::router(&app)?;
    let address = std::env::args()
        .nth(1)
        .unwrap_or_else(|| "127.0.0.1:3000".to_owned());
    let socket = TcpListener::bind(&address)
        .await
        .with_context(|| format!("cannot bind {address}"))?;
    tracing::info!("shop is listening on http://{}", socket.local_addr()?);

    // On SIGTERM, the HTTP requests and the running handlers finish within one deadline.
    Ok(app
        .run_with(|shutdown| axum::serve(socket, router).with_graceful_shutdown(shutdown))
        .await?)
}

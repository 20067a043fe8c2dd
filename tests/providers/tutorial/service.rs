use std::{fs, io};

use corriere::prelude::*;

#[derive(Serialize, Deserialize)]
struct Order {
    id: u64,
    address: String,
}

#[derive(Serialize, Deserialize)]
struct Email {
    order_id: u64,
    to: String,
}

const ORDERS: Queue<Order> = Queue::new("orders");
const EMAILS: Queue<Email> = Queue::new("emails");

#[jms_listener(queue = ORDERS, ack = "transacted", send_to = EMAILS, dead_letter_queue = "orders.failed")]
async fn on_order(order: Order) -> Result<Email, ListenerError> {
    if !order.address.contains('@') {
        return Err(ListenerError::dead_letter("invalid e-mail address"));
    }
    Ok(Email {
        order_id: order.id,
        to: order.address,
    })
}

trait Mailer: Send + Sync {
    fn send(&self, email: &Email) -> io::Result<()>;
}

struct FileMailer;

impl Mailer for FileMailer {
    fn send(&self, email: &Email) -> io::Result<()> {
        let text = format!(
            "To: {}\n\nOrder {} is confirmed.\n",
            email.to, email.order_id
        );
        fs::write(format!("mail/{}.txt", email.order_id), text)
    }
}

#[corriere::bean(type = "file_mailer")]
fn file_mailer() -> Box<dyn Mailer> {
    Box::new(FileMailer)
}

#[jms_listener(queue = EMAILS)]
fn on_email(email: Email, mailer: Bean<Box<dyn Mailer>>) -> Result<(), io::Error> {
    mailer.send(&email)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    struct FlakyMailer {
        fail_next: AtomicBool,
    }

    impl Mailer for FlakyMailer {
        fn send(&self, _email: &Email) -> io::Result<()> {
            if self.fail_next.swap(false, Ordering::Relaxed) {
                return Err(io::Error::other("mail server unavailable"));
            }
            Ok(())
        }
    }

    fn shop(app: TestApp) -> TestApp {
        let mailer: Box<dyn Mailer> = Box::new(FlakyMailer {
            fail_next: AtomicBool::new(true),
        });
        app.listeners([on_order::DEF, on_email::DEF])
            .named_bean("mailer", mailer)
    }

    #[corriere::test]
    async fn invalid_order_is_dead_lettered(app: TestApp) {
        let app = shop(app).start().await;

        app.send(
            ORDERS,
            &Order {
                id: 2,
                address: "nobody".into(),
            },
        )
        .await;
        app.idle().await;

        app.settled(on_order::DEF).await.dead_lettered().times(1);
        app.settled(on_email::DEF).await.failed().times(0);
    }

    #[corriere::test]
    async fn failed_email_is_retried_after_a_crash(app: TestApp) {
        let app = shop(app).start().await;

        app.send(
            ORDERS,
            &Order {
                id: 1,
                address: "ada@example.com".into(),
            },
        )
        .await;
        app.idle().await;
        app.settled(on_email::DEF)
            .await
            .failed()
            .times(1)
            .delayed()
            .times(1);

        // The waiting e-mail survives. The `acked` and `failed` counts restart at zero.
        let app = app.crash().await;
        app.settled(on_email::DEF).await.delayed().times(1);

        // Skip the delay.
        app.advance(secs(1));
        app.settled(on_email::DEF).await.acked().times(1);

        // The order was committed before the crash, so it is not processed again.
        app.settled(on_order::DEF).await.acked().times(0);
    }
}

//! A port of the sample application from Spring's "Messaging with JMS" guide. It sends one e-mail
//! to a queue as JSON with a Jackson type id. A listener prints the e-mail, and the program exits.

use corriere::prelude::*;
use tokio::sync::Notify;

const CONFIG: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/mailbox/config.toml");

#[derive(Serialize, Deserialize)]
struct Email {
    to: String,
    body: String,
}

#[jms_listener(queue = "mailbox")]
async fn on_email(email: Email, received: Bean<Notify>) {
    println!("Received an e-mail to {}: {}", email.to, email.body);
    received.notify_one();
}

#[corriere::main]
async fn main() -> Result<(), Error> {
    let app = Application::from_config(CONFIG)?
        .bean(Notify::new())
        .start()
        .await?;

    let email = Email {
        to: "info@example.com".to_owned(),
        body: "Hello".to_owned(),
    };
    app.template()?
        .convert_and_send_to("mailbox", &email)
        .await?;

    app.bean_by_type::<Bean<Notify>>()?.notified().await;
    app.stop().await;
    Ok(())
}
